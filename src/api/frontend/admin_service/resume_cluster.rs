//! `ResumeCluster` ends a hold, the state in which a restored or paused cluster runs no workflows.
//!
//! The call fails if another cluster may be running the same workflows, or if retention would delete runs that the
//! operator may not expect to lose. After it resumes, a restored cluster continues the backup schedule of its *source*,
//! the cluster whose backup it was restored from. The *lineage* is the set of takeover records, read from the backup
//! stores, that concern this cluster's workflows.

mod expired;
mod read_only;
mod takeover;

use std::time::Duration;

use bristlecone_backup::agent::{Lineage, Purpose};
use bristlecone_backup::{Error, PointRef, PointSelector, Repository, format_time, point_time_max};
use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_engine::metadata::{MetaView, backup};
use bristlecone_migrate::job;
use bristlecone_proto::Required;
use bristlecone_proto::admin::{ResumeClusterRequest, ResumeClusterResponse};
use bristlecone_proto::backup::{SetSchedule, change};
use bristlecone_proto::node::{Done, meta_call};
use bristlecone_proto::record::Restore;
use bristlecone_proto::reply;
use tokio::time::{Instant, sleep, timeout};

use self::takeover::Resume;
use super::{Admin, Result};

/// The source counts as stopped once this many intervals of a continuous backup have passed without a new restore
/// point.
const MISSED_POINTS: u32 = 3;
/// The longest wait for a new restore point of the source.
const SILENCE_MAX: Duration = Duration::from_secs(15);
const LIST_INTERVAL: Duration = Duration::from_secs(1);
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const DESTINATION_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) async fn resume_cluster(
    admin: &Admin,
    request: ResumeClusterRequest,
    deadline: Instant,
) -> Result<ResumeClusterResponse> {
    admin.meta.catch_up().await?;
    let mut notes = Vec::new();
    if admin.meta.view().is_held()
        && let Err(rejection) = admin.backup.check_takeovers().await
    {
        notes.push(format!(
            "cannot check whether another cluster has taken over: {}",
            rejection.message
        ));
    }
    let view = admin.meta.view();
    if request.allow_outbound && !view.is_clone() {
        return Err(reply::invalid_argument(
            "--allow-outbound is only for a cluster that was restored with --clone",
        ));
    }

    let checks_source = view.hold() == Some(HoldKind::Restored) && !request.force;
    let needs_lineage = checks_source || view.replaced_by().is_some() || !request.take_over.is_empty();
    let lineage = if needs_lineage {
        admin.backup.lineage().await
    } else {
        Lineage::default()
    };
    let intent = takeover::intent(&view, &request, &lineage)?;
    notes.extend(lineage.warnings());
    notes.extend(expired::check(admin, &view, &request, deadline).await?);
    if !request.force {
        notes.extend(check_safe_to_resume(admin, &view, &lineage).await?);
    }

    let is_takeover_recorded = Resume {
        admin,
        view: &view,
        request: &request,
        lineage: &lineage,
        deadline,
    }
    .carry_out(intent, &mut notes)
    .await?;
    if request.allow_outbound {
        admin
            .meta
            .call(meta_call::Kind::AllowOutbound(Done {}), deadline)
            .await?;
    }
    if view.is_held() {
        notes.extend(read_only::announce_end(admin, &view, deadline).await?);
        admin.meta.call(meta_call::Kind::Resume(Done {}), deadline).await?;
    }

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

    let mut backup_destination = String::new();
    if let Some(inherited) = admin.meta.view().backup.inherited.clone() {
        match continue_backups(admin, inherited, deadline).await {
            Ok(uri) => backup_destination = uri,
            Err(rejection) => notes.push(format!(
                "the backup schedule was not continued: {}. Fix the cause and repeat this command, or run \
                 `bristlecone backup schedule`",
                rejection.message
            )),
        }
    }

    admin.meta.catch_up().await?;
    let restore = admin.meta.view().cluster.restore.clone();
    Ok(ResumeClusterResponse {
        was_held: view.is_held(),
        restore,
        notes,
        backup_destination,
        is_takeover_recorded,
    })
}

/// Fails if another cluster may be running the same workflows. Returns a warning if that could not be checked.
async fn check_safe_to_resume(admin: &Admin, view: &MetaView, lineage: &Lineage) -> Result<Option<String>> {
    match (view.hold(), &view.cluster.restore) {
        (Some(HoldKind::ReadOnly), _) => Err(reply::failed_precondition(
            "cannot resume: the cluster was held read-only for a move, so another cluster may have taken over its \
             workflows. If no other cluster has been resumed, pass --force",
        )),
        (Some(HoldKind::Restored), Some(restore)) if !restore.is_clone => {
            // No cluster is named, so every successor other than this cluster counts as a rival.
            takeover::refuse_rivals(view, lineage, "")?;
            check_source(admin, restore, lineage).await
        }
        (Some(HoldKind::Restored | HoldKind::Operator | HoldKind::Replaced) | None, _) => Ok(None),
    }
}

