//! Applies a batch job's operation to one execution, by calling the handler of the corresponding RPC. `run.rs` calls it
//! for each execution of the job. A run's *successors* are the later runs of its workflow, such as after a
//! continue-as-new.

use std::time::Duration;

use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::code;
use bristlecone_proto::temporal::api::batch::v1::{
    BatchOperationCancelActivities, BatchOperationCancelNexusOperations, BatchOperationReset,
    BatchOperationResetActivities, BatchOperationTerminateActivities, BatchOperationTerminateNexusOperations,
    BatchOperationUnpauseActivities, BatchOperationUpdateActivityOptions, batch_operation_reset_activities,
    batch_operation_unpause_activities, batch_operation_update_activity_options,
};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::workflowservice::v1::start_batch_operation_request::Operation;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteActivityExecutionRequest, DeleteNexusOperationExecutionRequest, DeleteWorkflowExecutionRequest,
    RequestCancelActivityExecutionRequest, RequestCancelNexusOperationExecutionRequest,
    RequestCancelWorkflowExecutionRequest, ResetActivityRequest, ResetWorkflowExecutionRequest,
    SignalWorkflowExecutionRequest, StartBatchOperationRequest, TerminateActivityExecutionRequest,
    TerminateNexusOperationExecutionRequest, TerminateWorkflowExecutionRequest, UnpauseActivityRequest,
    UpdateActivityOptionsRequest, UpdateWorkflowExecutionOptionsRequest, reset_activity_request,
    unpause_activity_request, update_activity_options_request,
};

use crate::frontend::batch::progress::{Effect, Target};
use crate::frontend::{Call, Frontend, workflow_service as api};
use bristlecone_engine::routing::only_if;

use super::reset;
use super::targets::Targets;

/// The timeout of one reset. It is long enough for the longest history, because a retry may choose a later reset point
/// and begin again.
const RESET_TIMEOUT: Duration = Duration::from_secs(120);

/// Why an operation failed.
#[derive(Debug)]
pub enum OperationError {
    /// A retry would fail in the same way.
    Permanent(String),
    /// A retry may succeed.
    Retryable(Rejection),
}

impl From<Rejection> for OperationError {
    fn from(rejection: Rejection) -> Self {
        Self::Retryable(rejection)
    }
}

/// Applies one job's operation to executions.
pub struct Executor<'a> {
    /// A frontend that marks its calls as coming from the job; see
    /// [`bristlecone_engine::routing::Router::for_batch_job`].
    pub frontend: &'a Frontend,
    /// The name of the job's namespace, which overrides the one in the request.
    pub namespace: &'a str,
    /// The job's run id. Each request id is derived from this id and from the run id of the target execution.
    pub job_run_id: &'a str,
    pub request: &'a StartBatchOperationRequest,
    pub targets: &'a Targets<'a>,
}

