//! ResetWorkflowExecution: creates a new run from a prefix of another run's history.
//!
//! In the code, `finish` is the request's `workflow_task_finish_event_id`: the first event that is not copied.
//!
//! # Contract
//! The new run copies the history of the *base run* up to the *reset point*, a workflow task, and then fails that
//! task. Activities that had started by then fail, and the other pending activities are dispatched again. External
//! events after the reset point, such as signals, are reapplied (`reset/reapply.rs`). If the current run is open, it is
//! terminated in the same step. Timeouts restart.
//!
//! The base run's children keep running. The new run inherits those initiated before the reset point. It does not know
//! about later children, so it cannot reuse the workflow id of such a child while that child is open.
//!
//! The state machine reads no rows, so the input carries the histories. If a run has advanced since they were read,
//! the reset is rejected with `ABORTED` and the caller reads them again. If they are too large for one step, the caller
//! first stages the new run (`reset/staged.rs`).

mod bad_binary;
mod reapply;
mod resend;
mod staged;

pub use reapply::abridge;
pub(crate) use reapply::update_request;
pub(crate) use resend::{resend, unanswered};
pub(crate) use staged::{reapply_to_staged, skip_delivered_callbacks};

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bristlecone_proto::entity::{Rejection, Reset, RunHistory, reply::Kind};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::{EventType, RetryState, WorkflowTaskFailedCause};
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::failure::v1::{Failure, ResetWorkflowFailureInfo};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{
    ActivityTaskFailedEventAttributes, History, HistoryEvent, WorkflowTaskFailedEventAttributes,
};
use bristlecone_proto::temporal::api::workflow::v1::post_reset_operation::{UpdateWorkflowOptions, Variant};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetWorkflowExecutionRequest, ResetWorkflowExecutionResponse,
};
use bristlecone_proto::time::timestamp;
use bristlecone_proto::{Message, record};

use crate::budget::{EVENT_WORK, RESET_OPERATIONS_MAX};
use crate::entity::draft::Draft;
use crate::entity::isolation::Access;
use crate::entity::{Run, adjust};
use crate::workflow::terminate::{self, Terminate};
use crate::workflow::workflow_task::start::{Worker, start_now};
use crate::workflow::{child, event, fold, options, rebuild};
use crate::{Step, activity};

/// The request id recorded for a workflow task that is started without a poll.
const NO_REQUEST: &str = "emptyUuid";
/// The identity in the event that terminates the replaced run.
const RESETTER: &str = "history-resetter";

/// Handles ResetWorkflowExecution, and automatic resets caused by a bad binary. Idempotent by request id.
pub(crate) fn reset(mut draft: Draft<'_>, input: &Reset) -> Step {
    let Some(request) = &input.request else {
        return draft.reject(reply::invalid_argument("Request is nil."));
    };
    if !input.bad_run_id.is_empty() && !bad_binary::is_still_needed(&draft, &input.bad_run_id) {
        return draft.unchanged(reply::done());
    }
    if let Some(run_id) = retried_reset(&draft, request) {
        return draft.unchanged(response(run_id));
    }
    match execute(&mut draft, request, input) {
        Ok(run_id) => draft.finish(response(run_id)),
        Err(rejection) => draft.reject(rejection),
    }
}

fn response(run_id: String) -> bristlecone_proto::entity::Reply {
    reply::of(Kind::Reset(ResetWorkflowExecutionResponse { run_id }))
}

/// Returns the current run if an earlier attempt of this request created it.
fn retried_reset(draft: &Draft<'_>, request: &ResetWorkflowExecutionRequest) -> Option<String> {
    let record = draft.record()?;
    record
        .request_ids
        .contains_key(&request.request_id)
        .then(|| record.current_run_id.clone())
}

