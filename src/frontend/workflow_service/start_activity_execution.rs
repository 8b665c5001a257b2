//! StartActivityExecution: an activity without a workflow.

use bristlecone_machine::reply;
use bristlecone_proto::entity::{input, reply::Kind};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    StartActivityExecutionRequest, StartActivityExecutionResponse,
};

use crate::frontend::call::Call;
use crate::frontend::starts::Start;
use crate::frontend::{Edge, Result, activities, errors};

pub async fn handle(
    edge: Edge,
    call: Call,
    mut request: StartActivityExecutionRequest,
) -> Result<StartActivityExecutionResponse> {
    edge.check_standalone_activities(&request.namespace)?;
    let namespace = edge.namespace(&request.namespace)?;
    edge.check_load()?;
    let start = edge.admit_start(&request.namespace, &call).await?;
    if !request.completion_callbacks.is_empty() {
        return Err(reply::invalid_argument("completion callbacks of standalone activities are not supported"));
    }
    if request.request_id.is_empty() {
        request.request_id = edge.cluster().new_id();
    }
    let entity = activities::entity(&namespace.record, &request.activity_id);
    match Start::finish(
        start,
        edge.cluster().call(&entity, input::Kind::StartStandalone(request.into()), call.answer_by()).await,
    )? {
        Kind::StartStandalone(response) => Ok(response),
        _ => Err(errors::unexpected_reply()),
    }
}
