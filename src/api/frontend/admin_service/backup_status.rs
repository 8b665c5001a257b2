//! `BackupStatus` returns the backup settings, their progress, and each member's report.

use bristlecone_proto::admin::BackupStatusResponse;

use super::super::Result;
use super::Admin;

pub(crate) async fn backup_status(admin: &Admin) -> Result<BackupStatusResponse> {
    // A node that has just joined has no metadata yet, and would report that backups are off.
    if !admin.meta.view().is_initialized() {
        admin.meta.catch_up().await?;
    }
    Ok(admin.backup.status().await)
}
