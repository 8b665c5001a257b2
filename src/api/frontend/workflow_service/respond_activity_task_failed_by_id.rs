//! `RespondActivityTaskFailedById` fails an attempt of an activity identified by its ids.

use bristlecone_proto::entity::FailActivity;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondActivityTaskFailedByIdRequest, RespondActivityTaskFailedByIdResponse,
};

use crate::frontend::{Call, Frontend, Result, check};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RespondActivityTaskFailedByIdRequest,
) -> Result<RespondActivityTaskFailedByIdResponse> {
    let (entity, activity) = frontend.activity_by_id(
        &request.namespace,
        &request.workflow_id,
        request.run_id,
        request.activity_id,
    )?;
    check::identity(&request.identity, &frontend.settings().core)?;
    let input = FailActivity {
        activity: Some(activity),
        failure: request.failure,
        identity: request.identity,
        last_heartbeat_details: request.last_heartbeat_details,
        worker_version: None,
    };
    let response = frontend.router().call(&entity, input, call.work_deadline()).await?;
    Ok(RespondActivityTaskFailedByIdResponse {
        failures: response.failures,
    })
}
