//! RespondActivityTaskCompleted.

use bristlecone_proto::entity::{CompleteActivity, input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondActivityTaskCompletedRequest, RespondActivityTaskCompletedResponse,
};
use bristlecone_storage::planted::{self, Bug};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, check, errors};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RespondActivityTaskCompletedRequest,
) -> Result<RespondActivityTaskCompletedResponse> {
    let (entity, activity) = frontend.activity_by_token(&request.task_token, &request.namespace)?;
    check::identity(&request.identity, &frontend.cluster().settings().core)?;
    let input = input::Kind::CompleteActivity(CompleteActivity {
        activity: Some(activity),
        result: request.result,
        identity: request.identity,
        worker_version: request.worker_version,
    });
    let answer = frontend.cluster().call(&entity, input, call.answer_by()).await;
    if planted::has(Bug::DoubleCompletion) && answer.is_err() {
        return Ok(RespondActivityTaskCompletedResponse {});
    }
    match answer? {
        reply::Kind::Done(_) => Ok(RespondActivityTaskCompletedResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
