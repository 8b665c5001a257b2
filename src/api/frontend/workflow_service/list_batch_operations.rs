//! `ListBatchOperations` lists the batch jobs of a namespace.

use bristlecone_proto::temporal::api::batch::v1::BatchOperationInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{ListBatchOperationsRequest, ListBatchOperationsResponse};

use crate::frontend::{Call, Frontend, Result, batch};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ListBatchOperationsRequest,
) -> Result<ListBatchOperationsResponse> {
    frontend.check_batches(&request.namespace)?;
    let page = frontend
        .list_by_query(
            &call,
            &request.namespace,
            batch::workflow::ALL_JOBS,
            request.page_size,
            &request.next_page_token,
        )
        .await?;
    let jobs = page.executions.into_iter().map(|job| BatchOperationInfo {
        job_id: job.execution.unwrap_or_default().workflow_id,
        state: batch::workflow::state(job.status).into(),
        start_time: job.start_time,
        close_time: job.close_time,
        operation_type: batch::workflow::type_in(job.memo.as_ref()).into(),
    });
    Ok(ListBatchOperationsResponse {
        operation_info: jobs.collect(),
        next_page_token: page.next_page_token,
    })
}
