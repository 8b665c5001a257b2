//! Keeps an entity from acting on another namespace.
//!
//! # Contract
//! The receiver decides on each outbox message, by the sender that the shard has put into its origin. So the rules hold
//! whatever a history says, and whichever path has sent the message.
//!
//! | Message from another namespace | Is accepted |
//! |---|---|
//! | a *request*: a child's start, a signal or a cancellation | while `system.enableCrossNamespaceCommands` is on |
//! | between a parent and its child | if the receiver's own state names the sender as that relative |
//! | any other | never |
//!
//! A receiver cannot tell who asked for a request. So one leaves its namespace only from a command, whose worker is
//! authorized in both, or from a reset whose caller is. An imported event never sends one, because anyone can write it.

use alloc::format;

use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::{EntityId, Rejection};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;

use crate::entity::draft::Draft;
use crate::workflow::child;

const SETTING: &str = "system.enableCrossNamespaceCommands";

/// The namespaces in which the caller of a step may write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    OwnNamespace,
    AllNamespaces,
}

/// Decides whether the entity accepts a message from `sender`.
///
/// # Errors
/// The `NOT_FOUND` of an unknown namespace, so that the sender learns nothing about this one.
pub(crate) fn check_delivery(draft: &Draft<'_>, sender: &EntityId, message: &Kind) -> Result<(), Rejection> {
    let is_local = sender.namespace_id == draft.id().namespace_id;
    let is_accepted = match message {
        // After a recovery, a parent reports a lost child to itself.
        _ if is_local && sender.encoded_id == draft.id().encoded_id => true,
        Kind::ChildClosed(closed) => {
            child::pending_namespace_id(draft, closed).is_none_or(|id| id == sender.namespace_id)
        }
        _ if is_local => true,
        Kind::StartChild(_) | Kind::SignalExternal(_) | Kind::CancelExternal(_) => {
            draft.ctx().limits.cross_namespace_commands
        }
        Kind::ParentRecorded(recorded) => draft
            .get(&recorded.run_id)
            .is_none_or(|run| child::has_parent(run, sender)),
        // Their handlers find the run by its parent.
        Kind::ParentClosed(_) | Kind::AwaitChild(_) => true,
        _ => false,
    };
    if is_accepted {
        Ok(())
    } else {
        Err(reply::namespace_not_found(&draft.id().namespace_id))
    }
}

/// Decides whether a reset or a restore may repeat the request that `event` of a run initiated.
///
/// # Errors
/// `INVALID_ARGUMENT` if the request is for another namespace, and nobody has authorized it there.
pub(crate) fn check_resend(
    draft: &Draft<'_>,
    run_id: &str,
    event: &HistoryEvent,
    access: Access,
) -> Result<(), Rejection> {
    let reason = match other_namespace(draft, event) {
        None => return Ok(()),
        Some(_) if draft.run(run_id).head.has_imported_events() => "is never sent from an imported history".into(),
        Some(_) if !draft.ctx().limits.cross_namespace_commands => format!("needs {SETTING}"),
        Some(_) if access == Access::OwnNamespace => "only a caller with the cluster's write role may repeat".into(),
        Some(_) => return Ok(()),
    };
    Err(reply::invalid_argument(format!(
        "event {} is an unanswered request to another namespace, which {reason}; choose a point before that event, or \
         after its answer",
        event.event_id
    )))
}

/// Checks an event of a history that is being restored. This tells the operator of a history that could not act on the
/// namespace that it names. Ids that this cluster does not serve are left over from another cluster.
///
/// # Errors
/// `FAILED_PRECONDITION` if the event refers to another namespace, as no command in this cluster could.
pub(crate) fn check_restored(draft: &Draft<'_>, event: &HistoryEvent) -> Result<(), Rejection> {
    let (Some((name, id)), namespaces) = (other_namespace(draft, event), draft.ctx().namespaces) else {
        return Ok(());
    };
    let Some(other) = namespaces.by_id(id).filter(|it| namespaces.id_of(&it.name).is_some()) else {
        return Ok(());
    };
    let problem = if name != other.name {
        "by its id but not by its name; the history is from that namespace, or has been altered".into()
    } else if draft.ctx().limits.cross_namespace_commands {
        return Ok(());
    } else {
        format!("which needs {SETTING}")
    };
    let event_id = event.event_id;
    let name = &other.name;
    Err(reply::failed_precondition(format!(
        "event {event_id} refers to another namespace, {name}, {problem}"
    )))
}

/// Returns the name and the id of the namespace to which an event makes its run send messages, if that is another one.
fn other_namespace<'a>(draft: &Draft<'_>, event: &'a HistoryEvent) -> Option<(&'a str, &'a str)> {
    let (name, id) = match event.attributes.as_ref()? {
        A::WorkflowExecutionStartedEventAttributes(a) => {
            (&a.parent_workflow_namespace, &a.parent_workflow_namespace_id)
        }
        A::StartChildWorkflowExecutionInitiatedEventAttributes(a) => (&a.namespace, &a.namespace_id),
        A::SignalExternalWorkflowExecutionInitiatedEventAttributes(a) => (&a.namespace, &a.namespace_id),
        A::RequestCancelExternalWorkflowExecutionInitiatedEventAttributes(a) => (&a.namespace, &a.namespace_id),
        _ => return None,
    };
    // Old servers wrote no id. Messages are routed by it, so those reach no namespace.
    (!id.is_empty() && *id != draft.id().namespace_id).then_some((name.as_str(), id.as_str()))
}
