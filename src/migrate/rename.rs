//! Rewrites the references to a namespace in history events. Exports and workflow restores use this when a run moves to
//! a namespace with another name or id.
//!
//! Both the name and the id must be rewritten: servers use the id to find parents and children, and SDKs compare the
//! name with their commands during a replay.

use bristlecone_proto::temporal::api::common::v1::link::Variant;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;

/// The old and the new identity of a namespace.
#[derive(Debug, Clone, Default)]
pub struct Rename {
    /// The old name.
    pub from_name: String,
    /// The old id, or empty if it is unknown.
    pub from_id: String,
    /// The new name.
    pub to_name: String,
    /// The new id.
    pub to_id: String,
}

impl Rename {
    /// Points the event's references to the old namespace at the new one. References to other namespaces are left
    /// unchanged.
    pub fn apply(&self, event: &mut HistoryEvent) {
        if let Some(A::WorkflowExecutionStartedEventAttributes(started)) = &mut event.attributes
            && self.from_id != self.to_id
        {
            // Each namespace counts the revisions of its deployments, and a run ignores any revision below its own. So
            // reset the run's revision, which came from the old namespace.
            if let Some(inherited) = &mut started.inherited_auto_upgrade_info {
                inherited.source_deployment_revision_number = 0;
            }
            if let Some(declined) = &mut started.declined_target_version_upgrade {
                declined.revision_number = 0;
            }
        }
        for link in &mut event.links {
            if let Some(Variant::WorkflowEvent(linked)) = &mut link.variant
                && linked.namespace == self.from_name
            {
                linked.namespace.clone_from(&self.to_name);
            }
        }
        let Some((name, id)) = event.attributes.as_mut().and_then(reference) else {
            return;
        };
        let has_ids = !id.is_empty() && !self.from_id.is_empty();
        // An event about a workflow in the same namespace may have only the namespace's id, and a history file does not
        // say which id is its own. So a reference without a name is taken to mean the old namespace.
        let is_unnamed = name.is_empty() && !id.is_empty() && self.from_name != self.to_name;
        let has_old_name = !name.is_empty() && *name == self.from_name;
        let is_old = if has_ids {
            *id == self.from_id
        } else {
            has_old_name || is_unnamed
        };
        if is_old {
            id.clone_from(&self.to_id);
            if !name.is_empty() {
                name.clone_from(&self.to_name);
            }
        }
    }
}

/// Returns the name and the id of the namespace that an event refers to.
fn reference(attributes: &mut A) -> Option<(&mut String, &mut String)> {
    macro_rules! of {
        ($($variant:ident),*) => {
            match attributes {
                A::WorkflowExecutionStartedEventAttributes(started) => {
                    Some((&mut started.parent_workflow_namespace, &mut started.parent_workflow_namespace_id))
                }
                $(A::$variant(fields) => Some((&mut fields.namespace, &mut fields.namespace_id)),)*
                _ => None,
            }
        };
    }
    of!(
        RequestCancelExternalWorkflowExecutionInitiatedEventAttributes,
        RequestCancelExternalWorkflowExecutionFailedEventAttributes,
        ExternalWorkflowExecutionCancelRequestedEventAttributes,
        SignalExternalWorkflowExecutionInitiatedEventAttributes,
        SignalExternalWorkflowExecutionFailedEventAttributes,
        ExternalWorkflowExecutionSignaledEventAttributes,
        StartChildWorkflowExecutionInitiatedEventAttributes,
        StartChildWorkflowExecutionFailedEventAttributes,
        ChildWorkflowExecutionStartedEventAttributes,
        ChildWorkflowExecutionCompletedEventAttributes,
        ChildWorkflowExecutionFailedEventAttributes,
        ChildWorkflowExecutionCanceledEventAttributes,
        ChildWorkflowExecutionTimedOutEventAttributes,
        ChildWorkflowExecutionTerminatedEventAttributes
    )
}
