//! CANCEL_WORKFLOW_EXECUTION: closes the run as canceled. No retry or cron run follows.

use bristlecone_proto::temporal::api::command::v1::{CancelWorkflowExecutionCommandAttributes, Command};
use bristlecone_proto::temporal::api::history::v1::WorkflowExecutionCanceledEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use super::{CommandContext, CommandFailure, check_no_buffered_events, close};
use crate::entity::draft::Draft;

/// Validates the command and closes the run as canceled.
pub(super) fn apply(
    draft: &mut Draft<'_>,
    ctx: &CommandContext,
    command: &Command,
    attributes: &CancelWorkflowExecutionCommandAttributes,
) -> Result<(), CommandFailure> {
    check_no_buffered_events(ctx)?;
    let canceled = WorkflowExecutionCanceledEventAttributes {
        workflow_task_completed_event_id: ctx.completed_event_id,
        details: attributes.details.clone(),
    };
    close(
        draft,
        ctx,
        command,
        Attributes::WorkflowExecutionCanceledEventAttributes(canceled),
    );
    Ok(())
}
