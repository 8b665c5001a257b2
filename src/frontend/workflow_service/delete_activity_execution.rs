//! DeleteActivityExecution: nothing of a standalone activity stays.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteActivityExecutionRequest, DeleteActivityExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, activities, errors};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeleteActivityExecutionRequest,
) -> Result<DeleteActivityExecutionResponse> {
    frontend.check_standalone_activities(&request.namespace)?;
    let namespace = frontend.namespace(&request.namespace)?;
    let entity = activities::entity(&namespace.record, &request.activity_id);
    match frontend.cluster().call(&entity, input::Kind::DeleteStandalone(request), call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(DeleteActivityExecutionResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
