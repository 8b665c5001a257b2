//! The messages between a schedule and the workflows that it starts.
//!
//! An *action* is one start of the schedule's workflow. It is *manual* if a trigger or a backfill requested it, and
//! *automatic* if it comes from the spec. An *overlapping* action starts regardless of running workflows (the policy
//! `ALLOW_ALL`). A start is *blocked* if a quota or a quarantine keeps it from being delivered.
//!
//! # Contract
//! | Case | Behaviour |
//! |---|---|
//! | the workflow closes before the reply to its start arrives | the close message also confirms the start |
//! | the start is rejected, for example because the id is in use | the action is dropped and not counted |
//! | the workflow is retried, continued as new or reset | only its last run sends a close message |
//! | the start is blocked, for example by a quota | it waits, and may be aborted (`waiting.rs`) |
//! | the schedule is deleted | the other messages already sent take effect, and their replies are ignored |

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bristlecone_proto::entity::send::State;
use bristlecone_proto::entity::{
    EntityId, Rejection, ScheduledClosed, ScheduledStart, ScheduledWatch, input, reply::Kind as ReplyKind,
};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::{
    WorkflowExecutionStatus as Status, WorkflowIdConflictPolicy, WorkflowIdReusePolicy,
};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::schedule::v1::ScheduleActionResult;
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RequestCancelWorkflowExecutionRequest, StartWorkflowExecutionRequest, StartWorkflowExecutionResponse,
    TerminateWorkflowExecutionRequest,
};
use bristlecone_proto::time::{SECOND, UnixNanos, nanos, timestamp};
use bristlecone_proto::{Message, record};
use jiff::Timestamp;

use super::{Missed, PAUSED_BY_FAILURE, advance, catchup_window, waiting};
use crate::entity::draft::Draft;
use crate::workflow::start::policy::{self, Decision};
use crate::workflow::{start as workflow_start, time_skipping};
use crate::{Step, payload};

/// The number of actions that a schedule remembers.
pub(super) const RECENT_ACTIONS: usize = 10;
/// A result or failure is passed to the next run only if it is at least this many bytes below the blob size limit.
const OVERHEAD_BYTES: usize = 1_024;
/// How much of the message of a rejected start is kept.
pub(super) const REJECTION_CHARS_MAX: usize = 200;

// ---------------------------------------------------------------- sent by the schedule

/// Sends the message that starts an action's workflow.
pub(super) fn send_start(
    draft: &mut Draft<'_>,
    workflow: &NewWorkflowExecutionInfo,
    start: &record::ScheduleBuffered,
    overlapping: bool,
) {
    let Some(schedule) = draft.entity().schedule.clone() else {
        return;
    };
    let nominal = start.nominal_time.as_ref().map_or(0, nanos);
    let time = seconds_text(nominal);
    let keeps_id = schedule
        .definition
        .policies
        .is_some_and(|policies| policies.keep_original_workflow_id);
    let workflow_id = if keeps_id {
        workflow.workflow_id.clone()
    } else {
        format!("{}-{time}", workflow.workflow_id)
    };
    // The workflow id of an automatic action ends with its scheduled time, so it is unique. The id can repeat if the
    // action is manual, or if the schedule keeps the original workflow id.
    let reuse_policy = if start.manual || keeps_id {
        WorkflowIdReusePolicy::AllowDuplicate
    } else {
        WorkflowIdReusePolicy::RejectDuplicate
    };
    let mut attributes = workflow.search_attributes.clone().unwrap_or_default();
    for (name, kind, value) in [
        ("TemporalScheduledStartTime", "Datetime", format!("{time:?}")),
        (
            "TemporalScheduledById",
            "Keyword",
            json_text(&schedule.definition.schedule_id),
        ),
    ] {
        attributes
            .indexed_fields
            .insert(name.to_string(), payload::search_attribute(kind, value));
    }
    let last = if overlapping {
        Default::default()
    } else {
        (*schedule.result).clone()
    };
    let (time_skipping_config, time_skipping_state_propagation) =
        time_skipping::for_started_by(schedule.head.time_skipping.as_deref());
    let request = StartWorkflowExecutionRequest {
        namespace: draft.id().namespace.clone(),
        workflow_id: workflow_id.clone(),
        workflow_type: workflow.workflow_type.clone(),
        task_queue: workflow.task_queue.clone(),
        input: workflow.input.clone(),
        workflow_execution_timeout: workflow.workflow_execution_timeout,
        workflow_run_timeout: workflow.workflow_run_timeout,
        workflow_task_timeout: workflow.workflow_task_timeout,
        identity: identity(draft, &schedule.definition),
        request_id: draft.new_id(),
        workflow_id_reuse_policy: reuse_policy.into(),
        retry_policy: workflow.retry_policy.clone(),
        memo: workflow.memo.clone(),
        search_attributes: Some(attributes),
        header: workflow.header.clone(),
        last_completion_result: last.last_completion_result,
        continued_failure: last.continued_failure,
        user_metadata: workflow.user_metadata.clone(),
        versioning_override: workflow.versioning_override.clone(),
        priority: workflow.priority.clone(),
        time_skipping_config,
        time_skipping_state_propagation,
        ..StartWorkflowExecutionRequest::default()
    };
    // The outbox sequence number of the message uniquely identifies the action.
    let action = draft.record_mut().next_send;
    let message = ScheduledStart {
        schedule: Some(draft.id().clone()),
        action,
        request: Some(request),
    };
    send(draft, &workflow_id, input::Kind::ScheduledStart(message.into()));
    // An action's catchup window may have ended while the action waited in the buffer for an earlier run. The window
    // then starts again now, as it does for a manual action.
    let now = draft.now();
    let due = start.actual_time.as_ref().map_or(0, nanos);
    let has_new_window = start.manual || (!overlapping && now.saturating_sub(due) > catchup_window(&schedule));
    if let Some(schedule) = draft.schedule_mut() {
        super::started::record(&mut schedule.head, start);
        schedule.head.starting.push(record::ScheduleStarting {
            action,
            workflow_id,
            schedule_time: start.actual_time,
            overlapping,
            buffered: Some(*start),
            window_start: Some(timestamp(if has_new_window { now } else { due })),
        });
    }
}

