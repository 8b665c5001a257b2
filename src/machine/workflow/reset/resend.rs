//! Resends the child starts, signals and cancellation requests that were pending at the reset point.

use alloc::collections::BTreeSet;
use alloc::string::String;

use bristlecone_proto::entity::{CancelExternal, EntityId, RunRef, SignalExternal, input};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;

use crate::entity::draft::Draft;
use crate::entity::ids;
use crate::workflow::child;
use crate::workflow::command::start_child;

/// Resends each pending request from the new run. A `StartChild` that is still in flight is not resent, because its
/// reply is redirected to the new run.
pub(super) fn resend(draft: &mut Draft<'_>, run_id: &str) {
    let (run, in_flight) = (draft.run(run_id), child::starts_of_reset_runs(draft));
    let children = run.children.iter().filter(|(id, child)| child.started_event_id == 0 && !in_flight.contains(id));
    let externals = run.external_signals.iter().chain(run.external_cancels.iter());
    let pending: BTreeSet<i64> = children.map(|(id, _)| *id).chain(externals.map(|(id, _)| *id)).collect();
    for id in pending {
        let Some(event) = draft.new_event(run_id, id).cloned() else { continue };
        let sender = || Some(RunRef { entity: Some(draft.id().clone()), run_id: run_id.into() });
        match &event.attributes {
            Some(A::StartChildWorkflowExecutionInitiatedEventAttributes(a)) => {
                start_child::send(draft, run_id, id, a.clone(), event.user_metadata);
            }
            Some(A::SignalExternalWorkflowExecutionInitiatedEventAttributes(a)) => {
                let target = a.workflow_execution.clone().unwrap_or_default();
                let message = SignalExternal {
                    sender: sender(),
                    initiated_event_id: id,
                    run_id: target.run_id,
                    signal_name: a.signal_name.clone(),
                    input: a.input.clone(),
                    header: a.header.clone(),
                    child_workflow_only: a.child_workflow_only,
                    request_id: ids::derived(draft.ctx(), run_id, id),
                };
                let entity = entity_id(draft, &a.namespace_id, &a.namespace, target.workflow_id);
                draft.send(run_id, entity, input::Kind::SignalExternal(message));
            }
            Some(A::RequestCancelExternalWorkflowExecutionInitiatedEventAttributes(a)) => {
                let target = a.workflow_execution.clone().unwrap_or_default();
                let message = CancelExternal {
                    sender: sender(),
                    initiated_event_id: id,
                    run_id: target.run_id,
                    child_workflow_only: a.child_workflow_only,
                    reason: a.reason.clone(),
                    request_id: ids::derived(draft.ctx(), run_id, id),
                };
                let entity = entity_id(draft, &a.namespace_id, &a.namespace, target.workflow_id);
                draft.send(run_id, entity, input::Kind::CancelExternal(message));
            }
            _ => {}
        }
    }
}

/// Returns the target of an initiated event. An empty namespace name means the run's own namespace.
fn entity_id(draft: &Draft<'_>, namespace_id: &str, namespace: &str, workflow_id: String) -> EntityId {
    let namespace = if namespace.is_empty() { draft.id().namespace.as_str() } else { namespace };
    EntityId { namespace_id: namespace_id.into(), encoded_id: workflow_id, namespace: namespace.into() }
}
