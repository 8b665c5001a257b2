//! Starts a workflow task for a poll.
//!
//! A *durable* start is one that is persisted. A *virtual* event is one that the worker receives although it is not in
//! the stored history yet.
//!
//! # Contract
//! A start that changes nothing else is soft: it writes no rows. A retried claim for the same poll gets the same
//! response. Any other claim for a started task is rejected, and the broker drops the task. A claim by the wrong
//! deployment version is rejected too, and the shard offers the task again.

use alloc::string::{String, ToString};

use bristlecone_proto::entity::{
    Poll, Rejection, Reply, RoutedStart, StartWorkflowTask, WorkflowTaskStarted, reply::Kind,
};
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::WorkerVersionStamp;
use bristlecone_proto::temporal::api::enums::v1::{SuggestContinueAsNewReason, TaskQueueKind, WorkerVersioningMode};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{HistoryEvent, WorkflowTaskStartedEventAttributes};
use bristlecone_proto::time::{NANOS_PER_MS, duration_nanos};

use super::response::{for_durable_start, for_soft_start};
use super::undo;
use crate::Step;
use crate::context::StepContext;
use crate::entity::draft::Draft;
use crate::entity::{Run, SoftStart};
use crate::workflow::{event, routing, update};

/// The worker that a workflow task is started for.
pub(crate) struct Worker<'a> {
    /// Identifies the start, so that a retry gets the same response.
    pub request_id: &'a str,
    pub identity: &'a str,
    /// The build to record in the started event.
    pub stamp: Option<WorkerVersionStamp>,
    /// The deployment version, which is empty for an unversioned worker. `None` if the task goes to no worker.
    pub version: Option<String>,
}

impl<'a> Worker<'a> {
    fn of_poll(poll: &'a Poll) -> Self {
        let stamp = version_of(poll);
        let version = Some(poll.worker_version.clone());
        Self {
            request_id: &poll.request_id,
            identity: &poll.identity,
            stamp,
            version,
        }
    }
}

/// Handles a broker's claim of a workflow task.
pub(crate) fn start_workflow_task(draft: Draft<'_>, input: &StartWorkflowTask) -> Step {
    let Some(poll) = &input.poll else {
        return draft.reject(reply::invalid_argument("Poll is not set."));
    };
    let task = match claimed_task(&draft, input) {
        Ok(task) => task.clone(),
        Err(rejection) => return draft.reject(rejection),
    };
    let run = draft.run(&input.run_id);
    if let Some(soft) = &run.soft_start {
        let original = if soft.request_id == poll.request_id {
            for_soft_start(draft.id(), run, soft)
        } else {
            None
        };
        return respond_to_retry(draft, &input.run_id, original);
    }
    let from_sticky = poll
        .queue
        .as_ref()
        .is_some_and(|queue| queue.kind() == TaskQueueKind::Sticky);
    if task.started_event_id != 0 {
        let mut original = if task.request_id == poll.request_id {
            for_durable_start(draft.id(), run)
        } else {
            None
        };
        if !from_sticky && let Some(original) = &mut original {
            // A speculative task can move to the normal queue while its run stays sticky. A worker from the normal
            // queue has no cached history, so send all of it.
            original.first_event_id = 1;
        }
        return respond_to_retry(draft, &input.run_id, original);
    }
    let polled = poll.queue.as_ref().map_or("", |queue| &queue.name);
    let durable = run.speculative.is_none();
    let moves_to_normal_queue = durable && run.head.sticky.as_ref().is_some_and(|sticky| sticky.queue != polled);
    if from_sticky && run.head.sticky.is_none() {
        return draft.reject(reply::not_found(
            "rejecting sticky poller because workflow has moved to normal queue",
        ));
    }
    if !routing::may_start_workflow_task(&draft, run, &poll.worker_version) {
        return reject_misrouted(draft, &input.run_id, &task);
    }
    // A retried task has not written its scheduled event, so a later event may have taken that event's id.
    let ids_moved = task.attempt > 1 && task.scheduled_event_id != run.head.next_event_id;
    if moves_to_normal_queue || ids_moved {
        return start_durably(draft, input, poll, &task, ids_moved);
    }
    start_in_memory(draft, input, poll)
}

