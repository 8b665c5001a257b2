//! `RespondActivityTaskCompletedById` completes an activity identified by its ids, even if no worker started it.

use bristlecone_proto::entity::CompleteActivity;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondActivityTaskCompletedByIdRequest, RespondActivityTaskCompletedByIdResponse,
};

use crate::frontend::{Call, Frontend, Result, check};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RespondActivityTaskCompletedByIdRequest,
) -> Result<RespondActivityTaskCompletedByIdResponse> {
    let (entity, activity) = frontend.activity_by_id(
        &request.namespace,
        &request.workflow_id,
        request.run_id,
        request.activity_id,
    )?;
    check::identity(&request.identity, &frontend.settings().core)?;
    let input = CompleteActivity {
        activity: Some(activity),
        result: request.result,
        identity: request.identity,
        worker_version: None,
    };
    frontend.router().call(&entity, input, call.work_deadline()).await?;
    Ok(RespondActivityTaskCompletedByIdResponse {})
}
