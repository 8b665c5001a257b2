//! Enforces workflow limits, which cap how many workflows run concurrently. A run that is subject to a limit waits in
//! its namespace's start queue, and then holds a permit until it closes.
//!
//! A permit is a row that counts the run towards its limits. A run's *depth* is the number of its ancestors. A [`Lane`]
//! is the part of the queue for one depth and one workflow type. A run has *begun* if a worker has already had its
//! workflow (see `has_begun`).
//!
//! # Contract
//! A waiting run has an ordinary history. The differences are that its workflow task is queued in the start queue
//! instead of its task queue, and that its activities are not queued at all. So the run joins the start queue when it
//! first needs a worker, and leaves the queue while it is paused. The queue's broker decides which run is dequeued.
//!
//! | New run | State |
//! |---|---|
//! | no limit applies | none |
//! | continue-as-new or reset of a run whose permit counts towards the same limits | takes over the permit |
//! | imported, and has begun | gets a permit, even above the limit |
//! | any other, including a retry and a cron run | waits |
//!
//! The shard's copy of the metadata may be stale, so a run can start without seeing a new limit. A later
//! `CountWorkflow` input applies the limit to such a run.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;

use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::reply::Kind;
use bristlecone_proto::entity::{CountWorkflow, DequeueWorkflow};
use bristlecone_proto::record::{ConcurrencyLimit, Permit, StartQueueState};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::{Priority, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::ContinueAsNewInitiator as Initiator;
use bristlecone_proto::time::{nanos, timestamp};

use crate::entity::Run;
use crate::entity::draft::{Draft, normal_queue};
use crate::validate::INTERNAL_TASK_QUEUE;
use crate::workflow::fold;
use crate::{Step, payload};

/// The name of a namespace's start queue. No task queue can have it.
pub const QUEUE: &str = "";
/// The key in `ConcurrencyLimit::workflow_types` of the limit on all types together.
pub const ALL_TYPES: &str = "";
/// The search attribute that is `true` while a run is in the start queue, and absent otherwise.
pub const WAITS_ATTRIBUTE: &str = "TemporalWaitsForLimit";
/// Runs of this depth or more share a lane, which bounds the number of lanes.
const DEPTH_MAX: u32 = 100;
/// The greatest depth that can be read from a run's first event, which names only the parent and the root.
const DEPTH_IN_HISTORY: u32 = 2;

/// A group of waiting runs that are subject to the same limits, apart from the limits on their fairness keys. The lane
/// takes the place of the deployment version in the keys of their task rows. A limit that is full therefore does not
/// keep the runs of other lanes from reaching the broker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lane<'a> {
    /// The number of the runs' ancestors.
    pub depth: u32,
    /// The runs' type if that has a limit of its own, and otherwise empty.
    pub workflow_type: &'a str,
}

impl<'a> Lane<'a> {
    /// Parses the `version` field in the key of a task in a start queue.
    pub fn parse(key_version: &'a str) -> Self {
        let (depth, workflow_type) = key_version.split_once('/').unwrap_or_default();
        Self {
            depth: depth.parse().unwrap_or(0),
            workflow_type,
        }
    }
}

/// Returns the limit for one fairness key, if it has one.
pub fn key_max(limit: &ConcurrencyLimit, fairness_key: &str) -> Option<u32> {
    limit.key_max.get(fairness_key).copied().or(limit.key_default_max)
}

/// Returns whether `limit` applies to the runs with this fairness key.
pub fn covers(limit: &ConcurrencyLimit, fairness_key: &str) -> bool {
    limit.queue_max.is_some() || key_max(limit, fairness_key).is_some()
}

/// Returns the `version` field for the key of the run's task in the start queue, or `None` if the run does not wait.
pub(crate) fn lane(run: &Run) -> Option<String> {
    let state = run.head.start_queue.as_ref().filter(|state| state.is_waiting)?;
    Some(format!("{}/{}", depth(run).min(DEPTH_MAX), state.workflow_type))
}

/// Returns the value of the run's permit row, if it has one.
pub(crate) fn permit(run: &Run) -> Option<Permit> {
    let state = run
        .head
        .start_queue
        .as_ref()
        .filter(|state| state.has_permit && run.is_running())?;
    Some(Permit {
        task_queue: QUEUE.into(),
        fairness_key: state.fairness_key.clone(),
        workflow_type: state.workflow_type.clone(),
        // A parent's depth must be less than that of the deepest lane, because its children may wait in that lane.
        parent_at_depth: is_parent(run).then(|| depth(run).min(DEPTH_MAX - 1)),
        ..Permit::default()
    })
}

/// Records that the run starts a child, and returns the child's `Head::depth`. That is 0 if the child's first event
/// shows its depth.
pub(crate) fn add_child(draft: &mut Draft<'_>, run_id: &str) -> u32 {
    let run = draft.run_mut(run_id);
    run.head.is_parent = true;
    let depth = depth(run).saturating_add(1);
    if depth > DEPTH_IN_HISTORY { depth } else { 0 }
}

