//! RespondActivityTaskCompletedById, also of an activity that no worker has started.

use bristlecone_proto::entity::{CompleteActivity, input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondActivityTaskCompletedByIdRequest, RespondActivityTaskCompletedByIdResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, check, errors};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RespondActivityTaskCompletedByIdRequest,
) -> Result<RespondActivityTaskCompletedByIdResponse> {
    let (entity, activity) =
        frontend.activity_by_id(&request.namespace, &request.workflow_id, request.run_id, request.activity_id)?;
    check::identity(&request.identity, &frontend.cluster().settings().core)?;
    let input = input::Kind::CompleteActivity(CompleteActivity {
        activity: Some(activity),
        result: request.result,
        identity: request.identity,
        worker_version: None,
    });
    match frontend.cluster().call(&entity, input, call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(RespondActivityTaskCompletedByIdResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
