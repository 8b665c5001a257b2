//! Handles the `Wake` input, which the shard sends at an entity's deadline: fires the timers and timeouts that are due.
//!
//! A *wake* is the step that handles this input.
//!
//! # Contract
//! Due items are handled in time order, each as if it were the only one. Ties are handled in this order: timers,
//! activities, Nexus operations, workflow task, first workflow task, run timeout. If any item is visible to the
//! workflow, one workflow task is scheduled at the end. A wake that finds nothing due corrects the entity's deadline
//! row, whose time is allowed to be too early. One step handles at most [`DUE_PER_STEP_MAX`] items, and the deadline
//! stays due if more remain.

use bristlecone_proto::record::PostponedTimeouts;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::{RetryState, TimeoutType, WorkflowTaskFailedCause};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{
    TimerFiredEventAttributes, WorkflowExecutionTimedOutEventAttributes,
};
use bristlecone_proto::time::{NANOS_PER_MS, SECOND};

use crate::budget::DUE_PER_STEP_MAX;
use crate::entity::deadline::{self, DueItem};
use crate::entity::draft::Draft;
use crate::entity::staging;
use crate::validate::failure;
use crate::workflow::workflow_task::timeout;
use crate::workflow::{close, event, successor, time_skipping};
use crate::{Step, activity, nexus, schedule};

/// How far one wake postpones timeouts, in nanoseconds. The next wake then looks at the grace period again, because a
/// repair of the clock can shorten it without writing to this shard.
const POSTPONEMENT_MAX: i64 = 60 * SECOND;

/// Handles the entity's due timers and timeouts.
pub(crate) fn wake(mut draft: Draft<'_>) -> Step {
    let now = draft.now();
    if draft.entity().schedule.is_some() {
        return schedule::wake(draft);
    }
    if draft
        .staging()
        .is_some_and(|staging| staging::expiry(staging) <= draft.ctx().now.0)
    {
        draft.discard_staging();
    }
    let postponed = postponement(&draft);
    // Assume that this step handles everything that is due. The old value is restored below if the step leaves due
    // items.
    let handled_through = draft.ctx().now.0;
    store_postponement(
        &mut draft,
        postponed.map(|postponed| PostponedTimeouts {
            handled_through,
            ..postponed
        }),
    );
    let Some(run) = draft.entity().current().filter(|run| run.is_running()) else {
        draft.rewrite_deadline();
        return draft.finish(reply::done());
    };
    let run_id = run.id.clone();
    let soft_due = deadline::soft(run).is_some_and(|at| at <= now);
    let due = deadline::due(run, now, postponed, DUE_PER_STEP_MAX);
    if !soft_due && due.is_empty() {
        draft.rewrite_deadline();
        return draft.finish(reply::done());
    }
    if due
        .iter()
        .any(|(_, item)| matches!(item, DueItem::RunTimeout | DueItem::ExecutionTimeout))
    {
        draft.drop_unclaimed_task(&run_id);
    }
    let run = draft.run(&run_id);
    let unclaimed = soft_due && run.speculative.is_some() && run.soft_start.is_none();
    if is_quiet(&draft, &run_id) {
        draft.begin_quietly(&run_id);
    } else {
        draft.begin_transition(&run_id);
    }
    // Beginning the transition persisted any soft start or speculative task, whose timeout may now be due as well.
    let mut due = deadline::due(draft.run(&run_id), now, postponed, DUE_PER_STEP_MAX + 1);
    let next = if due.len() > DUE_PER_STEP_MAX { due.pop() } else { None };
    let mut wants_task = unclaimed && handle(&mut draft, &run_id, DueItem::TaskScheduleToStart);
    for (_, item) in due {
        wants_task |= handle(&mut draft, &run_id, item);
        if !draft.run(&run_id).is_running() {
            return draft.finish(reply::done());
        }
        if !draft.run(&run_id).has_started_task() {
            // New events make the next workflow task a first attempt again.
            draft.flush_buffer_for_task(&run_id);
        }
    }
    if next.is_some() {
        store_postponement(&mut draft, postponed);
        draft.continue_later();
    }
    // If another timer is due, leave the workflow task to the step that fires it. A task scheduled now could start
    // immediately, and the remaining timers would then overflow the event buffer and fail the task.
    if wants_task && !matches!(next, Some((_, DueItem::Timer(_)))) {
        draft.schedule_workflow_task(&run_id);
    }
    draft.finish(reply::done())
}

