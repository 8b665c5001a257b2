//! `RunBackup` checks the destination and records a request for a backup. `BackupStatus` shows its progress.

use bristlecone_backup::agent::Purpose;
use bristlecone_engine::metadata::backup::call;
use bristlecone_proto::admin::{RunBackupRequest, RunBackupResponse};
use bristlecone_proto::backup::{RequestRun, change};
use tokio::time::Instant;

use super::{Admin, Result};

pub(crate) async fn run_backup(
    admin: &Admin,
    request: RunBackupRequest,
    deadline: Instant,
) -> Result<RunBackupResponse> {
    admin.backup.check_against_setting(&request.destination)?;
    let (target, notes) = admin
        .backup
        .check_destination(&request.destination, Purpose::Run, deadline)
        .await?;
    admin.backup.check_log_place(&target.uri).await?;
    let run = change::Kind::RequestRun(RequestRun {
        target: Some(target),
        full: request.full,
    });
    Ok(RunBackupResponse {
        run: admin.meta.call(call(run), deadline).await?.backup_run,
        notes,
    })
}
