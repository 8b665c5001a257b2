//! Workflow updates and resets, which combine an entity call with history reads. The frontend's handlers for those RPCs
//! call this.

use std::sync::Arc;

use bristlecone_config::Settings;
use bristlecone_proto::entity::{EntityId, Reset, UpdateStatus, UpdateWithStart};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::link::workflow_event::{Reference, RequestIdReference};
use bristlecone_proto::temporal::api::common::v1::{Link, WorkflowExecution, link};
use bristlecone_proto::temporal::api::enums::v1::{EventType, UpdateWorkflowExecutionLifecycleStage as Stage};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::update::v1::{Outcome, UpdateRef, outcome};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ExecuteMultiOperationResponse, PollWorkflowExecutionUpdateRequest, PollWorkflowExecutionUpdateResponse,
    ResetWorkflowExecutionResponse, UpdateWorkflowExecutionRequest, UpdateWorkflowExecutionResponse,
    execute_multi_operation_response,
};
use bristlecone_runtime::Tasks;
use tokio::time::Instant;

use super::requests::typed_reply;
use super::reset::{Background, Resetter};
use super::{HistoryClient, Result, Router};

/// Updates and resets workflows. Cheap to clone.
#[derive(Debug, Clone)]
pub struct WorkflowClient {
    router: Router,
    history: HistoryClient,
    resets: Background,
}

impl WorkflowClient {
    /// Creates a client that sends its inputs through `router`.
    pub fn new(router: Router, history: HistoryClient, tasks: Tasks) -> Self {
        Self {
            router,
            history,
            resets: Background::new(tasks),
        }
    }

    /// Returns a client that sends its inputs through another router of the same node.
    #[must_use]
    pub fn with_router(&self, router: Router) -> Self {
        Self { router, ..self.clone() }
    }

    /// Sends an update, and waits until it reaches the requested stage or the long poll expires. The update id must be
    /// set, because it makes the request idempotent.
    ///
    /// # Errors
    /// Fails as [`Router::call`] does, or with `NOT_FOUND` if the run is deleted before the outcome is read.
    pub async fn update_workflow(
        &self,
        entity: &EntityId,
        request: UpdateWorkflowExecutionRequest,
        deadline: Instant,
    ) -> Result<UpdateWorkflowExecutionResponse> {
        let status = self.router.call(entity, request.clone(), deadline).await?;
        let response = self.update_response(entity, status, deadline).await?;
        Ok(UpdateWorkflowExecutionResponse {
            link: update_link(&request, &response),
            ..response
        })
    }

    /// Waits until an existing update reaches the requested stage or the long poll expires.
    ///
    /// # Errors
    /// The same as for [`WorkflowClient::update_workflow`].
    pub async fn poll_update(
        &self,
        entity: &EntityId,
        request: PollWorkflowExecutionUpdateRequest,
        deadline: Instant,
    ) -> Result<PollWorkflowExecutionUpdateResponse> {
        let status = self.router.call(entity, request, deadline).await?;
        let UpdateWorkflowExecutionResponse {
            update_ref,
            outcome,
            stage,
            propagated_nexus_serialization_context,
            ..
        } = self.update_response(entity, status, deadline).await?;
        Ok(PollWorkflowExecutionUpdateResponse {
            outcome,
            stage,
            update_ref,
            propagated_nexus_serialization_context,
        })
    }

    /// Starts a workflow and sends it an update in one step, for `ExecuteMultiOperation`.
    ///
    /// # Errors
    /// The same as for [`WorkflowClient::update_workflow`].
    pub async fn update_with_start(
        &self,
        entity: &EntityId,
        request: UpdateWithStart,
        deadline: Instant,
    ) -> Result<ExecuteMultiOperationResponse> {
        use execute_multi_operation_response::{Response, response};
        let (start, status) = self.router.call(entity, request.clone(), deadline).await?;
        let mut update = self.update_response(entity, status, deadline).await?;
        update.link = request
            .update
            .as_ref()
            .and_then(|request| update_link(request, &update));
        let responses = [
            response::Response::StartWorkflow(start),
            response::Response::UpdateWorkflow(update),
        ]
        .map(|r| Response { response: Some(r) });
        Ok(ExecuteMultiOperationResponse {
            responses: responses.into(),
        })
    }

