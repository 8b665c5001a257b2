//! `RespondWorkflowTaskFailed` reports that a worker could not process a workflow task.

use bristlecone_proto::entity::FailWorkflowTask;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondWorkflowTaskFailedRequest, RespondWorkflowTaskFailedResponse,
};
use bytes::Bytes;

use crate::frontend::{Call, Frontend, Result, check, entity_id};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: RespondWorkflowTaskFailedRequest,
) -> Result<RespondWorkflowTaskFailedResponse> {
    let token = frontend.open_workflow_task(&request.task_token, &request.namespace)?;
    let namespace = frontend.token_namespace(&token.namespace_id, &request.namespace)?;
    check::identity(&request.identity, &frontend.settings().core)?;
    // Drop the encoded token, because the shard receives the decoded one.
    request.task_token = Bytes::new();
    let entity = entity_id(&namespace.record, &token.workflow_id);
    let input = FailWorkflowTask {
        token: Some(token),
        request: Some(request.into()),
    };
    frontend.router().call(&entity, input, call.work_deadline()).await?;
    Ok(RespondWorkflowTaskFailedResponse {})
}
