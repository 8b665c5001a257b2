//! `PauseActivityExecution` pauses a workflow's activity or a standalone activity until it is unpaused.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    PauseActivityExecutionRequest, PauseActivityExecutionResponse, PauseActivityRequest, pause_activity_request,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: PauseActivityExecutionRequest,
) -> Result<PauseActivityExecutionResponse> {
    let (entity, execution) =
        frontend.resolve_activity(&request.namespace, &request.workflow_id, &request.activity_id, &request.run_id)?;
    let translated = PauseActivityRequest {
        execution: Some(execution),
        activity: Some(pause_activity_request::Activity::Id(request.activity_id)),
        identity: request.identity,
        reason: request.reason,
        ..PauseActivityRequest::default()
    };
    frontend.router().call(&entity, translated, call.work_deadline()).await?;
    Ok(PauseActivityExecutionResponse {})
}
