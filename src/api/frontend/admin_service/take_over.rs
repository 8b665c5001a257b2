//! `TakeOver` on a member of a cluster that was restored, created from a standby, or replaced.
//! `bristlecone_backup::takeover` describes the steps. While a node is still a standby, `crate::grpc::unjoined` serves
//! the call.
//!
//! # Contract
//! The cluster runs only once the owner log names it, or with `--without-bucket`. The owner's newest point is read
//! right before that entry is created, so a point that was stored earlier is dropped only with consent.

use std::time::Duration;

use bristlecone_backup::owner_log::run_entry;
use bristlecone_backup::takeover::{
    Attempt, Candidate, GLANCE_TIME, Halt, PointFacts, describe_blocked_log, describe_hold, owned_by,
};
use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_engine::metadata::{MetaView, backup, ownership};
use bristlecone_migrate::job;
use bristlecone_proto::admin::take_over_response::State;
use bristlecone_proto::admin::{TakeOverRequest, TakeOverResponse, TakeOverResult};
use bristlecone_proto::backup::{OwnerEntry, RequestRun, SetSchedule, Target, change};
use bristlecone_proto::node::{Done, meta_call};
use bristlecone_proto::record::Ownership;
use bristlecone_proto::reply;
use tokio::time::{Instant, timeout};

use super::{Admin, Result, expired_runs};

/// How long the response waits for the cluster's first restore point, so that it can report a backup. The cluster
/// already runs meanwhile.
const FIRST_POINT_WAIT: Duration = Duration::from_secs(3);

pub(crate) async fn take_over(admin: &Admin, request: TakeOverRequest, deadline: Instant) -> Result<TakeOverResponse> {
    let state = match Box::pin(attempt(admin, &request, deadline)).await {
        Ok(result) => State::Result(result),
        Err(halt) => halt.into_state()?,
    };
    Ok(TakeOverResponse { state: Some(state) })
}

/// Records `known`, which lets this cluster run, and ends an operator's hold too. Returns notes for the operator.
pub(super) async fn run(admin: &Admin, known: Option<Ownership>, deadline: Instant) -> Result<Vec<String>> {
    if let Some(known) = known {
        admin.meta.call(ownership::call(known), deadline).await?;
        admin.meta.catch_up().await?;
    }
    let view = admin.meta.view();
    if view.cluster.hold.is_some() || (view.is_clone() && view.is_held()) {
        admin.meta.call(meta_call::Kind::Resume(Done {}), deadline).await?;
        admin.meta.catch_up().await?;
    }

    let mut notes = Vec::new();
    for entry in view.moving_namespaces().filter(|entry| !entry.is_deleted()) {
        if let Some(migration) = entry.record.migration.as_deref()
            && migration.phase().is_suspended()
        {
            notes.push(format!(
                "namespace {} stays held. {}",
                entry.record.name,
                job::summary(migration)
            ));
        }
    }
    Ok(notes)
}

/// Begins the backups of a cluster that was created from a backup, beside the owner log and with the schedule of its
/// source. The store is not checked: if it is down, the backups raise an alert, and begin when it is back.
pub(super) async fn start_backups(admin: &Admin, deadline: Instant) -> Result<()> {
    let view = admin.meta.view();
    let Some(known) = view.ownership().filter(|known| !known.uri.is_empty()) else {
        return Ok(());
    };
    let inherited = view.backup.inherited.as_ref();
    if inherited.is_none() && (view.backup.target.is_some() || view.hold() != Some(HoldKind::Restored)) {
        return Ok(());
    }

    let key_id = match &admin.backup.context().keys {
        Some(keys) => keys.id().to_string(),
        None if known.key_id.is_empty() => String::new(),
        None => {
            return Err(reply::failed_precondition(
                "the backups were encrypted, but this node has no --backup-key-file",
            ));
        }
    };
    let target = Some(Target {
        uri: known.uri.clone(),
        key_id,
    });
    let change = match inherited {
        Some(inherited) => change::Kind::SetSchedule(SetSchedule {
            target,
            schedule: inherited.schedule,
        }),
        None => change::Kind::RequestRun(RequestRun { target, full: false }),
    };
    admin.meta.call(backup::call(change), deadline).await?;
    admin.meta.catch_up().await
}

