//! `DeleteWorkflowExecution` deletes a run, terminating it first if it is open.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteWorkflowExecutionRequest, DeleteWorkflowExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::namespaces::entity_id;
use crate::frontend::{Frontend, Result, check};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeleteWorkflowExecutionRequest,
) -> Result<DeleteWorkflowExecutionResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let execution = check::execution(request.workflow_execution.as_ref(), &frontend.settings().core)?;
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(DeleteWorkflowExecutionResponse {})
}
