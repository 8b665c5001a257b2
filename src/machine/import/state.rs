//! Gives an imported run the state that its history does not record, such as activity attempts, a retried workflow task
//! and buffered events. `import.rs` calls this module after it has folded the run's events.
//!
//! The *source* is where the imported data comes from. A *copy* is an import that a migration keeps up to date while
//! Temporal still runs the original. Any other import is a *restore*.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::{Rejection, RunState};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{HistoryEvent, WorkflowTaskStartedEventAttributes};
use bristlecone_proto::time::{UnixNanos, duration_nanos, nanos};
use bristlecone_proto::{EntityKind, record};

use super::events;
use crate::entity::Run;
use crate::entity::draft::{Draft, current_queue};
use crate::validate::{INTERNAL_TASK_QUEUE, json};
use crate::workflow::event::{self, Link};
use crate::workflow::{fold, reset};
use crate::{activity, callback};

/// Imported counters are capped, so that incrementing them cannot overflow.
const ATTEMPT_MAX: i32 = i32::MAX / 2;
const TRANSITIONS_MAX: i64 = i64::MAX / 2;

/// Prepares an existing copy for a newer import. Removes the retried workflow task and the buffered events, because the
/// source may since have written their events to the history. Folding a buffered event again is harmless, except for
/// the effects that are undone here.
pub(super) fn forget(draft: &mut Draft<'_>, run_id: &str) {
    let mut buffered = Vec::new();
    while let Some(event) = draft.take_buffered(run_id, |_| true) {
        buffered.push(event);
    }
    let run = draft.run_mut(run_id);
    run.head.workflow_task.take_if(|task| task.attempt > 1);
    run.head.request_ids.retain(|_, info| info.event_id != 0);
    for event in buffered.iter().rev() {
        match &event.attributes {
            Some(Attributes::WorkflowExecutionSignaledEventAttributes(_)) => run.head.signal_count -= 1,
            Some(Attributes::WorkflowExecutionOptionsUpdatedEventAttributes(a)) => {
                if !a.attached_completion_callbacks.is_empty() {
                    let kept = run
                        .head
                        .attached_callbacks
                        .len()
                        .saturating_sub(a.attached_completion_callbacks.len());
                    run.head.attached_callbacks.truncate(kept);
                    run.head.callback_attachments.pop();
                }
                let updates = a.workflow_update_options.iter();
                detach(
                    run,
                    updates.map(|update| update.attached_completion_callbacks.len()).sum(),
                );
            }
            Some(Attributes::WorkflowExecutionUpdateAdmittedEventAttributes(a)) => {
                detach(
                    run,
                    a.request
                        .as_ref()
                        .map_or(0, |request| request.completion_callbacks.len()),
                );
            }
            _ => {}
        }
    }
}

/// Removes the `count` most recently attached callbacks of updates.
fn detach(run: &mut Run, count: usize) {
    let numbers: Vec<i64> = run.callbacks.iter().map(|(number, _)| *number).collect();
    for number in numbers.iter().rev().take(count) {
        run.callbacks.remove(number);
    }
}