fn execute(draft: &mut Draft<'_>, request: &ResetWorkflowExecutionRequest, input: &Reset) -> Result<String, Rejection> {
    let base_id = draft.find(request.workflow_execution.as_ref())?;
    let finish = request.workflow_task_finish_event_id;
    if finish <= 1 || finish >= draft.run(&base_id).head.next_event_id {
        return Err(reply::invalid_argument(
            "Workflow task finish ID must be > 1 && <= workflow last event ID.",
        ));
    }
    let operations = operations(request)?;
    let was_open = draft.run(&base_id).is_running();
    let new_run_id = match &input.staged {
        Some(staged) => staged::publish(draft, request, &base_id, staged, &input.runs)?,
        None => copy_at_once(draft, request, &base_id, &input.runs)?,
    };
    reschedule_activities(draft, &new_run_id);
    draft.run_mut(&new_run_id).head.is_reset_of_import = draft.run(&base_id).head.has_imported_events();
    let access = if input.may_cross_namespaces {
        Access::AllNamespaces
    } else {
        Access::OwnNamespace
    };
    resend(
        draft,
        &new_run_id,
        input.staged.as_ref().map_or(&[][..], |staged| &staged.events),
        access,
    )?;
    child::abort_orphaned_starts(draft);
    // The new run may have missed a child's close if the base run was closed, or if no event was reapplied. So ask each
    // child for its outcome.
    if !was_open || reapply::excludes_everything(request) {
        child::await_children(draft, &new_run_id);
    }
    for operation in operations {
        add_options(draft, &new_run_id, operation)?;
    }
    draft.schedule_workflow_task(&new_run_id);
    Ok(new_run_id)
}

/// Replaces the current run with a new one that has all copied and reapplied events. Returns its id.
fn copy_at_once(
    draft: &mut Draft<'_>,
    request: &ResetWorkflowExecutionRequest,
    base_id: &str,
    runs: &[RunHistory],
) -> Result<String, Rejection> {
    let finish = request.workflow_task_finish_event_id;
    let mut histories = decode_histories(draft, base_id, runs)?;
    check_boundary(histories.first(), finish)?;
    let new_run_id = draft.new_run_id();
    let started = started_before(&histories, finish);
    terminate_current(draft, request, (base_id, &new_run_id), &started, &mut histories);

    let (before, after) = split(histories, finish);
    draft.spend(before.iter().map(Vec::len).sum::<usize>() * EVENT_WORK);
    let mut run = rebuild::rebuild(&new_run_id, &before, &[], draft.ctx().limits)
        .ok_or_else(|| reply::plain(reply::code::INTERNAL, "the history has no first event"))?;
    let activity_started = |event: &HistoryEvent| match &event.attributes {
        Some(Attributes::ActivityTaskStartedEventAttributes(a)) => Some((a.scheduled_event_id, event.event_id)),
        _ => None,
    };
    let started_activities = before.iter().flatten().filter_map(activity_started).collect();
    let last_task_id = draft.last_task_id();
    // `adopt_run` needs to see that this is a reset, so that the new run takes over the old run's place under a
    // workflow limit (`start_queue.rs`). `branch` later corrects the time to the new run's own clock.
    run.head.reset_start_time = Some(timestamp(draft.now()));
    draft.adopt_run(run, before);
    branch(
        draft,
        request,
        (base_id, &new_run_id),
        last_task_id,
        &started_activities,
    )?;
    // The first event after the reset point is in the base run, and no event has been reapplied yet.
    reapply::reapply(draft, &new_run_id, after, request, (true, 0))?;
    Ok(new_run_id)
}

fn operations(request: &ResetWorkflowExecutionRequest) -> Result<Vec<&UpdateWorkflowOptions>, Rejection> {
    let count = request.post_reset_operations.len();
    if count > RESET_OPERATIONS_MAX {
        let message = format!("the reset has {count} post-reset operations; the limit is {RESET_OPERATIONS_MAX}");
        return Err(reply::invalid_argument(message));
    }
    let unsupported = |name: &str| reply::invalid_argument(format!("unsupported post reset operation: {name}"));
    request
        .post_reset_operations
        .iter()
        .map(|operation| match &operation.variant {
            Some(Variant::UpdateWorkflowOptions(options)) => Ok(options),
            Some(Variant::SignalWorkflow(_)) => Err(unsupported("*workflow.PostResetOperation_SignalWorkflow_")),
            None => Err(unsupported("<nil>")),
        })
        .collect()
}

/// The events of one run, by event batch.
struct RunEvents {
    run_id: String,
    batches: Vec<Vec<HistoryEvent>>,
}

