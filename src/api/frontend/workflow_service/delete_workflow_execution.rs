//! `DeleteWorkflowExecution` deletes a run, terminating it first if it is open.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteWorkflowExecutionRequest, DeleteWorkflowExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeleteWorkflowExecutionRequest,
) -> Result<DeleteWorkflowExecutionResponse> {
    let entity = frontend.workflow_entity(&request.namespace, request.workflow_execution.as_ref())?;
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(DeleteWorkflowExecutionResponse {})
}
