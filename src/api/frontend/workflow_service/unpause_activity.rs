//! `UnpauseActivity` resumes a paused activity.

use bristlecone_proto::temporal::api::workflowservice::v1::{UnpauseActivityRequest, UnpauseActivityResponse};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: UnpauseActivityRequest,
) -> Result<UnpauseActivityResponse> {
    let entity = frontend.workflow_of_activities(&request.namespace, &mut request.execution)?;
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(UnpauseActivityResponse {})
}
