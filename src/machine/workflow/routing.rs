//! Decides which deployment version may start a run's tasks, and moves a run from one version to another.
//!
//! A version is written as `name:build`, and is empty for unversioned workers. A queue's *target* is the version to
//! which its routing sends the run. A task's *key version* is the deployment version in the key of its stored row, and
//! is normally empty unless the run is pinned (`versioning.rs`).
//!
//! # Contract
//! Brokers match tasks by the version that the shard named in its offer, which may be out of date. Every start is
//! therefore checked here against the run's state and the queue's current routing.
//!
//! A *transition* begins when a run that is not pinned starts a workflow task on another version, or when one of its
//! activities is about to start on another version. It ends when a workflow task completes on that version. In between,
//! the run always has a workflow task unless it is paused, and none of its activities starts. If a soft start (held
//! only in memory) begins a transition, the transition takes effect when that start is persisted. Starting an activity
//! first persists any soft start.

pub(crate) mod inherit;

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::{Rejection, RoutedStart};
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::record::RunRouting;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentVersion;
use bristlecone_proto::temporal::api::enums::v1::{ContinueAsNewVersioningBehavior, VersioningBehavior};
use bristlecone_proto::temporal::api::history::v1::DeclinedTargetVersionUpgrade;
use bristlecone_proto::temporal::api::workflow::v1::DeploymentVersionTransition;
use bristlecone_proto::time::{nanos, timestamp};

use crate::context::Limits;
use crate::entity::Run;
use crate::entity::draft::{Draft, normal_queue};
use crate::versioning::{RAMPING_KEY, Route, Target, parse, version_or_empty, version_string};
use crate::workflow::options;
use crate::workflow::workflow_task::leave_sticky_queue;

/// Returns the rejection for a claim by a version that may not start the task now.
pub(crate) fn misrouted() -> Rejection {
    reply::caused_by(
        reply::Cause::Misrouted,
        "the worker's deployment version may not start this task now",
    )
}

/// Returns the behavior and the version that route the run's tasks. A transition takes precedence over an override.
pub(crate) fn effective(run: &Run) -> (VersioningBehavior, Option<WorkerDeploymentVersion>) {
    let versioning = run.head.versioning.as_ref();
    match versioning.and_then(|versioning| versioning.version_transition.as_ref()) {
        Some(transition) => (VersioningBehavior::AutoUpgrade, transition.deployment_version.clone()),
        None => options::effective(versioning),
    }
}

/// Returns the key version that the run's tasks should have.
pub(crate) fn key_version(run: &Run) -> String {
    let Some(versioning) = run.head.versioning.as_ref() else {
        return String::new();
    };
    let asks_for_ramp = run.head.previous_started_event_id == 0
        && versioning.continue_as_new_initial_versioning_behavior()
            == ContinueAsNewVersioningBehavior::UseRampingVersion;
    match effective(run) {
        (VersioningBehavior::Pinned, Some(version)) => version_string(&version),
        _ if asks_for_ramp => RAMPING_KEY.into(),
        _ => String::new(),
    }
}

/// Stores the key version that follows from the state of a run that the step has changed.
pub(crate) fn store_key_version(run: &mut Run) {
    let wanted = key_version(run);
    if run.key_version() != wanted {
        update(run, |routing| routing.key_version = wanted);
    }
}

/// Returns whether a worker of `worker_version` may start the run's workflow task.
pub(crate) fn may_start_workflow_task(draft: &Draft<'_>, run: &Run, worker_version: &str) -> bool {
    let target = target(draft, TaskKind::Workflow, normal_queue(run), &key_version(run));
    confirm_move(draft, run, &target);
    target.version == worker_version
}

/// Returns whether a workflow task queue has neither a current nor a ramping version. A versioned worker that asks for
/// a task in a response may then have it: no user has chosen a different version, and there may be no unversioned
/// worker to run the task.
pub(crate) fn is_unrouted(draft: &Draft<'_>, queue: &str) -> bool {
    let route = Route::of_tasks(
        draft.ctx().namespaces,
        &draft.id().namespace_id,
        TaskKind::Workflow,
        queue,
        "",
    );
    route.current.version.is_empty() && route.ramping.version.is_empty()
}