/// Returns whether a new run with this type and priority must wait.
pub(crate) fn applies(draft: &Draft<'_>, workflow_type: Option<&WorkflowType>, priority: Option<&Priority>) -> bool {
    state_for(draft, workflow_type, priority).is_some()
}

/// Applies the limits to a run that the step creates. `previous` is the entity's current run before the step.
pub(crate) fn enroll(draft: &Draft<'_>, run: &mut Run, previous: Option<&Run>) {
    let previous =
        previous.filter(|previous| previous.started.first_execution_run_id == run.started.first_execution_run_id);
    run.head.depth = previous.map_or(0, |previous| previous.head.depth);
    run.head.is_parent = previous
        .and_then(|previous| draft.get(&previous.id))
        .is_some_and(|previous| previous.head.is_parent);
    let Some(state) = state_of(draft, run) else { return };
    let continues = run.head.reset_start_time.is_some() || is_continued_as_new(run);
    let has_permit = continues
        && previous.and_then(permit).is_some_and(|held| {
            held.fairness_key == state.fairness_key && [ALL_TYPES, &held.workflow_type].contains(&&*state.workflow_type)
        });
    run.head.start_queue = Some(Box::new(StartQueueState {
        is_waiting: !has_permit,
        has_permit,
        ..state
    }));
}

/// Applies the limits to an imported run, replacing the state that an earlier import of the run had.
pub(crate) fn enroll_imported(draft: &mut Draft<'_>, run_id: &str) {
    let run = draft.run(run_id);
    let state = if run.is_running() { state_of(draft, run) } else { None };

    let run = draft.run_mut(run_id);
    if state.is_some() || run.head.start_queue.is_some() {
        let state = state.map(|state| StartQueueState {
            is_waiting: !has_begun(run),
            has_permit: has_begun(run),
            ..state
        });
        run.head.start_queue = Some(Box::new(state.unwrap_or_default()));
        update_attribute(run);
    }
}

/// Handles a broker's claim of a run in the start queue. The shard has already checked that this broker may grant the
/// permit.
pub(crate) fn dequeue(mut draft: Draft<'_>, input: &DequeueWorkflow) -> Step {
    let run_id = &input.run_id;
    let waits = |run: &&Run| is_queued(run) && run.head.workflow_task_stamp == input.stamp;
    let claimed = draft.get(run_id).filter(waits).and_then(|run| {
        let task = run.head.workflow_task.as_ref()?;
        (task.scheduled_event_id == input.scheduled_event_id).then_some(task.scheduled_time)
    });
    let Some(since) = claimed else {
        return draft.reject(reply::workflow_task_not_found());
    };
    let state = state_of(&draft, draft.run(run_id));
    let now = draft.now();
    draft.begin_transition(run_id);
    let run = draft.run_mut(run_id);
    // The run's type has been given a limit of its own since the run was queued, and the broker did not check that
    // limit. So queue the run again, in that type's lane.
    if let Some(state) = state.as_ref().filter(|state| is_missing_type(run, state)) {
        wait(run, state.clone());
        return draft.finish(reply::rejected(reply::workflow_task_not_found()));
    }
    let waited = since
        .map_or(0, |since| now.saturating_sub(nanos(&since)))
        .saturating_add(waited(run));
    run.head.start_queue = Some(Box::new(StartQueueState {
        has_permit: state.is_some(),
        waited,
        ..state.unwrap_or_default()
    }));
    if let Some(task) = &mut run.head.workflow_task {
        // Restart the task's scheduled time. The wait must count neither as the workers' latency, nor towards the time
        // for which a worker may extend the task by heartbeating.
        task.scheduled_time = Some(timestamp(now));
        task.original_scheduled_time = Some(timestamp(now));
    }
    draft.finish(reply::done())
}

/// Handles `CountWorkflow`. A run that has begun gets a permit, even above the limit. Any other run waits.
pub(crate) fn count(mut draft: Draft<'_>, input: &CountWorkflow) -> Step {
    let run_id = &input.run_id;
    let answer = |has_permit| reply::of(Kind::HasPermit(has_permit));
    let run = draft.get(run_id).filter(|run| run.is_running());
    let Some((run, state)) = run.and_then(|run| Some((run, state_of(&draft, run)?))) else {
        return draft.unchanged(answer(false));
    };
    let held = permit(run);
    if (held.is_some() || run.waits_for_limit()) && !is_missing_type(run, &state) {
        return draft.unchanged(answer(held.is_some()));
    }
    draft.begin_transition(run_id);
    let run = draft.run_mut(run_id);
    let has_permit = held.is_some() || (!run.waits_for_limit() && has_begun(run));
    if has_permit {
        let fairness_key = held.map_or(state.fairness_key, |held| held.fairness_key);
        run.head.start_queue = Some(Box::new(StartQueueState {
            has_permit,
            fairness_key,
            waited: waited(run),
            ..state
        }));
    } else {
        wait(run, state);
    }
    draft.finish(answer(has_permit))
}

