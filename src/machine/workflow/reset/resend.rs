//! Resends the child starts, signals and cancellation requests that were pending at the reset point. A reset calls this
//! for its new run, and `import.rs` calls it for a restored run.

use alloc::collections::BTreeSet;
use alloc::string::String;

use bristlecone_proto::entity::{CancelExternal, EntityId, Rejection, RunRef, SignalExternal, input};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;

use crate::entity::draft::Draft;
use crate::entity::isolation::{self, Access};
use crate::entity::{Run, ids, staging};
use crate::workflow::child;
use crate::workflow::command::start_child;

/// Returns the ids of the events that initiated the run's unanswered requests to other workflows.
pub(crate) fn unanswered(run: &Run) -> BTreeSet<i64> {
    let children = run
        .children
        .iter()
        .filter(|(_, child)| child.started_event_id == 0)
        .map(|(id, _)| *id);
    children
        .chain(
            run.external_signals
                .iter()
                .chain(run.external_cancels.iter())
                .map(|(id, _)| *id),
        )
        .collect()
}

/// Resends each pending request from the new run. A `StartChild` that is still in flight is not resent, because its
/// reply is redirected to the new run. If the run was written in several steps, `staged` has the initiated events that
/// the earlier steps wrote, by ascending id.
///
/// # Errors
/// As [`isolation::check_resend`], or `ABORTED` if an event is missing from `staged`.
pub(crate) fn resend(
    draft: &mut Draft<'_>,
    run_id: &str,
    staged: &[HistoryEvent],
    access: Access,
) -> Result<(), Rejection> {
    let run = draft.run(run_id);
    let in_flight = child::starts_of_reset_runs(draft);
    let mut pending = unanswered(run);
    pending.retain(|id| !run.children.contains(id) || !in_flight.contains(id));
    for id in pending {
        let earlier = || staged.get(staged.binary_search_by_key(&id, |event| event.event_id).ok()?);
        let event = draft
            .new_event(run_id, id)
            .or_else(earlier)
            .cloned()
            .ok_or_else(staging::gone)?;
        isolation::check_resend(draft, run_id, &event, access)?;
        let sender = || {
            Some(RunRef {
                entity: Some(draft.id().clone()),
                run_id: run_id.into(),
            })
        };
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
    Ok(())
}

/// Returns the target of an initiated event. An empty namespace name means the run's own namespace.
fn entity_id(draft: &Draft<'_>, namespace_id: &str, namespace: &str, workflow_id: String) -> EntityId {
    let namespace = if namespace.is_empty() {
        draft.id().namespace.as_str()
    } else {
        namespace
    };
    EntityId {
        namespace_id: namespace_id.into(),
        encoded_id: workflow_id,
        namespace: namespace.into(),
    }
}
