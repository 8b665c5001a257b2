//! `DeleteWorkerDeploymentVersion` deletes a version that receives no tasks and has no pollers.

use bristlecone_machine::versioning;
use bristlecone_proto::node::deployment_change::{DeleteVersion, Kind};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteWorkerDeploymentVersionRequest, DeleteWorkerDeploymentVersionResponse,
};

use crate::frontend::deployments::{parse_version, version_change};
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeleteWorkerDeploymentVersionRequest,
) -> Result<DeleteWorkerDeploymentVersionResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    // Convert `deployment_version` to the form of the deprecated `version`, so that both pass the same validation.
    let text = request
        .deployment_version
        .map_or(request.version, |version| versioning::legacy_string(Some(&version)));
    let version = parse_version(&text)?;
    frontend.check_deployment_name(&version.deployment_name)?;
    let delete = Kind::DeleteVersion(DeleteVersion {
        skip_drainage: request.skip_drainage,
    });
    let change = version_change(version, request.identity, delete);
    frontend
        .change_deployment(&namespace.record, change, call.work_deadline())
        .await?;
    Ok(DeleteWorkerDeploymentVersionResponse {})
}
