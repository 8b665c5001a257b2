//! `BackupStatus` returns the backup settings, the progress of the backups, and each member's report on them.

use bristlecone_proto::admin::BackupStatusResponse;

use super::{Admin, Result};

pub(crate) async fn backup_status(admin: &Admin) -> Result<BackupStatusResponse> {
    admin.await_first_metadata().await?;
    Ok(admin.backup.status().await)
}
