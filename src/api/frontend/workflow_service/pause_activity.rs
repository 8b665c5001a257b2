//! `PauseActivity` pauses a pending activity until it is unpaused.

use bristlecone_proto::temporal::api::workflowservice::v1::{PauseActivityRequest, PauseActivityResponse};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: PauseActivityRequest,
) -> Result<PauseActivityResponse> {
    let entity = frontend.workflow_of_activities(&request.namespace, &mut request.execution)?;
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(PauseActivityResponse {})
}
