//! Undoes or persists the start of a workflow task, and moves tasks from a sticky queue to the normal queue.

use bristlecone_proto::entity::{PersistTaskStart, StickyUnavailable, UndoWorkflowTaskStart};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::{TaskQueueKind, WorkflowTaskFailedCause};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::ResetStickyTaskQueueRequest;
use bristlecone_proto::time::{NANOS_PER_MS, duration};

use super::response;
use crate::Step;
use crate::entity::draft::{Draft, current_queue, normal_queue};
use crate::validate::failure;
use crate::workflow::event;

/// Undoes a start whose poll has gone away. A soft start is discarded, and a retried attempt, which has no started
/// event yet, is offered again. A start that is already in history cannot be undone, so its task fails instead of
/// waiting for its timeout. A retried attempt fails too if events have been buffered meanwhile.
pub(crate) fn undo_workflow_task_start(mut draft: Draft<'_>, input: &UndoWorkflowTaskStart) -> Step {
    let run_id = &input.run_id;
    let Some(run) = draft.get(run_id) else {
        return draft.unchanged(reply::done());
    };
    if run
        .soft_start
        .as_ref()
        .is_some_and(|soft| soft.request_id == input.request_id)
    {
        draft.soft_mut(run_id).soft_start = None;
        return draft.finish(reply::done());
    }
    // The poll's node failed, possibly after it gave the task to the worker. So a persisted start is kept.
    if input.may_be_delivered {
        return draft.unchanged(reply::done());
    }

    let started = run.head.workflow_task.as_ref().filter(|task| {
        task.started_event_id != 0
            && task.scheduled_event_id == input.scheduled_event_id
            && task.request_id == input.request_id
    });
    let Some(task) = started else {
        return draft.unchanged(reply::done());
    };
    let must_fail = task.attempt <= 1 || !run.buffered.is_empty();
    draft.begin_transition(run_id);
    if must_fail {
        let failure = failure::server("the poll ended before the workflow task reached its worker", false);
        draft.fail_workflow_task(
            run_id,
            WorkflowTaskFailedCause::ForceCloseCommand,
            Some(failure),
            event::SERVER,
            "",
        );
        draft.schedule_workflow_task(run_id);
    } else if let Some(task) = &mut draft.run_mut(run_id).head.workflow_task {
        task.started_event_id = 0;
        task.started_time = None;
        task.started_event = None;
        task.request_id.clear();
        task.identity.clear();
    }
    draft.finish(reply::done())
}

/// Makes a soft start durable, together with its task if that is speculative.
pub(crate) fn persist_task_start(mut draft: Draft<'_>, input: &PersistTaskStart) -> Step {
    let Ok(run_id) = draft.find_run(&input.run_id) else {
        return draft.unchanged(reply::done());
    };
    if draft.run(&run_id).soft_start.is_none() {
        return draft.unchanged(reply::done());
    }
    draft.begin_transition(&run_id);
    draft.finish(reply::done())
}

/// Moves the task to the normal queue, without an event, because its sticky queue has no poller.
pub(crate) fn sticky_unavailable(mut draft: Draft<'_>, input: &StickyUnavailable) -> Step {
    let run_id = &input.run_id;
    let Some(run) = draft.get(run_id).filter(|run| run.is_running()) else {
        return draft.unchanged(reply::done());
    };
    let is_waiting = run.pending_task().is_some_and(|task| {
        task.scheduled_event_id == input.scheduled_event_id
            && task.attempt == input.attempt
            && task.started_event_id == 0
            && response::is_sticky(task)
    });
    if !is_waiting || run.soft_start.is_some() {
        return draft.unchanged(reply::done());
    }
    move_to_normal_queue(&mut draft, run_id);
    draft.finish(reply::done())
}

/// Moves the unstarted workflow task from the sticky queue to the normal queue, without an event.
pub(crate) fn move_to_normal_queue(draft: &mut Draft<'_>, run_id: &str) {
    if draft.run(run_id).speculative.is_some() {
        offer_speculative_on_normal_queue(draft, run_id);
    } else {
        draft.begin_transition(run_id);
        leave_sticky_queue(draft, run_id);
    }
}

/// Moves the speculative task in memory only. The run keeps its sticky queue.
fn offer_speculative_on_normal_queue(draft: &mut Draft<'_>, run_id: &str) {
    let wait = draft.ctx().limits.speculative_wait_ms_max.saturating_mul(NANOS_PER_MS);
    let name = normal_queue(draft.run(run_id)).into();
    if let Some(task) = &mut draft.soft_mut(run_id).speculative {
        task.queue = Some(TaskQueue {
            name,
            kind: TaskQueueKind::Normal.into(),
            ..TaskQueue::default()
        });
        task.schedule_to_start_timeout = Some(duration(wait));
    }
}

/// Handles ResetStickyTaskQueue: routes later workflow tasks to the normal queue.
pub(crate) fn reset_sticky(mut draft: Draft<'_>, request: &ResetStickyTaskQueueRequest) -> Step {
    let run_id = match draft.find_running(request.execution.as_ref()) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    if draft.run(&run_id).head.sticky.is_none() {
        return draft.unchanged(reply::done());
    }
    draft.begin_transition(&run_id);
    leave_sticky_queue(&mut draft, &run_id);
    draft.finish(reply::done())
}

/// Clears the sticky queue and moves an unstarted task to the normal queue. The task keeps its schedule-to-start
/// timeout, which is still recorded in history if no worker starts it in time.
pub(crate) fn leave_sticky_queue(draft: &mut Draft<'_>, run_id: &str) {
    let run = draft.run_mut(run_id);
    run.head.sticky = None;
    let normal = current_queue(run);
    if let Some(task) = run
        .head
        .workflow_task
        .as_mut()
        .filter(|task| task.started_event_id == 0)
    {
        task.queue = Some(normal);
    }
}
