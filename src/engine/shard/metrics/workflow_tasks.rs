//! Metrics of workflow tasks: their starts, outcomes and commands.

use bristlecone_base::prometheus::calls::Service;
use bristlecone_base::prometheus::{Namespace, Registrar};
use bristlecone_machine::Entity;
use bristlecone_machine::entity::row::TaskKind;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::temporal::api::command::v1::Command;
use bristlecone_proto::temporal::api::enums::v1::{CommandType, TimeoutType};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::RespondWorkflowTaskCompletedRequest;
use bristlecone_proto::time::nanos;
use metrics::{Counter, Histogram};

use super::{BatchMetrics, Transition, WORKFLOW_TASK_TIMEOUT, history};

const COMPLETED: &str = "RespondWorkflowTaskCompleted";

/// The series of a namespace's workflow tasks.
pub(super) struct Series {
    attempts: Histogram,
    completed: Counter,
    sticky: Counter,
    not_sticky: Counter,
    empty: Counter,
    /// Tasks that their worker reported as failed.
    failed: Counter,
    /// Tasks that the server failed because of their commands.
    rejected: Counter,
    not_started: Counter,
    not_finished: Counter,
}

/// Adds the values for a workflow task that a step started, ended or timed out.
pub(super) fn record(batch: &mut BatchMetrics, transition: &Transition<'_>, series: &Series) {
    match (transition.input(), &transition.step.reply.kind) {
        (Some(Kind::StartWorkflowTask(_)), Some(ReplyKind::WorkflowTaskStarted(task))) => {
            batch.sample(&series.attempts, task.attempt.into());
            if let (Some(scheduled), Some(started)) = (&task.scheduled_time, &task.started_time) {
                let waited = [nanos(scheduled), nanos(started)];
                batch.task_started(transition.namespace, TaskKind::Workflow, &task.task_queue, waited);
            }
        }
        (Some(Kind::CompleteWorkflowTask(input)), Some(ReplyKind::WorkflowTaskCompleted(reply))) => {
            if reply.failed.is_some() {
                batch.count(&series.rejected, 1);
            } else if let Some(request) = input.request.as_ref().filter(|request| !request.intermediate_page) {
                record_completion(batch, transition.namespace, series, request);
            }
        }
        (Some(Kind::FailWorkflowTask(_)), Some(ReplyKind::Done(_))) => batch.count(&series.failed, 1),
        (Some(Kind::Wake(_) | Kind::StickyUnavailable(_)), _) => record_timeouts(batch, transition, series),
        _ => {}
    }
}

impl Series {
    pub fn new(registrar: &mut Registrar<'_>) -> Self {
        let context = history("WorkflowContext");
        let completed = history(COMPLETED);
        Self {
            attempts: registrar.histogram("workflow_task_attempt", &context),
            completed: registrar.counter("workflow_tasks_completed", &context),
            sticky: registrar.counter("complete_workflow_task_sticky_enabled_count", &completed),
            not_sticky: registrar.counter("complete_workflow_task_sticky_disabled_count", &completed),
            empty: registrar.counter("empty_completion_commands", &completed),
            failed: registrar.counter("failed_workflow_tasks", &history("RespondWorkflowTaskFailed")),
            rejected: registrar.counter("failed_workflow_tasks", &completed),
            not_started: registrar.counter("schedule_to_start_timeout", &history(WORKFLOW_TASK_TIMEOUT)),
            not_finished: registrar.counter("start_to_close_timeout", &history(WORKFLOW_TASK_TIMEOUT)),
        }
    }
}

