//! `ScheduleBackup` replaces the backup schedule, or turns backups off. The owner log follows the backups to a new
//! destination, and stays where it is if they are turned off.
//!
//! A node with `--backup-to` keeps the backups on and in that place. There, a request changes only the parts of the
//! schedule that it names.

use std::time::Duration;

use bristlecone_backup::agent::Purpose;
use bristlecone_backup::format_time;
use bristlecone_backup::owner_log::may_abandon;
use bristlecone_engine::metadata::backup::{call, is_continuous};
use bristlecone_engine::metadata::{MetaView, ownership};
use bristlecone_machine::retention::format_period;
use bristlecone_proto::admin::{ScheduleBackupRequest, ScheduleBackupResponse};
use bristlecone_proto::backup::{RequestRun, Schedule, SetSchedule, Target, change};
use bristlecone_proto::record::Ownership;
use bristlecone_proto::reply;
use bristlecone_proto::time::{duration, duration_nanos};
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};

use super::{Admin, Result};

const EVERY_SECONDS_DEFAULT: u64 = 24 * 3_600;
/// How long `--backup-to` keeps backups, unless the cluster has a schedule.
const SETTING_KEEP_SECONDS: u64 = 7 * 24 * 3_600;
/// A hundred years.
const SECONDS_MAX: u64 = 36_500 * 24 * 3_600;
/// Limits on counting the restore points that a new schedule would delete. Continuous backup stores this many points in
/// about a day.
const COUNTED_POINTS_MAX: u64 = 20_000;
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the end of continuous backup waits for its last point.
const LAST_POINT_WAIT: Duration = Duration::from_secs(3);
/// How long `--without-bucket` tries to tell the store that it leaves.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends scheduled backups to `uri`, this node's `--backup-to`. Returns notes for the operator.
///
/// # Errors
/// As for `ScheduleBackup`.
pub fn schedule_backup_to(admin: &Admin, uri: String, deadline: Instant) -> BoxFuture<'_, Result<Vec<String>>> {
    let request = ScheduleBackupRequest {
        destination: uri,
        ..ScheduleBackupRequest::default()
    };
    Box::pin(async move { Ok(schedule_backup(admin, request, deadline).await?.notes) })
}

pub(crate) async fn schedule_backup(
    admin: &Admin,
    request: ScheduleBackupRequest,
    deadline: Instant,
) -> Result<ScheduleBackupResponse> {
    let without_bucket = request.without_bucket;
    let (schedule, mut notes) = replace(admin, request, deadline).await?;
    let target = schedule.target.clone();
    let abandoned = leave_destination(admin, target.as_ref(), without_bucket, &mut notes).await?;
    // This node may just have read a stop that the metadata does not have yet.
    ownership::check_target(&admin.meta.view(), target.as_ref())?;
    let stays_continuous = schedule.schedule.is_some_and(|new| new.continuous);
    if !stays_continuous && !without_bucket {
        Box::pin(end_continuous(admin, deadline)).await?;
    }
    admin
        .meta
        .call(call(change::Kind::SetSchedule(schedule)), deadline)
        .await?;
    if let Some(known) = abandoned {
        notes.push(abandon(admin, known, &target.unwrap_or_default(), deadline).await?);
    }
    // Catch up, so that the response does not show the previous schedule.
    admin.meta.catch_up().await?;
    Ok(ScheduleBackupResponse {
        state: Some((*admin.meta.view().backup).clone()),
        notes,
    })
}

/// Ends continuous backup with a last point, which tells standbys so. If the store is down, they notice the age of the
/// newest point instead.
async fn end_continuous(admin: &Admin, deadline: Instant) -> Result<()> {
    let view = admin.meta.view();
    let Some(current) = view.backup.schedule.filter(|current| current.continuous) else {
        return Ok(());
    };
    let ending = change::Kind::SetSchedule(SetSchedule {
        target: view.backup.target.clone(),
        schedule: Some(Schedule {
            continuous: false,
            ..current
        }),
    });
    admin.meta.call(call(ending), deadline).await?;

    let request = change::Kind::RequestRun(RequestRun {
        target: view.backup.target.clone(),
        full: false,
    });
    let run = admin.meta.call(call(request), deadline).await?.backup_run;
    let is_stored = |view: &MetaView| {
        let progress = view.backup.progress.as_ref();
        progress.is_some_and(|progress| progress.finished_run >= run)
    };
    let wait = LAST_POINT_WAIT.min(deadline.saturating_duration_since(Instant::now()) / 2);
    drop(timeout(wait, admin.meta.watch().wait_for(|view| is_stored(view))).await);
    Ok(())
}