impl Executor<'_> {
    /// Applies the operation to `target`, or to the run that has succeeded it, if that still matches the job's filter.
    ///
    /// # Errors
    /// Fails if the operation was rejected or a shard did not respond. The variant says whether to retry.
    pub async fn operate(&self, target: &Target) -> Result<Effect, OperationError> {
        /// How many times a workflow may start a new run between a lookup and the operation.
        const LOOKUPS_MAX: u32 = 100;
        let mut runs = vec![target.clone()];
        let mut effect = Effect::Skipped;
        for _ in 0..LOOKUPS_MAX {
            let mut found = false;
            // Process the current run last. Once it is deleted, earlier runs cannot be attributed to the workflow.
            for run in runs.iter().rev() {
                found = self.apply(run).await?;
                effect = if found { Effect::Applied } else { effect };
            }
            // Deleting a run succeeds even if it has continued as new, so a deletion always looks for successors.
            if found && !self.targets.deletes() {
                return Ok(effect);
            }
            let successors = self.targets.successors(target).await?;
            if successors.is_empty() || successors == runs {
                return Ok(effect);
            }
            runs = successors;
        }
        Err(OperationError::Permanent(
            "the workflow starts new runs too quickly".into(),
        ))
    }

    /// Applies the operation to one run. Returns `false` if the run does not exist, is not open or no longer matches.
    async fn apply(&self, run: &Target) -> Result<bool, OperationError> {
        let attempt = async {
            let condition = self.targets.condition(run).await?;
            only_if(condition, Box::pin(self.attempt(&run.execution()))).await
        };
        match attempt.await {
            Ok(()) => Ok(true),
            Err(OperationError::Retryable(rejection)) => match rejection.code {
                code::ALREADY_EXISTS => Ok(true),
                code::NOT_FOUND => Ok(false),
                code::INVALID_ARGUMENT => Err(OperationError::Permanent(rejection.message)),
                _ => Err(OperationError::Retryable(rejection)),
            },
            Err(failed) => Err(failed),
        }
    }

    async fn attempt(&self, execution: &WorkflowExecution) -> Result<(), OperationError> {
        let Some(operation) = &self.request.operation else {
            return Err(OperationError::Permanent("the job has no operation".into()));
        };
        let frontend = self.frontend.clone();
        let call = Call::internal();
        let namespace = self.namespace.to_owned();
        let workflow_execution = Some(execution.clone());
        match operation {
            Operation::TerminationOperation(operation) => {
                let terminate = TerminateWorkflowExecutionRequest {
                    namespace,
                    workflow_execution,
                    reason: self.request.reason.clone(),
                    details: operation.details.clone(),
                    identity: operation.identity.clone(),
                    ..TerminateWorkflowExecutionRequest::default()
                };
                api::terminate_workflow_execution::handle(frontend, call, terminate).await?;
            }
            Operation::CancellationOperation(operation) => {
                let cancel = RequestCancelWorkflowExecutionRequest {
                    namespace,
                    workflow_execution,
                    identity: operation.identity.clone(),
                    request_id: self.request_id(execution),
                    reason: self.request.reason.clone(),
                    ..RequestCancelWorkflowExecutionRequest::default()
                };
                api::request_cancel_workflow_execution::handle(frontend, call, cancel).await?;
            }
            Operation::SignalOperation(operation) => {
                let signal = SignalWorkflowExecutionRequest {
                    namespace,
                    workflow_execution,
                    signal_name: operation.signal.clone(),
                    input: operation.input.clone(),
                    header: operation.header.clone(),
                    identity: operation.identity.clone(),
                    request_id: self.request_id(execution),
                    ..SignalWorkflowExecutionRequest::default()
                };
                api::signal_workflow_execution::handle(frontend, call, signal).await?;
            }
            Operation::DeletionOperation(_) => {
                let delete = DeleteWorkflowExecutionRequest {
                    namespace,
                    workflow_execution,
                };
                api::delete_workflow_execution::handle(frontend, call, delete).await?;
            }
            Operation::ResetOperation(operation) => self.reset(operation, execution).await?,
            Operation::UpdateWorkflowOptionsOperation(operation) => {
                let update = UpdateWorkflowExecutionOptionsRequest {
                    namespace,
                    workflow_execution,
                    workflow_execution_options: operation.workflow_execution_options.clone(),
                    update_mask: operation.update_mask.clone(),
                    identity: operation.identity.clone(),
                };
                match api::update_workflow_execution_options::handle(frontend, call, update).await {
                    // The versioning override names a version that does not exist or does not include the workflow's
                    // task queue, so a retry would fail too.
                    Err(rejection) if rejection.code == code::FAILED_PRECONDITION => {
                        return Err(OperationError::Permanent(rejection.message));
                    }
                    outcome => drop(outcome?),
                }
            }
            Operation::UnpauseActivitiesOperation(operation) => {
                api::unpause_activity::handle(frontend, call, unpause(operation, namespace, workflow_execution))
                    .await?;
            }
            Operation::ResetActivitiesOperation(operation) => {
                api::reset_activity::handle(
                    frontend,
                    call,
                    reset_activities(operation, namespace, workflow_execution),
                )
                .await?;
            }
            Operation::UpdateActivityOptionsOperation(operation) => {
                let update = update_activities(operation, namespace, workflow_execution);
                api::update_activity_options::handle(frontend, call, update).await?;
            }
            Operation::TerminateActivitiesOperation(_)
            | Operation::CancelActivitiesOperation(_)
            | Operation::DeleteActivitiesOperation(_) => self.end_activity(operation, execution).await?,
            Operation::TerminateNexusOperationsOperation(_)
            | Operation::CancelNexusOperationsOperation(_)
            | Operation::DeleteNexusOperationsOperation(_) => self.end_operation(operation, execution).await?,
        }
        Ok(())
    }

    /// Terminates, cancels or deletes a standalone activity, whose encoded id is in `execution`.
    async fn end_activity(&self, operation: &Operation, execution: &WorkflowExecution) -> Result<(), Rejection> {
        let frontend = self.frontend.clone();
        let call = Call::internal();
        let namespace = self.namespace.to_owned();
        let activity_id = EntityKind::decode(&execution.workflow_id).1.to_owned();
        let run_id = execution.run_id.clone();
        let request_id = self.request_id(execution);
        match operation.clone() {
            Operation::TerminateActivitiesOperation(BatchOperationTerminateActivities { identity, reason }) => {
                let request = TerminateActivityExecutionRequest {
                    namespace,
                    activity_id,
                    run_id,
                    identity,
                    request_id,
                    reason,
                };
                api::terminate_activity_execution::handle(frontend, call, request)
                    .await
                    .map(drop)
            }
            Operation::CancelActivitiesOperation(BatchOperationCancelActivities { identity, reason }) => {
                let request = RequestCancelActivityExecutionRequest {
                    namespace,
                    activity_id,
                    run_id,
                    identity,
                    request_id,
                    reason,
                };
                api::request_cancel_activity_execution::handle(frontend, call, request)
                    .await
                    .map(drop)
            }
            _ => {
                let request = DeleteActivityExecutionRequest {
                    namespace,
                    activity_id,
                    run_id,
                };
                api::delete_activity_execution::handle(frontend, call, request)
                    .await
                    .map(drop)
            }
        }
    }

    /// Terminates, cancels or deletes a standalone Nexus operation, whose encoded id is in `execution`.
    async fn end_operation(&self, operation: &Operation, execution: &WorkflowExecution) -> Result<(), Rejection> {
        let frontend = self.frontend.clone();
        let call = Call::internal();
        let namespace = self.namespace.to_owned();
        let operation_id = EntityKind::decode(&execution.workflow_id).1.to_owned();
        let run_id = execution.run_id.clone();
        let request_id = self.request_id(execution);
        match operation.clone() {
            Operation::TerminateNexusOperationsOperation(BatchOperationTerminateNexusOperations {
                identity,
                reason,
            }) => {
                let request = TerminateNexusOperationExecutionRequest {
                    namespace,
                    operation_id,
                    run_id,
                    identity,
                    request_id,
                    reason,
                };
                api::terminate_nexus_operation_execution::handle(frontend, call, request)
                    .await
                    .map(drop)
            }
            Operation::CancelNexusOperationsOperation(BatchOperationCancelNexusOperations { identity, reason }) => {
                let request = RequestCancelNexusOperationExecutionRequest {
                    namespace,
                    operation_id,
                    run_id,
                    identity,
                    request_id,
                    reason,
                };
                api::request_cancel_nexus_operation_execution::handle(frontend, call, request)
                    .await
                    .map(drop)
            }
            _ => {
                let request = DeleteNexusOperationExecutionRequest {
                    namespace,
                    operation_id,
                    run_id,
                };
                api::delete_nexus_operation_execution::handle(frontend, call, request)
                    .await
                    .map(drop)
            }
        }
    }

    async fn reset(
        &self,
        operation: &BatchOperationReset,
        execution: &WorkflowExecution,
    ) -> Result<(), OperationError> {
        let activity_type = self
            .targets
            .plan
            .as_ref()
            .map_or("", |plan| &plan.reset_before_activity);
        let point = reset::point(self.frontend, self.namespace, operation, activity_type, execution).await?;
        let (reapply_type, exclude) = match &operation.options {
            Some(options) => (options.reset_reapply_type, options.reset_reapply_exclude_types.clone()),
            None => (operation.reset_reapply_type, Vec::new()),
        };
        let reset = ResetWorkflowExecutionRequest {
            namespace: self.namespace.to_owned(),
            workflow_execution: Some(point.execution),
            reason: self.request.reason.clone(),
            workflow_task_finish_event_id: point.event_id,
            request_id: self.request_id(execution),
            reset_reapply_type: reapply_type,
            reset_reapply_exclude_types: exclude,
            post_reset_operations: operation.post_reset_operations.clone(),
            identity: operation.identity.clone(),
        };
        let call = Call::internal_with_timeout(RESET_TIMEOUT);
        api::reset_workflow_execution::handle(self.frontend.clone(), call, reset).await?;
        Ok(())
    }

    /// Returns a request id that is stable for this job and run, which makes retries idempotent.
    fn request_id(&self, execution: &WorkflowExecution) -> String {
        format!("{}:{}", self.job_run_id, execution.run_id)
    }
}

