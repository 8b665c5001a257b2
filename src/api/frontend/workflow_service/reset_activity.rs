//! `ResetActivity` restarts a pending activity's attempt count at 1.

use bristlecone_proto::temporal::api::workflowservice::v1::{ResetActivityRequest, ResetActivityResponse};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: ResetActivityRequest,
) -> Result<ResetActivityResponse> {
    let entity = frontend.workflow_of_activities(&request.namespace, &mut request.execution)?;
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(ResetActivityResponse {})
}
