//! `ScheduleBackup` replaces the backup schedule, turns backups off, or forgets a former destination.

use std::time::Duration;

use bristlecone_backup::agent::Purpose;
use bristlecone_backup::format_time;
use bristlecone_engine::metadata::backup::{call, dropped_target_warning, is_continuous};
use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_machine::retention::format_period;
use bristlecone_proto::admin::{ScheduleBackupRequest, ScheduleBackupResponse};
use bristlecone_proto::backup::{Schedule, SetSchedule, Target, change};
use bristlecone_proto::reply;
use bristlecone_proto::time::{duration, duration_nanos};
use tokio::time::{Instant, timeout};

use super::{Admin, Result};

const EVERY_SECONDS_DEFAULT: u64 = 24 * 3_600;
/// A hundred years.
const SECONDS_MAX: u64 = 36_500 * 24 * 3_600;
/// Limits on counting the restore points that a new schedule would delete. Continuous backup stores this many points in
/// about a day.
const COUNTED_POINTS_MAX: u64 = 20_000;
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn schedule_backup(
    admin: &Admin,
    request: ScheduleBackupRequest,
    deadline: Instant,
) -> Result<ScheduleBackupResponse> {
    let (change, notes) = match request.forget.is_empty() {
        true => replace(admin, request, deadline).await?,
        false => (forget(admin, request).await?, Vec::new()),
    };
    admin.meta.call(call(change), deadline).await?;
    // Catch up, so that the response does not show the previous schedule.
    admin.meta.catch_up().await?;
    Ok(ScheduleBackupResponse {
        state: Some((*admin.meta.view().backup).clone()),
        notes,
    })
}

/// Returns the change that replaces the schedule, and notes for the operator.
async fn replace(
    admin: &Admin,
    request: ScheduleBackupRequest,
    deadline: Instant,
) -> Result<(change::Kind, Vec<String>)> {
    let (schedule, mut notes) = if request.off {
        if request
            != (ScheduleBackupRequest {
                off: true,
                force: request.force,
                ..ScheduleBackupRequest::default()
            })
        {
            return Err(reply::invalid_argument("--off cannot be combined with other settings"));
        }
        (SetSchedule::default(), Vec::new())
    } else {
        let schedule = schedule_of(&request)?;
        let prunes = schedule.keep.is_some() && !request.force;
        let (target, mut notes) = admin
            .backup
            .check_destination(&request.destination, Purpose::Schedule { prunes }, deadline)
            .await?;
        let view = admin.meta.view();
        let loss = loss_of_points(admin, &target, schedule).await?;
        if !request.force {
            refuse_losses(admin, schedule, loss.as_deref())?;
        }
        notes.extend(loss.map(|loss| format!("the new schedule will {loss}")));
        if schedule.keep.is_none() && view.backup.schedule.is_some_and(|current| current.keep.is_some()) {
            notes.push("the new schedule has no --keep, so old backups are no longer deleted".to_string());
        }
        (
            SetSchedule {
                target: Some(target),
                schedule: Some(schedule),
            },
            notes,
        )
    };
    let before = admin.meta.view().backup.clone();
    let is_left = |old: &&Target| schedule.target.as_ref().is_none_or(|new| new.uri != old.uri);
    let is_switching = admin.meta.view().hold() == Some(HoldKind::ReadOnly) && is_continuous(&before);
    let continues = before.target.as_ref().filter(is_left).is_none() && request.continuous;
    if is_switching && !continues && !request.force {
        return Err(reply::failed_precondition(
            "the cluster is held read-only, and without further backups a standby would assume that the last restore \
             point contains every write, even after the hold has ended. End the hold first, or pass --force",
        ));
    }
    notes.extend(before.target.as_ref().filter(is_left).map(|Target { uri, .. }| {
        format!(
            "{uri} gets no more restore points, but this cluster still watches it, and stops if another cluster \
             writes a takeover record there. Before you retire that store, pass its URI to `bristlecone backup \
             schedule --forget`"
        )
    }));
    notes.extend(dropped_target_warning(
        &before,
        schedule.target.as_ref().map_or("", |new| &new.uri),
    ));
    Ok((change::Kind::SetSchedule(schedule), notes))
}

