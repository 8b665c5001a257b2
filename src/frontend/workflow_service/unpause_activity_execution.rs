//! UnpauseActivityExecution: a paused activity, of a workflow or standalone, goes on.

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
    let named = (&request.namespace, &request.workflow_id, &request.activity_id, &request.run_id);
    let (entity, execution) = frontend.operated(named.0, named.1, named.2, named.3)?;
    let wanted = UnpauseActivityRequest {
        execution: Some(execution),
        activity: Some(unpause_activity_request::Activity::Id(request.activity_id)),
        identity: request.identity,
        jitter: request.jitter,
        ..UnpauseActivityRequest::default()
    };
    frontend.router().call(&entity, wanted, call.answer_by()).await?;
    Ok(UnpauseActivityExecutionResponse {})
}
