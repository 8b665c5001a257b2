//! REQUEST_CANCEL_ACTIVITY_TASK: requests cancellation of an activity. If the activity is running, its worker is
//! notified in the next heartbeat response. Otherwise it is canceled immediately.

use alloc::format;

use bristlecone_proto::temporal::api::command::v1::{Command, RequestCancelActivityTaskCommandAttributes};
use bristlecone_proto::temporal::api::enums::v1::WorkflowTaskFailedCause as Cause;
use bristlecone_proto::temporal::api::history::v1::ActivityTaskCancelRequestedEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use super::{CommandContext, CommandFailure};
use crate::activity;
use crate::entity::draft::Draft;

/// Validates the command and requests cancellation of the activity.
pub(crate) fn apply(
    draft: &mut Draft<'_>,
    ctx: &mut CommandContext,
    command: &Command,
    attributes: &RequestCancelActivityTaskCommandAttributes,
) -> Result<(), CommandFailure> {
    const CAUSE: Cause = Cause::BadRequestCancelActivityAttributes;
    let id = attributes.scheduled_event_id;
    if id <= 0 {
        let message = "ScheduledEventId is not set on RequestCancelActivityTaskCommand.";
        return Err(CommandFailure::new(CAUSE, message));
    }
    let pending = draft.run(&ctx.run_id).activities.get(&id);
    let not_started = pending.is_some_and(|a| !activity::is_started(a));
    let can_cancel = match pending {
        Some(activity) => !activity.cancel_requested,
        // The activity may have closed during this workflow task. The workflow has not seen the buffered close event,
        // so its command is still valid.
        None => {
            let buffered = draft.run(&ctx.run_id).buffered.iter();
            let closed = || {
                buffered
                    .filter_map(|(_, event)| closed_activity(event.attributes.as_ref()?))
                    .collect()
            };
            ctx.cache.closed_activities.get_or_insert_with(closed).contains(&id)
        }
    };
    if !can_cancel {
        return Err(CommandFailure::new(
            CAUSE,
            format!(
                "invalid history builder state for action: add-activitytask-cancel-requested-event, \
                 ScheduledEventID: {id}"
            ),
        ));
    }
    let requested = ActivityTaskCancelRequestedEventAttributes {
        scheduled_event_id: id,
        workflow_task_completed_event_id: ctx.completed_event_id,
    };
    let requested = Attributes::ActivityTaskCancelRequestedEventAttributes(requested);
    draft.add_command_event(&ctx.run_id, requested, command.user_metadata.as_ref());
    if not_started {
        activity::cancel_not_started(draft, &ctx.run_id, id, &ctx.identity);
        ctx.activity_canceled = true;
        if let Some(closed) = &mut ctx.cache.closed_activities {
            closed.insert(id);
        }
    }
    Ok(())
}

/// Returns the scheduled event id of the activity that `event` closes, if any.
fn closed_activity(event: &Attributes) -> Option<i64> {
    Some(match event {
        Attributes::ActivityTaskCompletedEventAttributes(a) => a.scheduled_event_id,
        Attributes::ActivityTaskFailedEventAttributes(a) => a.scheduled_event_id,
        Attributes::ActivityTaskTimedOutEventAttributes(a) => a.scheduled_event_id,
        Attributes::ActivityTaskCanceledEventAttributes(a) => a.scheduled_event_id,
        _ => return None,
    })
}