/// Adapts the state that was folded from another server's events.
///
/// # Errors
/// `FAILED_PRECONDITION` if the open run waits for a workflow in a namespace that it may not reach.
pub(super) fn normalize(draft: &mut Draft<'_>, run_id: &str) -> Result<(), Rejection> {
    let namespace_id = draft.id().namespace_id.clone();
    let may_cross = draft.ctx().limits.cross_namespace_commands;
    draft.finish_folding(run_id);
    let run = draft.run_mut(run_id);
    let queue = current_queue(run);
    if let Some(task) = &mut run.head.workflow_task {
        // No worker has a sticky queue in this cluster, so use the normal queue. A task that has events is treated like
        // a first attempt, because in this server only a first attempt has events while it is pending.
        task.queue = Some(queue);
        task.schedule_to_start_timeout = None;
        task.attempt = 1;
        run.head.next_workflow_task_attempt = 1;
    } else if let Some(versioning) = &mut run.head.versioning {
        versioning.version_transition = None;
    }
    if !run.is_running() {
        run.head.workflow_task.take_if(|task| task.started_event_id != 0);
    }
    run.head.scheduled_by = scheduled_by(run);
    reset::skip_delivered_callbacks(run);
    // Old Temporal servers wrote only the namespace's name. Assume that such a child is in this namespace.
    let unnamed = run.children.iter().filter(|(_, child)| child.namespace_id.is_empty());
    for id in unnamed.map(|(id, _)| *id).collect::<Vec<i64>>() {
        if let Some(child) = run.children.get_mut(&id) {
            child.namespace_id.clone_from(&namespace_id);
        }
    }
    let requests = run.external_signals.iter().chain(run.external_cancels.iter());
    let children = run.children.iter().map(|(id, child)| (id, &child.namespace_id));
    let mut targets = children.chain(requests.map(|(id, request)| (id, &request.namespace_id)));
    match targets.find(|(_, target)| !target.is_empty() && **target != namespace_id) {
        Some((id, _)) if run.is_running() && !may_cross => Err(reply::failed_precondition(format!(
            "event {id} waits for a workflow in another namespace, which needs system.enableCrossNamespaceCommands"
        ))),
        _ => Ok(()),
    }
}

fn scheduled_by(run: &Run) -> Option<record::ScheduledBy> {
    let payload = run
        .started
        .search_attributes
        .as_ref()?
        .indexed_fields
        .get("TemporalScheduledById")?;
    let json::Value::String(id) = json::parse(core::str::from_utf8(&payload.data).ok()?)? else {
        return None;
    };
    Some(record::ScheduledBy {
        workflow_id: EntityKind::Schedule.encode(&id),
        // This cluster's schedule did not start the run, so there is no outbox sequence number to identify the action.
        action: 0,
    })
}

/// Applies `state` to a run that has all of its events. `has_all_pending` is as in [`events::accept`].
///
/// # Errors
/// `INVALID_ARGUMENT` if the state does not fit the history.
pub(super) fn apply(
    draft: &mut Draft<'_>,
    run_id: &str,
    state: &RunState,
    is_copy: bool,
    has_all_pending: bool,
) -> Result<(), Rejection> {
    let now = draft.now();
    let limits = draft.ctx().limits;
    let run = draft.run_mut(run_id);
    if run.head.next_event_id != state.next_event_id {
        let last = run.head.next_event_id - 1;
        let expected = state.next_event_id.saturating_sub(1);
        return Err(reply::invalid_argument(format!(
            "the history ends at event {last} instead of event {expected}"
        )));
    }
    run.head.transitions = state.transitions.min(TRANSITIONS_MAX).max(run.head.transitions).max(1);
    run.head.reset_run_id.clone_from(&state.reset_run_id);
    run.head.cancel_request_id.clone_from(&state.cancel_request_id);
    if let Some(time) = state
        .start_time
        .filter(|time| run.head.reset_start_time.is_some() && events::is_valid_time(time))
    {
        run.start_time = nanos(&time);
        run.head.reset_start_time = Some(time);
    }
    if !run.is_running() {
        callback::import_finished(run, &state.callbacks);
    } else if let Some(task) = state.workflow_task.as_ref().filter(|task| task.attempt > 1) {
        add_retried_task(run, task)?;
        // Only the first failure has an event, so take the number of failures from the attempt.
        run.head.workflow_task_problems = run.head.workflow_task_problems.max(task.attempt.min(ATTEMPT_MAX) - 1);
        fold::workflow_task::report_problems(run, limits);
    }
    if run.head.next_workflow_task_attempt > 1 {
        // The retry of a failed task is always pending, but has no event from which folding could create it. So
        // schedule it here.
        draft.schedule_workflow_task(run_id);
    }
    for event in &state.buffered_events {
        add_buffered(draft, run_id, event, has_all_pending)?;
    }
    draft.finish_folding(run_id);
    let run = draft.run_mut(run_id);
    for known in &state.activities {
        update_activity(run, known, now, is_copy)?;
    }
    if let Some(task) = &mut run.head.workflow_task {
        task.is_imported = is_copy && task.started_event_id != 0;
    }
    if let Some(mut versioning) = state.versioning.clone() {
        if run.head.workflow_task.is_none() && !run.is_paused() {
            versioning.version_transition = None;
        }
        run.head.versioning = Some(versioning);
    }
    for (request_id, info) in &state.request_ids {
        let info = record::RequestIdInfo {
            event_id: info.event_id.max(0),
            ..*info
        };
        run.head.request_ids.entry(request_id.clone()).or_insert(info);
    }
    for request_id in &state.signal_request_ids {
        if !request_id.is_empty() && !run.signal_requests.contains(request_id) {
            run.signal_requests
                .put(request_id.clone(), record::SignalRequest::default());
        }
    }
    Ok(())
}

