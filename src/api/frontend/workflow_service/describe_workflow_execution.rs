//! `DescribeWorkflowExecution` returns the current state of a run.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, DescribeWorkflowExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DescribeWorkflowExecutionRequest,
) -> Result<DescribeWorkflowExecutionResponse> {
    let entity = frontend.workflow_entity(&request.namespace, request.execution.as_ref())?;
    let response = frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(*response)
}