/// Makes a run wait if it has not begun, and a limit applies to its new fairness key.
pub(crate) fn follow_priority(draft: &mut Draft<'_>, run_id: &str) {
    let run = draft.run(run_id);
    let is_unlimited = permit(run).is_none() && !run.waits_for_limit();
    if is_unlimited
        && !has_begun(run)
        && let Some(state) = state_of(draft, run)
    {
        wait(draft.run_mut(run_id), state);
    }
}

/// Brings [`WAITS_ATTRIBUTE`] up to date. Call it at the end of a step.
pub(crate) fn update_attribute(run: &mut Run) {
    if run.head.start_queue.is_some() {
        let value = is_queued(run).then(|| payload::search_attribute("Bool", "true".into()));
        fold::set_attribute(run, WAITS_ATTRIBUTE, value);
    }
}

/// Returns for how long the run waited until it was dequeued, in nanoseconds.
pub(crate) fn waited(run: &Run) -> i64 {
    run.head.start_queue.as_ref().map_or(0, |state| state.waited)
}

/// Puts the run into the lane of `state`, which invalidates any offer of its workflow task.
fn wait(run: &mut Run, state: StartQueueState) {
    run.head.start_queue = Some(Box::new(StartQueueState {
        is_waiting: true,
        waited: waited(run),
        ..state
    }));
    run.head.workflow_task_stamp = run.head.workflow_task_stamp.wrapping_add(1);
}

fn is_queued(run: &Run) -> bool {
    run.waits_for_limit() && run.is_running() && !run.is_paused() && run.head.workflow_task.is_some()
}

/// Returns whether the workflow may have open descendants, which is assumed once it has started a child. A run cannot
/// know for certain: an abandoned descendant outlives the run that started it, and the workflow may still be waiting
/// for its signals.
fn is_parent(run: &Run) -> bool {
    run.head.is_parent || !run.children.is_empty()
}

/// Returns whether the run must get a permit even above the limit, usually because a worker has already had its
/// workflow.
fn has_begun(run: &Run) -> bool {
    // An imported history does not show a depth above 2. With a depth that is too low, the run could wait for its own
    // parent's permit, so it does not wait at all.
    let is_deep_import = run.head.import_id != 0 && depth(run) >= DEPTH_IN_HISTORY;
    run.has_started_task() || run.head.next_workflow_task_attempt > 1 || has_state(run) || is_deep_import
}

/// Returns whether the workflow's code has run, in this run or in the one that it continues.
fn has_state(run: &Run) -> bool {
    run.head.previous_started_event_id != 0 || is_continued_as_new(run)
}

fn is_continued_as_new(run: &Run) -> bool {
    !run.started.continued_execution_run_id.is_empty()
        && !matches!(run.started.initiator(), Initiator::Retry | Initiator::CronSchedule)
}

/// Returns whether the run's type has a limit that the run is not recorded under.
fn is_missing_type(run: &Run, state: &StartQueueState) -> bool {
    state.workflow_type != ALL_TYPES
        && run
            .head
            .start_queue
            .as_ref()
            .is_none_or(|known| known.workflow_type != state.workflow_type)
}

/// Returns the number of the run's ancestors.
fn depth(run: &Run) -> u32 {
    let Some(parent) = &run.started.parent_workflow_execution else {
        return 0;
    };
    let root = run.started.root_workflow_execution.as_ref();
    let is_root = root.is_none_or(|root| root.workflow_id == parent.workflow_id);
    run.head.depth.max(if is_root { 1 } else { DEPTH_IN_HISTORY })
}

fn state_of(draft: &Draft<'_>, run: &Run) -> Option<StartQueueState> {
    if normal_queue(run) == INTERNAL_TASK_QUEUE {
        return None;
    }
    state_for(draft, run.started.workflow_type.as_ref(), run.head.priority.as_ref())
}

/// Returns the type and the key under which a run is counted, or `None` if no limit applies to it.
fn state_for(
    draft: &Draft<'_>,
    workflow_type: Option<&WorkflowType>,
    priority: Option<&Priority>,
) -> Option<StartQueueState> {
    let limits = &draft
        .ctx()
        .namespaces
        .workflow_limits(&draft.id().namespace_id)?
        .workflow_types;
    let name = workflow_type
        .map(|workflow_type| workflow_type.name.as_str())
        .filter(|name| limits.contains_key(*name))
        .unwrap_or(ALL_TYPES);
    let key = priority.map_or("", |priority| &priority.fairness_key);
    let is_covered = [ALL_TYPES, name]
        .into_iter()
        .filter_map(|name| limits.get(name))
        .any(|limit| covers(limit, key));
    (is_covered && draft.id().kind() == EntityKind::Workflow).then(|| StartQueueState {
        workflow_type: name.into(),
        fairness_key: key.into(),
        ..StartQueueState::default()
    })
}