/// Returns how far earlier wakes have got during the grace period after a hold, in which no timeout fires
/// (`entity/deadline.rs`). Returns `None` outside of such a period.
fn postponement(draft: &Draft<'_>) -> Option<PostponedTimeouts> {
    let end = draft.ctx().timeouts_postponed_until()?.0;
    let until = end.min(draft.ctx().now.0.saturating_add(POSTPONEMENT_MAX));
    Some(PostponedTimeouts {
        until,
        abandoned_through: draft.ctx().namespaces.abandoned_through().map_or(0, |time| time.0),
        ..draft.record()?.postponed_timeouts.unwrap_or_default()
    })
}

fn store_postponement(draft: &mut Draft<'_>, postponed: Option<PostponedTimeouts>) {
    if draft
        .record()
        .is_some_and(|record| record.postponed_timeouts != postponed)
    {
        draft.record_mut().postponed_timeouts = postponed;
    }
}

/// Returns whether this wake only offers a standalone activity's next attempt. That is not counted as a transition, so
/// long polls on the activity keep waiting until a worker starts the attempt.
fn is_quiet(draft: &Draft<'_>, run_id: &str) -> bool {
    let mut activities = draft.run(run_id).activities.iter();
    draft.id().kind().is_standalone_activity()
        && activities.all(|(_, pending)| activity::only_offers(pending, draft.now()))
}

/// Handles one due item. Returns whether a workflow task is needed.
fn handle(draft: &mut Draft<'_>, run_id: &str, item: DueItem) -> bool {
    match item {
        DueItem::Timer(started_event_id) => fire(draft, run_id, started_event_id),
        DueItem::Activity(scheduled_event_id) => activity::wake(draft, run_id, scheduled_event_id),
        DueItem::NexusOperation(scheduled_event_id) => nexus::wake(draft, run_id, scheduled_event_id),
        DueItem::TaskScheduleToStart => {
            timeout::schedule_to_start(draft, run_id);
            true
        }
        DueItem::TaskStartToClose => {
            timeout::start_to_close(draft, run_id);
            true
        }
        DueItem::FirstTask => true,
        DueItem::FastForward => {
            time_skipping::complete_fast_forward(draft, run_id);
            false
        }
        DueItem::RunTimeout | DueItem::ExecutionTimeout => {
            time_out(draft, run_id, item == DueItem::ExecutionTimeout);
            false
        }
    }
}

fn fire(draft: &mut Draft<'_>, run_id: &str, started_event_id: i64) -> bool {
    let Some(timer) = draft.run(run_id).timers.get(&started_event_id) else {
        return false;
    };
    let fired = TimerFiredEventAttributes {
        timer_id: timer.timer_id.clone(),
        started_event_id,
    };
    draft.add(run_id, Attributes::TimerFiredEventAttributes(fired));
    true
}

/// Closes the run as timed out. If only the run timed out and not the whole execution, a retry or the next cron run
/// may follow.
fn time_out(draft: &mut Draft<'_>, run_id: &str, whole_execution: bool) {
    let now = draft.now();
    let timeout = failure::timeout("workflow timeout".into(), TimeoutType::StartToClose);
    let run = draft.run(run_id);
    // Execution expirations have millisecond precision and run timeouts do not, so compare with a 1 ms tolerance.
    let expired =
        whole_execution || deadline::execution_expiration(run).is_some_and(|at| at < now.saturating_add(NANOS_PER_MS));
    let (plan, retry_state) = if expired {
        (None, RetryState::Timeout)
    } else {
        successor::after_failure(draft, run_id, &timeout)
    };
    draft.fail_started_task(run_id, WorkflowTaskFailedCause::ForceCloseCommand);
    let attributes = WorkflowExecutionTimedOutEventAttributes {
        retry_state: retry_state.into(),
        new_execution_run_id: successor::new_execution_run_id(plan.as_ref()),
    };
    let event = event::new(now, Attributes::WorkflowExecutionTimedOutEventAttributes(attributes));
    close::close(draft, run_id, event);
    if let Some(plan) = plan {
        let last_result = draft.run(run_id).started.last_completion_result.clone();
        successor::start_again(draft, run_id, plan, last_result, Some(timeout));
    }
}
