//! Signals and cancellation requests between workflows.
//!
//! # Contract
//! ```text
//! sender                                     target
//! SignalExternal…Initiated ── SignalExternal ──► WorkflowExecutionSignaled
//! …Signaled or …Failed ◄── reply ───────────────
//! RequestCancelExternal…Initiated ── CancelExternal ──► WorkflowExecutionCancelRequested
//! …CancelRequested or …Failed ◄── reply ────────
//! ```
//! Each message is applied once, because its receipt makes redelivery idempotent. A workflow cannot target itself.
//! If the sender closes in the step that initiates the message, it is not sent. If the sender closes later, the reply
//! is ignored.

use alloc::string::String;

use bristlecone_proto::entity::{CancelExternal, Rejection, RunRef, SignalExternal, reply::Kind as ReplyKind};
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::{
    CancelExternalWorkflowExecutionFailedCause as CancelFailed,
    SignalExternalWorkflowExecutionFailedCause as SignalFailed,
};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{
    ExternalWorkflowExecutionCancelRequestedEventAttributes, ExternalWorkflowExecutionSignaledEventAttributes,
    RequestCancelExternalWorkflowExecutionFailedEventAttributes, SignalExternalWorkflowExecutionFailedEventAttributes,
};

use crate::Step;
use crate::entity::draft::Draft;
use crate::entity::outbox;
use crate::workflow::cancel::{self, Cancel};
use crate::workflow::signal::{self, Signal};
use crate::workflow::{child, event};

// ---------------------------------------------------------------- target side

/// Handles a signal from another workflow.
pub(crate) fn signal_external(mut draft: Draft<'_>, input: &SignalExternal) -> Step {
    let (run_id, sender, execution) = match target(&draft, input.sender.as_ref(), &input.run_id) {
        Ok(target) => target,
        Err(rejection) => return draft.reject(rejection),
    };
    let signal = Signal {
        name: &input.signal_name,
        input: input.input.as_ref(),
        header: input.header.as_ref(),
        identity: event::SERVER,
        // The request id is only recorded in the event. The message's receipt is what deduplicates the signal.
        request_id: &input.request_id,
        links: &[],
        sender: Some(&execution),
    };
    if let Err(rejection) = signal::check(&draft, &run_id, &signal) {
        return draft.reject(rejection);
    }
    if input.child_workflow_only && !child::is_parent(draft.run(&run_id), &sender) {
        return draft.reject(parent_mismatch());
    }
    let backing_off = draft.run(&run_id).is_backing_off();
    signal::deliver(&mut draft, &run_id, &signal);
    // A signal does not end a start delay, or the wait for a cron time or a retry.
    if !backing_off {
        draft.schedule_workflow_task(&run_id);
    }
    draft.finish(reply::done())
}

/// Handles a cancellation request from another workflow. Succeeds without a change if the run is closed or
/// cancellation was already requested.
pub(crate) fn cancel_external(mut draft: Draft<'_>, input: &CancelExternal) -> Step {
    let (run_id, sender, execution) = match target(&draft, input.sender.as_ref(), &input.run_id) {
        Ok(target) => target,
        Err(rejection) => return draft.reject(rejection),
    };
    let run = draft.run(&run_id);
    if !run.is_running() {
        return draft.unchanged(reply::done());
    }
    if input.child_workflow_only && !child::is_parent(run, &sender) {
        return draft.reject(parent_mismatch());
    }
    if run.head.cancel_requested {
        return draft.unchanged(reply::done());
    }
    let cancel = Cancel {
        reason: &input.reason,
        identity: event::SERVER,
        request_id: &input.request_id,
        links: &[],
        sender: Some((&execution, input.initiated_event_id)),
    };
    cancel::deliver(&mut draft, &run_id, &cancel);
    draft.finish(reply::done())
}

/// Returns the target run id and the sender. Rejects a message that a workflow sent to itself.
fn target(
    draft: &Draft<'_>,
    sender: Option<&RunRef>,
    run_id: &str,
) -> Result<(String, RunRef, WorkflowExecution), Rejection> {
    let (Some(sender), Some(entity)) = (sender, sender.and_then(|sender| sender.entity.as_ref())) else {
        return Err(reply::invalid_argument("Request is nil."));
    };
    if entity == draft.id() {
        return Err(reply::workflow_not_found(&draft.id().encoded_id, run_id));
    }
    let run_id = draft.find_run(run_id)?;
    let execution = WorkflowExecution {
        workflow_id: entity.encoded_id.clone(),
        run_id: sender.run_id.clone(),
    };
    Ok((run_id, sender.clone(), execution))
}

