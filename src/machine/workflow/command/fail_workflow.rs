//! FAIL_WORKFLOW_EXECUTION: closes the run as failed, and starts a retry or the next cron run if there is one.

use bristlecone_proto::over_limit;
use bristlecone_proto::temporal::api::command::v1::{Command, FailWorkflowExecutionCommandAttributes};
use bristlecone_proto::temporal::api::enums::v1::{ContinueAsNewInitiator, WorkflowTaskFailedCause as Cause};
use bristlecone_proto::temporal::api::history::v1::WorkflowExecutionFailedEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use super::{CommandContext, CommandFailure, check_no_buffered_events, close};
use crate::entity::draft::Draft;
use crate::validate;
use crate::workflow::successor;

/// Validates the command and closes the run as failed.
pub(super) fn apply(
    draft: &mut Draft<'_>,
    ctx: &CommandContext,
    command: &Command,
    attributes: &FailWorkflowExecutionCommandAttributes,
) -> Result<(), CommandFailure> {
    const CAUSE: Cause = Cause::BadFailWorkflowExecutionAttributes;
    check_no_buffered_events(ctx)?;
    let Some(failure) = &attributes.failure else {
        return Err(CommandFailure::new(
            CAUSE,
            "Failure is not set on FailWorkflowExecutionCommand.",
        ));
    };
    if !validate::blob_fits(validate::encoded_len(Some(failure)), draft.ctx().limits) {
        let message = over_limit(
            "limit.blobSize.error",
            "FailWorkflowExecutionCommandAttributes.Failure exceeds size limit.",
        );
        return Err(CommandFailure::fatal(CAUSE, message));
    }
    let (plan, retry_state) = successor::after_failure(draft, &ctx.run_id, failure);
    let failed = WorkflowExecutionFailedEventAttributes {
        failure: Some(failure.clone()),
        retry_state: retry_state.into(),
        workflow_task_completed_event_id: ctx.completed_event_id,
        new_execution_run_id: successor::new_execution_run_id(plan.as_ref()),
    };
    close(
        draft,
        ctx,
        command,
        Attributes::WorkflowExecutionFailedEventAttributes(failed),
    );
    if let Some(plan) = plan {
        // A cron run inherits the last successful result. A retry does not.
        let last_result = match plan.initiator {
            ContinueAsNewInitiator::CronSchedule => draft.run(&ctx.run_id).started.last_completion_result.clone(),
            _ => None,
        };
        successor::start_again(draft, &ctx.run_id, plan, last_result, Some(failure.clone()));
    }
    Ok(())
}
