//! PauseActivityExecution: an activity, of a workflow or standalone, waits until an operator lets it go on.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    PauseActivityExecutionRequest, PauseActivityExecutionResponse, PauseActivityRequest, pause_activity_request,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: PauseActivityExecutionRequest,
) -> Result<PauseActivityExecutionResponse> {
    let named = (&request.namespace, &request.workflow_id, &request.activity_id, &request.run_id);
    let (entity, execution) = frontend.operated(named.0, named.1, named.2, named.3)?;
    let wanted = PauseActivityRequest {
        execution: Some(execution),
        activity: Some(pause_activity_request::Activity::Id(request.activity_id)),
        identity: request.identity,
        reason: request.reason,
        ..PauseActivityRequest::default()
    };
    frontend.router().call(&entity, wanted, call.answer_by()).await?;
    Ok(PauseActivityExecutionResponse {})
}
