//! `ScanWorkflowExecutions` (deprecated) behaves like `ListWorkflowExecutions`.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    ScanWorkflowExecutionsRequest, ScanWorkflowExecutionsResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ScanWorkflowExecutionsRequest,
) -> Result<ScanWorkflowExecutionsResponse> {
    let namespace = &request.namespace;
    let query = &request.query;
    let page = frontend
        .list_by_query(&call, namespace, query, request.page_size, &request.next_page_token)
        .await?;
    Ok(ScanWorkflowExecutionsResponse {
        executions: page.executions,
        next_page_token: page.next_page_token,
    })
}
