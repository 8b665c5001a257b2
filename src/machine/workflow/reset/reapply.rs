//! Reapplies external events from after the reset point to the new run.
//!
//! # Contract
//! | Event after the reset point | In the new run |
//! |---|---|
//! | Signaled | Copied without the sending workflow, unless signals are excluded |
//! | Update admitted, or accepted with its request | Admitted, unless updates are excluded |
//! | Options updated | Copied |
//! | Event of a child initiated before the reset point | Copied |
//! | Start or close of a Nexus operation scheduled before the reset point | Copied, unless Nexus is excluded |
//! | Any other event | Dropped |

use alloc::format;
use alloc::vec::Vec;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::temporal::api::enums::v1::{
    ResetReapplyExcludeType as Exclude, ResetReapplyType, UpdateAdmittedEventOrigin,
};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;
use bristlecone_proto::temporal::api::history::v1::{
    HistoryEvent, WorkflowExecutionSignaledEventAttributes, WorkflowExecutionUpdateAdmittedEventAttributes,
};
use bristlecone_proto::temporal::api::update::v1::Request;
use bristlecone_proto::temporal::api::workflowservice::v1::ResetWorkflowExecutionRequest;

use crate::entity::draft::Draft;
use crate::workflow::event;
use crate::{nexus, reply};

/// The kinds of events that the request excludes from being reapplied.
struct Excluded {
    signals: bool,
    updates: bool,
    nexus: bool,
    everything: bool,
}

/// Adds the eligible events in `after` to the new run. Rejects the reset if they exceed the history's event limit.
pub(super) fn reapply(
    draft: &mut Draft<'_>,
    run_id: &str,
    after: Vec<HistoryEvent>,
    request: &ResetWorkflowExecutionRequest,
) -> Result<(), Rejection> {
    let excluded = excluded(request);
    if excluded.everything {
        return Ok(());
    }
    let (mut count, limit) = (0, draft.ctx().limits.history_events_max);
    // Event ids restart in each successor run, so its child events refer to different children.
    let mut in_base_run = true;
    for event in after {
        let Some(attributes) = &event.attributes else { continue };
        let copy = match attributes {
            A::WorkflowExecutionStartedEventAttributes(_) => {
                in_base_run = false;
                None
            }
            A::WorkflowExecutionSignaledEventAttributes(a) if !excluded.signals => Some(signaled(a)),
            A::WorkflowExecutionUpdateAdmittedEventAttributes(a) if !excluded.updates => {
                admitted(draft, run_id, a.request.as_ref(), a.origin())
            }
            A::WorkflowExecutionUpdateAcceptedEventAttributes(a) if !excluded.updates => {
                admitted(draft, run_id, a.accepted_request.as_ref(), UpdateAdmittedEventOrigin::Reapply)
            }
            A::WorkflowExecutionOptionsUpdatedEventAttributes(a) => {
                let known = draft.run(run_id).head.request_ids.contains_key(&a.attached_request_id);
                let is_new = a.attached_completion_callbacks.is_empty() || !known;
                is_new.then(|| attributes.clone())
            }
            _ if !excluded.nexus && advances_nexus_operation(draft, run_id, attributes) => Some(attributes.clone()),
            _ if in_base_run => child_event(draft, run_id, attributes),
            _ => None,
        };
        if let Some(attributes) = copy {
            count += 1;
            if count > limit {
                let message = format!("the reset would reapply more than {limit} events, the limit of a history");
                return Err(reply::invalid_argument(message));
            }
            let event = HistoryEvent {
                links: event.links,
                worker_may_ignore: event.worker_may_ignore,
                ..event::new(draft.now(), attributes)
            };
            draft.add_event(run_id, event);
        }
    }
    Ok(())
}

/// Returns whether the request excludes all events, including child events.
pub(super) fn excludes_everything(request: &ResetWorkflowExecutionRequest) -> bool {
    excluded(request).everything
}

fn excluded(request: &ResetWorkflowExecutionRequest) -> Excluded {
    let has = |kind: Exclude| request.reset_reapply_exclude_types.contains(&kind.into());
    let by_type = request.reset_reapply_type();
    let signals = has(Exclude::Signal) || by_type == ResetReapplyType::None;
    let updates = has(Exclude::Update) || matches!(by_type, ResetReapplyType::None | ResetReapplyType::Signal);
    let nexus = has(Exclude::Nexus);
    let everything = signals && updates && nexus && has(Exclude::CancelRequest);
    Excluded { signals, updates, nexus, everything }
}

/// Copies a signal event, omitting the workflow that sent it.
fn signaled(a: &WorkflowExecutionSignaledEventAttributes) -> A {
    let attributes = WorkflowExecutionSignaledEventAttributes { external_workflow_execution: None, ..a.clone() };
    A::WorkflowExecutionSignaledEventAttributes(attributes)
}

/// Returns the event that admits the update to the new run, or `None` if the run already has an update with this id.
fn admitted(
    draft: &Draft<'_>,
    run_id: &str,
    request: Option<&Request>,
    origin: UpdateAdmittedEventOrigin,
) -> Option<A> {
    let request = request?;
    let id = &request.meta.as_ref()?.update_id;
    if draft.run(run_id).updates.contains(id) {
        return None;
    }
    let attributes =
        WorkflowExecutionUpdateAdmittedEventAttributes { request: Some(request.clone()), origin: origin.into() };
    Some(A::WorkflowExecutionUpdateAdmittedEventAttributes(attributes))
}

/// Returns whether the event starts or closes an operation that is pending in the new run. The request id tells it from
/// an operation with the same scheduled event id in a successor run.
fn advances_nexus_operation(draft: &Draft<'_>, run_id: &str, attributes: &A) -> bool {
    let operations = &draft.run(run_id).nexus_operations;
    let pending = |id: i64, request_id: &str| operations.get(&id).filter(|known| known.request_id == request_id);
    match attributes {
        A::NexusOperationStartedEventAttributes(a) => {
            pending(a.scheduled_event_id, &a.request_id).is_some_and(|operation| operation.started_time.is_none())
        }
        other => nexus::closed_by(other).is_some_and(|(id, request_id)| pending(id, request_id).is_some()),
    }
}

/// Copies a child's start or close event if the child is pending in the new run.
fn child_event(draft: &Draft<'_>, run_id: &str, attributes: &A) -> Option<A> {
    let children = &draft.run(run_id).children;
    let started = |initiated: &i64| children.get(initiated).map(|child| child.started_event_id.max(0));
    let mut copy = attributes.clone();
    match &mut copy {
        A::StartChildWorkflowExecutionFailedEventAttributes(a) => {
            children.get(&a.initiated_event_id)?;
        }
        A::ChildWorkflowExecutionStartedEventAttributes(a) => {
            children.get(&a.initiated_event_id).filter(|child| child.started_event_id == 0)?;
        }
        A::ChildWorkflowExecutionCompletedEventAttributes(a) => a.started_event_id = started(&a.initiated_event_id)?,
        A::ChildWorkflowExecutionFailedEventAttributes(a) => a.started_event_id = started(&a.initiated_event_id)?,
        A::ChildWorkflowExecutionCanceledEventAttributes(a) => a.started_event_id = started(&a.initiated_event_id)?,
        A::ChildWorkflowExecutionTimedOutEventAttributes(a) => a.started_event_id = started(&a.initiated_event_id)?,
        A::ChildWorkflowExecutionTerminatedEventAttributes(a) => a.started_event_id = started(&a.initiated_event_id)?,
        _ => return None,
    }
    Some(copy)
}
