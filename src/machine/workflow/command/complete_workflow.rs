//! COMPLETE_WORKFLOW_EXECUTION: closes the run as completed, and starts the next run of a cron workflow.

use bristlecone_proto::over_limit;
use bristlecone_proto::temporal::api::command::v1::{Command, CompleteWorkflowExecutionCommandAttributes};
use bristlecone_proto::temporal::api::enums::v1::WorkflowTaskFailedCause as Cause;
use bristlecone_proto::temporal::api::history::v1::WorkflowExecutionCompletedEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use super::{CommandContext, CommandFailure, check_no_buffered_events, close};
use crate::entity::draft::Draft;
use crate::validate;
use crate::workflow::successor;

/// Validates the command and closes the run as completed.
pub(super) fn apply(
    draft: &mut Draft<'_>,
    ctx: &CommandContext,
    command: &Command,
    attributes: &CompleteWorkflowExecutionCommandAttributes,
) -> Result<(), CommandFailure> {
    check_no_buffered_events(ctx)?;
    if !validate::payloads_fit(attributes.result.as_ref(), draft.ctx().limits) {
        // The cause looks wrong, but Temporal reports it here and dashboards may depend on it.
        let message = over_limit(
            "limit.blobSize.error",
            "CompleteWorkflowExecutionCommandAttributes.Result exceeds size limit.",
        );
        return Err(CommandFailure::fatal(Cause::BadScheduleActivityAttributes, message));
    }
    let plan = successor::after_success(draft, &ctx.run_id);
    let completed = WorkflowExecutionCompletedEventAttributes {
        result: attributes.result.clone(),
        workflow_task_completed_event_id: ctx.completed_event_id,
        new_execution_run_id: successor::new_execution_run_id(plan.as_ref()),
    };
    close(
        draft,
        ctx,
        command,
        Attributes::WorkflowExecutionCompletedEventAttributes(completed),
    );
    if let Some(plan) = plan {
        successor::start_again(draft, &ctx.run_id, plan, attributes.result.clone(), None);
    }
    Ok(())
}
