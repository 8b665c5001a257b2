//! `DescribeBatchOperation` returns the parameters and progress of a batch job.

use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeBatchOperationRequest, DescribeBatchOperationResponse, DescribeWorkflowExecutionRequest,
};

use super::describe_workflow_execution;
use crate::frontend::{Call, Frontend, Result, batch};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DescribeBatchOperationRequest,
) -> Result<DescribeBatchOperationResponse> {
    batch::check_request(&request.job_id, &request.namespace)?;
    frontend.check_batches(&request.namespace)?;
    let describe = DescribeWorkflowExecutionRequest {
        namespace: request.namespace,
        execution: Some(WorkflowExecution { workflow_id: request.job_id, run_id: String::new() }),
    };
    describe_workflow_execution::handle(frontend, call, describe).await.map(batch::workflow::describe_job)
}
