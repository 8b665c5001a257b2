//! `TerminateWorkflowExecution` ends a workflow immediately.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    TerminateWorkflowExecutionRequest, TerminateWorkflowExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: TerminateWorkflowExecutionRequest,
) -> Result<TerminateWorkflowExecutionResponse> {
    let entity = frontend.workflow_entity(&request.namespace, request.workflow_execution.as_ref())?;
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(TerminateWorkflowExecutionResponse {})
}
