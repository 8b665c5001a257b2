//! `RespondActivityTaskCompleted` completes an activity with a result.

use bristlecone_proto::entity::CompleteActivity;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondActivityTaskCompletedRequest, RespondActivityTaskCompletedResponse,
};
use bristlecone_runtime::planted;

use crate::frontend::{Call, Frontend, Result, check};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RespondActivityTaskCompletedRequest,
) -> Result<RespondActivityTaskCompletedResponse> {
    let (entity, activity) = frontend.activity_by_token(&request.task_token, &request.namespace)?;
    check::identity(&request.identity, &frontend.settings().core)?;
    let input = CompleteActivity {
        activity: Some(activity),
        result: request.result,
        identity: request.identity,
        worker_version: request.worker_version,
    };
    let response = frontend.router().call(&entity, input, call.work_deadline()).await;
    if planted!(DoubleCompletion) && response.is_err() {
        return Ok(RespondActivityTaskCompletedResponse {});
    }
    response?;
    Ok(RespondActivityTaskCompletedResponse {})
}
