//! `ListArchivedWorkflowExecutions` lists the archived executions that match a visibility query, newest close first.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    ListArchivedWorkflowExecutionsRequest, ListArchivedWorkflowExecutionsResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ListArchivedWorkflowExecutionsRequest,
) -> Result<ListArchivedWorkflowExecutionsResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let query = &request.query;
    let token = &request.next_page_token;
    let page = frontend
        .list_archived(&call, &namespace.record, query, request.page_size, token)
        .await?;
    Ok(ListArchivedWorkflowExecutionsResponse {
        executions: page.executions,
        next_page_token: page.next_page_token,
    })
}
