//! `UnpauseActivity` resumes a paused activity.

use bristlecone_proto::temporal::api::workflowservice::v1::{UnpauseActivityRequest, UnpauseActivityResponse};

use crate::frontend::call::Call;
use crate::frontend::namespaces::entity_id;
use crate::frontend::{Frontend, Result, check};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: UnpauseActivityRequest,
) -> Result<UnpauseActivityResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let execution = check::activity_execution(&mut request.execution, &frontend.settings().core)?;
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(UnpauseActivityResponse {})
}