fn record_completion(
    batch: &mut BatchMetrics,
    namespace: &Namespace,
    series: &Series,
    request: &RespondWorkflowTaskCompletedRequest,
) {
    batch.count(&series.completed, 1);
    batch.count(
        if request.sticky_attributes.is_some() {
            &series.sticky
        } else {
            &series.not_sticky
        },
        1,
    );
    if request.commands.is_empty() {
        batch.count(&series.empty, 1);
    }
    let action = |action_type| {
        let [operation, service] = Service::Frontend.labels(COMPLETED);
        namespace.counter("action", &[operation, service, ("action_type", action_type)], &[])
    };
    let mut has_markers = false;
    for same in request.commands.chunk_by(|a, b| a.command_type == b.command_type) {
        let Some(command_type) = same.first().map(Command::command_type) else {
            continue;
        };
        let [operation, service] = history(COMPLETED);
        let (name, actions) = labels_of(command_type);
        let count = same.len() as u64;
        batch.count(
            &namespace.counter("command", &[operation, service, ("commandType", name)], &[]),
            count,
        );
        for action_type in actions {
            batch.count(&action(*action_type), count);
        }
        has_markers |= command_type == CommandType::RecordMarker;
    }
    if has_markers {
        batch.count(&action("command_BatchMarkers"), 1);
    }
    for body in request.messages.iter().filter_map(|message| message.body.as_ref()) {
        if body.type_url.ends_with(".Acceptance") {
            batch.count(&action("message_UpdateWorkflowExecution_Acceptance"), 1);
        } else if body.type_url.ends_with(".Rejection") {
            batch.count(&action("message_UpdateWorkflowExecution_Rejection"), 1);
        }
    }
}

fn record_timeouts(batch: &mut BatchMetrics, transition: &Transition<'_>, series: &Series) {
    let timeout = transition.events().find_map(|event| match &event.attributes {
        Some(Attributes::WorkflowTaskTimedOutEventAttributes(timed_out)) => Some(timed_out.timeout_type()),
        _ => None,
    });
    // Only the first attempt's timeout has an event. The timeout of a later attempt shows only as an increase of the
    // attempt number.
    let attempt = |entity: &Entity| Some(entity.current()?.pending_task()?.attempt);
    let attempts = attempt(transition.before).zip(transition.step.next.as_ref().and_then(attempt));
    if timeout == Some(TimeoutType::ScheduleToStart) {
        batch.count(&series.not_started, 1);
    } else if timeout.is_some() || attempts.is_some_and(|(before, after)| before < after) {
        batch.count(&series.not_finished, 1);
    }
}

/// Returns a command's `commandType` label, and the `action_type` of each action that Temporal counts for it.
fn labels_of(command_type: CommandType) -> (&'static str, &'static [&'static str]) {
    macro_rules! action {
        ($name:literal) => {
            ($name, &[concat!("command_", $name)])
        };
    }
    match command_type {
        CommandType::ScheduleActivityTask => action!("ScheduleActivityTask"),
        CommandType::StartTimer => action!("StartTimer"),
        CommandType::ContinueAsNewWorkflowExecution => action!("ContinueAsNewWorkflowExecution"),
        CommandType::SignalExternalWorkflowExecution => action!("SignalExternalWorkflowExecution"),
        CommandType::UpsertWorkflowSearchAttributes => action!("UpsertWorkflowSearchAttributes"),
        CommandType::ModifyWorkflowProperties => action!("ModifyWorkflowProperties"),
        CommandType::ScheduleNexusOperation => action!("ScheduleNexusOperation"),
        CommandType::RequestCancelNexusOperation => action!("RequestCancelNexusOperation"),
        CommandType::StartChildWorkflowExecution => (
            "StartChildWorkflowExecution",
            &[
                "command_StartChildWorkflowExecution",
                "command_StartChildWorkflowExecution_Extra",
            ],
        ),
        CommandType::RecordMarker => ("RecordMarker", &[]),
        CommandType::RequestCancelActivityTask => ("RequestCancelActivityTask", &[]),
        CommandType::CompleteWorkflowExecution => ("CompleteWorkflowExecution", &[]),
        CommandType::FailWorkflowExecution => ("FailWorkflowExecution", &[]),
        CommandType::CancelTimer => ("CancelTimer", &[]),
        CommandType::CancelWorkflowExecution => ("CancelWorkflowExecution", &[]),
        CommandType::RequestCancelExternalWorkflowExecution => ("RequestCancelExternalWorkflowExecution", &[]),
        CommandType::ProtocolMessage => ("ProtocolMessage", &[]),
        CommandType::Unspecified => ("Unspecified", &[]),
    }
}