fn add_retried_task(run: &mut Run, known: &record::WorkflowTask) -> Result<(), Rejection> {
    if run.head.workflow_task.is_some() {
        return Ok(());
    }
    let next_event_id = run.head.next_event_id;
    let is_started = known.started_event_id > 0;
    let has_its_ids = if is_started {
        (known.scheduled_event_id, known.started_event_id) == (next_event_id, next_event_id + 1)
    } else {
        (2..=next_event_id).contains(&known.scheduled_event_id)
    };
    let is_valid = |time: &Option<_>| time.as_ref().is_some_and(events::is_valid_time);
    if !has_its_ids || !is_valid(&known.scheduled_time) || (is_started && !is_valid(&known.started_time)) {
        return Err(reply::invalid_argument(
            "the retried workflow task has wrong event ids or times",
        ));
    }
    let timeout = known
        .start_to_close_timeout
        .filter(|timeout| duration_nanos(Some(timeout)) > 0);
    let mut task = record::WorkflowTask {
        scheduled_event_id: known.scheduled_event_id,
        attempt: known.attempt.min(ATTEMPT_MAX),
        scheduled_time: known.scheduled_time,
        original_scheduled_time: known.original_scheduled_time.or(known.scheduled_time),
        start_to_close_timeout: timeout.or(run.started.workflow_task_timeout),
        queue: Some(current_queue(run)),
        priority: run.head.priority.clone(),
        ..record::WorkflowTask::default()
    };
    if is_started {
        task.started_event_id = known.started_event_id;
        task.started_time = known.started_time;
        task.request_id = known.request_id.clone();
        task.identity = known.identity.clone();
        task.started_event = Some(started_event(run, known));
    }
    run.head.next_workflow_task_attempt = task.attempt;
    run.head.workflow_task = Some(task);
    Ok(())
}

/// Returns the event that a retried task writes when it completes.
fn started_event(run: &Run, task: &record::WorkflowTask) -> HistoryEvent {
    let seen = match task.started_event.as_ref().and_then(|event| event.attributes.clone()) {
        Some(Attributes::WorkflowTaskStartedEventAttributes(seen)) => seen,
        _ => WorkflowTaskStartedEventAttributes {
            history_size_bytes: run.head.history_size,
            ..Default::default()
        },
    };
    let attributes = Attributes::WorkflowTaskStartedEventAttributes(WorkflowTaskStartedEventAttributes {
        scheduled_event_id: task.scheduled_event_id,
        identity: task.identity.clone(),
        request_id: task.request_id.clone(),
        ..seen
    });
    let event = event::new(task.started_time.as_ref().map_or(0, nanos), attributes);
    HistoryEvent {
        event_id: task.started_event_id,
        task_id: run.task_id(task.started_event_id),
        ..event
    }
}

