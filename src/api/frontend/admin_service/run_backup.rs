//! `RunBackup` checks the destination and records a request for a backup. `BackupStatus` shows its progress.

use bristlecone_backup::agent::Purpose;
use bristlecone_engine::metadata::backup::{call, dropped_target_warning};
use bristlecone_proto::admin::{RunBackupRequest, RunBackupResponse};
use bristlecone_proto::backup::{RequestRun, change};
use tokio::time::Instant;

use super::{Admin, Result};

pub(crate) async fn run_backup(
    admin: &Admin,
    request: RunBackupRequest,
    deadline: Instant,
) -> Result<RunBackupResponse> {
    let (target, mut notes) = admin
        .backup
        .check_destination(&request.destination, Purpose::Run, deadline)
        .await?;
    notes.extend(dropped_target_warning(&admin.meta.view().backup, &target.uri));
    let run = change::Kind::RequestRun(RequestRun {
        target: Some(target),
        full: request.full,
    });
    Ok(RunBackupResponse {
        run: admin.meta.call(call(run), deadline).await?.backup_run,
        notes,
    })
}