/// Sets the source's schedule if the new members can use its destination, and returns that URI.
async fn continue_backups(admin: &Admin, inherited: SetSchedule, deadline: Instant) -> Result<String> {
    let source = inherited.target.required("SetSchedule.target")?;
    let limit = deadline.min(Instant::now() + DESTINATION_TIMEOUT);
    let (target, _) = admin
        .backup
        .check_destination(&source.uri, Purpose::Schedule { prunes: false }, limit)
        .await?;
    if target.key_id.is_empty() && !source.key_id.is_empty() {
        return Err(reply::failed_precondition(
            "the backups were encrypted, but these nodes have no --backup-key-file",
        ));
    }
    let schedule = SetSchedule {
        target: Some(target),
        schedule: inherited.schedule,
    };
    admin
        .meta
        .call(backup::call(change::Kind::SetSchedule(schedule)), deadline)
        .await?;
    Ok(source.uri)
}

/// Fails if the source still stores restore points. If its store cannot be read, this only returns a warning, because
/// the store may have been lost in the same disaster.
async fn check_source(admin: &Admin, restore: &Restore, lineage: &Lineage) -> Result<Option<String>> {
    if restore.source_backup_uri.is_empty() {
        return Ok(None);
    }
    let source = &restore.source_cluster_id;
    if let Some(reason) = lineage.failures.get(&restore.source_backup_uri) {
        return Ok(Some(format!(
            "cannot check that cluster {source} has stopped: {reason}"
        )));
    }
    // An earlier call has already written the takeover record that stops the source. A stopped source may still store
    // points, so new points prove nothing.
    if lineage
        .current()
        .contains(admin.meta.view().cluster.cluster_id.as_str())
    {
        return Ok(None);
    }
    match next_point(admin, restore).await {
        Ok(None) => Ok(None),
        Ok(Some(point)) if restore.read_only_since.is_some() => Err(reply::failed_precondition(format!(
            "cluster {source} was resumed after point {}, from which this cluster was created, and stored a newer \
             restore point at {}. Create this cluster again from the newer point. To lose the writes between the two \
             points instead, stop cluster {source} and pass --force",
            restore.point_id,
            format_time(point.time)
        ))),
        Ok(Some(point)) => Err(reply::failed_precondition(format!(
            "cluster {source}, from which this cluster was restored, is still running: it stored a restore point at \
             {}. Both clusters would run the same workflows. Stop cluster {source} permanently and repeat the \
             command, or pass --force",
            format_time(point.time)
        ))),
        Err(error) => Ok(Some(format!(
            "cannot check that cluster {source} has stopped storing backups: {error:#}"
        ))),
    }
}

/// Waits until the source stores another point, or has been silent for long enough.
async fn next_point(admin: &Admin, restore: &Restore) -> anyhow::Result<Option<PointRef>> {
    let ctx = admin.backup.context();
    let source = admin
        .backup
        .repository_of(&restore.source_cluster_id, &restore.source_backup_uri);
    let source = source.map_err(|rejection| anyhow::anyhow!(rejection.message))?;
    let newest = || timeout(LIST_TIMEOUT, newest_point(admin, &source));
    let first = newest().await??;
    if restore.read_only_since.is_some()
        && let Ok(Ok(point)) = timeout(LIST_TIMEOUT, source.read_point(&first)).await
    {
        // The source has accepted no write since the restored point, unless its read-only hold has ended. So the newest
        // point is a problem only if it no longer shows the same hold.
        return Ok((point.read_only_since != restore.read_only_since).then_some(first));
    }
    let age = Duration::from_nanos(ctx.clock.wall().saturating_sub(first.time).try_into().unwrap_or(0));
    let silence = admin
        .backup
        .settings()
        .point_interval()
        .saturating_mul(MISSED_POINTS)
        .min(SILENCE_MAX);
    let end = Instant::now() + silence.saturating_sub(age);
    while Instant::now() < end {
        sleep(LIST_INTERVAL).await;
        let point = newest().await??;
        if point != first {
            return Ok(Some(point));
        }
    }
    Ok(None)
}

async fn newest_point(admin: &Admin, repository: &Repository) -> std::result::Result<PointRef, Error> {
    // Ignore points that a wrong clock has dated in the future, because they would hide the new points.
    let present = point_time_max(admin.backup.context().clock.wall());
    repository.find_point(&PointSelector::Time(present)).await
}