/// Decodes the histories, and checks that they begin with the run `first_id` and are still up to date.
fn decode_histories(draft: &Draft<'_>, first_id: &str, runs: &[RunHistory]) -> Result<Vec<RunEvents>, Rejection> {
    let stale = || {
        reply::plain(
            reply::code::ABORTED,
            "the workflow has changed since its history was read",
        )
    };
    if runs.first().is_none_or(|run| run.run_id != first_id) {
        return Err(stale());
    }
    let mut histories = Vec::with_capacity(runs.len());
    for run in runs {
        let mut batches = Vec::with_capacity(run.batches.len());
        for batch in &run.batches {
            let history = History::decode(batch.clone());
            let corrupt = |_| reply::plain(reply::code::INTERNAL, "a batch of events cannot be decoded");
            batches.push(history.map_err(corrupt)?.events);
        }
        let last = batches.iter().flatten().last();
        // A run that is not loaded is closed, so its history must end with a close event.
        let is_complete = match draft.get(&run.run_id) {
            Some(known) => known.head.next_event_id == last.map_or(0, |event| event.event_id) + 1,
            None => last.is_some_and(|event| event::ends_run(event.event_type())),
        };
        if !is_complete {
            return Err(stale());
        }
        histories.push(RunEvents {
            run_id: run.run_id.clone(),
            batches,
        });
    }
    let last = histories
        .last()
        .and_then(|run| run.batches.last())
        .and_then(|batch| batch.last());
    if let Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(last)) =
        last.and_then(|event| event.attributes.as_ref())
        && draft.get(&last.new_execution_run_id).is_some_and(Run::is_running)
    {
        return Err(stale());
    }
    Ok(histories)
}

/// Checks that the reset point is at the start of an event batch, because event batches are copied whole.
fn check_boundary(base: Option<&RunEvents>, finish: i64) -> Result<(), Rejection> {
    let id = |event: Option<&HistoryEvent>| event.map_or(0, |event| event.event_id);
    let is_cut = |batch: &Vec<HistoryEvent>| id(batch.first()) < finish && finish <= id(batch.last());
    if base.is_some_and(|base| base.batches.iter().any(is_cut)) {
        Err(not_at_boundary(finish))
    } else {
        Ok(())
    }
}

/// Returns the error for a reset whose event `finish` is not the first of its event batch.
pub fn not_at_boundary(finish: i64) -> Rejection {
    reply::invalid_argument(format!(
        "StateRebuilder unable to Rebuild mutable state to event ID: {}, version: 0, this event must be at the boundary",
        finish - 1
    ))
}

/// Points the base run and the current run at the new run, and terminates the current run if it is open. Terminating
/// flushes its buffered events, so the events written here are also appended to `histories`. `started` has the first
/// run ids of the children whose start the base run recorded before the reset point.
fn terminate_current(
    draft: &mut Draft<'_>,
    request: &ResetWorkflowExecutionRequest,
    (base_id, new_run_id): (&str, &str),
    started: &BTreeSet<String>,
    histories: &mut [RunEvents],
) {
    let current = draft
        .entity()
        .current()
        .filter(|run| run.is_running())
        .map(|run| run.id.clone());
    if let Some(current) = &current {
        draft.drop_unclaimed_task(current);
    }
    draft.begin_note(base_id);
    draft.run_mut(base_id).head.reset_run_id = new_run_id.to_string();
    let Some(current) = current else { return };
    draft.begin_transition(&current);
    // The new run counts as a continuation of the current run only if both belong to the same chain of runs. Otherwise,
    // leave `reset_run_id` unset, so that the current run's parent is notified of the termination.
    let first_run_id = &draft.run(&current).started.first_execution_run_id;
    if draft.belongs_to_chain(base_id, first_run_id) {
        draft.run_mut(&current).head.reset_run_id = new_run_id.to_string();
    }
    // Remove these children during the termination, so that the parent close policy is not applied to them.
    let spared = spared_children(
        draft.run(&current),
        base_id,
        started,
        request.workflow_task_finish_event_id,
    );
    for (id, _) in &spared {
        draft.run_mut(&current).children.remove(id);
    }
    let reason = &request.reason;
    terminate::run(
        draft,
        &current,
        Terminate {
            reason,
            details: None,
            identity: RESETTER,
            links: &[],
        },
    );
    for (id, child) in spared {
        draft.run_mut(&current).children.put(id, child);
    }
    let written: Vec<HistoryEvent> = draft.new_events(&current).cloned().collect();
    for event in &written {
        // A child's started event may have been buffered until now. Record the id that it was assigned.
        fold::number(draft.run_mut(&current), event);
    }
    if let Some(last) = histories.iter_mut().find(|run| run.run_id == current) {
        last.batches.push(written);
    }
}

