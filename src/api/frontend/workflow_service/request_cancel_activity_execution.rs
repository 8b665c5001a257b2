//! `RequestCancelActivityExecution` requests cancellation of a standalone activity.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    RequestCancelActivityExecutionRequest, RequestCancelActivityExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: RequestCancelActivityExecutionRequest,
) -> Result<RequestCancelActivityExecutionResponse> {
    let entity = frontend.activity_entity(&request.namespace, &request.activity_id)?;
    frontend.fill_id(&mut request.request_id);
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(RequestCancelActivityExecutionResponse {})
}
