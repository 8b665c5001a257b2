//! `UpdateWorkerDeploymentVersionComputeConfig` adds, changes and removes the scaling groups of a version.

use bristlecone_proto::node::DeploymentChange;
use bristlecone_proto::node::deployment_change::{Kind, UpdateCompute};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    UpdateWorkerDeploymentVersionComputeConfigRequest, UpdateWorkerDeploymentVersionComputeConfigResponse,
};

use crate::frontend::deployments::{required_version, version_change};
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: UpdateWorkerDeploymentVersionComputeConfigRequest,
) -> Result<UpdateWorkerDeploymentVersionComputeConfigResponse> {
    let namespace = frontend.deployment_namespace(&request.namespace)?;
    let version = required_version(request.deployment_version)?;
    let update = UpdateCompute {
        upsert: request.compute_config_scaling_groups,
        remove: request.remove_compute_config_scaling_groups,
    };
    let change = DeploymentChange {
        request_id: frontend.request_id_or_new(request.request_id)?,
        ..version_change(version, request.identity, Kind::UpdateCompute(update))
    };
    frontend
        .change_deployment(&namespace.record, change, call.work_deadline())
        .await?;
    Ok(UpdateWorkerDeploymentVersionComputeConfigResponse {})
}