    async fn update_response(
        &self,
        entity: &EntityId,
        status: UpdateStatus,
        deadline: Instant,
    ) -> Result<UpdateWorkflowExecutionResponse> {
        let outcome = match status.outcome {
            // The update has completed, but the reply names only the event that holds its outcome.
            None if status.completed_event_id != 0 => Some(
                self.read_outcome(entity, &status.run_id, status.completed_event_id, deadline)
                    .await?,
            ),
            outcome => outcome,
        };
        let execution = WorkflowExecution {
            workflow_id: entity.encoded_id.clone(),
            run_id: status.run_id,
        };
        Ok(UpdateWorkflowExecutionResponse {
            update_ref: Some(UpdateRef {
                workflow_execution: Some(execution),
                update_id: status.update_id,
            }),
            outcome,
            stage: status.stage,
            propagated_nexus_serialization_context: status.serialization_context.map(|context| *context),
            ..UpdateWorkflowExecutionResponse::default()
        })
    }

    async fn read_outcome(&self, entity: &EntityId, run_id: &str, event_id: i64, deadline: Instant) -> Result<Outcome> {
        match self.history.read_event(entity, run_id, event_id, deadline).await? {
            Some(Attributes::WorkflowExecutionUpdateCompletedEventAttributes(completed)) => {
                Ok(completed.outcome.unwrap_or_default())
            }
            // Retention may remove the run at any time, even between the entity's reply and this read.
            _ => Err(reply::not_found(
                "the update's outcome is no longer in the workflow's history",
            )),
        }
    }

    /// Resets a workflow, in as many steps as the size of its histories requires. If that outlasts the deadline, the
    /// reset continues in the background. A repeated request continues where an interrupted one has stopped.
    /// `reset` has no histories yet, and `settings` are those of the namespace.
    ///
    /// # Errors
    /// Fails as [`Router::call`] does, or with `UNAVAILABLE` if the history gains events during each of ten attempts.
    pub async fn reset_workflow(
        &self,
        entity: &EntityId,
        reset: Reset,
        settings: Arc<Settings>,
        deadline: Instant,
    ) -> Result<ResetWorkflowExecutionResponse> {
        let resetter = Resetter {
            router: self.router.clone(),
            history: self.history.clone(),
            entity: entity.clone(),
            reset,
            origin: self.router.origin(),
            settings,
            deadline,
            staged: None,
        };
        typed_reply::<Reset>(Box::pin(self.resets.run(resetter)).await?)
    }
}

/// Returns the link to an update's accepted event. Like Temporal, links to the workflow instead if the update failed,
/// because a rejected update has no event.
fn update_link(request: &UpdateWorkflowExecutionRequest, response: &UpdateWorkflowExecutionResponse) -> Option<Link> {
    let WorkflowExecution { workflow_id, run_id } = response.update_ref.as_ref()?.workflow_execution.clone()?;
    let namespace = request.namespace.clone();
    let variant = match response.outcome.as_ref().and_then(|outcome| outcome.value.as_ref()) {
        Some(outcome::Value::Failure(_)) => link::Variant::Workflow(link::Workflow {
            namespace,
            workflow_id,
            run_id,
            reason: "Update rejected".into(),
        }),
        _ if response.stage() < Stage::Accepted => return None,
        _ => {
            let request_id = request.request.as_ref()?.request_id.clone();
            let event_type = EventType::WorkflowExecutionUpdateAccepted.into();
            let reference = Some(Reference::RequestIdRef(RequestIdReference { request_id, event_type }));
            link::Variant::WorkflowEvent(link::WorkflowEvent {
                namespace,
                workflow_id,
                run_id,
                reference,
            })
        }
    };
    Some(Link { variant: Some(variant) })
}
