//! `RespondActivityTaskCanceledById` confirms the cancellation of an activity identified by its ids.

use bristlecone_proto::entity::CancelActivity;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondActivityTaskCanceledByIdRequest, RespondActivityTaskCanceledByIdResponse,
};

use crate::frontend::{Call, Frontend, Result, check};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RespondActivityTaskCanceledByIdRequest,
) -> Result<RespondActivityTaskCanceledByIdResponse> {
    let (entity, activity) = frontend.activity_by_id(
        &request.namespace,
        &request.workflow_id,
        request.run_id,
        request.activity_id,
    )?;
    check::identity(&request.identity, &frontend.settings().core)?;
    let input = CancelActivity {
        activity: Some(activity),
        details: request.details,
        identity: request.identity,
    };
    frontend.router().call(&entity, input, call.work_deadline()).await?;
    Ok(RespondActivityTaskCanceledByIdResponse {})
}
