//! TerminateActivityExecution: a standalone activity ends now.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    TerminateActivityExecutionRequest, TerminateActivityExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Edge, Result, activities, errors};

pub async fn handle(
    edge: Edge,
    call: Call,
    mut request: TerminateActivityExecutionRequest,
) -> Result<TerminateActivityExecutionResponse> {
    edge.check_standalone_activities(&request.namespace)?;
    let namespace = edge.namespace(&request.namespace)?;
    if request.request_id.is_empty() {
        request.request_id = edge.cluster().new_id();
    }
    let entity = activities::entity(&namespace.record, &request.activity_id);
    match edge.cluster().call(&entity, input::Kind::TerminateStandalone(request), call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(TerminateActivityExecutionResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