/// Asks a running workflow whether it is still open.
pub(super) fn send_watch(draft: &mut Draft<'_>, first_run_id: &str) {
    let Some(run) = running_mut(draft, first_run_id) else {
        return;
    };
    run.asked = true;
    let workflow_id = run.workflow_id.clone();
    let message = ScheduledWatch {
        first_run_id: first_run_id.to_string(),
    };
    send(draft, &workflow_id, input::Kind::ScheduledWatch(message));
}

/// Requests cancellation of each running workflow that has not been asked yet.
pub(super) fn send_cancel(draft: &mut Draft<'_>) {
    for run in mark_running(draft, |run| core::mem::replace(&mut run.cancel_sent, true)) {
        let message = RequestCancelWorkflowExecutionRequest {
            namespace: draft.id().namespace.clone(),
            workflow_execution: Some(latest_run(&run.workflow_id)),
            identity: own_identity(draft),
            request_id: draft.new_id(),
            first_execution_run_id: run.first_run_id,
            reason: "cancelled by schedule overlap policy".to_string(),
            ..RequestCancelWorkflowExecutionRequest::default()
        };
        send(draft, &run.workflow_id, input::Kind::RequestCancel(message));
    }
}

/// Terminates each running workflow that has not been sent a termination yet.
pub(super) fn send_terminate(draft: &mut Draft<'_>) {
    for run in mark_running(draft, |run| core::mem::replace(&mut run.terminate_sent, true)) {
        let message = TerminateWorkflowExecutionRequest {
            namespace: draft.id().namespace.clone(),
            workflow_execution: Some(latest_run(&run.workflow_id)),
            reason: "terminated by schedule overlap policy".to_string(),
            identity: own_identity(draft),
            first_execution_run_id: run.first_run_id,
            ..TerminateWorkflowExecutionRequest::default()
        };
        send(draft, &run.workflow_id, input::Kind::Terminate(message));
    }
}

/// Marks all running workflows and returns those that were not already marked. `mark` returns the previous flag.
fn mark_running(
    draft: &mut Draft<'_>,
    mark: impl Fn(&mut record::ScheduleRunning) -> bool,
) -> Vec<record::ScheduleRunning> {
    let Some(schedule) = draft.schedule_mut() else {
        return Vec::new();
    };
    let fresh = |run: &mut record::ScheduleRunning| (!mark(run)).then(|| run.clone());
    schedule.head.running.iter_mut().filter_map(fresh).collect()
}

fn running_mut<'a>(draft: &'a mut Draft<'_>, first_run_id: &str) -> Option<&'a mut record::ScheduleRunning> {
    let schedule = draft.schedule_mut()?;
    schedule
        .head
        .running
        .iter_mut()
        .find(|run| run.first_run_id == first_run_id)
}

