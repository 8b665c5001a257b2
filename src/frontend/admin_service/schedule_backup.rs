//! `ScheduleBackup` replaces the backup schedule, or turns backups off.

use bristlecone_machine::reply;
use bristlecone_machine::time::duration;
use bristlecone_proto::admin::{ScheduleBackupRequest, ScheduleBackupResponse};
use bristlecone_proto::backup::{Schedule, SetSchedule, change};
use tokio::time::Instant;

use super::super::Result;
use super::Admin;
use crate::metadata::backup::call;

const EVERY_SECONDS_DEFAULT: u64 = 24 * 3_600;
/// A hundred years.
const SECONDS_MAX: u64 = 36_500 * 24 * 3_600;

pub(crate) async fn schedule_backup(
    admin: &Admin,
    request: ScheduleBackupRequest,
    deadline: Instant,
) -> Result<ScheduleBackupResponse> {
    let (schedule, notes) = if request.off {
        if request != (ScheduleBackupRequest { off: true, ..ScheduleBackupRequest::default() }) {
            return Err(reply::invalid_argument("--off cannot be combined with other settings"));
        }
        (SetSchedule::default(), Vec::new())
    } else {
        let schedule = schedule_of(&request)?;
        let (target, notes) = admin.backup.check_destination(&request.destination, deadline).await?;
        (SetSchedule { target: Some(target), schedule: Some(schedule) }, notes)
    };
    admin.meta.call(call(change::Kind::SetSchedule(schedule)), deadline).await?;
    // The response must not show the previous schedule.
    admin.meta.catch_up().await?;
    Ok(ScheduleBackupResponse { state: Some((*admin.meta.view().backup).clone()), notes })
}

fn schedule_of(request: &ScheduleBackupRequest) -> Result<Schedule> {
    if request.every_seconds.max(request.keep_seconds) > SECONDS_MAX {
        return Err(reply::invalid_argument("--every and --keep must be at most 36500d"));
    }
    let of_seconds = |seconds: u64| duration(seconds.cast_signed() * 1_000_000_000);
    let every = if request.every_seconds == 0 { EVERY_SECONDS_DEFAULT } else { request.every_seconds };
    let keep = (request.keep_seconds > 0).then(|| of_seconds(request.keep_seconds));
    Ok(Schedule { every: Some(of_seconds(every)), continuous: request.continuous, keep })
}
