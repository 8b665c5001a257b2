//! TerminateActivityExecution: a standalone activity ends now.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    TerminateActivityExecutionRequest, TerminateActivityExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, activities, errors};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: TerminateActivityExecutionRequest,
) -> Result<TerminateActivityExecutionResponse> {
    frontend.check_standalone_activities(&request.namespace)?;
    let namespace = frontend.namespace(&request.namespace)?;
    if request.request_id.is_empty() {
        request.request_id = frontend.cluster().new_id();
    }
    let entity = activities::entity(&namespace.record, &request.activity_id);
    match frontend.cluster().call(&entity, input::Kind::TerminateStandalone(request), call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(TerminateActivityExecutionResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
