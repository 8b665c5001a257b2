//! CONTINUE_AS_NEW_WORKFLOW_EXECUTION: closes the run and starts a new one with an empty history.

use alloc::format;
use alloc::string::String;

use bristlecone_proto::temporal::api::command::v1::{Command, ContinueAsNewWorkflowExecutionCommandAttributes};
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::enums::v1::{ContinueAsNewInitiator, WorkflowTaskFailedCause as Cause};
use bristlecone_proto::temporal::api::history::v1::WorkflowExecutionContinuedAsNewEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::time::duration_nanos;
use bristlecone_proto::{ErrorMessage, over_limit};
use prost_types::Duration;

use super::{CommandContext, CommandFailure, check_no_buffered_events, close, queue_text};
use crate::context::StepContext;
use crate::entity::Run;
use crate::entity::draft::{Draft, normal_queue};
use crate::validate::{self, search_attributes};
use crate::workflow::{new_run, successor};

const CAUSE: Cause = Cause::BadContinueAsNewAttributes;

/// Validates the command and replaces the run with a new one.
pub(super) fn apply(
    draft: &mut Draft<'_>,
    ctx: &CommandContext,
    command: &Command,
    attributes: &ContinueAsNewWorkflowExecutionCommandAttributes,
) -> Result<(), CommandFailure> {
    check_no_buffered_events(ctx)?;
    let resolved = validated(draft.run(&ctx.run_id), attributes, draft.ctx())?;
    check_sizes(&resolved, draft.ctx())?;
    let new_run_id = draft.new_run_id();
    let event = WorkflowExecutionContinuedAsNewEventAttributes {
        new_execution_run_id: new_run_id.clone(),
        workflow_type: resolved.workflow_type.clone(),
        task_queue: resolved.task_queue.clone(),
        input: resolved.input.clone(),
        workflow_run_timeout: resolved.workflow_run_timeout,
        workflow_task_timeout: resolved.workflow_task_timeout,
        workflow_task_completed_event_id: ctx.completed_event_id,
        backoff_start_interval: resolved.backoff_start_interval,
        initiator: attributes.initiator,
        failure: resolved.failure.clone(),
        last_completion_result: resolved.last_completion_result.clone(),
        header: resolved.header.clone(),
        memo: new_run::memo(resolved.memo.clone()),
        search_attributes: new_run::search_attributes(resolved.search_attributes.clone()),
        inherit_build_id: resolved.inherit_build_id,
        initial_versioning_behavior: resolved.initial_versioning_behavior,
    };
    close(
        draft,
        ctx,
        command,
        Attributes::WorkflowExecutionContinuedAsNewEventAttributes(event),
    );
    successor::continue_as_new(draft, &ctx.run_id, new_run_id, &resolved);
    Ok(())
}