fn add_buffered(
    draft: &mut Draft<'_>,
    run_id: &str,
    event: &HistoryEvent,
    has_all_pending: bool,
) -> Result<(), Rejection> {
    let run = draft.run(run_id);
    let mut event = HistoryEvent {
        event_id: 0,
        task_id: 0,
        ..event.clone()
    };
    let fault = events::fault(run, &event, has_all_pending).or_else(|| {
        let waits = event::is_buffered(event.event_type()) && run.has_started_task();
        (!waits).then(|| String::from("its type is never buffered, or the run has no started workflow task"))
    });
    if let Some(fault) = fault {
        return Err(reply::invalid_argument(format!("a buffered event is invalid: {fault}")));
    }
    if let Link::Closed(_, started_event_id) = event::link(&mut event) {
        // The source has a negative placeholder here if the started event is buffered too. This server uses 0, and
        // fills in the id when it flushes the buffer.
        *started_event_id = (*started_event_id).max(0);
    }
    draft.add_event(run_id, event);
    Ok(())
}

fn update_activity(run: &mut Run, known: &record::Activity, now: UnixNanos, is_copy: bool) -> Result<(), Rejection> {
    // An id of 0 means that the source has identified the activity only by its activity id.
    let id = if known.scheduled_event_id == 0 {
        run.activity_ids.get(&known.activity_id).copied().unwrap_or(0)
    } else {
        known.scheduled_event_id
    };
    let is_open = run.is_running();
    let invalid = |text: &str| reply::invalid_argument(format!("the state of the activity of event {id} {text}"));
    let times = [
        known.first_scheduled_time,
        known.scheduled_time,
        known.started_time,
        known.last_heartbeat_time,
    ];
    if !times.iter().flatten().all(events::is_valid_time) {
        return Err(invalid("has an invalid time"));
    }
    if known.task_queue == INTERNAL_TASK_QUEUE {
        return Err(invalid("has the internal task queue"));
    }
    let Some(folded) = run.activities.get(&id).cloned() else {
        return if is_open {
            Err(invalid("does not match any pending activity in the history"))
        } else {
            Ok(())
        };
    };

    let mut updated = record::Activity {
        scheduled_event_id: id,
        scheduled_batch_id: folded.scheduled_batch_id,
        activity_id: folded.activity_id.clone(),
        activity_type: folded.activity_type.clone(),
        task_queue: (if known.task_queue.is_empty() {
            &folded.task_queue
        } else {
            &known.task_queue
        })
        .clone(),
        schedule_to_close_timeout: known.schedule_to_close_timeout.or(folded.schedule_to_close_timeout),
        schedule_to_start_timeout: known.schedule_to_start_timeout.or(folded.schedule_to_start_timeout),
        start_to_close_timeout: known.start_to_close_timeout.or(folded.start_to_close_timeout),
        heartbeat_timeout: known.heartbeat_timeout.or(folded.heartbeat_timeout),
        retry_policy: known.retry_policy.clone().or_else(|| folded.retry_policy.clone()),
        priority: known.priority.clone().or_else(|| folded.priority.clone()),
        priority_levels: folded.priority_levels,
        attempt: known.attempt.clamp(1, ATTEMPT_MAX),
        first_scheduled_time: known.first_scheduled_time.or(folded.first_scheduled_time),
        scheduled_time: known.scheduled_time.or(folded.scheduled_time),
        cancel_requested: folded.cancel_requested,
        cancel_requested_event_id: folded.cancel_requested_event_id,
        stamp: folded.stamp,
        // Keep the *permit* (`entity/permits.rs`) of an attempt that is still running. The shard still counts that
        // permit, so it might not grant another one.
        permit: if is_copy && known.started_time == folded.started_time {
            folded.permit.clone()
        } else {
            None
        },
        is_standalone_pause: false,
        imported_start: if is_copy { known.started_time } else { None },
        ..known.clone()
    };
    if updated.original_options.is_none() {
        // Temporal stores no original options, and reads them from the scheduled event. So take them from the folded
        // state, if they differ from the current options.
        let original = folded
            .original_options
            .clone()
            .unwrap_or_else(|| activity::current_options(&folded));
        updated.original_options = Some(original).filter(|original| *original != activity::current_options(&updated));
    }

    let is_due = updated.scheduled_time.as_ref().map_or(0, nanos) <= now;
    updated.offered = is_open && is_due && !updated.paused && !activity::is_started(&updated);
    if updated != folded {
        run.activities.put(id, updated);
    }
    Ok(())
}
