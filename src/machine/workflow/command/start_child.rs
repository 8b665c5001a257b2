//! START_CHILD_WORKFLOW_EXECUTION: sends a start request to the child's entity through the outbox. `child.rs` handles
//! its delivery.

use alloc::format;

use bristlecone_proto::entity::{EntityId, RunRef, StartChild, input};
use bristlecone_proto::temporal::api::command::v1::{Command, StartChildWorkflowExecutionCommandAttributes};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::{
    ParentClosePolicy, WorkflowIdReusePolicy, WorkflowTaskFailedCause as Cause,
};
use bristlecone_proto::temporal::api::history::v1::StartChildWorkflowExecutionInitiatedEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::sdk::v1::UserMetadata;
use bristlecone_proto::{ErrorMessage, over_limit};
use prost_types::Duration;

use super::{CommandContext, CommandFailure, check_pending_limit, queue_text, resolve_target};
use crate::context::{Namespace, StepContext};
use crate::entity::draft::{Draft, normal_queue};
use crate::entity::{ids, tasks};
use crate::schedule::cron;
use crate::workflow::routing::inherit;
use crate::workflow::{new_run, options, time_skipping};
use crate::{start_queue, validate};

const CAUSE: Cause = Cause::BadStartChildExecutionAttributes;

/// Validates the command and adds the child's start request to the outbox.
pub(crate) fn apply(
    draft: &mut Draft<'_>,
    ctx: &mut CommandContext,
    command: &Command,
    attributes: &StartChildWorkflowExecutionCommandAttributes,
) -> Result<(), CommandFailure> {
    let mut attributes = attributes.clone();
    let target = resolve_target(draft, &attributes.namespace, &attributes.workflow_id, CAUSE)?;
    check(draft, &mut attributes, ctx, &target)?;
    let limits = draft.ctx().limits;
    check_sizes(draft, &attributes)?;
    let pending = draft.run(&ctx.run_id).children.len();
    let cause = Cause::PendingChildWorkflowsLimitExceeded;
    check_pending_limit(
        pending,
        limits.pending_children_max,
        "limit.numPendingChildExecutions.error",
        "pending child workflow executions",
        cause,
    )?;

    let mut initiated = initiated(target, ctx, attributes);
    (
        initiated.time_skipping_config,
        initiated.time_skipping_state_propagation,
    ) = time_skipping::for_child(draft.run(&ctx.run_id));
    let event = Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(initiated.clone());
    let initiated_event_id = draft.add_command_event(&ctx.run_id, event, command.user_metadata.as_ref());
    ctx.children.insert(initiated.workflow_id.clone());
    send(
        draft,
        &ctx.run_id,
        initiated_event_id,
        initiated,
        command.user_metadata.clone(),
    );
    Ok(())
}

/// Adds the message that starts the child to the outbox.
pub(crate) fn send(
    draft: &mut Draft<'_>,
    run_id: &str,
    initiated_event_id: i64,
    initiated: StartChildWorkflowExecutionInitiatedEventAttributes,
    user_metadata: Option<UserMetadata>,
) {
    let depth = start_queue::add_child(draft, run_id);
    let run = draft.run(run_id);
    let itself = WorkflowExecution {
        workflow_id: draft.id().encoded_id.clone(),
        run_id: run_id.into(),
    };
    let target = EntityId {
        namespace_id: initiated.namespace_id.clone(),
        encoded_id: initiated.workflow_id.clone(),
        namespace: initiated.namespace.clone(),
    };
    let message = StartChild {
        parent: Some(RunRef {
            entity: Some(draft.id().clone()),
            run_id: run_id.into(),
        }),
        initiated_event_id,
        root: Some(run.started.root_workflow_execution.clone().unwrap_or(itself)),
        user_metadata,
        request_id: ids::derived(draft.ctx(), run_id, initiated_event_id),
        priority: tasks::merge(run.head.priority.as_ref(), initiated.priority.as_ref()),
        inherited: inherit::for_child(draft, run, &initiated),
        depth,
        attributes: Some(initiated),
    };
    draft.send(run_id, target, input::Kind::StartChild(message.into()));
}

