//! `DescribeNexusOperationExecution` describes a standalone Nexus operation, immediately or after its next change.

use bristlecone_machine::nexus::standalone::check_ids;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeNexusOperationExecutionRequest, DescribeNexusOperationExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DescribeNexusOperationExecutionRequest,
) -> Result<DescribeNexusOperationExecutionResponse> {
    let frontend = if request.long_poll_token.is_empty() {
        frontend
    } else {
        frontend.into_long_poll()
    };
    let entity = frontend.operation_entity(&request.namespace, &request.operation_id)?;
    if request.long_poll_token.is_empty() {
        return frontend
            .describe_operation(&entity, request, call.work_deadline())
            .await;
    }
    check_ids(&request.operation_id, &request.run_id, &frontend.settings().core)?;
    if request.run_id.is_empty() {
        return Err(reply::invalid_argument(
            "run_id is required when long_poll_token is provided",
        ));
    }
    let known = frontend.open_change_token(&entity, &request.run_id, &request.long_poll_token)?;
    let _permit = frontend.acquire_wait_permit(&request.namespace)?;
    if !frontend.await_newer(&entity, &request.run_id, known, &call).await? {
        return Ok(DescribeNexusOperationExecutionResponse::default());
    }
    frontend
        .describe_operation(&entity, request, call.work_deadline())
        .await
}
