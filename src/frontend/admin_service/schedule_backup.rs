//! `ScheduleBackup`.

use bristlecone_machine::reply;
use bristlecone_proto::admin::ScheduleBackupResponse;

use super::super::Result;
use super::Admin;

pub(crate) async fn schedule_backup(admin: &Admin) -> Result<ScheduleBackupResponse> {
    admin.meta.catch_up().await?;
    Err(reply::not_understood("backup request"))
}
