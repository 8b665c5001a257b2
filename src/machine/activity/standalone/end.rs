//! Client requests that end a standalone activity: cancel, terminate and delete.

use alloc::format;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{
    ActivityTaskCanceledEventAttributes, WorkflowExecutionTerminatedEventAttributes,
};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteActivityExecutionRequest, RequestCancelActivityExecutionRequest, TerminateActivityExecutionRequest,
};
use bristlecone_proto::{camel, record};

use super::{SCHEDULED_EVENT_ID, find, latest, operator};
use crate::activity::is_started;
use crate::activity::operator::clear_pause;
use crate::entity::Run;
use crate::entity::draft::Draft;
use crate::validate::activity_command::ActivityCommand;
use crate::{Step, payload};

/// Requests cancellation. The worker of a started attempt is notified in its next heartbeat response. Otherwise the
/// activity is canceled immediately. The request replaces a pause or a reset. A retry succeeds even after the run has
/// closed.
pub(crate) fn request_cancel(mut draft: Draft<'_>, request: &RequestCancelActivityExecutionRequest) -> Step {
    let RequestCancelActivityExecutionRequest {
        activity_id,
        run_id,
        request_id,
        identity,
        reason,
        ..
    } = request;
    let command = ActivityCommand {
        activity_id,
        run_id,
        request_id,
        identity,
        reason,
        jitter: None,
    };
    let run_id = match command.check(draft.ctx().limits).and_then(|()| draft.find_run(run_id)) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    let run = draft.run(&run_id);
    let first = stored(run).map_or("", |stored| &stored.cancel_request_id);
    if latest(run).is_some_and(|activity| activity.cancel_requested) && first == request_id {
        return draft.unchanged(reply::done());
    }
    let Some(activity) = run.activities.get(&SCHEDULED_EVENT_ID) else {
        let rejection = operator::closed(run);
        return draft.reject(rejection);
    };
    if activity.cancel_requested {
        let text = format!("cancellation already requested with request ID {first}");
        return draft.reject(reply::failed_precondition(text));
    }
    let started = is_started(activity);
    draft.begin_transition(&run_id);
    let run = draft.run_mut(&run_id);
    let stored: &mut record::Standalone = run.head.standalone.get_or_insert_default();
    stored.cancel_request_id.clone_from(&request.request_id);
    stored.cancel_identity.clone_from(&request.identity);
    stored.cancel_reason.clone_from(reason);
    if let Some(activity) = run.activities.get_mut(&SCHEDULED_EVENT_ID) {
        activity.cancel_requested = true;
        activity.reset_requested = false;
        clear_pause(activity);
    }
    if !started {
        let attributes = ActivityTaskCanceledEventAttributes {
            details: Some(payload::texts(reason)),
            ..ActivityTaskCanceledEventAttributes::default()
        };
        draft.add(&run_id, Attributes::ActivityTaskCanceledEventAttributes(attributes));
    }
    draft.finish(reply::done())
}

/// Terminates the run. A retry with the same request id succeeds without effect.
pub(crate) fn terminate(mut draft: Draft<'_>, request: &TerminateActivityExecutionRequest) -> Step {
    let TerminateActivityExecutionRequest {
        activity_id,
        run_id,
        request_id,
        identity,
        reason,
        ..
    } = request;
    let command = ActivityCommand {
        activity_id,
        run_id,
        request_id,
        identity,
        reason,
        jitter: None,
    };
    let run_id = match command.check(draft.ctx().limits).and_then(|()| draft.find_run(run_id)) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    let run = draft.run(&run_id);
    if run.head.status() == Status::Terminated {
        let first = stored(run).map_or("", |stored| &stored.terminate_request_id);
        if first == request.request_id {
            return draft.unchanged(reply::done());
        }
        let text = format!("already terminated with request ID {first}");
        return draft.reject(reply::failed_precondition(text));
    }
    if !run.is_running() {
        let rejection = invalid_transition(run);
        return draft.reject(rejection);
    }
    draft.begin_transition(&run_id);
    let stored: &mut record::Standalone = draft.run_mut(&run_id).head.standalone.get_or_insert_default();
    stored.terminate_request_id.clone_from(&request.request_id);
    let attributes = WorkflowExecutionTerminatedEventAttributes {
        reason: reason.clone(),
        identity: request.identity.clone(),
        ..WorkflowExecutionTerminatedEventAttributes::default()
    };
    draft.add(
        &run_id,
        Attributes::WorkflowExecutionTerminatedEventAttributes(attributes),
    );
    draft.finish(reply::done())
}

/// Deletes all of the run's rows. If a worker is still running an attempt, its response will be rejected.
pub(crate) fn delete(mut draft: Draft<'_>, request: &DeleteActivityExecutionRequest) -> Step {
    let run_id = match find(&draft, &request.activity_id, &request.run_id) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    crate::callback::before_delete(&mut draft, &run_id);
    draft.purge(&run_id);
    draft.finish(reply::done())
}

fn stored(run: &Run) -> Option<&record::Standalone> {
    run.head.standalone.as_deref()
}

fn invalid_transition(run: &Run) -> Rejection {
    let state = camel(
        run.head
            .status()
            .as_str_name()
            .trim_start_matches("WORKFLOW_EXECUTION_STATUS_"),
    );
    reply::failed_precondition(format!("invalid transition from {state}"))
}
