//! RequestCancelWorkflowExecution.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RequestCancelWorkflowExecutionRequest, RequestCancelWorkflowExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::namespaces::entity_id;
use crate::frontend::{Edge, Result, check, errors};

pub async fn handle(
    edge: Edge,
    call: Call,
    mut request: RequestCancelWorkflowExecutionRequest,
) -> Result<RequestCancelWorkflowExecutionResponse> {
    let namespace = edge.namespace(&request.namespace)?;
    let execution = check::execution(request.workflow_execution.as_ref(), &edge.cluster().settings().core)?;
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    if request.request_id.is_empty() {
        request.request_id = edge.cluster().new_id();
    }
    match edge.cluster().call(&entity, input::Kind::RequestCancel(request), call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(RequestCancelWorkflowExecutionResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
