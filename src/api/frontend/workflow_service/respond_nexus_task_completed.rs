//! `RespondNexusTaskCompleted` delivers a worker's reply to the caller of a Nexus task.

use bristlecone_config::Settings;
use bristlecone_engine::nexus;
use bristlecone_proto::entity::NexusTaskToken;
use bristlecone_proto::node::nexus_task_result::Outcome;
use bristlecone_proto::reply::invalid_argument;
use bristlecone_proto::temporal::api::nexus::v1::response;
use bristlecone_proto::temporal::api::nexus::v1::start_operation_response::Variant;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondNexusTaskCompletedRequest, RespondNexusTaskCompletedResponse,
};

use crate::frontend::nexus_gateway::{check_failure_details, check_operation_token};
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RespondNexusTaskCompletedRequest,
) -> Result<RespondNexusTaskCompletedResponse> {
    let token: NexusTaskToken = frontend.open_task(&request.task_token, &request.namespace)?;
    let namespace = frontend.token_namespace(&token.namespace_id, &request.namespace)?;
    let response = request.response.unwrap_or_default();
    if let Some(response::Variant::StartOperation(started)) = &response.variant {
        check_start(started.variant.as_ref(), &frontend.settings_of(&namespace.record.name))?;
    }
    frontend
        .dispatcher()
        .respond_nexus_task(token, Outcome::Response(response), call.work_deadline())
        .await?;
    Ok(RespondNexusTaskCompletedResponse {})
}

/// Checks the reply to a start. The size of a result is not checked here, because the limits of the operation's caller
/// apply to it.
#[expect(deprecated, reason = "older SDKs report an operation's failure in this form")]
fn check_start(started: Option<&Variant>, settings: &Settings) -> Result<()> {
    match started {
        Some(Variant::AsyncSuccess(started)) => match nexus::worker::operation_token(started) {
            // The spelling is Temporal's.
            "" => Err(invalid_argument("missing opration token in response")),
            token => check_operation_token(token, settings),
        },
        Some(Variant::OperationError(error)) => check_failure_details(error.failure.as_ref()),
        Some(Variant::SyncSuccess(_) | Variant::Failure(_)) | None => Ok(()),
    }
}
