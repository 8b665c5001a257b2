//! `CreateWorkerDeploymentVersion` creates a version of an existing deployment before its workers poll.

use bristlecone_proto::node::DeploymentChange;
use bristlecone_proto::node::deployment_change::{CreateVersion, Kind};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CreateWorkerDeploymentVersionRequest, CreateWorkerDeploymentVersionResponse,
};

use crate::frontend::deployments::{required_version, version_change};
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: CreateWorkerDeploymentVersionRequest,
) -> Result<CreateWorkerDeploymentVersionResponse> {
    let namespace = frontend.deployment_namespace(&request.namespace)?;
    let version = required_version(request.deployment_version)?;
    frontend.check_version(&version)?;
    let create = Kind::CreateVersion(CreateVersion {
        compute_config: request.compute_config,
    });
    let change = DeploymentChange {
        request_id: frontend.request_id_or_new(request.request_id)?,
        ..version_change(version, request.identity, create)
    };
    frontend
        .change_deployment(&namespace.record, change, call.work_deadline())
        .await?;
    Ok(CreateWorkerDeploymentVersionResponse {})
}
