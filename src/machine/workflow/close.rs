//! Closes a run and notifies its parent, its children and its schedule.
//!
//! A run's *successor* is its retry, its next cron run, or the run that it continues as.
//!
//! # Contract
//! Every close event is added through [`close`], so that no notification is missed. The parent is notified only when
//! the last run of a chain of runs closes. Children are notified whenever a run closes, even if it has a successor.
//! Child starts, signals and cancellations that the run issued in the closing step are dropped.

use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::{ChildClosed, EntityId, ParentClosed, RunRef, input};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::ParentClosePolicy;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;

use crate::entity::draft::Draft;
use crate::entity::outbox;
use crate::schedule;
use crate::workflow::child;

/// Adds the close event and sends the notifications. Returns the event id.
pub(crate) fn close(draft: &mut Draft<'_>, run_id: &str, event: HistoryEvent) -> i64 {
    let not_started = outbox::take_back(draft, run_id);
    let children: Vec<(i64, EntityId, String, ParentClosePolicy)> = draft
        .run(run_id)
        .children
        .iter()
        .filter(|(initiated_event_id, _)| !not_started.contains(initiated_event_id))
        .filter_map(|(id, child)| {
            close_target(child).map(|(target, first_run_id, policy)| (*id, target, first_run_id, policy))
        })
        .collect();
    let event_id = draft.add_event(run_id, event);
    // A reset aborts the blocked child starts itself, after it has created the new run, because that run may inherit
    // some of them.
    if draft.run(run_id).head.reset_run_id.is_empty() {
        child::abort_orphaned_starts(draft);
    }
    notify_parent(draft, run_id, event_id);
    schedule::notify_closed(draft, run_id, event_id);
    let parent = RunRef {
        entity: Some(draft.id().clone()),
        run_id: run_id.into(),
    };
    for (initiated_event_id, target, first_run_id, policy) in children {
        let parent = Some(parent.clone());
        let message = ParentClosed {
            parent,
            policy: policy.into(),
            first_run_id,
            initiated_event_id,
        };
        draft.send(run_id, target, input::Kind::ParentClosed(message));
    }
    event_id
}

/// Returns the child's entity, first run id and parent close policy, or `None` if the policy is to abandon it.
fn close_target(child: &record::Child) -> Option<(EntityId, String, ParentClosePolicy)> {
    let policy = child.parent_close_policy();
    match policy {
        ParentClosePolicy::Abandon => None,
        ParentClosePolicy::Unspecified | ParentClosePolicy::Terminate | ParentClosePolicy::RequestCancel => {
            let target = EntityId {
                namespace_id: child.namespace_id.clone(),
                encoded_id: child.workflow_id.clone(),
                namespace: child.namespace.clone(),
            };
            Some((target, child.first_run_id.clone(), policy))
        }
    }
}

fn notify_parent(draft: &mut Draft<'_>, run_id: &str, event_id: i64) {
    let run = draft.run(run_id);
    let started = run.started.clone();
    let Some(parent) = started.parent_workflow_execution.as_ref() else {
        return;
    };
    if !run.head.successor_run_id.is_empty() || !run.head.reset_run_id.is_empty() {
        return;
    }
    let message = ChildClosed {
        parent_run_id: parent.run_id.clone(),
        initiated_event_id: started.parent_initiated_event_id,
        child: Some(WorkflowExecution {
            workflow_id: draft.id().encoded_id.clone(),
            run_id: run_id.into(),
        }),
        first_run_id: started.first_execution_run_id.clone(),
        workflow_type: started.workflow_type.as_ref().map_or_default(|t| t.name.clone()),
        close_event: draft.new_event(run_id, event_id).cloned().map(Into::into),
    };
    let target = EntityId {
        namespace_id: started.parent_workflow_namespace_id.clone(),
        encoded_id: parent.workflow_id.clone(),
        namespace: started.parent_workflow_namespace.clone(),
    };
    draft.send(run_id, target, input::Kind::ChildClosed(message));
}
