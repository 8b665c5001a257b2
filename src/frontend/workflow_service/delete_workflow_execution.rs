//! DeleteWorkflowExecution: an open run is terminated first.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteWorkflowExecutionRequest, DeleteWorkflowExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::namespaces::entity_id;
use crate::frontend::{Edge, Result, check, errors};

pub async fn handle(
    edge: Edge,
    call: Call,
    request: DeleteWorkflowExecutionRequest,
) -> Result<DeleteWorkflowExecutionResponse> {
    let namespace = edge.namespace(&request.namespace)?;
    let execution = check::execution(request.workflow_execution.as_ref(), &edge.cluster().settings().core)?;
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    match edge.cluster().call(&entity, input::Kind::Delete(request), call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(DeleteWorkflowExecutionResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
