//! REQUEST_CANCEL_NEXUS_OPERATION: asks the handler to cancel an operation, now or as soon as it has started.

use alloc::format;

use bristlecone_proto::temporal::api::command::v1::{Command, RequestCancelNexusOperationCommandAttributes};
use bristlecone_proto::temporal::api::enums::v1::WorkflowTaskFailedCause as Cause;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{HistoryEvent, NexusOperationCancelRequestedEventAttributes};

use super::{CommandContext, CommandFailure};
use crate::entity::draft::Draft;
use crate::nexus;

/// Validates the command and requests cancellation of the operation.
pub(crate) fn apply(
    draft: &mut Draft<'_>,
    ctx: &mut CommandContext,
    command: &Command,
    attributes: &RequestCancelNexusOperationCommandAttributes,
) -> Result<(), CommandFailure> {
    let bad = |message| {
        Err(CommandFailure::new(
            Cause::BadRequestCancelNexusOperationAttributes,
            message,
        ))
    };
    let id = attributes.scheduled_event_id;
    let run = draft.run(&ctx.run_id);
    match run.nexus_operations.get(&id) {
        Some(operation) if operation.cancellation.is_some() => {
            return bad(format!(
                "cancelation was already requested for an operation with scheduled event ID {id}"
            ));
        }
        Some(_) => {}
        // The operation may have closed during this workflow task. The workflow has not seen the buffered closing
        // event, so accept the command: a replay needs the event that the command adds.
        None => {
            let buffered = || {
                run.buffered
                    .iter()
                    .filter_map(|(_, event)| closed_operation(event))
                    .collect()
            };
            if !ctx.cache.closed_operations.get_or_insert_with(buffered).contains(&id) {
                return bad(format!(
                    "requested cancelation for a non-existing or already completed operation with scheduled event ID \
                     of {id}"
                ));
            }
        }
    }
    let requested = NexusOperationCancelRequestedEventAttributes {
        scheduled_event_id: id,
        workflow_task_completed_event_id: ctx.completed_event_id,
    };
    let requested = Attributes::NexusOperationCancelRequestedEventAttributes(requested);
    draft.add_command_event(&ctx.run_id, requested, command.user_metadata.as_ref());
    Ok(())
}

fn closed_operation(event: &HistoryEvent) -> Option<i64> {
    nexus::closed_by(event.attributes.as_ref()?).map(|(scheduled_event_id, _)| scheduled_event_id)
}
