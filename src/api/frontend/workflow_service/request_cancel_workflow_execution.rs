//! `RequestCancelWorkflowExecution` requests cancellation of a workflow.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    RequestCancelWorkflowExecutionRequest, RequestCancelWorkflowExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: RequestCancelWorkflowExecutionRequest,
) -> Result<RequestCancelWorkflowExecutionResponse> {
    let entity = frontend.workflow_entity(&request.namespace, request.workflow_execution.as_ref())?;
    frontend.fill_id(&mut request.request_id);
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(RequestCancelWorkflowExecutionResponse {})
}