/// Returns an execution without a run id, so that a request targets the workflow's latest run. The request also carries
/// a first run id, which that run must match.
fn latest_run(workflow_id: &str) -> WorkflowExecution {
    WorkflowExecution {
        workflow_id: workflow_id.to_string(),
        run_id: String::new(),
    }
}

fn send(draft: &mut Draft<'_>, workflow_id: &str, kind: input::Kind) {
    let target = EntityId {
        encoded_id: workflow_id.to_string(),
        ..draft.id().clone()
    };
    // A schedule has no runs, so the sending run's id is empty.
    draft.send("", target, kind);
}

fn own_identity(draft: &Draft<'_>) -> String {
    draft
        .entity()
        .schedule
        .as_ref()
        .map_or_default(|schedule| identity(draft, &schedule.definition))
}

fn identity(draft: &Draft<'_>, schedule: &record::Schedule) -> String {
    format!("temporal-scheduler-{}-{}", draft.id().namespace, schedule.schedule_id)
}

/// Formats a time in whole seconds, such as `2024-01-02T03:04:05Z`.
fn seconds_text(at: UnixNanos) -> String {
    Timestamp::from_second(at.div_euclid(SECOND)).map_or_default(|at| at.to_string())
}

/// Encodes `text` as a JSON string.
fn json_text(text: &str) -> String {
    let mut json = String::from("\"");
    for c in text.chars() {
        match c {
            '"' => json.push_str("\\\""),
            '\\' => json.push_str("\\\\"),
            c if c.is_control() => json.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => json.push(c),
        }
    }
    json.push('"');
    json
}

// ---------------------------------------------------------------- handled by the workflow entity

/// Starts a workflow on behalf of a schedule.
pub(crate) fn start(mut draft: Draft<'_>, input: &ScheduledStart) -> Step {
    let (Some(schedule), Some(request)) = (&input.schedule, &input.request) else {
        return draft.reject(reply::invalid_argument("Request is nil."));
    };
    // The schedule's time skipping settings are valid, even if the namespace allows none in a client's start. So leave
    // them out of the validation.
    let mut request = request.clone();
    let time_skipping_config = request.time_skipping_config.take();
    let request = match workflow_start::checked(&draft, &request, WorkflowIdConflictPolicy::Fail) {
        Ok(request) => StartWorkflowExecutionRequest {
            time_skipping_config,
            ..request
        },
        Err(rejection) => return draft.reject(rejection),
    };
    match policy::decide(
        &draft,
        request.workflow_id_reuse_policy(),
        request.workflow_id_conflict_policy(),
    ) {
        Ok(Decision::Create) => {}
        Err(rejection) => return draft.reject(rejection),
        Ok(Decision::UseExisting(existing) | Decision::TerminateExisting(existing)) => {
            let message = "Workflow execution is already running.";
            return draft.reject(reply::already_started(message, "", &existing, ""));
        }
    }
    draft.set_time_offset(time_skipping::inherited_offset(
        request.time_skipping_state_propagation.as_ref(),
    ));
    let run_id = workflow_start::create_run(&mut draft, request, None);
    let by = record::ScheduledBy {
        workflow_id: schedule.encoded_id.clone(),
        action: input.action,
    };
    draft.run_mut(&run_id).head.scheduled_by = Some(by);
    let response = StartWorkflowExecutionResponse {
        first_execution_run_id: run_id.clone(),
        run_id,
        started: true,
        status: Status::Running.into(),
        ..StartWorkflowExecutionResponse::default()
    };
    draft.finish(reply::of(ReplyKind::Start(response.into())))
}