/// Validates the command and returns a copy whose unset fields are inherited from the run.
fn validated(
    run: &Run,
    attributes: &ContinueAsNewWorkflowExecutionCommandAttributes,
    ctx: &StepContext<'_>,
) -> Result<ContinueAsNewWorkflowExecutionCommandAttributes, CommandFailure> {
    let mut command = attributes.clone();
    let started = &run.started;
    if command.workflow_type.as_ref().is_none_or(|t| t.name.is_empty()) {
        command.workflow_type.clone_from(&started.workflow_type);
    }
    let name = command
        .workflow_type
        .as_ref()
        .map_or_default(|t: &WorkflowType| t.name.clone());
    let length = name.len();
    let limit = ctx.limits.id_bytes_max;
    if length > limit {
        return Err(bad(over_limit(
            "limit.maxIDLength",
            format!(
                "WorkflowType on ContinueAsNewWorkflowExecutionCommand exceeds length limit. \
                 WorkflowType={name} Length={length} Limit={limit}"
            ),
        )));
    }
    let requested = command.task_queue.take().unwrap_or_default();
    let error_ctx = ErrorContext {
        workflow_type: &name,
        task_queue: &queue_text(&requested, normal_queue(run)),
    };
    let queue = validate::inherited_queue(Some(&requested), normal_queue(run), ctx.limits).map_err(|error| {
        bad(error.reword(|error| {
            error_ctx.text(&format!(
                "error validating ContinueAsNewWorkflowExecutionCommand TaskQueue: {error}"
            ))
        }))
    })?;
    let run_timeout = error_ctx.timeout(command.workflow_run_timeout, "WorkflowRunTimeout")?;
    let task_timeout = error_ctx.timeout(command.workflow_task_timeout, "WorkflowTaskTimeout")?;
    command.backoff_start_interval = error_ctx.timeout(command.backoff_start_interval, "BackoffStartInterval")?;
    let run_timeout = nonzero_or(run_timeout, started.workflow_run_timeout);
    let task_timeout = nonzero_or(task_timeout, started.workflow_task_timeout);
    let execution = started.workflow_execution_timeout.as_ref();
    let run_timeout = new_run::run_timeout(run_timeout.as_ref(), execution).unwrap_or_default();
    command.workflow_task_timeout = new_run::task_timeout(task_timeout.as_ref(), Some(&run_timeout), ctx.limits);
    command.workflow_run_timeout = Some(run_timeout);
    if let Some(policy) = &command.retry_policy {
        let policy = validate::retry_policy::complete(policy, &ctx.limits.workflow_retries).map_err(|error| {
            bad(error_ctx.text(&format!(
                "invalid WorkflowRetryPolicy on ContinueAsNewWorkflowExecutionCommand: {error}"
            )))
        })?;
        command.retry_policy = Some(policy);
    }
    if let (Some(attributes), Some(previous)) = (&mut command.search_attributes, &run.fields.search_attributes) {
        search_attributes::drop_unregistered(attributes, previous, ctx);
    }
    search_attributes::check_names(command.search_attributes.as_ref(), ctx)
        .map_err(|error| CommandFailure::new(Cause::BadSearchAttributes, error))?;
    search_attributes::check(command.search_attributes.as_ref(), ctx).map_err(|error| {
        let message = error.reword(|error| {
            error_ctx.text(&format!(
                "invalid SearchAttributes on ContinueAsNewWorkflowExecutionCommand: {error}"
            ))
        });
        CommandFailure::new(Cause::BadSearchAttributes, message)
    })?;
    if command.inherit_build_id && queue.name != normal_queue(run) {
        return Err(bad(
            "ContinueAsNew with UseCompatibleVersion cannot run on different task queue.",
        ));
    }
    if command.initiator() == ContinueAsNewInitiator::Unspecified {
        command.set_initiator(ContinueAsNewInitiator::Workflow);
    }
    command.task_queue = Some(queue);
    Ok(command)
}

fn check_sizes(
    command: &ContinueAsNewWorkflowExecutionCommandAttributes,
    ctx: &StepContext<'_>,
) -> Result<(), CommandFailure> {
    let fatal = |message: ErrorMessage| CommandFailure::fatal(CAUSE, message);
    if !validate::payloads_fit(command.input.as_ref(), ctx.limits) {
        return Err(fatal(over_limit(
            "limit.blobSize.error",
            "ContinueAsNewWorkflowExecutionCommandAttributes. Input exceeds size limit.",
        )));
    }
    if !validate::memo_fits(command.memo.as_ref(), ctx.limits) {
        return Err(fatal(over_limit(
            "limit.memoSize.error",
            "ContinueAsNewWorkflowExecutionCommandAttributes. Memo exceeds size limit.",
        )));
    }
    search_attributes::check_size(command.search_attributes.as_ref(), ctx.limits).map_err(fatal)
}

fn bad(message: impl Into<ErrorMessage>) -> CommandFailure {
    CommandFailure::new(CAUSE, message)
}

fn nonzero_or(requested: Option<Duration>, default: Option<Duration>) -> Option<Duration> {
    if duration_nanos(requested.as_ref()) == 0 {
        default
    } else {
        requested
    }
}

/// The workflow type and task queue that are appended to validation errors.
struct ErrorContext<'a> {
    workflow_type: &'a str,
    task_queue: &'a str,
}

impl ErrorContext<'_> {
    fn text(&self, message: &str) -> String {
        format!(
            "{message}. WorkflowType={} TaskQueue={}",
            self.workflow_type, self.task_queue
        )
    }

    fn timeout(&self, value: Option<Duration>, what: &str) -> Result<Option<Duration>, CommandFailure> {
        validate::duration(value.as_ref()).map_err(|error| {
            bad(self.text(&format!(
                "Invalid {what} on ContinueAsNewWorkflowExecutionCommand: {error}"
            )))
        })
    }
}