fn parent_mismatch() -> Rejection {
    reply::not_found("workflow parent does not match")
}

// ---------------------------------------------------------------- sender side

/// Handles the reply to `SignalExternal`: records success or failure and schedules a workflow task.
pub(crate) fn on_signal_reply(
    draft: &mut Draft<'_>,
    run_id: &str,
    message: &SignalExternal,
    response: &Result<ReplyKind, Rejection>,
) {
    let id = message.initiated_event_id;
    let run = draft.get(run_id).filter(|run| run.is_running());
    let Some(external) = run.and_then(|run| run.external_signals.get(&id)).cloned() else {
        return;
    };
    let Target {
        namespace,
        namespace_id,
        execution,
    } = Target::of(draft, &external);
    let attributes = match response {
        Ok(_) => Attributes::ExternalWorkflowExecutionSignaledEventAttributes(
            ExternalWorkflowExecutionSignaledEventAttributes {
                initiated_event_id: id,
                namespace,
                namespace_id,
                workflow_execution: Some(execution),
                control: external.control,
            },
        ),
        Err(rejection) => Attributes::SignalExternalWorkflowExecutionFailedEventAttributes(
            SignalExternalWorkflowExecutionFailedEventAttributes {
                cause: signal_failed(rejection).into(),
                workflow_task_completed_event_id: 0,
                namespace,
                namespace_id,
                workflow_execution: Some(execution),
                initiated_event_id: id,
                control: external.control,
            },
        ),
    };
    draft.begin_transition(run_id);
    draft.add(run_id, attributes);
    draft.schedule_workflow_task(run_id);
}

fn signal_failed(rejection: &Rejection) -> SignalFailed {
    if outbox::is_namespace_not_found(rejection) {
        SignalFailed::NamespaceNotFound
    } else if rejection.code == reply::code::INVALID_ARGUMENT {
        SignalFailed::SignalCountLimitExceeded
    } else {
        SignalFailed::ExternalWorkflowExecutionNotFound
    }
}

/// Handles the reply to `CancelExternal`: records success or failure and schedules a workflow task.
pub(crate) fn on_cancel_reply(
    draft: &mut Draft<'_>,
    run_id: &str,
    message: &CancelExternal,
    response: &Result<ReplyKind, Rejection>,
) {
    let id = message.initiated_event_id;
    let run = draft.get(run_id).filter(|run| run.is_running());
    let Some(external) = run.and_then(|run| run.external_cancels.get(&id)).cloned() else {
        return;
    };
    let Target {
        namespace,
        namespace_id,
        execution,
    } = Target::of(draft, &external);
    let attributes = match response {
        Ok(_) => Attributes::ExternalWorkflowExecutionCancelRequestedEventAttributes(
            ExternalWorkflowExecutionCancelRequestedEventAttributes {
                initiated_event_id: id,
                namespace,
                namespace_id,
                workflow_execution: Some(execution),
            },
        ),
        Err(rejection) => {
            let cause = if outbox::is_namespace_not_found(rejection) {
                CancelFailed::NamespaceNotFound
            } else {
                CancelFailed::ExternalWorkflowExecutionNotFound
            };
            Attributes::RequestCancelExternalWorkflowExecutionFailedEventAttributes(
                RequestCancelExternalWorkflowExecutionFailedEventAttributes {
                    cause: cause.into(),
                    workflow_task_completed_event_id: 0,
                    namespace,
                    namespace_id,
                    workflow_execution: Some(execution),
                    initiated_event_id: id,
                    control: String::new(),
                },
            )
        }
    };
    draft.begin_transition(run_id);
    draft.add(run_id, attributes);
    draft.schedule_workflow_task(run_id);
}

/// The target workflow, as recorded in the sender's events.
struct Target {
    namespace: String,
    namespace_id: String,
    execution: WorkflowExecution,
}

impl Target {
    fn of(draft: &Draft<'_>, external: &record::External) -> Self {
        let named = &external.namespace;
        Self {
            namespace: if named.is_empty() { &draft.id().namespace } else { named }.clone(),
            namespace_id: external.namespace_id.clone(),
            execution: WorkflowExecution {
                workflow_id: external.workflow_id.clone(),
                run_id: external.run_id.clone(),
            },
        }
    }
}
