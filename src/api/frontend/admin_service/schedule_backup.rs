//! `ScheduleBackup` replaces the backup schedule, or turns backups off.

use bristlecone_backup::agent::Purpose;
use bristlecone_backup::format_time;
use bristlecone_engine::metadata::backup::{call, is_continuous};
use bristlecone_machine::reply;
use bristlecone_machine::time::{duration, duration_nanos};
use bristlecone_proto::admin::{ScheduleBackupRequest, ScheduleBackupResponse};
use bristlecone_proto::backup::{Schedule, SetSchedule, Target, change};
use futures::TryStreamExt;
use tokio::time::Instant;

use super::{Admin, Result};

const EVERY_SECONDS_DEFAULT: u64 = 24 * 3_600;
/// A hundred years.
const SECONDS_MAX: u64 = 36_500 * 24 * 3_600;

pub(crate) async fn schedule_backup(
    admin: &Admin,
    request: ScheduleBackupRequest,
    deadline: Instant,
) -> Result<ScheduleBackupResponse> {
    let (schedule, notes) = if request.off {
        if request != (ScheduleBackupRequest { off: true, force: request.force, ..ScheduleBackupRequest::default() }) {
            return Err(reply::invalid_argument("--off cannot be combined with other settings"));
        }
        (SetSchedule::default(), Vec::new())
    } else {
        let schedule = schedule_of(&request)?;
        let prunes = schedule.keep.is_some() && !request.force;
        let (target, mut notes) =
            admin.backup.check_destination(&request.destination, Purpose::Schedule { prunes }, deadline).await?;
        let view = admin.meta.view();
        if !request.force {
            refuse_losses(admin, &target, schedule).await?;
        }
        if schedule.keep.is_none() && view.backup.schedule.is_some_and(|current| current.keep.is_some()) {
            notes.push("the new schedule has no --keep, so old backups are no longer deleted".to_string());
        }
        (SetSchedule { target: Some(target), schedule: Some(schedule) }, notes)
    };
    admin.meta.call(call(change::Kind::SetSchedule(schedule)), deadline).await?;
    // The response must not show the previous schedule.
    admin.meta.catch_up().await?;
    Ok(ScheduleBackupResponse { state: Some((*admin.meta.view().backup).clone()), notes })
}

/// Rejects a schedule that ends continuous backup, or that keeps less than half of the period that is kept now.
async fn refuse_losses(admin: &Admin, target: &Target, schedule: Schedule) -> Result<()> {
    let mut losses = Vec::new();
    if is_continuous(&admin.meta.view().backup) && !schedule.continuous {
        losses.push("end continuous backup, because it lacks --continuous".to_string());
    }
    if let Some(keep) = schedule.keep.map(|keep| duration_nanos(Some(&keep))) {
        let now = admin.backup.context().clock.wall();
        if keep < kept_period(admin, target, now).await? / 2 {
            losses.push(format!("delete most restore points, keeping only those since {}", format_time(now - keep)));
        }
    }
    if losses.is_empty() {
        return Ok(());
    }
    Err(reply::failed_precondition(format!(
        "the flags replace the whole schedule, and the new one would {}. Nothing was changed; pass --force if this is \
         intended",
        losses.join(", and ")
    )))
}

/// Returns the nanoseconds for which `target` keeps restore points: its retention, or else the age of the oldest.
async fn kept_period(admin: &Admin, target: &Target, now: i64) -> Result<i64> {
    let view = admin.meta.view();
    let is_current = view.backup.target.as_ref().is_some_and(|current| current.uri == target.uri);
    if let Some(keep) = view.backup.schedule.and_then(|current| current.keep).filter(|_| is_current) {
        return Ok(duration_nanos(Some(&keep)));
    }
    let oldest = admin.backup.repository(target)?.points().try_next().await;
    let oldest = oldest.map_err(|it| reply::failed_precondition(format!("cannot check what --keep deletes: {it}")))?;
    Ok(oldest.map_or(0, |point| now.saturating_sub(point.time)))
}

fn schedule_of(request: &ScheduleBackupRequest) -> Result<Schedule> {
    let optional = [request.keep_seconds, request.full_every_seconds, request.verify_every_seconds];
    if optional.into_iter().fold(request.every_seconds, u64::max) > SECONDS_MAX {
        return Err(reply::invalid_argument("the durations of a schedule must be at most 36500d"));
    }
    let of_seconds = |seconds: u64| duration(seconds.cast_signed() * 1_000_000_000);
    let every = if request.every_seconds == 0 { EVERY_SECONDS_DEFAULT } else { request.every_seconds };
    let [keep, full_every, verify_every] = optional.map(|seconds| (seconds > 0).then(|| of_seconds(seconds)));
    Ok(Schedule { every: Some(of_seconds(every)), continuous: request.continuous, keep, full_every, verify_every })
}
