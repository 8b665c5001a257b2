//! `UpdateWorkflowExecution` sends an update, and returns when it reaches the requested stage or the long poll expires.

use bristlecone_proto::temporal::api::common::v1::link::workflow_event::{Reference, RequestIdReference};
use bristlecone_proto::temporal::api::common::v1::{Link, WorkflowExecution, link};
use bristlecone_proto::temporal::api::enums::v1::{EventType, UpdateWorkflowExecutionLifecycleStage as Stage};
use bristlecone_proto::temporal::api::update::v1::outcome;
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
    let update = |request| frontend.workflows().update_workflow(&entity, request, call.work_deadline());
    let request_id = request.request.as_ref().map(|request| request.request_id.clone()).unwrap_or_default();
    let watch = frontend.watch_update(&call, &entity, update_ref(&request), None);
    let response =
        frontend.wait_for_update(&call, request, update, |request| request.wait_policy = no_wait(), watch).await?;
    Ok(UpdateWorkflowExecutionResponse { link: link_to(&response, &entity.namespace, request_id), ..response })
}

/// Returns a link to the event that accepted the request. A failed update may have been rejected and so have no event,
/// and its link is to the workflow. Only callers that set a request id, such as Nexus handlers, use the link.
fn link_to(response: &UpdateWorkflowExecutionResponse, namespace: &str, request_id: String) -> Option<Link> {
    if request_id.is_empty() || response.stage() < Stage::Accepted {
        return None;
    }
    let WorkflowExecution { workflow_id, run_id } = response.update_ref.as_ref()?.workflow_execution.clone()?;
    let namespace = namespace.to_owned();
    let variant = if let Some(outcome::Value::Failure(_)) = response.outcome.as_ref().and_then(|it| it.value.as_ref()) {
        link::Variant::Workflow(link::Workflow { namespace, workflow_id, run_id, reason: "Update rejected".into() })
    } else {
        let event_type = EventType::WorkflowExecutionUpdateAccepted.into();
        let reference = Some(Reference::RequestIdRef(RequestIdReference { request_id, event_type }));
        link::Variant::WorkflowEvent(link::WorkflowEvent { namespace, workflow_id, run_id, reference })
    };
    Some(Link { variant: Some(variant) })
}
