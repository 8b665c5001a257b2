//! `DescribeWorkflowProblems` returns why a run is stuck, and when its failing workflow task is attempted next.

use bristlecone_proto::admin::{DescribeWorkflowProblemsRequest, DescribeWorkflowProblemsResponse};
use bristlecone_proto::entity::DescribeProblems;
use tokio::time::Instant;

use super::{Admin, Frontend, Result};

pub(crate) async fn describe_workflow_problems(
    admin: &Admin,
    frontend: &Frontend,
    request: DescribeWorkflowProblemsRequest,
    deadline: Instant,
) -> Result<DescribeWorkflowProblemsResponse> {
    let entity = frontend.workflow_entity(&request.namespace, request.execution.as_ref())?;
    let problems = admin
        .router
        .call(
            &entity,
            DescribeProblems {
                execution: request.execution,
            },
            deadline,
        )
        .await?;
    Ok(DescribeWorkflowProblemsResponse {
        problems: Some(problems),
    })
}
