//! Workflow task timeouts.

use bristlecone_proto::temporal::api::enums::v1::TimeoutType;
use bristlecone_proto::temporal::api::history::v1::WorkflowTaskTimedOutEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use crate::entity::draft::Draft;
use crate::workflow::fold;

/// Records a schedule-to-start timeout, which applies to sticky tasks and to tasks that were scheduled for updates. The
/// next task goes to the normal queue.
pub(crate) fn schedule_to_start(draft: &mut Draft<'_>, run_id: &str) {
    let Some(task) = &draft.run(run_id).head.workflow_task else { return };
    if task.started_event_id != 0 {
        return;
    }
    let attributes = WorkflowTaskTimedOutEventAttributes {
        scheduled_event_id: task.scheduled_event_id,
        started_event_id: 0,
        timeout_type: TimeoutType::ScheduleToStart.into(),
    };
    draft.add(run_id, Attributes::WorkflowTaskTimedOutEventAttributes(attributes));
}

/// Records a start-to-close timeout. Only a first attempt writes an event.
pub(crate) fn start_to_close(draft: &mut Draft<'_>, run_id: &str) {
    let Some(task) = &draft.run(run_id).head.workflow_task else { return };
    if task.started_event_id == 0 {
        return;
    }
    if task.attempt > 1 {
        let limits = draft.ctx().limits;
        fold::workflow_task::not_completed(draft.run_mut(run_id), true, limits);
        return;
    }
    let attributes = WorkflowTaskTimedOutEventAttributes {
        scheduled_event_id: task.scheduled_event_id,
        started_event_id: task.started_event_id,
        timeout_type: TimeoutType::StartToClose.into(),
    };
    draft.add(run_id, Attributes::WorkflowTaskTimedOutEventAttributes(attributes));
}