fn initiated(
    target: EntityId,
    ctx: &CommandContext,
    command: StartChildWorkflowExecutionCommandAttributes,
) -> StartChildWorkflowExecutionInitiatedEventAttributes {
    let policy = match command.parent_close_policy() {
        ParentClosePolicy::Unspecified => ParentClosePolicy::Terminate,
        policy => policy,
    };
    let reuse = match command.workflow_id_reuse_policy() {
        WorkflowIdReusePolicy::Unspecified => WorkflowIdReusePolicy::AllowDuplicate,
        reuse => reuse,
    };
    StartChildWorkflowExecutionInitiatedEventAttributes {
        namespace: target.namespace,
        namespace_id: target.namespace_id,
        workflow_id: command.workflow_id,
        workflow_type: command.workflow_type,
        task_queue: command.task_queue,
        input: command.input,
        workflow_execution_timeout: command.workflow_execution_timeout,
        workflow_run_timeout: command.workflow_run_timeout,
        workflow_task_timeout: command.workflow_task_timeout,
        parent_close_policy: policy.into(),
        control: command.control,
        workflow_task_completed_event_id: ctx.completed_event_id,
        workflow_id_reuse_policy: reuse.into(),
        retry_policy: command.retry_policy,
        cron_schedule: command.cron_schedule,
        header: command.header,
        memo: new_run::memo(command.memo),
        search_attributes: new_run::search_attributes(command.search_attributes),
        inherit_build_id: command.inherit_build_id,
        priority: command.priority,
        versioning_override: command.versioning_override,
        ..StartChildWorkflowExecutionInitiatedEventAttributes::default()
    }
}

/// Validates the command, and fills in defaults and the values inherited from the parent.
fn check(
    draft: &Draft<'_>,
    command: &mut StartChildWorkflowExecutionCommandAttributes,
    ctx: &CommandContext,
    target: &EntityId,
) -> Result<(), CommandFailure> {
    let step_ctx = draft.ctx();
    let namespace = &target.namespace;
    let workflow_id = command.workflow_id.clone();
    let workflow_type = command.workflow_type.as_ref().map_or_default(|t| t.name.clone());
    let details = format!("WorkflowId={workflow_id} WorkflowType={workflow_type} Namespace={namespace}");
    check_ids(&workflow_id, &workflow_type, namespace, step_ctx.limits.id_bytes_max).map_err(bad)?;

    let timeout = |value: Option<Duration>, what: &str| {
        validate::duration(value.as_ref()).map_err(|error| {
            bad(format!(
                "Invalid {what} on StartChildWorkflowExecutionCommand: {error}. {details}"
            ))
        })
    };
    command.workflow_execution_timeout = timeout(command.workflow_execution_timeout, "WorkflowExecutionTimeout")?;
    command.workflow_run_timeout = timeout(command.workflow_run_timeout, "WorkflowRunTimeout")?;
    command.workflow_task_timeout = timeout(command.workflow_task_timeout, "WorkflowTaskTimeout")?;
    let invalid =
        |what: &str, error: &str| format!("invalid {what} on StartChildWorkflowExecutionCommand: {error}. {details}");
    if let Some(policy) = &command.retry_policy {
        let policy = validate::retry_policy::complete(policy, &step_ctx.limits.workflow_retries);
        command.retry_policy = Some(policy.map_err(|error| bad(invalid("WorkflowRetryPolicy", &error)))?);
    }
    cron::validate(&command.cron_schedule, draft.now()).map_err(|error| bad(invalid("CronSchedule", error.text())))?;
    check_search_attributes(draft, command, target, &details)
        .map_err(|error| CommandFailure::new(Cause::BadSearchAttributes, error))?;
    validate::versioning_override(command.versioning_override.as_ref(), step_ctx.limits).map_err(bad)?;
    if let Some(requested) = &command.versioning_override {
        options::check_override_fields(requested).map_err(bad)?;
    }
    validate::priority(command.priority.as_ref()).map_err(bad)?;

    let run = draft.run(&ctx.run_id);
    let own_queue = normal_queue(run);
    let requested = command.task_queue.clone().unwrap_or_default();
    let queue = validate::inherited_queue(Some(&requested), own_queue, step_ctx.limits).map_err(|error| {
        let queue = queue_text(&requested, own_queue);
        bad(error.reword(|error| format!("{} TaskQueue={queue}", invalid("TaskQueue", error))))
    })?;
    if command.inherit_build_id && queue.name != own_queue {
        let message = "StartChildWorkflowExecution with UseCompatibleVersion cannot run on different task queue.";
        return Err(CommandFailure::new(CAUSE, message));
    }
    command.task_queue = Some(queue);
    let execution = command.workflow_execution_timeout.as_ref();
    let run_timeout = new_run::run_timeout(command.workflow_run_timeout.as_ref(), execution);
    command.workflow_run_timeout = Some(run_timeout.unwrap_or_default());
    let run = command.workflow_run_timeout.as_ref();
    command.workflow_task_timeout = new_run::task_timeout(command.workflow_task_timeout.as_ref(), run, step_ctx.limits);
    Ok(())
}

