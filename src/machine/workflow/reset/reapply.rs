//! What others said to the workflow after the point of a reset is said again to the new run.
//!
//! # Contract
//! | event after the point | in the new run |
//! |---|---|
//! | signaled | the same, but for its sender, unless signals are excluded |
//! | update admitted, accepted (with its request) | admitted, unless updates are excluded |
//! | options updated | the same |
//! | of a child that was initiated before the point | the same |
//! | everything else | nothing: the workflow does it again, or nobody asked for it |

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
use crate::reply;
use crate::workflow::event;

/// What is left out.
struct Excluded {
    signals: bool,
    updates: bool,
    everything: bool,
}

/// Rejects the reset if it would reapply more events than a history may hold.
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
    // The runs that followed count their events anew: the children that they speak of are others.
    let mut is_of_base = true;
    for event in after {
        let Some(attributes) = &event.attributes else { continue };
        let again = match attributes {
            A::WorkflowExecutionStartedEventAttributes(_) => {
                is_of_base = false;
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
            _ if is_of_base => of_child(draft, run_id, attributes),
            _ => None,
        };
        if let Some(attributes) = again {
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

/// Whether the request reapplies no event at all, not even those of children.
pub(super) fn excludes_everything(request: &ResetWorkflowExecutionRequest) -> bool {
    excluded(request).everything
}

fn excluded(request: &ResetWorkflowExecutionRequest) -> Excluded {
    let has = |kind: Exclude| request.reset_reapply_exclude_types.contains(&kind.into());
    let by_type = request.reset_reapply_type();
    let signals = has(Exclude::Signal) || by_type == ResetReapplyType::None;
    let updates = has(Exclude::Update) || matches!(by_type, ResetReapplyType::None | ResetReapplyType::Signal);
    let everything = signals && updates && has(Exclude::Nexus) && has(Exclude::CancelRequest);
    Excluded { signals, updates, everything }
}

/// The signal without a word of the workflow that sent it.
fn signaled(a: &WorkflowExecutionSignaledEventAttributes) -> A {
    let attributes = WorkflowExecutionSignaledEventAttributes { external_workflow_execution: None, ..a.clone() };
    A::WorkflowExecutionSignaledEventAttributes(attributes)
}

/// The update as the new run has to look at it; `None` when it knows one with this id.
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

/// What became of a child that the new run has initiated too.
fn of_child(draft: &Draft<'_>, run_id: &str, attributes: &A) -> Option<A> {
    let children = &draft.run(run_id).children;
    let started = |initiated: &i64| children.get(initiated).map(|child| child.started_event_id.max(0));
    let mut again = attributes.clone();
    match &mut again {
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
    Some(again)
}
