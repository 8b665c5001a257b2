//! `ResetStickyTaskQueue` sends the workflow's next task to its normal task queue.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetStickyTaskQueueRequest, ResetStickyTaskQueueResponse,
};

use crate::frontend::call::Call;
use crate::frontend::namespaces::entity_id;
use crate::frontend::{Frontend, Result, check};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ResetStickyTaskQueueRequest,
) -> Result<ResetStickyTaskQueueResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let execution = check::execution(request.execution.as_ref(), &frontend.settings().core)?;
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(ResetStickyTaskQueueResponse {})
}
