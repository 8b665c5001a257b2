//! `RespondNexusTaskFailed` delivers a worker's handler error to the caller of a Nexus task.

use bristlecone_proto::entity::NexusTaskToken;
use bristlecone_proto::node::nexus_task_result::Outcome;
use bristlecone_proto::reply::invalid_argument;
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondNexusTaskFailedRequest, RespondNexusTaskFailedResponse,
};

use crate::frontend::nexus_gateway::check_failure_details;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RespondNexusTaskFailedRequest,
) -> Result<RespondNexusTaskFailedResponse> {
    let token: NexusTaskToken = frontend.open_task(&request.task_token, &request.namespace)?;
    // Check that the token belongs to the request's namespace, and admit the call to that namespace.
    frontend.token_namespace(&token.namespace_id, &request.namespace)?;
    frontend
        .dispatcher()
        .respond_nexus_task(token, outcome(request)?, call.work_deadline())
        .await?;
    Ok(RespondNexusTaskFailedResponse {})
}

/// Validates the error. If the request sets both the deprecated `error` and `failure`, `error` is used, as in Temporal.
#[expect(deprecated, reason = "older SDKs report a handler error in this form")]
fn outcome(request: RespondNexusTaskFailedRequest) -> Result<Outcome> {
    check_failure_details(request.error.as_ref().and_then(|error| error.failure.as_ref()))?;
    if let Some(failure) = &request.failure
        && !matches!(failure.failure_info, Some(FailureInfo::NexusHandlerFailureInfo(_)))
    {
        return Err(invalid_argument(
            "request Failure must contain error or failure with NexusHandlerFailureInfo",
        ));
    }
    let outcome = request
        .error
        .map(Outcome::Error)
        .or(request.failure.map(Outcome::Failure));
    outcome.ok_or_else(|| invalid_argument("request must contain error or failure"))
}