/// Returns the new schedule, and notes for the operator.
async fn replace(
    admin: &Admin,
    request: ScheduleBackupRequest,
    deadline: Instant,
) -> Result<(SetSchedule, Vec<String>)> {
    let (schedule, notes) = if request.off {
        if request
            != (ScheduleBackupRequest {
                off: true,
                force: request.force,
                without_bucket: request.without_bucket,
                ..ScheduleBackupRequest::default()
            })
        {
            return Err(reply::invalid_argument("--off cannot be combined with other settings"));
        }
        if let Some(setting) = admin.backup.setting() {
            return Err(reply::failed_precondition(format!(
                "cannot turn backups off: this node has --backup-to {setting}, and would turn them on at its next \
                 start. First remove that setting from every node, and restart them"
            )));
        }
        (SetSchedule::default(), Vec::new())
    } else {
        let schedule = if admin.backup.setting().is_some() {
            admin.meta.catch_up().await?;
            admin.backup.check_against_setting(&request.destination)?;
            amended(schedule_of_setting(&admin.meta.view())?, &request)?
        } else {
            schedule_of(&request)?
        };
        let prunes = schedule.keep.is_some() && !request.force;
        let (target, mut notes) = admin
            .backup
            .check_destination(&request.destination, Purpose::Schedule { prunes }, deadline)
            .await?;
        let view = admin.meta.view();
        // The schedule of the current destination can be changed even while that store is down.
        if view
            .backup
            .target
            .as_ref()
            .is_none_or(|current| current.uri != target.uri)
        {
            admin.backup.check_log_place(&target.uri).await?;
        }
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
    Ok((schedule, notes))
}

/// Checks that the owner log can follow the backups to `target`. With `without_bucket`, returns the ownership whose
/// place must be abandoned instead.
async fn leave_destination(
    admin: &Admin,
    target: Option<&Target>,
    without_bucket: bool,
    notes: &mut Vec<String>,
) -> Result<Option<Ownership>> {
    admin.meta.catch_up().await?;
    let view = admin.meta.view();
    ownership::check_target(&view, target)?;
    let cluster_id = &view.cluster.cluster_id;
    let new = target.cloned().unwrap_or_default();
    let left = view
        .ownership()
        .filter(|known| !known.uri.is_empty() && known.uri != new.uri);
    let Some(known) = left.filter(|known| ownership::hold(known, cluster_id).is_none()) else {
        if without_bucket {
            return Err(reply::failed_precondition(
                "--without-bucket is only for a running cluster that leaves the destination of its owner log",
            ));
        }
        return Ok(None);
    };

    let uri = &known.uri;
    if without_bucket {
        return Ok(Some(known.clone()));
    }
    if target.is_none() {
        notes.push(format!(
            "this cluster still reads the owner log in {uri}, so that a takeover can stop it. Before you retire that \
             store, repeat the command with --without-bucket"
        ));
    } else if let Err(error) = admin.backup.read_owner_log().await
        && !may_abandon(known, &error)
    {
        return Err(reply::failed_precondition(format!(
            "cannot move the owner log from {uri}: {error}. If that store is lost, pass --without-bucket. A cluster \
             that is restored from there can then no longer stop this one"
        )));
    }
    Ok(None)
}

/// Continues the owner log at `new`, and then tries to say so in the place of `known`. Returns a note for the operator.
async fn abandon(admin: &Admin, known: Ownership, new: &Target, deadline: Instant) -> Result<String> {
    let cluster_id = admin.meta.view().cluster.cluster_id.clone();
    let relocated = ownership::relocated(&known, &cluster_id, &new.uri, &new.key_id);
    admin.meta.call(ownership::call(relocated), deadline).await?;

    let uri = known.uri.clone();
    let log = admin.backup.owner_log();
    let limit = DEPARTURE_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
    let record = async {
        admin.backup.check_not_held_elsewhere(&uri).await?;
        log.abandon(known, &cluster_id, admin.clock.wall()).await
    };
    let outcome = match timeout(limit, record).await {
        Ok(Ok(())) => "The owner log there now says so".to_owned(),
        Ok(Err(error)) => format!("Shut such sites down, because the owner log there does not say so: {error}"),
        Err(_) => "Shut such sites down, because that store did not respond, and they cannot know".to_owned(),
    };
    Ok(format!(
        "a standby of {uri}, or a cluster that is restored from there, can no longer stop this cluster. {outcome}"
    ))
}

/// Rejects a schedule that ends continuous backup, or that would delete restore points, which `loss` then describes.
fn refuse_losses(admin: &Admin, schedule: Schedule, loss: Option<&str>) -> Result<()> {
    let ends_continuous = is_continuous(&admin.meta.view().backup) && !schedule.continuous;
    let end = ends_continuous.then_some("end continuous backup, because --continuous is missing");
    let losses: Vec<_> = end.into_iter().chain(loss).collect();
    if losses.is_empty() {
        return Ok(());
    }
    if let Some(setting) = admin.backup.setting() {
        return Err(reply::failed_precondition(format!(
            "the new schedule would {}\nNothing was changed. Run `bristlecone backup schedule --to {setting}` with a \
             longer --keep, or with --force if this is intended",
            losses.join(", and ")
        )));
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

/// Returns the schedule that `--backup-to` stands for: the cluster's own, that of its source, or else the default.
fn schedule_of_setting(view: &MetaView) -> Result<Schedule> {
    let inherited = view.backup.inherited.as_ref().and_then(|source| source.schedule);
    if let Some(existing) = view.backup.schedule.or(inherited) {
        return Ok(existing);
    }
    schedule_of(&ScheduleBackupRequest {
        continuous: true,
        keep_seconds: SETTING_KEEP_SECONDS,
        ..ScheduleBackupRequest::default()
    })
}

/// Returns `current` with the parts that `request` names.
fn amended(current: Schedule, request: &ScheduleBackupRequest) -> Result<Schedule> {
    let given = schedule_of(request)?;
    Ok(Schedule {
        every: if request.every_seconds == 0 {
            current.every
        } else {
            given.every
        },
        continuous: given.continuous || current.continuous,
        keep: given.keep.or(current.keep),
        full_every: given.full_every.or(current.full_every),
        verify_every: given.verify_every.or(current.verify_every),
    })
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
