//! Client requests that end a standalone operation: cancel, terminate and delete.

use alloc::format;
use alloc::string::String;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{
    NexusOperationCancelRequestedEventAttributes, WorkflowExecutionTerminatedEventAttributes,
};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteNexusOperationExecutionRequest, RequestCancelNexusOperationExecutionRequest,
    TerminateNexusOperationExecutionRequest,
};
use bristlecone_proto::{camel, reply};

use super::{SCHEDULED_EVENT_ID, check_ids, operation};
use crate::Step;
use crate::activity::standalone::check_length;
use crate::entity::draft::Draft;

/// The fields that requests to cancel and to terminate have in common.
struct EndRequest<'a> {
    operation_id: &'a str,
    run_id: &'a str,
    request_id: &'a str,
    identity: &'a str,
    reason: &'a str,
}

/// Requests cancellation. The operation's handler is asked once the operation has started, and the handler decides how
/// the operation ends. A retry with the same request id succeeds, even after the operation has closed.
pub(crate) fn request_cancel(mut draft: Draft<'_>, request: &RequestCancelNexusOperationExecutionRequest) -> Step {
    let RequestCancelNexusOperationExecutionRequest {
        operation_id,
        run_id,
        request_id,
        identity,
        reason,
        ..
    } = request;
    let run_id = match find(
        &draft,
        &EndRequest {
            operation_id,
            run_id,
            request_id,
            identity,
            reason,
        },
    ) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    let run = draft.run(&run_id);
    let is_requested = operation(run).is_some_and(|operation| operation.cancellation.is_some());
    let first = run
        .head
        .standalone
        .as_ref()
        .map_or("", |stored| &stored.cancel_request_id);
    if is_requested && first == request_id {
        return draft.unchanged(reply::done());
    }
    if !run.is_running() {
        return draft.reject(reply::failed_precondition("operation already completed"));
    }
    if is_requested {
        let text = format!("cancellation already requested with request ID {first}");
        return draft.reject(reply::failed_precondition(text));
    }
    draft.begin_transition(&run_id);
    let stored = draft.run_mut(&run_id).head.standalone.get_or_insert_default();
    stored.cancel_request_id.clone_from(request_id);
    stored.cancel_identity.clone_from(identity);
    stored.cancel_reason.clone_from(reason);
    let attributes = NexusOperationCancelRequestedEventAttributes {
        scheduled_event_id: SCHEDULED_EVENT_ID,
        workflow_task_completed_event_id: 0,
    };
    draft.add(
        &run_id,
        Attributes::NexusOperationCancelRequestedEventAttributes(attributes),
    );
    draft.finish(reply::done())
}

/// Terminates the run without notifying the handler. A retry with the same request id succeeds without effect.
pub(crate) fn terminate(mut draft: Draft<'_>, request: &TerminateNexusOperationExecutionRequest) -> Step {
    let TerminateNexusOperationExecutionRequest {
        operation_id,
        run_id,
        request_id,
        identity,
        reason,
        ..
    } = request;
    let run_id = match find(
        &draft,
        &EndRequest {
            operation_id,
            run_id,
            request_id,
            identity,
            reason,
        },
    ) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    let head = &draft.run(&run_id).head;
    let first = head
        .standalone
        .as_ref()
        .map_or("", |stored| &stored.terminate_request_id);
    let problem = match head.status() {
        Status::Running => None,
        Status::Terminated if first == request_id => return draft.unchanged(reply::done()),
        Status::Terminated => Some(format!("already terminated with request ID {first}")),
        Status::Completed => Some("invalid transition from Succeeded".into()),
        status => {
            let name = camel(status.as_str_name().trim_start_matches("WORKFLOW_EXECUTION_STATUS_"));
            Some(format!("invalid transition from {name}"))
        }
    };
    if let Some(text) = problem {
        return draft.reject(reply::failed_precondition(text));
    }
    draft.begin_transition(&run_id);
    draft
        .run_mut(&run_id)
        .head
        .standalone
        .get_or_insert_default()
        .terminate_request_id
        .clone_from(request_id);
    let attributes = WorkflowExecutionTerminatedEventAttributes {
        reason: reason.clone(),
        identity: identity.clone(),
        details: None,
    };
    draft.add(
        &run_id,
        Attributes::WorkflowExecutionTerminatedEventAttributes(attributes),
    );
    draft.finish(reply::done())
}

/// Deletes all of the run's rows. An open run is terminated first, so that its completion callbacks are delivered.
pub(crate) fn delete(mut draft: Draft<'_>, request: &DeleteNexusOperationExecutionRequest) -> Step {
    let checked = check_ids(&request.operation_id, &request.run_id, draft.ctx().limits);
    let run_id = match checked.and_then(|()| draft.find_run(&request.run_id)) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    if draft.run(&run_id).is_running() {
        crate::workflow::terminate::by_server(&mut draft, &run_id, super::DELETE_REASON);
    }
    crate::callback::before_delete(&mut draft, &run_id);
    draft.purge(&run_id);
    draft.finish(reply::done())
}

/// Validates the request, and returns the id of the run that it refers to.
fn find(draft: &Draft<'_>, request: &EndRequest<'_>) -> Result<String, Rejection> {
    let limits = draft.ctx().limits;
    check_length(
        request.request_id,
        "request_id",
        limits.id_bytes_max,
        "limit.maxIDLength",
    )?;
    check_ids(request.operation_id, request.run_id, limits)?;
    check_length(request.identity, "identity", limits.id_bytes_max, "limit.maxIDLength")?;
    check_length(
        request.reason,
        "reason",
        limits.nexus.reason_bytes_max,
        "nexusoperation.limit.reasonLength",
    )?;
    draft.find_run(request.run_id)
}
