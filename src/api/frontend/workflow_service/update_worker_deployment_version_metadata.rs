//! `UpdateWorkerDeploymentVersionMetadata` sets and removes the key-value pairs that users attach to a version.

use bristlecone_proto::node::deployment_change::{Kind, UpdateMetadata};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    UpdateWorkerDeploymentVersionMetadataRequest, UpdateWorkerDeploymentVersionMetadataResponse,
};

use crate::frontend::deployments::{parse_version, version_change};
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: UpdateWorkerDeploymentVersionMetadataRequest,
) -> Result<UpdateWorkerDeploymentVersionMetadataResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    if request.upsert_entries.is_empty() && request.remove_entries.is_empty() {
        return Err(reply::invalid_argument(
            "At least one of remove_entries or upsert_entries must be provided",
        ));
    }
    // As in Temporal, a malformed version is reported as not found.
    let version = request
        .deployment_version
        .or_else(|| parse_version(&request.version).ok())
        .unwrap_or_default();
    let update = UpdateMetadata {
        upsert: request.upsert_entries,
        remove: request.remove_entries,
    };
    let change = version_change(version, request.identity, Kind::UpdateMetadata(update));
    let changed = frontend
        .change_deployment(&namespace.record, change, call.work_deadline())
        .await?;
    Ok(UpdateWorkerDeploymentVersionMetadataResponse {
        metadata: changed.metadata,
    })
}
