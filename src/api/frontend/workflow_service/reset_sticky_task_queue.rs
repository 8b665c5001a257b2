//! `ResetStickyTaskQueue` sends the workflow's next task to its normal task queue.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetStickyTaskQueueRequest, ResetStickyTaskQueueResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ResetStickyTaskQueueRequest,
) -> Result<ResetStickyTaskQueueResponse> {
    let entity = frontend.workflow_entity(&request.namespace, request.execution.as_ref())?;
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(ResetStickyTaskQueueResponse {})
}