/// Returns whether a worker of `worker_version` may start an activity on `queue`.
pub(crate) fn may_start_activity(draft: &Draft<'_>, run: &Run, queue: &str, worker_version: &str) -> bool {
    target(draft, TaskKind::Activity, queue, &key_version(run)).version == worker_version
}

/// Returns whether the worker that has just completed a workflow task has the run's version, and so may keep the run
/// on its sticky queue.
pub(crate) fn stays_with(run: &Run, worker_version: &str) -> bool {
    !run.is_changing_version() && own_version(run) == worker_version
}

/// Returns whether the worker that scheduled an activity may run it eagerly. The worker may also do so if the
/// activity's queue has no current version, because an eager activity does not need the queue to have been polled.
pub(crate) fn may_start_eagerly(draft: &Draft<'_>, run: &Run, queue: &str, worker_version: &str) -> bool {
    let may_start = |version: &str| may_start_activity(draft, run, queue, version);
    stays_with(run, worker_version) && (may_start(worker_version) || may_start(""))
}

/// Returns whether the run's workflow tasks now go to a different version than its sticky worker has.
pub(crate) fn is_sticky_outdated(draft: &Draft<'_>, run: &Run) -> bool {
    run.head.sticky.is_some()
        && target(draft, TaskKind::Workflow, normal_queue(run), &key_version(run)).version != own_version(run)
}

/// Returns the worker's version and the queue's target at the start of a workflow task, or `None` if neither the worker
/// nor the run is versioned.
pub(crate) fn routed_start(draft: &Draft<'_>, run: &Run, worker_version: &str) -> Option<Box<RoutedStart>> {
    let is_unversioned = worker_version.is_empty() && run.head.versioning.is_none() && run.head.routing.is_none();
    if is_unversioned {
        return None;
    }
    let key = if key_version(run) == RAMPING_KEY {
        RAMPING_KEY
    } else {
        ""
    };
    let Target {
        version: target_version,
        revision,
    } = target(draft, TaskKind::Workflow, normal_queue(run), key);
    Some(Box::new(RoutedStart {
        worker_version: worker_version.into(),
        target_version,
        revision,
    }))
}

/// Returns whether a workflow task tells its pinned workflow that the queue routes to another version.
pub(crate) fn reports_new_target(run: &Run, start: &RoutedStart, limits: &Limits) -> bool {
    if !limits.reports_target_version || !is_pinned_off_target(run, start) {
        return false;
    }
    let Some(declined) = run
        .head
        .routing
        .as_ref()
        .and_then(|routing| routing.declined_target.as_ref())
    else {
        return true;
    };
    // The previous run declined to upgrade to `declined`. A target with an older revision comes from stale metadata,
    // and is not reported. Otherwise a workflow that continues as new without upgrading would do so again and again.
    let declined_version = version_or_empty(declined.deployment_version.as_ref());
    let is_older =
        is_same_deployment(&declined_version, &start.target_version) && start.revision < declined.revision_number;
    declined_version != start.target_version && !is_older
}

/// Applies the versions of a workflow task's start, which is being persisted.
pub(crate) fn apply_start(run: &mut Run, start: &RoutedStart, limits: &Limits) {
    if reports_new_target(run, start, limits) {
        let deployment_version = parse(&start.target_version);
        let notified = DeclinedTargetVersionUpgrade {
            deployment_version,
            revision_number: start.revision,
        };
        update(run, |routing| {
            routing.notified_target = Some(notified);
            routing.declined_target = None;
        });
    } else if run.head.routing.is_some() && !is_pinned_off_target(run, start) {
        update(run, |routing| {
            routing.notified_target = None;
            routing.declined_target = None;
        });
    }
    if effective(run).0 != VersioningBehavior::Pinned && own_version(run) != start.worker_version {
        begin_version_transition(run, &start.worker_version, start.revision);
        run.head.sticky = None;
    }
}

/// Begins a transition if a worker of `worker_version` is about to start an activity, and the run's next workflow task
/// would move the run to that version. Otherwise the activity is versioned independently of its workflow. The caller
/// must have called `Draft::begin_transition`.
pub(crate) fn follow_activity(draft: &mut Draft<'_>, run_id: &str, worker_version: &str) {
    let run = draft.run(run_id);
    let has_workflow_tasks = run.head.standalone.is_none() && !run.is_paused();
    if !has_workflow_tasks || own_version(run) == worker_version || effective(run).0 == VersioningBehavior::Pinned {
        return;
    }
    let target = target(draft, TaskKind::Workflow, normal_queue(run), "");
    if target.version != worker_version {
        return;
    }
    confirm_move(draft, run, &target);
    begin_version_transition(draft.run_mut(run_id), worker_version, target.revision);
    leave_sticky_queue(draft, run_id);
    draft.schedule_workflow_task(run_id);
}