/// Returns the children of the open run that are exempt from its parent close policy.
///
/// If the open run is the base run, a child is exempt if it has started or was initiated before the reset point. If the
/// open run is a later run, a child is exempt only if the base run had started it before the reset point.
fn spared_children(run: &Run, base_id: &str, started: &BTreeSet<String>, finish: i64) -> Vec<(i64, record::Child)> {
    let is_spared = |id: i64, child: &record::Child| {
        if run.id == base_id {
            id < finish || child.started_event_id != 0
        } else {
            started.contains(&child.first_run_id)
        }
    };
    let spared = run.children.iter().filter(|(id, child)| is_spared(**id, child));
    spared.map(|(id, child)| (*id, child.clone())).collect()
}

/// Returns the first run ids of the children whose start the base run recorded before the reset point.
fn started_before(histories: &[RunEvents], finish: i64) -> BTreeSet<String> {
    let events = histories
        .first()
        .into_iter()
        .flat_map(|base| base.batches.iter().flatten());
    let before = events.take_while(|event| event.event_id < finish);
    let child = |event: &HistoryEvent| match &event.attributes {
        Some(Attributes::ChildWorkflowExecutionStartedEventAttributes(a)) => a.workflow_execution.clone(),
        _ => None,
    };
    before.filter_map(child).map(|execution| execution.run_id).collect()
}

/// Splits the histories into the event batches before the reset point and the events after it. The latter include the
/// events of the base run's successors.
fn split(histories: Vec<RunEvents>, finish: i64) -> (Vec<Vec<HistoryEvent>>, Vec<HistoryEvent>) {
    let mut before = Vec::new();
    let mut after = Vec::new();
    for (at, run) in histories.into_iter().enumerate() {
        for mut batch in run.batches {
            if at == 0 {
                let kept = batch.iter().take_while(|event| event.event_id < finish).count();
                after.extend(batch.split_off(kept));
                if !batch.is_empty() {
                    before.push(batch);
                }
            } else {
                after.extend(batch);
            }
        }
    }
    (before, after)
}

/// Turns a copy of the base run up to the reset point into a run of its own, which inherits the base run's start
/// request id. `started_activities` maps scheduled event ids to started event ids.
fn branch(
    draft: &mut Draft<'_>,
    request: &ResetWorkflowExecutionRequest,
    (base_id, new_run_id): (&str, &str),
    last_task_id: i64,
    started_activities: &BTreeMap<i64, i64>,
) -> Result<(), Rejection> {
    if !draft.run(new_run_id).is_running() {
        return Err(reply::invalid_argument(
            "Cannot reset a workflow to a point after its end.",
        ));
    }
    let base = draft.run(base_id);
    let mut request_ids = base.head.request_ids.clone();
    let scheduled_by = base.head.scheduled_by.clone();
    let last_task_id = last_task_id.max(base.last_task_id());
    request_ids.retain(|_, info| info.event_type == EventType::WorkflowExecutionStarted as i32);
    let head = &mut draft.run_mut(new_run_id).head;
    request_ids.extend(core::mem::take(&mut head.request_ids));
    // Record the reset's own request id under the event that fails the workflow task, so that a retry is recognized.
    let event_type = EventType::WorkflowTaskFailed.into();
    let info = record::RequestIdInfo {
        event_type,
        event_id: head.next_event_id,
        ..Default::default()
    };
    request_ids.insert(request.request_id.clone(), info);
    head.request_ids = request_ids;
    head.scheduled_by = scheduled_by;
    head.first_task_backoff_until = None;
    head.transitions = 1;
    restart_clock(draft, new_run_id, last_task_id);
    fail_workflow_task(
        draft,
        base_id,
        new_run_id,
        request.workflow_task_finish_event_id,
        &request.reason,
    )?;
    fail_started_activities(draft, new_run_id, &request.reason, started_activities);
    Ok(())
}

/// Makes the new run start now, and gives its new events `task_id`s above `last_task_id`. Time that the base run
/// skipped after the reset point is undone. The new run has a lead only if the copied events are in the future.
fn restart_clock(draft: &mut Draft<'_>, new_run_id: &str, last_task_id: i64) {
    let real_now = draft.ctx().now;
    adjust::keep_clock(draft.run_mut(new_run_id), real_now, 0);
    draft.set_time_offset(draft.run(new_run_id).time_offset());
    let now = draft.now();
    let run = draft.run_mut(new_run_id);
    run.start_time = now;
    run.head.reset_start_time = Some(timestamp(now));
    run.head.last_reset_time = Some(timestamp(now));
    run.head.task_id_base = run.head.task_id_base.max(last_task_id);
}

