//! `UnpauseActivityExecution` resumes a workflow's paused activity or a paused standalone activity.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    UnpauseActivityExecutionRequest, UnpauseActivityExecutionResponse, UnpauseActivityRequest, unpause_activity_request,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: UnpauseActivityExecutionRequest,
) -> Result<UnpauseActivityExecutionResponse> {
    let (entity, execution) =
        frontend.resolve_activity(&request.namespace, &request.workflow_id, &request.activity_id, &request.run_id)?;
    let translated = UnpauseActivityRequest {
        execution: Some(execution),
        activity: Some(unpause_activity_request::Activity::Id(request.activity_id)),
        identity: request.identity,
        jitter: request.jitter,
        ..UnpauseActivityRequest::default()
    };
    frontend.router().call(&entity, translated, call.work_deadline()).await?;
    Ok(UnpauseActivityExecutionResponse {})
}