/// Returns the pending task if it matches the claim.
fn claimed_task<'a>(draft: &'a Draft<'_>, input: &StartWorkflowTask) -> Result<&'a record::WorkflowTask, Rejection> {
    let Some(run) = draft.get(&input.run_id) else {
        return Err(reply::workflow_not_found(&draft.id().encoded_id, &input.run_id));
    };
    if !run.is_running() {
        return Err(reply::workflow_completed());
    }
    if run.waits_for_limit() {
        return Err(reply::workflow_task_not_found());
    }

    let task = run
        .pending_task()
        .filter(|task| task.scheduled_event_id == input.scheduled_event_id)
        .ok_or_else(reply::workflow_task_not_found)?;
    if input.stamp != run.head.workflow_task_stamp || input.attempt != task.attempt {
        return Err(reply::not_found("Workflow task stamp mismatch"));
    }
    Ok(task)
}

/// Rejects a claim by the wrong deployment version. If the task is on a sticky queue, where the right version cannot
/// get it, also moves it to the normal queue.
fn reject_misrouted(mut draft: Draft<'_>, run_id: &str, task: &record::WorkflowTask) -> Step {
    if !super::response::is_sticky(task) {
        return draft.reject(routing::misrouted());
    }
    undo::move_to_normal_queue(&mut draft, run_id);
    draft.finish(reply::rejected(routing::misrouted()))
}

fn respond_to_retry(draft: Draft<'_>, run_id: &str, started: Option<WorkflowTaskStarted>) -> Step {
    match started {
        Some(mut started) => {
            started.messages = update::sent(draft.run(run_id), started.started_event_id);
            draft.unchanged(reply::of(Kind::WorkflowTaskStarted(started.into())))
        }
        None => draft.reject(reply::not_found("Workflow task already started.")),
    }
}

fn start_in_memory(mut draft: Draft<'_>, input: &StartWorkflowTask, poll: &Poll) -> Step {
    match soft_start(&mut draft, &input.run_id, Worker::of_poll(poll)) {
        Some(started) => draft.finish(reply::of(Kind::WorkflowTaskStarted(started.into()))),
        None => draft.reject(reply::workflow_task_not_found()),
    }
}

/// Starts the pending workflow task in memory only, unless the namespace has durable starts. Returns the worker's
/// response, or `None` if no task is pending.
pub(crate) fn soft_start(draft: &mut Draft<'_>, run_id: &str, worker: Worker<'_>) -> Option<WorkflowTaskStarted> {
    let now = draft.now();
    let run = draft.run(run_id);
    // A speculative task is persisted as late as possible, so its start stays soft until it times out.
    let soft_nanos = match &run.speculative {
        Some(task) => duration_nanos(task.start_to_close_timeout.as_ref()),
        None => draft.ctx().limits.soft_start_ms_max.saturating_mul(NANOS_PER_MS),
    };
    let persist_by = now.saturating_add(soft_nanos);
    let soft = SoftStart {
        persist_by,
        ..new_start(draft, run, worker)
    };
    let mut started = for_soft_start(draft.id(), run, &soft)?;
    draft.soft_mut(run_id).soft_start = Some(soft);
    started.messages = update::send(draft, run_id, started.started_event_id, false);
    if draft.ctx().limits.durable_task_starts {
        draft.persist_soft_task(run_id);
    }
    Some(started)
}

/// Starts the task and persists the start immediately. This is needed when the start also changes the run. Either the
/// run leaves its sticky queue, or a retried attempt is rescheduled as attempt 1 because other events have taken its
/// event ids.
fn start_durably(
    mut draft: Draft<'_>,
    input: &StartWorkflowTask,
    poll: &Poll,
    task: &record::WorkflowTask,
    ids_moved: bool,
) -> Step {
    let run_id = &input.run_id;
    draft.begin_transition(run_id);
    draft.run_mut(run_id).head.sticky = None;
    if ids_moved {
        let original = task.original_scheduled_time;
        let head = &mut draft.run_mut(run_id).head;
        head.workflow_task = None;
        head.next_workflow_task_attempt = 1;
        draft.schedule_workflow_task_of(run_id, original);
    }
    start_now(&mut draft, run_id, Worker::of_poll(poll));
    let started = durable_start_reply(&mut draft, run_id);
    draft.finish(started)
}

