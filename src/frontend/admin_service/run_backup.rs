//! `RunBackup`.

use bristlecone_machine::reply;
use bristlecone_proto::admin::RunBackupResponse;

use super::super::Result;
use super::Admin;

pub(crate) async fn run_backup(admin: &Admin) -> Result<RunBackupResponse> {
    admin.meta.catch_up().await?;
    Err(reply::not_understood("backup request"))
}
