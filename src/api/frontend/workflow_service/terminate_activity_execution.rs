//! `TerminateActivityExecution` ends a standalone activity immediately.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    TerminateActivityExecutionRequest, TerminateActivityExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, activities};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: TerminateActivityExecutionRequest,
) -> Result<TerminateActivityExecutionResponse> {
    frontend.check_standalone_activities(&request.namespace)?;
    let namespace = frontend.namespace(&request.namespace)?;
    if request.request_id.is_empty() {
        request.request_id = frontend.new_id();
    }
    let entity = activities::entity(&namespace.record, &request.activity_id);
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(TerminateActivityExecutionResponse {})
}
