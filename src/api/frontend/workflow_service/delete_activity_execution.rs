//! `DeleteActivityExecution` deletes a standalone activity and all of its data.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteActivityExecutionRequest, DeleteActivityExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeleteActivityExecutionRequest,
) -> Result<DeleteActivityExecutionResponse> {
    let entity = frontend.activity_entity(&request.namespace, &request.activity_id)?;
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(DeleteActivityExecutionResponse {})
}