async fn attempt(
    admin: &Admin,
    request: &TakeOverRequest,
    deadline: Instant,
) -> std::result::Result<TakeOverResult, Halt> {
    admin.meta.catch_up().await?;
    if admin.meta.view().is_clone() {
        return Err(Halt::refused(
            "cannot take over: this cluster is a clone; start it with `bristlecone cluster resume`",
        ));
    }
    let mut notes = Vec::new();
    if request.without_bucket {
        let unreadable = admin.backup.try_read_owner_log(GLANCE_TIME).await;
        notes.extend(unreadable.as_ref().and_then(describe_blocked_log));
    } else if admin.meta.view().hold() < Some(HoldKind::Draining) {
        let unreadable = admin.backup.try_read_owner_log(GLANCE_TIME).await;
        notes.extend(unreadable.map(|error| format!("cannot check whether this cluster is still the owner: {error}")));
    } else {
        admin.backup.read_owner_log().await?;
    }

    let view = admin.meta.view();
    let cluster_id = &view.cluster.cluster_id;
    let Some(known) = view
        .ownership()
        .filter(|known| ownership::hold(known, cluster_id).is_some())
    else {
        return finish(admin, view.ownership().cloned(), notes, request, deadline).await;
    };
    if known.owner_id == *cluster_id {
        return Err(Halt::refused(
            "this cluster is the owner, and has been told to stop. Run the command at the other site, or call the \
             takeover off here with `bristlecone cluster resume`",
        ));
    }
    if known.uri.is_empty() && !request.without_bucket {
        return Err(Halt::refused(format!(
            "cluster {} had no backup destination, so there is no owner log that could stop it. Make sure that it \
             never runs again, and pass --without-bucket",
            known.owner_id
        )));
    }

    let candidate = candidate(&view);
    // A cluster that has read no entry since its point takes its source for the owner, as a standby does. The point
    // may be from just before the source's own run entry.
    let mut assumed = known.clone();
    if request.without_bucket && view.hold() == Some(HoldKind::Restored) && known.stopped_since.is_none() {
        assumed.owner_id.clone_from(&candidate.point.cluster_id);
    }
    let known = &assumed;
    let log = admin.backup.owner_log();
    let attempt = Attempt {
        log: &log,
        known,
        request,
        waits: &admin.takeover_waits,
        now: admin.clock.wall(),
    };
    // Check the expired runs before the owner is stopped, but not in each call that only waits.
    let check_expired = || expired_runs::check(admin, &view, request.delete_expired, deadline);
    if request.from.is_empty() || request.without_bucket || !ownership::is_stop(known) {
        notes.extend(check_expired().await?);
    }
    notes.extend(describe_hold(&candidate.point));
    let preview = notes.iter().cloned().chain(describe(known, &candidate.point)).collect();
    attempt.confirm(preview).await?;

    if request.without_bucket {
        notes.extend(
            start_backups(admin, deadline)
                .await
                .err()
                .map(|rejection| not_continued(&rejection.message)),
        );
        let unrecorded = ownership::without_bucket(known, cluster_id);
        return finish(admin, Some(unrecorded), notes, request, deadline).await;
    }

    attempt
        .advance(&candidate, log.newest_point(known).await?.as_ref())
        .await?;
    notes.extend(check_expired().await?);
    start_backups(admin, deadline).await?;

    let has_every_write = attempt
        .advance(&candidate, log.newest_point(known).await?.as_ref())
        .await?;
    let entry = OwnerEntry {
        has_every_write,
        ..run_entry(known, cluster_id, admin.clock.wall())
    };
    let after = admin.backup.append_entry(known, entry).await?;
    if ownership::hold(&after, cluster_id).is_some() {
        return Err(owned_by(&after.owner_id).into());
    }
    finish(admin, Some(after), notes, request, deadline).await
}

/// Lets the cluster run with `known`, which does not hold it. A call without `from` only reports that it is the owner.
async fn finish(
    admin: &Admin,
    known: Option<Ownership>,
    mut notes: Vec<String>,
    request: &TakeOverRequest,
    deadline: Instant,
) -> std::result::Result<TakeOverResult, Halt> {
    let is_lossless = known.as_ref().is_some_and(|known| known.has_every_write);
    if !request.from.is_empty() || admin.meta.view().hold() > Some(HoldKind::Operator) {
        notes.extend(run(admin, known, deadline).await?);
        if !request.without_bucket && admin.meta.view().backup.target.is_some() {
            drop(timeout(FIRST_POINT_WAIT, admin.meta.watch().wait_for(|view| has_point(view))).await);
        }
    }

    let view = admin.meta.view();
    match (view.hold(), view.replaced_by()) {
        (None, _) => {}
        (_, Some(owner_id)) => return Err(owned_by(owner_id).into()),
        (Some(hold), None) => return Err(Halt::refused(hold.rejection().message)),
    }
    let scheduled = view.backup.schedule.and(view.backup.target.as_ref());
    Ok(TakeOverResult {
        cluster_id: view.cluster.cluster_id.clone(),
        is_lossless,
        is_recorded: view.ownership().is_none_or(|known| !ownership::is_unrecorded(known)),
        is_backed_up: has_point(&view),
        backup_destination: scheduled.map_or_default(|target| target.uri.clone()),
        restore: view.cluster.restore.clone(),
        notes,
    })
}

/// Returns the note for a failure of [`start_backups`].
pub(super) fn not_continued(reason: &str) -> String {
    format!(
        "the backups were not continued: {reason}. Fix the cause, and run `bristlecone cluster resume` or `bristlecone \
         backup schedule`"
    )
}

fn candidate(view: &MetaView) -> Candidate {
    let mut point = match &view.cluster.restore {
        Some(restore) if restore.resumed.is_none() => PointFacts::of_restore(restore),
        _ => PointFacts {
            cluster_id: view.cluster.cluster_id.clone(),
            ..PointFacts::default()
        },
    };
    point.is_held |= view.cluster.hold.is_some();
    Candidate { point, follower: None }
}

/// Says what the operator would lose, unless the cluster was created from the owner's final point.
fn describe(known: &Ownership, point: &PointFacts) -> Option<String> {
    let owner_id = &known.owner_id;
    if point.is_final_for(known) {
        return None;
    }
    if point.cluster_id != *owner_id {
        return Some(format!("This cluster has none of the work of cluster {owner_id}."));
    }
    Some(format!(
        "This cluster has the writes from before {}, and cannot catch up. If cluster {owner_id} still runs, move \
         without loss instead: run `bristlecone cluster hold --final` there, and restore its final point.",
        bristlecone_backup::format_time(point.time)
    ))
}

fn has_point(view: &MetaView) -> bool {
    view.backup
        .progress
        .as_ref()
        .is_some_and(|progress| progress.point.is_some())
}
