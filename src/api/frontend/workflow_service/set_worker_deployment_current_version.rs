//! `SetWorkerDeploymentCurrentVersion` routes new and auto-upgrading workflows to a version, or to unversioned workers.

use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    SetWorkerDeploymentCurrentVersionRequest, SetWorkerDeploymentCurrentVersionResponse,
};

use crate::frontend::deployments::{RoutingRequest, routing_target};
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: SetWorkerDeploymentCurrentVersionRequest,
) -> Result<SetWorkerDeploymentCurrentVersionResponse> {
    let namespace = frontend.deployment_namespace(&request.namespace)?;
    if request.deployment_name.is_empty() {
        return Err(reply::invalid_argument("deployment name cannot be empty"));
    }
    let request = RoutingRequest {
        target: routing_target(request.deployment_name, &request.version, request.build_id)?,
        ramp: None,
        identity: request.identity,
        conflict_token: request.conflict_token,
        ignore_missing_task_queues: request.ignore_missing_task_queues,
        allow_no_pollers: request.allow_no_pollers,
    };
    let (previous, conflict_token) = frontend.set_routing(&call, &namespace.record, request).await?;
    Ok(SetWorkerDeploymentCurrentVersionResponse {
        conflict_token,
        previous_version: previous.current_version,
        previous_deployment_version: previous.current_deployment_version,
    })
}
