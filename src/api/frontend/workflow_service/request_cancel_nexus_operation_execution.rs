//! `RequestCancelNexusOperationExecution` asks the handler to cancel a standalone Nexus operation.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    RequestCancelNexusOperationExecutionRequest, RequestCancelNexusOperationExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: RequestCancelNexusOperationExecutionRequest,
) -> Result<RequestCancelNexusOperationExecutionResponse> {
    let entity = frontend.operation_entity(&request.namespace, &request.operation_id)?;
    frontend.fill_id(&mut request.request_id);
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(RequestCancelNexusOperationExecutionResponse {})
}
