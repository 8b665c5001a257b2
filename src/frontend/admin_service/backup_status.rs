//! `BackupStatus`.

use bristlecone_machine::reply;
use bristlecone_proto::admin::BackupStatusResponse;

use super::super::Result;
use super::Admin;

pub(crate) async fn backup_status(admin: &Admin) -> Result<BackupStatusResponse> {
    admin.meta.catch_up().await?;
    Err(reply::not_understood("backup request"))
}
