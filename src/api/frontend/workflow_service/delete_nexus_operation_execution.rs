//! `DeleteNexusOperationExecution` deletes a standalone Nexus operation and all of its data.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteNexusOperationExecutionRequest, DeleteNexusOperationExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeleteNexusOperationExecutionRequest,
) -> Result<DeleteNexusOperationExecutionResponse> {
    let entity = frontend.operation_entity(&request.namespace, &request.operation_id)?;
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(DeleteNexusOperationExecutionResponse {})
}
