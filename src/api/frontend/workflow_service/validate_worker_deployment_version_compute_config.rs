//! `ValidateWorkerDeploymentVersionComputeConfig` checks an update of scaling groups. The version need not exist.

use bristlecone_engine::metadata::deployments::compute;
use bristlecone_proto::node::deployment_change::UpdateCompute;
use bristlecone_proto::reply::invalid_argument;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ValidateWorkerDeploymentVersionComputeConfigRequest, ValidateWorkerDeploymentVersionComputeConfigResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    _: Call,
    request: ValidateWorkerDeploymentVersionComputeConfigRequest,
) -> Result<ValidateWorkerDeploymentVersionComputeConfigResponse> {
    let namespace = frontend.deployment_namespace(&request.namespace)?;
    let view = frontend.meta();
    let version = request
        .deployment_version
        .and_then(|version| view.deployment_version(&namespace.record.id, &version));
    let before = version.and_then(|version| version.info.compute_config.as_ref());
    let update = UpdateCompute {
        upsert: request.compute_config_scaling_groups,
        remove: request.remove_compute_config_scaling_groups,
    };
    if before.is_none() && (update.upsert.is_empty() || !update.remove.is_empty()) {
        return Err(invalid_argument(
            "No prior compute config found, which means nothing can be removed and something needs to be added to be \
             valid",
        ));
    }
    compute::updated(before, &update)?.ok_or_else(|| invalid_argument("spec must have at least one entry"))?;
    Ok(ValidateWorkerDeploymentVersionComputeConfigResponse {})
}