async fn forget(admin: &Admin, mut request: ScheduleBackupRequest) -> Result<change::Kind> {
    let uri = std::mem::take(&mut request.forget);
    if request != ScheduleBackupRequest::default() {
        return Err(reply::invalid_argument(
            "--forget cannot be combined with other settings",
        ));
    }
    admin.meta.catch_up().await?;
    if admin
        .meta
        .view()
        .backup
        .former_targets
        .iter()
        .all(|former| former.uri != uri)
    {
        return Err(reply::failed_precondition(
            "the URI in --forget is not a former destination of backups; `bristlecone backup schedule` lists the \
             former destinations",
        ));
    }
    Ok(change::Kind::ForgetTarget(uri))
}

/// Rejects a schedule that ends continuous backup, or that would delete restore points, which `loss` then describes.
fn refuse_losses(admin: &Admin, schedule: Schedule, loss: Option<&str>) -> Result<()> {
    let ends_continuous = is_continuous(&admin.meta.view().backup) && !schedule.continuous;
    let end = ends_continuous.then_some("end continuous backup, because --continuous is missing");
    let losses: Vec<_> = end.into_iter().chain(loss).collect();
    if losses.is_empty() {
        return Ok(());
    }
    Err(reply::failed_precondition(format!(
        "the flags replace the whole schedule, and the new one would {}\nNothing was changed; pass --force if this is \
         intended",
        losses.join(", and ")
    )))
}

/// Describes the restore points that a new or shorter retention deletes immediately. If there are none, it reports a
/// retention that is cut by more than half, which may be a wrong unit.
async fn loss_of_points(admin: &Admin, target: &Target, schedule: Schedule) -> Result<Option<String>> {
    let view = admin.meta.view();
    let keep_of = |schedule: Schedule| schedule.keep.map(|keep| duration_nanos(Some(&keep)));
    let is_current = view
        .backup
        .target
        .as_ref()
        .is_some_and(|current| current.uri == target.uri);
    let former = if is_current {
        view.backup.schedule.and_then(keep_of)
    } else {
        None
    };
    let Some(keep) = keep_of(schedule).filter(|keep| former.is_none_or(|former| *keep < former)) else {
        return Ok(None);
    };
    let cutoff = admin.backup.context().clock.wall() - keep;
    let repository = admin.backup.repository(target)?;
    let which = format!("restore points of all namespaces from before {}", format_time(cutoff));
    // A count that fails is reported as an unknown loss, and not as an error. A shorter retention is the remedy for a
    // full destination, so --force must work without a count.
    Ok(
        match timeout(COUNT_TIMEOUT, repository.expired_points(cutoff, COUNTED_POINTS_MAX)).await {
            Err(_) => Some(format!(
                "delete an unknown number of {which} (the count did not finish)"
            )),
            Ok(Err(error)) => Some(format!("delete an unknown number of {which} ({error})")),
            Ok(Ok(points)) if points.count > 0 => {
                let bound = if points.count >= COUNTED_POINTS_MAX {
                    "at least "
                } else {
                    ""
                };
                let count = points.count;
                let sample = points.lines().join("\n");
                Some(format!(
                    "delete {bound}{count} {which}, and then later ones as they expire:\n{sample}"
                ))
            }
            Ok(Ok(_)) => former.filter(|former| keep < former / 2).map(|former| {
                format!(
                    "keep restore points for only {} instead of {}",
                    format_period(keep),
                    format_period(former)
                )
            }),
        },
    )
}

fn schedule_of(request: &ScheduleBackupRequest) -> Result<Schedule> {
    let optional = [
        request.keep_seconds,
        request.full_every_seconds,
        request.verify_every_seconds,
    ];
    if optional.into_iter().fold(request.every_seconds, u64::max) > SECONDS_MAX {
        return Err(reply::invalid_argument(
            "the durations of a schedule must be at most 36500d",
        ));
    }
    let of_seconds = |seconds: u64| duration(seconds.cast_signed() * 1_000_000_000);
    let every = if request.every_seconds == 0 {
        EVERY_SECONDS_DEFAULT
    } else {
        request.every_seconds
    };
    let [keep, full_every, verify_every] = optional.map(|seconds| (seconds > 0).then(|| of_seconds(seconds)));
    Ok(Schedule {
        every: Some(of_seconds(every)),
        continuous: request.continuous,
        keep,
        full_every,
        verify_every,
    })
}