/// If a schedule started the run, notifies it that the run has closed. Does nothing if the run has a successor or was
/// reset.
pub(crate) fn notify_closed(draft: &mut Draft<'_>, run_id: &str, event_id: i64) {
    let run = draft.run(run_id);
    let Some(by) = run.head.scheduled_by.clone() else {
        return;
    };
    if !run.head.successor_run_id.is_empty() || !run.head.reset_run_id.is_empty() {
        return;
    }
    let limit = draft.ctx().limits.blob_bytes_max.saturating_sub(OVERHEAD_BYTES);
    let status = run.head.status;
    let first_run_id = run.started.first_execution_run_id.clone();
    let (result, failure) = match draft
        .new_event(run_id, event_id)
        .and_then(|event| event.attributes.clone())
    {
        Some(Attributes::WorkflowExecutionCompletedEventAttributes(completed)) => (completed.result, None),
        Some(Attributes::WorkflowExecutionFailedEventAttributes(failed)) => (None, failed.failure),
        _ => (None, None),
    };
    let message = ScheduledClosed {
        action: by.action,
        execution: Some(WorkflowExecution {
            workflow_id: draft.id().encoded_id.clone(),
            run_id: first_run_id,
        }),
        status,
        result: result.filter(|result| result.encoded_len() <= limit),
        failure: failure.filter(|failure| failure.encoded_len() <= limit),
    };
    let target = EntityId {
        encoded_id: by.workflow_id,
        ..draft.id().clone()
    };
    draft.send(run_id, target, input::Kind::ScheduledClosed(message));
}

/// Tells a schedule whether the chain of runs that it started is still open.
pub(crate) fn watch(draft: Draft<'_>, input: &ScheduledWatch) -> Step {
    let open = draft.entity().current().filter(|run| run.is_running());
    if open.is_some_and(|run| run.started.first_execution_run_id == input.first_run_id) {
        return draft.unchanged(reply::done());
    }
    // The close message may still be in the outbox. If so, reply with it, so that the schedule learns the outcome.
    let pending_close = draft
        .entity()
        .sends
        .iter()
        .find_map(|(_, send)| match send.input.as_ref()?.kind.as_ref()? {
            input::Kind::ScheduledClosed(message) if is_for_run(message, &input.first_run_id) => Some(message.clone()),
            _ => None,
        });
    match pending_close {
        Some(message) => draft.unchanged(reply::of(ReplyKind::ScheduledClosed(message))),
        None => {
            let rejection = reply::workflow_not_found(&draft.id().encoded_id, "");
            draft.reject(rejection)
        }
    }
}

fn is_for_run(message: &ScheduledClosed, first_run_id: &str) -> bool {
    message
        .execution
        .as_ref()
        .is_some_and(|execution| execution.run_id == first_run_id)
}

// ---------------------------------------------------------------- handled by the schedule

/// Handles the reply to the `ScheduledStart` of `action`, whose message was in `state`.
pub(crate) fn started(draft: &mut Draft<'_>, action: u64, state: State, outcome: &Result<ReplyKind, Rejection>) {
    let now = draft.now();
    let Some(starting) = draft
        .schedule_mut()
        .and_then(|schedule| take_starting(&mut schedule.head, action))
    else {
        return;
    };
    if state != State::Pending {
        waiting::drop_late_behind(draft, &starting);
    }
    let Some(schedule) = draft.schedule_mut() else { return };
    if let Ok(ReplyKind::Start(response)) = outcome {
        record_start(&mut schedule.head, starting, &response.run_id, now);
    } else if state == State::Aborted {
        waiting::aborted(draft, &starting);
    } else {
        if let Err(rejection) = outcome {
            schedule.head.rejected_starts = schedule.head.rejected_starts.saturating_add(1);
            schedule.head.last_rejection = rejection
                .error_message()
                .for_operator()
                .chars()
                .take(REJECTION_CHARS_MAX)
                .collect();
        }
        advance::record_miss(draft, Missed::Rejected);
    }
    advance::run(draft);
}

/// Handles the close of a workflow that the schedule started.
pub(crate) fn closed(mut draft: Draft<'_>, message: &ScheduledClosed) -> Step {
    if draft.entity().schedule.is_none() {
        return draft.unchanged(reply::done());
    }
    record_close(&mut draft, message);
    advance::run(&mut draft);
    draft.finish(reply::done())
}

/// Handles the reply to a `ScheduledWatch`.
pub(crate) fn watched(
    draft: &mut Draft<'_>,
    message: &ScheduledWatch,
    target: &EntityId,
    outcome: &Result<ReplyKind, Rejection>,
) {
    // If the close message arrived first, this reply is stale.
    let Some(run) = running_mut(draft, &message.first_run_id) else {
        return;
    };
    run.asked = false;
    match outcome {
        Ok(ReplyKind::ScheduledClosed(closed)) => record_close(draft, closed),
        Ok(_) => {}
        // The workflow was not found, so treat it as closed with an unknown status.
        Err(_) => {
            let execution = WorkflowExecution {
                workflow_id: target.encoded_id.clone(),
                run_id: message.first_run_id.clone(),
            };
            record_close(
                draft,
                &ScheduledClosed {
                    execution: Some(execution),
                    ..ScheduledClosed::default()
                },
            );
        }
    }
    if draft.entity().schedule.is_some() {
        advance::run(draft);
    }
}