/// Fails the workflow task at the reset point, so that the workflow resumes from the events it had seen by then.
fn fail_workflow_task(
    draft: &mut Draft<'_>,
    base_id: &str,
    new_run_id: &str,
    finish: i64,
    reason: &str,
) -> Result<(), Rejection> {
    // The retry of a failed workflow task has no events, but it was pending, so the run can be reset to it.
    let head = &mut draft.run_mut(new_run_id).head;
    if head.workflow_task.is_none() && head.next_workflow_task_attempt > 1 {
        head.next_workflow_task_attempt = 1;
        draft.schedule_workflow_task(new_run_id);
    }
    if !draft.run(new_run_id).has_started_task() {
        let server = Worker {
            request_id: NO_REQUEST,
            identity: event::SERVER,
            stamp: None,
            version: None,
        };
        start_now(draft, new_run_id, server);
    }
    let Some(task) = draft.run(new_run_id).head.workflow_task.clone() else {
        return Err(reply::invalid_argument(format!(
            "Can only reset workflow to event ID in range [WorkflowTaskScheduled +1, WorkflowTaskStarted + 1]: {finish}"
        )));
    };
    let attributes = WorkflowTaskFailedEventAttributes {
        scheduled_event_id: task.scheduled_event_id,
        started_event_id: task.started_event_id,
        cause: WorkflowTaskFailedCause::ResetWorkflow.into(),
        failure: Some(failure(reason, None)),
        identity: event::SERVER.to_string(),
        base_run_id: base_id.to_string(),
        new_run_id: new_run_id.to_string(),
        ..WorkflowTaskFailedEventAttributes::default()
    };
    let failed = draft.add(new_run_id, Attributes::WorkflowTaskFailedEventAttributes(attributes));
    let head = &mut draft.run_mut(new_run_id).head;
    for info in head
        .request_ids
        .values_mut()
        .filter(|i| i.event_type == EventType::WorkflowTaskFailed as i32)
    {
        info.event_id = failed;
    }
    Ok(())
}

/// Makes the pending activities, none of which has started, due now.
fn reschedule_activities(draft: &mut Draft<'_>, run_id: &str) {
    let now = timestamp(draft.now());
    let ids: Vec<i64> = draft.run(run_id).activities.iter().map(|(id, _)| *id).collect();
    for id in ids {
        if let Some(pending) = draft.run_mut(run_id).activities.get_mut(&id) {
            pending.first_scheduled_time = Some(now);
            pending.scheduled_time = Some(now);
        }
    }
}

/// Fails started activities, because their attempts belong to the base run.
fn fail_started_activities(draft: &mut Draft<'_>, run_id: &str, reason: &str, started_ids: &BTreeMap<i64, i64>) {
    let started = draft
        .run(run_id)
        .activities
        .iter()
        .filter(|(_, pending)| activity::is_started(pending));
    let started: Vec<(i64, record::Activity)> = started.map(|(id, pending)| (*id, pending.clone())).collect();
    for (scheduled_event_id, pending) in started {
        let attributes = ActivityTaskFailedEventAttributes {
            failure: Some(failure(reason, pending.heartbeat_details.clone())),
            scheduled_event_id,
            started_event_id: started_ids.get(&scheduled_event_id).copied().unwrap_or(0),
            identity: pending.identity,
            retry_state: RetryState::NonRetryableFailure.into(),
            ..ActivityTaskFailedEventAttributes::default()
        };
        draft.add(run_id, Attributes::ActivityTaskFailedEventAttributes(attributes));
    }
}

fn failure(
    reason: &str,
    last_heartbeat_details: Option<bristlecone_proto::temporal::api::common::v1::Payloads>,
) -> Failure {
    let info = ResetWorkflowFailureInfo { last_heartbeat_details };
    Failure {
        message: reason.to_string(),
        failure_info: Some(FailureInfo::ResetWorkflowFailureInfo(info)),
        ..Failure::default()
    }
}

/// Applies a post-reset operation that updates the new run's options.
fn add_options(draft: &mut Draft<'_>, run_id: &str, operation: &UpdateWorkflowOptions) -> Result<(), Rejection> {
    let options = operation.workflow_execution_options.clone().unwrap_or_default();
    let paths = operation
        .update_mask
        .as_ref()
        .map_or_default(|mask| mask.paths.as_slice());
    options::apply(draft, run_id, options, paths, "").map(|_| ())
}
