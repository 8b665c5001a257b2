//! `RespondActivityTaskFailed` fails an attempt. The activity is then retried or closed.

use bristlecone_proto::entity::FailActivity;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondActivityTaskFailedRequest, RespondActivityTaskFailedResponse,
};

use crate::frontend::{Call, Frontend, Result, check};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RespondActivityTaskFailedRequest,
) -> Result<RespondActivityTaskFailedResponse> {
    let (entity, activity) = frontend.activity_by_token(&request.task_token, &request.namespace)?;
    check::identity(&request.identity, &frontend.settings().core)?;
    let input = FailActivity {
        activity: Some(activity),
        failure: request.failure,
        identity: request.identity,
        last_heartbeat_details: request.last_heartbeat_details,
        worker_version: request.worker_version,
    };
    frontend.router().call(&entity, input, call.work_deadline()).await
}
