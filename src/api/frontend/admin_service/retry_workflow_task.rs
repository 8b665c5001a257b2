//! `RetryWorkflowTask` ends the backoff of a run's failing workflow task.

use bristlecone_proto::admin::{RetryWorkflowTaskRequest, RetryWorkflowTaskResponse};
use bristlecone_proto::entity::RetryWorkflowTask;
use tokio::time::Instant;

use super::{Admin, Frontend, Result};

pub(crate) async fn retry_workflow_task(
    admin: &Admin,
    frontend: &Frontend,
    request: RetryWorkflowTaskRequest,
    deadline: Instant,
) -> Result<RetryWorkflowTaskResponse> {
    let entity = frontend.workflow_entity(&request.namespace, request.execution.as_ref())?;
    let is_retried = admin
        .router
        .call(
            &entity,
            RetryWorkflowTask {
                execution: request.execution,
            },
            deadline,
        )
        .await?;
    Ok(RetryWorkflowTaskResponse { is_retried })
}
