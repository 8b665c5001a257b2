//! `SignalWorkflowExecution` sends a signal to a workflow.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    SignalWorkflowExecutionRequest, SignalWorkflowExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: SignalWorkflowExecutionRequest,
) -> Result<SignalWorkflowExecutionResponse> {
    let entity = frontend.workflow_entity(&request.namespace, request.workflow_execution.as_ref())?;
    // The request id makes the signal idempotent, so it can be retried after a lost response.
    frontend.fill_id(&mut request.request_id);
    frontend.router().call(&entity, request, call.work_deadline()).await
}
