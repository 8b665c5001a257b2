//! `DeleteActivityExecution` deletes a standalone activity and all of its data.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteActivityExecutionRequest, DeleteActivityExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, activities};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeleteActivityExecutionRequest,
) -> Result<DeleteActivityExecutionResponse> {
    frontend.check_standalone_activities(&request.namespace)?;
    let namespace = frontend.namespace(&request.namespace)?;
    let entity = activities::entity(&namespace.record, &request.activity_id);
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(DeleteActivityExecutionResponse {})
}
