//! Fires a workflow task's timeouts, and extends its start-to-close timeout while the worker is fetching a long
//! history.

use bristlecone_proto::entity::TaskPaging;
use bristlecone_proto::temporal::api::enums::v1::TimeoutType;
use bristlecone_proto::temporal::api::history::v1::WorkflowTaskTimedOutEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::time::{duration_nanos, nanos};

use crate::entity::draft::Draft;
use crate::workflow::fold;

/// Restarts the start-to-close timeout of a task whose worker has got further in fetching the history. Returns whether
/// it did. To save writes, it does so only once a quarter of the timeout has passed.
pub(crate) fn extend(draft: &mut Draft<'_>, run_id: &str, paging: &TaskPaging) -> bool {
    let run = draft.run(run_id);
    let now = draft.now();
    let is_due = run.head.workflow_task.as_ref().is_some_and(|task| {
        let since = task.started_time.as_ref().map_or(0, nanos).max(task.extended_time);
        task.started_event_id != 0
            && task.started_time == paging.task_started_time
            && paging.next_event_id > task.extended_at_event_id
            && now - since >= duration_nanos(task.start_to_close_timeout.as_ref()) / 4
    });
    if !is_due || !run.is_running() {
        return false;
    }
    draft.begin_quietly(run_id);
    if let Some(task) = &mut draft.run_mut(run_id).head.workflow_task {
        task.extended_time = now;
        task.extended_at_event_id = paging.next_event_id;
    }
    true
}

/// Records a schedule-to-start timeout, which applies to sticky tasks and to tasks that were scheduled for updates. The
/// next task goes to the normal queue.
pub(crate) fn schedule_to_start(draft: &mut Draft<'_>, run_id: &str) {
    let Some(task) = &draft.run(run_id).head.workflow_task else {
        return;
    };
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
    let Some(task) = &draft.run(run_id).head.workflow_task else {
        return;
    };
    if task.started_event_id == 0 {
        return;
    }
    if task.attempt > 1 {
        let limits = draft.ctx().limits;
        fold::workflow_task::retry_timed_out(draft.run_mut(run_id), limits);
        return;
    }
    let attributes = WorkflowTaskTimedOutEventAttributes {
        scheduled_event_id: task.scheduled_event_id,
        started_event_id: task.started_event_id,
        timeout_type: TimeoutType::StartToClose.into(),
    };
    draft.add(run_id, Attributes::WorkflowTaskTimedOutEventAttributes(attributes));
}
