//! `RespondActivityTaskCanceled` confirms a requested cancellation of an activity.

use bristlecone_proto::entity::CancelActivity;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondActivityTaskCanceledRequest, RespondActivityTaskCanceledResponse,
};

use crate::frontend::{Call, Frontend, Result, check};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RespondActivityTaskCanceledRequest,
) -> Result<RespondActivityTaskCanceledResponse> {
    let (entity, activity) = frontend.activity_by_token(&request.task_token, &request.namespace)?;
    check::identity(&request.identity, &frontend.settings().core)?;
    let input = CancelActivity {
        activity: Some(activity),
        details: request.details,
        identity: request.identity,
    };
    frontend.router().call(&entity, input, call.work_deadline()).await?;
    Ok(RespondActivityTaskCanceledResponse {})
}
