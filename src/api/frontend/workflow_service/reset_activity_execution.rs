//! `ResetActivityExecution` restarts the attempt count of a workflow's activity or a standalone activity.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetActivityExecutionRequest, ResetActivityExecutionResponse, ResetActivityRequest, reset_activity_request,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ResetActivityExecutionRequest,
) -> Result<ResetActivityExecutionResponse> {
    let (entity, execution) =
        frontend.resolve_activity(&request.namespace, &request.workflow_id, &request.activity_id, &request.run_id)?;
    let translated = ResetActivityRequest {
        execution: Some(execution),
        activity: Some(reset_activity_request::Activity::Id(request.activity_id)),
        identity: request.identity,
        keep_paused: request.keep_paused,
        jitter: request.jitter,
        restore_original_options: request.restore_original_options,
        reset_heartbeat: request.reset_heartbeat,
        ..ResetActivityRequest::default()
    };
    frontend.router().call(&entity, translated, call.work_deadline()).await?;
    Ok(ResetActivityExecutionResponse {})
}
