//! `UnpauseActivityExecution` resumes a workflow's paused activity or a paused standalone activity.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    UnpauseActivityExecutionRequest, UnpauseActivityExecutionResponse, UnpauseActivityRequest, unpause_activity_request,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: UnpauseActivityExecutionRequest,
) -> Result<UnpauseActivityExecutionResponse> {
    let ids = (&request.namespace, &request.workflow_id, &request.activity_id, &request.run_id);
    let (entity, execution) = frontend.resolve_activity(ids.0, ids.1, ids.2, ids.3)?;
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