/// Records the version that has completed a workflow task, after the completed event was applied to the run. If the
/// completion ended a transition, `held_for` is how long the task took, in nanoseconds.
pub(crate) fn note_completion(draft: &mut Draft<'_>, run_id: &str, worker_version: &str, held_for: Option<i64>) {
    let now = draft.now();
    let run = draft.run_mut(run_id);
    let is_recorded = run
        .head
        .versioning
        .as_ref()
        .is_some_and(|versioning| versioning.deployment_version.is_some());
    let unrecorded = if is_recorded { "" } else { worker_version };
    if run
        .head
        .routing
        .as_ref()
        .map_or("", |routing| &routing.version_without_behavior)
        != unrecorded
    {
        update(run, |routing| routing.version_without_behavior = unrecorded.into());
    }
    // The time for which activities were held back does not count towards their schedule-to-start timeouts.
    let Some(held_for) = held_for else { return };
    let held: Vec<i64> = run
        .activities
        .iter()
        .filter(|(_, activity)| activity.offered)
        .map(|(id, _)| *id)
        .collect();
    for id in held {
        if let Some(scheduled) = run
            .activities
            .get_mut(&id)
            .and_then(|activity| activity.scheduled_time.as_mut())
        {
            *scheduled = timestamp(nanos(scheduled).saturating_add(held_for).min(now));
        }
    }
}

/// Returns the version that the entity's tasks on `queue` go to, if they have `key_version`.
pub(crate) fn target(draft: &Draft<'_>, kind: TaskKind, queue: &str, key_version: &str) -> Target {
    let lookup = draft.ctx().namespaces;
    let id = draft.id();
    Route::of_tasks(lookup, &id.namespace_id, kind, queue, key_version).target(lookup, &id.encoded_id)
}

/// Returns the version that the run is on or is moving to.
fn own_version(run: &Run) -> String {
    match (effective(run).1, &run.head.routing) {
        (Some(version), _) => version_string(&version),
        (None, Some(routing)) if !run.is_changing_version() => routing.version_without_behavior.clone(),
        (None, _) => String::new(),
    }
}

/// Returns whether the run is pinned by its own behavior to a version other than its queue's target.
fn is_pinned_off_target(run: &Run, start: &RoutedStart) -> bool {
    let has_override = run
        .head
        .versioning
        .as_ref()
        .is_some_and(|versioning| versioning.versioning_override.is_some());
    !has_override && effective(run).0 == VersioningBehavior::Pinned && own_version(run) != start.target_version
}

/// Makes the shard confirm that its metadata is current before the run leaves its version for `target`, unless the
/// revision proves that the routing is no older than the routing that the run last followed. Stale metadata therefore
/// never moves a run back.
fn confirm_move(draft: &Draft<'_>, run: &Run, target: &Target) {
    let own = own_version(run);
    let revision = run
        .head
        .versioning
        .as_ref()
        .map_or(0, |versioning| versioning.revision_number);
    let is_newer = is_same_deployment(&own, &target.version) && target.revision >= revision;
    if !own.is_empty() && own != target.version && !is_newer {
        draft.ctx().namespaces.note_missing();
    }
}

fn is_same_deployment(first: &str, second: &str) -> bool {
    first
        .split_once(':')
        .zip(second.split_once(':'))
        .is_some_and(|((first, _), (second, _))| first == second)
}

fn begin_version_transition(run: &mut Run, version: &str, revision: i64) {
    let versioning = run.head.versioning.get_or_insert_default();
    let transition = DeploymentVersionTransition {
        deployment_version: parse(version),
        ..Default::default()
    };
    versioning.version_transition = Some(transition);
    versioning.revision_number = revision;
}

/// Changes the run's routing state, which is stored only while it holds something.
fn update(run: &mut Run, change: impl FnOnce(&mut RunRouting)) {
    let mut routing = run.head.routing.take().unwrap_or_default();
    change(&mut routing);
    run.head.routing = (*routing != RunRouting::default()).then_some(routing);
}