fn bad(message: impl Into<ErrorMessage>) -> CommandFailure {
    CommandFailure::new(CAUSE, message)
}

/// Checks that the search attributes are registered in the child's namespace. `details` describes the command.
fn check_search_attributes(
    draft: &Draft<'_>,
    command: &StartChildWorkflowExecutionCommandAttributes,
    target: &EntityId,
    details: &str,
) -> Result<(), ErrorMessage> {
    let attributes = command.search_attributes.as_ref();
    let check_in = |ctx: &StepContext<'_>| -> Result<(), ErrorMessage> {
        validate::search_attributes::check_names(attributes, ctx)?;
        validate::search_attributes::check(attributes, ctx).map_err(|error| {
            error.reword(|error| format!("invalid SearchAttributes on StartChildWorkflowCommand: {error}. {details}"))
        })
    };

    let ctx = draft.ctx();
    if target.namespace_id == draft.id().namespace_id {
        return check_in(ctx);
    }
    let bare = Namespace {
        name: target.namespace.clone(),
        ..Namespace::default()
    };
    let namespace = ctx.namespaces.by_id(&target.namespace_id).unwrap_or(&bare);
    check_in(&StepContext {
        namespace,
        ..ctx.clone()
    })
}

fn check_ids(workflow_id: &str, workflow_type: &str, namespace: &str, limit: usize) -> Result<(), ErrorMessage> {
    if workflow_id.is_empty() {
        return Err(format!(
            "Required field WorkflowId is not set on StartChildWorkflowExecutionCommand. \
             WorkflowType={workflow_type} Namespace={namespace}"
        )
        .into());
    }
    if workflow_type.is_empty() {
        return Err(format!(
            "Required field WorkflowType is not set on StartChildWorkflowExecutionCommand. \
             WorkflowId={workflow_id} Namespace={namespace}"
        )
        .into());
    }
    if workflow_id.len() > limit {
        return Err(over_limit(
            "limit.maxIDLength",
            format!(
                "WorkflowId on StartChildWorkflowExecutionCommand exceeds length limit. WorkflowId={workflow_id} \
                 Length={} Limit={limit} WorkflowType={workflow_type} Namespace={namespace}",
                workflow_id.len()
            ),
        ));
    }
    if workflow_type.len() > limit {
        return Err(over_limit(
            "limit.maxIDLength",
            format!(
                "WorkflowType on StartChildWorkflowExecutionCommand exceeds length limit. WorkflowId={workflow_id} \
                 WorkflowType={workflow_type} Length={} Limit={limit} Namespace={namespace}",
                workflow_type.len()
            ),
        ));
    }
    Ok(())
}

fn check_sizes(
    draft: &Draft<'_>,
    command: &StartChildWorkflowExecutionCommandAttributes,
) -> Result<(), CommandFailure> {
    let limits = draft.ctx().limits;
    if !validate::payloads_fit(command.input.as_ref(), limits) {
        let message = over_limit(
            "limit.blobSize.error",
            "StartChildWorkflowExecutionCommandAttributes. Input exceeds size limit.",
        );
        return Err(CommandFailure::fatal(CAUSE, message));
    }
    if !validate::memo_fits(command.memo.as_ref(), limits) {
        let message = over_limit(
            "limit.memoSize.error",
            "StartChildWorkflowExecutionCommandAttributes.Memo exceeds size limit.",
        );
        return Err(CommandFailure::fatal(CAUSE, message));
    }
    validate::search_attributes::check_size(command.search_attributes.as_ref(), limits)
        .map_err(|message| CommandFailure::fatal(CAUSE, message))
}
