//! `TerminateActivityExecution` ends a standalone activity immediately.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    TerminateActivityExecutionRequest, TerminateActivityExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: TerminateActivityExecutionRequest,
) -> Result<TerminateActivityExecutionResponse> {
    let entity = frontend.activity_entity(&request.namespace, &request.activity_id)?;
    frontend.fill_id(&mut request.request_id);
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(TerminateActivityExecutionResponse {})
}
