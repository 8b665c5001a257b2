//! `UpdateWorkflowExecution` sends an update, and returns when it reaches the requested stage or the long poll expires.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    UpdateWorkflowExecutionRequest, UpdateWorkflowExecutionResponse,
};

use crate::frontend::updates::{no_wait, prepare_update, update_ref};
use crate::frontend::{Call, Frontend, Result, entity_id};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: UpdateWorkflowExecutionRequest,
) -> Result<UpdateWorkflowExecutionResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let (request, workflow_id) = prepare_update(&frontend, request)?;
    let entity = entity_id(&namespace.record, &workflow_id);
    let _permit = frontend.acquire_wait_permit(&request.namespace)?;
    let update = |request| {
        frontend
            .workflows()
            .update_workflow(&entity, request, call.work_deadline())
    };
    // Follows the update's stage during the wait, so that an interrupted call can still report it.
    let watch = frontend.watch_update(&call, &entity, update_ref(&request), None);
    frontend
        .wait_for_update(&call, request, update, |request| request.wait_policy = no_wait(), watch)
        .await
}