fn unpause(
    operation: &BatchOperationUnpauseActivities,
    namespace: String,
    execution: Option<WorkflowExecution>,
) -> UnpauseActivityRequest {
    use batch_operation_unpause_activities::Activity as Selector;
    use unpause_activity_request::Activity;
    UnpauseActivityRequest {
        namespace,
        execution,
        identity: operation.identity.clone(),
        reset_attempts: operation.reset_attempts,
        reset_heartbeat: operation.reset_heartbeat,
        jitter: operation.jitter,
        activity: operation.activity.as_ref().map(|selector| match selector {
            Selector::Type(name) => Activity::Type(name.clone()),
            Selector::MatchAll(_) => Activity::UnpauseAll(true),
        }),
    }
}

fn reset_activities(
    operation: &BatchOperationResetActivities,
    namespace: String,
    execution: Option<WorkflowExecution>,
) -> ResetActivityRequest {
    use batch_operation_reset_activities::Activity as Selector;
    use reset_activity_request::Activity;
    ResetActivityRequest {
        namespace,
        execution,
        identity: operation.identity.clone(),
        reset_heartbeat: operation.reset_heartbeat,
        keep_paused: operation.keep_paused,
        jitter: operation.jitter,
        restore_original_options: operation.restore_original_options,
        activity: operation.activity.as_ref().map(|selector| match selector {
            Selector::Type(name) => Activity::Type(name.clone()),
            Selector::MatchAll(_) => Activity::MatchAll(true),
        }),
    }
}

fn update_activities(
    operation: &BatchOperationUpdateActivityOptions,
    namespace: String,
    execution: Option<WorkflowExecution>,
) -> UpdateActivityOptionsRequest {
    use batch_operation_update_activity_options::Activity as Selector;
    use update_activity_options_request::Activity;
    UpdateActivityOptionsRequest {
        namespace,
        execution,
        identity: operation.identity.clone(),
        activity_options: operation.activity_options.clone(),
        update_mask: operation.update_mask.clone(),
        restore_original: operation.restore_original,
        activity: operation.activity.as_ref().map(|selector| match selector {
            Selector::Type(name) => Activity::Type(name.clone()),
            Selector::MatchAll(_) => Activity::MatchAll(true),
        }),
    }
}
