//! RequestCancelActivityExecution: a standalone activity is asked to end.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RequestCancelActivityExecutionRequest, RequestCancelActivityExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, activities, errors};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: RequestCancelActivityExecutionRequest,
) -> Result<RequestCancelActivityExecutionResponse> {
    frontend.check_standalone_activities(&request.namespace)?;
    let namespace = frontend.namespace(&request.namespace)?;
    if request.request_id.is_empty() {
        request.request_id = frontend.cluster().new_id();
    }
    let entity = activities::entity(&namespace.record, &request.activity_id);
    match frontend.cluster().call(&entity, input::Kind::CancelStandalone(request), call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(RequestCancelActivityExecutionResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
