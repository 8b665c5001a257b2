//! `ListWorkflowExecutions` lists the executions that match a visibility query, newest first by default.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    ListWorkflowExecutionsRequest, ListWorkflowExecutionsResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ListWorkflowExecutionsRequest,
) -> Result<ListWorkflowExecutionsResponse> {
    let namespace = &request.namespace;
    let query = &request.query;
    let page = frontend
        .list_by_query(&call, namespace, query, request.page_size, &request.next_page_token)
        .await?;
    Ok(ListWorkflowExecutionsResponse {
        executions: page.executions,
        next_page_token: page.next_page_token,
    })
}
