//! `RequestCancelWorkflowExecution` requests cancellation of a workflow.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    RequestCancelWorkflowExecutionRequest, RequestCancelWorkflowExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::namespaces::entity_id;
use crate::frontend::{Frontend, Result, check};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: RequestCancelWorkflowExecutionRequest,
) -> Result<RequestCancelWorkflowExecutionResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let execution = check::execution(request.workflow_execution.as_ref(), &frontend.settings().core)?;
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    if request.request_id.is_empty() {
        request.request_id = frontend.new_id();
    }
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(RequestCancelWorkflowExecutionResponse {})
}
