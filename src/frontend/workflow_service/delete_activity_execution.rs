//! DeleteActivityExecution: nothing of a standalone activity stays.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteActivityExecutionRequest, DeleteActivityExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Edge, Result, activities, errors};

pub async fn handle(
    edge: Edge,
    call: Call,
    request: DeleteActivityExecutionRequest,
) -> Result<DeleteActivityExecutionResponse> {
    edge.check_standalone_activities(&request.namespace)?;
    let namespace = edge.namespace(&request.namespace)?;
    let entity = activities::entity(&namespace.record, &request.activity_id);
    match edge.cluster().call(&entity, input::Kind::DeleteStandalone(request), call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(DeleteActivityExecutionResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
