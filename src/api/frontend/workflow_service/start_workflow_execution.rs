//! `StartWorkflowExecution` starts a workflow.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    StartWorkflowExecutionRequest, StartWorkflowExecutionResponse,
};

use crate::frontend::starts::Start;
use crate::frontend::{Call, Frontend, Result, check, entity_id};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: StartWorkflowExecutionRequest,
) -> Result<StartWorkflowExecutionResponse> {
    let namespace = frontend.namespace_for_start(&request.namespace)?;
    let start = frontend.admit_start(&request.namespace, &call).await?;
    check::workflow_id(&request.workflow_id, &frontend.settings().core)?;
    check::start_task_queue(request.task_queue.as_ref())?;
    if !frontend.settings_of(&request.namespace).frontend.eager_start {
        request.request_eager_execution = false;
    }
    frontend.fill_id(&mut request.request_id);
    check::annotate_types(request.search_attributes.as_mut(), &namespace.record);
    let entity = entity_id(&namespace.record, &request.workflow_id);
    let pinned_to = frontend.version_to_reactivate(&namespace.record, request.versioning_override.as_ref());
    let response = Start::finish(
        start,
        frontend
            .dispatcher()
            .start_workflow(&entity, request, call.work_deadline())
            .await,
    )?;
    if response.started {
        frontend.reactivate(&namespace.record, pinned_to).await;
    }
    Ok(response)
}
