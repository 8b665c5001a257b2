//! `ListArchivedWorkflowExecutions` validates the request, then reports that archival is not configured.

use bristlecone_machine::reply;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ListArchivedWorkflowExecutionsRequest, ListArchivedWorkflowExecutionsResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result};

/// Maximum page size.
const PAGE_ROWS_MAX: i32 = 10_000;

pub async fn handle(
    frontend: Frontend,
    _: Call,
    request: ListArchivedWorkflowExecutionsRequest,
) -> Result<ListArchivedWorkflowExecutionsResponse> {
    frontend.namespace(&request.namespace)?;
    if request.page_size > PAGE_ROWS_MAX {
        return Err(reply::invalid_argument(format!("PageSize is larger than allowed {PAGE_ROWS_MAX}.")));
    }
    Err(reply::invalid_argument("Cluster is not configured for visibility archival."))
}
