//! `TerminateNexusOperationExecution` ends a standalone Nexus operation without notifying its handler.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    TerminateNexusOperationExecutionRequest, TerminateNexusOperationExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: TerminateNexusOperationExecutionRequest,
) -> Result<TerminateNexusOperationExecutionResponse> {
    let entity = frontend.operation_entity(&request.namespace, &request.operation_id)?;
    frontend.fill_id(&mut request.request_id);
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(TerminateNexusOperationExecutionResponse {})
}
