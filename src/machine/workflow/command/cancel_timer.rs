//! CANCEL_TIMER: cancels a timer. A timer that fired during the workflow task can still be canceled, because its fired
//! event is only buffered and the workflow has not seen it.

use alloc::format;

use bristlecone_proto::temporal::api::command::v1::{CancelTimerCommandAttributes, Command};
use bristlecone_proto::temporal::api::enums::v1::WorkflowTaskFailedCause as Cause;
use bristlecone_proto::temporal::api::history::v1::TimerCanceledEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use super::{CommandContext, CommandFailure, timer_id};
use crate::entity::draft::Draft;

/// Validates the command and cancels the timer.
pub(super) fn apply(
    draft: &mut Draft<'_>,
    ctx: &mut CommandContext,
    command: &Command,
    attributes: &CancelTimerCommandAttributes,
) -> Result<(), CommandFailure> {
    const CAUSE: Cause = Cause::BadCancelTimerAttributes;
    let id = timer_id(&attributes.timer_id, "CancelTimerCommand", CAUSE, draft.ctx().limits)?;
    let pending = draft.run(&ctx.run_id).timer_ids.get(&attributes.timer_id).copied();
    let started_event_id = pending.or_else(|| take_fired(draft, &ctx.run_id, id)).ok_or_else(|| {
        let message = format!("invalid history builder state for action: add-timer-canceled-event, TimerID: {id}");
        CommandFailure::new(CAUSE, message)
    })?;
    let canceled = TimerCanceledEventAttributes {
        timer_id: attributes.timer_id.clone(),
        started_event_id,
        workflow_task_completed_event_id: ctx.completed_event_id,
        identity: ctx.identity.clone(),
    };
    let canceled = Attributes::TimerCanceledEventAttributes(canceled);
    draft.add_command_event(&ctx.run_id, canceled, command.user_metadata.as_ref());
    // The timer's fired event may have been the only buffered event. If so, a later command may now close the run.
    ctx.has_buffered = ctx.has_buffered && draft.has_buffered(&ctx.run_id);
    Ok(())
}

/// Removes the timer's fired event from the buffer, and returns the id of its started event.
fn take_fired(draft: &mut Draft<'_>, run_id: &str, timer_id: &str) -> Option<i64> {
    let is_fired = |event: &Attributes| match event {
        Attributes::TimerFiredEventAttributes(fired) => fired.timer_id == timer_id,
        _ => false,
    };
    match draft.take_buffered(run_id, is_fired)?.attributes {
        Some(Attributes::TimerFiredEventAttributes(fired)) => Some(fired.started_event_id),
        _ => None,
    }
}
