//! Folds pause and unpause events. A paused run's tasks are not dispatched.
//!
//! A *stamp* is a counter that is copied into each offered task, so incrementing it invalidates the earlier offers.

use alloc::vec::Vec;

use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::temporal::api::history::v1::{HistoryEvent, WorkflowExecutionPausedEventAttributes};
use bristlecone_proto::temporal::api::workflow::v1::WorkflowExecutionPauseInfo;

use super::Deferred;
use crate::entity::Run;

/// Pauses the run. Outstanding offers become stale, because the stamps of its tasks change.
pub fn paused(
    run: &mut Run,
    event: &HistoryEvent,
    a: &WorkflowExecutionPausedEventAttributes,
    deferred: &mut Deferred,
) {
    run.head.status = Status::Paused.into();
    run.head.pause = Some(WorkflowExecutionPauseInfo {
        identity: a.identity.clone(),
        paused_time: event.event_time,
        reason: a.reason.clone(),
    });
    run.head.pause_request_id.clone_from(&a.request_id);
    if run.head.workflow_task.is_some() {
        run.head.workflow_task_stamp = run.head.workflow_task_stamp.wrapping_add(1);
    }
    deferred.pause_changed = true;
}

/// Resumes the run.
pub fn unpaused(run: &mut Run, request_id: &str, deferred: &mut Deferred) {
    run.head.status = Status::Running.into();
    run.head.pause = None;
    run.head.pause_request_id.clear();
    run.head.unpause_request_id = request_id.into();
    deferred.pause_changed = true;
}

/// Clears the exemptions that let an activity run although its workflow is paused (`activity/operator.rs`). An
/// exemption lasts for only one pause.
pub(super) fn end_exemptions(run: &mut Run) {
    let exempt = run
        .activities
        .iter()
        .filter(|(_, activity)| activity.exempt_from_workflow_pause);
    for id in exempt.map(|(id, _)| *id).collect::<Vec<i64>>() {
        if let Some(activity) = run.activities.get_mut(&id) {
            activity.exempt_from_workflow_pause = false;
        }
    }
}