fn take_starting(head: &mut record::ScheduleHead, action: u64) -> Option<record::ScheduleStarting> {
    let at = head.starting.iter().position(|starting| starting.action == action)?;
    Some(head.starting.remove(at))
}

fn record_start(head: &mut record::ScheduleHead, starting: record::ScheduleStarting, run_id: &str, now: UnixNanos) {
    let record::ScheduleStarting {
        workflow_id,
        schedule_time,
        overlapping,
        ..
    } = starting;
    head.action_count += 1;
    head.skipped_actions = 0;
    head.rejected_starts = 0;
    head.last_rejection = String::new();
    if head.recent_actions.len() >= RECENT_ACTIONS {
        head.recent_actions.remove(0);
    }
    let execution = WorkflowExecution {
        workflow_id: workflow_id.clone(),
        run_id: run_id.to_string(),
    };
    head.recent_actions.push(ScheduleActionResult {
        schedule_time,
        actual_time: Some(timestamp(now)),
        start_workflow_result: Some(execution),
        start_workflow_status: Status::Running.into(),
    });
    if overlapping {
        head.overlapping_runs = head.overlapping_runs.saturating_add(1);
    } else {
        let first_run_id = run_id.to_string();
        head.running.push(record::ScheduleRunning {
            workflow_id,
            first_run_id,
            ..Default::default()
        });
    }
}

/// Records a workflow's outcome, applies `pause_on_failure`, and keeps the result or failure for the next run.
fn record_close(draft: &mut Draft<'_>, message: &ScheduledClosed) {
    let now = draft.now();
    let Some(execution) = &message.execution else { return };
    let Some(schedule) = draft.schedule_mut() else { return };
    let head = &mut *schedule.head;
    if let Some(starting) = take_starting(head, message.action) {
        record_start(head, starting, &execution.run_id, now);
    }
    let recent = head
        .recent_actions
        .iter_mut()
        .find(|action| action.start_workflow_result.as_ref() == Some(execution));
    // A close can be reported twice: by its own message, and in the reply to a `ScheduledWatch`.
    let is_repeated = recent
        .as_ref()
        .is_some_and(|action| action.start_workflow_status == message.status);
    let was_open = recent
        .as_ref()
        .is_none_or(|action| action.start_workflow_status() == Status::Running);
    if let Some(action) = recent {
        action.start_workflow_status = message.status;
    }
    match message.status() {
        Status::Completed => head.failed_runs = 0,
        Status::Failed | Status::TimedOut if !is_repeated => {
            head.failed_runs = head.failed_runs.saturating_add(1);
        }
        _ => {}
    }
    let running = head.running.iter().position(|run| run.first_run_id == execution.run_id);
    // Count the run as replaced if the overlap policy has tried to end it, whatever its status is: a workflow can
    // respond to a cancellation by completing.
    if running
        .and_then(|at| head.running.get(at))
        .is_some_and(|run| run.terminate_sent || run.cancel_sent)
    {
        head.replaced_runs = head.replaced_runs.saturating_add(1);
    } else if message.status() == Status::Completed && !is_repeated {
        head.replaced_runs = 0;
    }
    let Some(running) = running else {
        head.overlapping_runs = head.overlapping_runs.saturating_sub(was_open.into());
        return;
    };
    head.running.remove(running);
    let policies = schedule.definition.policies.unwrap_or_default();
    let state = head.state.get_or_insert_default();
    if policies.pause_on_failure && !state.paused {
        let id = &execution.workflow_id;
        let note = match message.status() {
            Status::Failed => {
                let failure = message.failure.as_ref().map_or("", |failure| &failure.message);
                Some(format!("{PAUSED_BY_FAILURE} failure: {id}: {failure}"))
            }
            Status::TimedOut => Some(format!("{PAUSED_BY_FAILURE} timeout: {id}")),
            _ => None,
        };
        if let Some(note) = note {
            state.paused = true;
            state.notes = note;
            head.is_paused_by_failure = true;
            head.conflict_token += 1;
        }
    }
    if message.result.is_some() {
        schedule.result.last_completion_result.clone_from(&message.result);
        schedule.result.continued_failure = None;
    } else if message.failure.is_some() {
        schedule.result.continued_failure.clone_from(&message.failure);
    }
}
