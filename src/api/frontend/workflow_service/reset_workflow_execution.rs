//! `ResetWorkflowExecution` starts a new run from a point in an existing run's history.

use bristlecone_machine::validate;
use bristlecone_proto::entity::Reset;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::ResetReapplyType;
use bristlecone_proto::temporal::api::workflow::v1::post_reset_operation::Variant;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetWorkflowExecutionRequest, ResetWorkflowExecutionResponse,
};

use crate::auth::Roles;
use crate::frontend::{Call, Frontend, Result, check, entity_id};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ResetWorkflowExecutionRequest,
) -> Result<ResetWorkflowExecutionResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let settings = frontend.settings();
    let limits = &settings.core;
    if request.request_id.is_empty() {
        return Err(reply::invalid_argument("RequestId is not set on request."));
    }
    validate::length(&request.request_id, "RequestId", limits).map_err(reply::invalid_argument)?;
    let execution = check::execution(request.workflow_execution.as_ref(), limits)?;
    let reapply_type = request.reset_reapply_type;
    if ResetReapplyType::try_from(reapply_type).is_err() {
        // This deliberately differs from Temporal, which reports INTERNAL here. SDKs would retry that error.
        return Err(reply::invalid_argument(format!(
            "unknown reset reapply type: {reapply_type}"
        )));
    }
    frontend.check_time_skipping_after_reset(&request.namespace, &request.post_reset_operations)?;
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    let pinned_to = request.post_reset_operations.iter().rev().find_map(|operation| {
        let Some(Variant::UpdateWorkflowOptions(update)) = &operation.variant else {
            return None;
        };
        let requested = update.workflow_execution_options.as_ref()?.versioning_override.as_ref();
        frontend.version_to_reactivate(&namespace.record, requested)
    });
    // The new run resends unanswered requests to other namespaces only if the caller may write to all of them.
    let is_cluster_writer = call
        .claims
        .as_ref()
        .is_some_and(|claims| claims.system.with_included().contains(Roles::WRITE));
    let may_cross_namespaces = is_cluster_writer || !frontend.guard().is_enforcing();
    let settings = frontend.settings_of(&request.namespace);
    let reset = Reset {
        request: Some(request),
        may_cross_namespaces,
        ..Reset::default()
    };
    let response = frontend
        .workflows()
        .reset_workflow(&entity, reset, settings, call.work_deadline())
        .await?;
    frontend.reactivate(&namespace.record, pinned_to).await;
    Ok(response)
}
