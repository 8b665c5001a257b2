//! Folds the event that changes an open run's options or attaches a start request to it.

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::{EventType, VersioningBehavior};
use bristlecone_proto::temporal::api::history::v1::{HistoryEvent, WorkflowExecutionOptionsUpdatedEventAttributes};

use super::{Deferred, update};
use crate::callback;
use crate::context::Limits;
use crate::entity::Run;
use crate::workflow::options::{effective, in_new_fields};

/// Applies the event's attached request id and callbacks, versioning override and priority.
pub fn updated(
    run: &mut Run,
    event: &HistoryEvent,
    a: &WorkflowExecutionOptionsUpdatedEventAttributes,
    limits: &Limits,
    deferred: &mut Deferred,
) {
    if !a.attached_request_id.is_empty() {
        let info = record::RequestIdInfo {
            event_type: EventType::WorkflowExecutionOptionsUpdated.into(),
            event_id: event.event_id,
            ..record::RequestIdInfo::default()
        };
        run.head.request_ids.insert(a.attached_request_id.clone(), info);
    }
    callback::attach_to_close(
        run,
        &a.attached_request_id,
        event.event_time,
        &a.attached_completion_callbacks,
    );
    for options in &a.workflow_update_options {
        update::attach(
            run,
            event,
            (&options.update_id, &options.attached_request_id),
            &options.attached_completion_callbacks,
        );
    }
    let before = effective(run.head.versioning.as_ref());
    if a.unset_versioning_override {
        if let Some(versioning) = &mut run.head.versioning {
            versioning.versioning_override = None;
        }
    } else if let Some(wanted) = &a.versioning_override {
        run.head.versioning.get_or_insert_default().versioning_override = Some(in_new_fields(wanted));
    }
    let after = effective(run.head.versioning.as_ref());
    let version_changed = after != before;
    if version_changed {
        // The run's tasks now go to different workers, so the run leaves its sticky queue.
        run.head.sticky = None;
        // Pinning ends the run's move to another version. That is how an operator rescues a run from a version that
        // fails its tasks.
        if let (VersioningBehavior::Pinned, Some(versioning)) = (after.0, &mut run.head.versioning) {
            versioning.version_transition = None;
        }
        deferred.builds.record_override(run, limits);
    }
    if a.time_skipping_config_updated {
        super::time_skipping::configured(run, event, a.time_skipping_config.clone());
    }
    let priority_changed = a.priority.is_some() && a.priority != run.head.priority;
    if priority_changed {
        run.head.priority.clone_from(&a.priority);
        // Activities that are waiting for a worker inherit the new priority.
        deferred.priority_changed = true;
    }
    if version_changed || priority_changed {
        offer_again(run);
    }
}

/// Invalidates the offer of an unstarted workflow task, so it is offered again with the current queue and priority.
fn offer_again(run: &mut Run) {
    let queue = crate::entity::draft::current_queue(run);
    let priority = run.head.priority.clone();
    let is_sticky = run.head.sticky.is_some();
    let Some(task) = run
        .head
        .workflow_task
        .as_mut()
        .filter(|task| task.started_event_id == 0)
    else {
        return;
    };
    task.priority = priority;
    if !is_sticky {
        task.queue = Some(queue);
        task.schedule_to_start_timeout = None;
    }
    run.head.workflow_task_stamp = run.head.workflow_task_stamp.wrapping_add(1);
}

/// Records the id assigned to a buffered event that attached a request.
pub fn numbered(run: &mut Run, event: &HistoryEvent, a: &WorkflowExecutionOptionsUpdatedEventAttributes) {
    if let Some(info) = run.head.request_ids.get_mut(&a.attached_request_id) {
        info.event_id = event.event_id;
    }
    for options in &a.workflow_update_options {
        update::number_request(run, event, &options.attached_request_id);
    }
}