fn durable_start_reply(draft: &mut Draft<'_>, run_id: &str) -> Reply {
    match for_durable_start(draft.id(), draft.run(run_id)) {
        Some(mut started) => {
            started.messages = update::send(draft, run_id, started.started_event_id, false);
            reply::of(Kind::WorkflowTaskStarted(started.into()))
        }
        None => reply::rejected(reply::workflow_task_not_found()),
    }
}

/// Persists the start of the pending workflow task, which ends the event batch. A retried attempt is marked as started
/// without an event.
pub(crate) fn start_now(draft: &mut Draft<'_>, run_id: &str, worker: Worker<'_>) {
    let run = draft.run(run_id);
    if run.head.workflow_task.is_some() {
        let start = new_start(draft, run, worker);
        draft.persist_task_start_with(run_id, start);
    }
}

/// Builds a start of the pending workflow task that is due to be persisted now.
fn new_start(draft: &Draft<'_>, run: &Run, worker: Worker<'_>) -> SoftStart {
    let routed = worker
        .version
        .as_ref()
        .and_then(|version| routing::routed_start(draft, run, version));
    SoftStart {
        request_id: worker.request_id.to_string(),
        identity: worker.identity.to_string(),
        started_event: started_event(draft.ctx(), run, worker, routed.as_deref()),
        at: draft.now(),
        persist_by: draft.now(),
        transitions: run.head.transitions,
        routed,
    }
}

/// Builds the started event of the pending workflow task, with the id that it will have in history.
fn started_event(ctx: &StepContext<'_>, run: &Run, worker: Worker<'_>, routed: Option<&RoutedStart>) -> HistoryEvent {
    let task = run.pending_task();
    let scheduled_event_id = task.map_or(0, |task| task.scheduled_event_id);
    let is_virtual = run.speculative.is_some() || task.is_some_and(|task| task.attempt > 1);
    let event_id = if is_virtual {
        scheduled_event_id + 1
    } else {
        run.head.next_event_id
    };
    let mut reasons = alloc::vec::Vec::new();
    if run.head.history_size >= ctx.limits.history_bytes_suggest {
        reasons.push(SuggestContinueAsNewReason::HistorySizeTooLarge.into());
    }
    if run.head.next_event_id >= ctx.limits.history_events_suggest {
        reasons.push(SuggestContinueAsNewReason::TooManyHistoryEvents.into());
    }
    // `updates_suggest` is in thousandths. The threshold is 0 if updates are unlimited.
    let threshold = (ctx.limits.updates_max * ctx.limits.updates_suggest as usize).div_ceil(1_000);
    if threshold > 0 && run.update_count() >= threshold {
        reasons.push(SuggestContinueAsNewReason::TooManyUpdates.into());
    }
    let attributes = WorkflowTaskStartedEventAttributes {
        scheduled_event_id,
        identity: worker.identity.to_string(),
        request_id: worker.request_id.to_string(),
        suggest_continue_as_new: !reasons.is_empty(),
        suggest_continue_as_new_reasons: reasons,
        history_size_bytes: run.head.history_size,
        worker_version: worker.stamp,
        target_worker_deployment_version_changed: routed
            .is_some_and(|routed| routing::reports_new_target(run, routed, ctx.limits)),
        ..WorkflowTaskStartedEventAttributes::default()
    };
    HistoryEvent {
        event_id,
        task_id: run.task_id(event_id),
        ..event::new(
            run.virtual_time(ctx.now),
            Attributes::WorkflowTaskStartedEventAttributes(attributes),
        )
    }
}

/// Returns the poller's version stamp, unless it has no build id or uses deployment-based versioning.
fn version_of(poll: &Poll) -> Option<WorkerVersionStamp> {
    let options = poll.deployment.as_ref();
    let is_versioned = options.is_some_and(|options| {
        options.worker_versioning_mode() == WorkerVersioningMode::Versioned && !options.deployment_name.is_empty()
    });
    let version = poll
        .version
        .as_ref()
        .filter(|version| !is_versioned && !version.build_id.is_empty())?;
    if version.use_versioning && !version.deployment_series_name.is_empty() {
        return None;
    }
    Some(WorkerVersionStamp {
        build_id: version.build_id.clone(),
        use_versioning: version.use_versioning,
    })
}
