//! `RespondQueryTaskCompleted` delivers a worker's result for a query that was dispatched as its own task.

use bristlecone_machine::validate;
use bristlecone_proto::entity::QueryTaskToken;
use bristlecone_proto::temporal::api::enums::v1::QueryResultType;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondQueryTaskCompletedRequest, RespondQueryTaskCompletedResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: RespondQueryTaskCompletedRequest,
) -> Result<RespondQueryTaskCompletedResponse> {
    let token: QueryTaskToken = frontend.open_task(&request.task_token, &request.namespace)?;
    let namespace = frontend.token_namespace(&token.namespace_id, &request.namespace)?;
    let settings = frontend.settings_of(&namespace.record.name);
    if !validate::payloads_fit(request.query_result.as_ref(), &settings.core) {
        request = RespondQueryTaskCompletedRequest {
            completed_type: QueryResultType::Failed.into(),
            error_message: validate::BLOB_TOO_LARGE.to_owned(),
            ..RespondQueryTaskCompletedRequest::default()
        };
    }
    frontend
        .dispatcher()
        .respond_query(token, request, call.work_deadline())
        .await?;
    Ok(RespondQueryTaskCompletedResponse {})
}
