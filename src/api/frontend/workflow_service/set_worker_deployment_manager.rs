//! `SetWorkerDeploymentManager` gives one identity the exclusive right to change routing and to delete versions.

use bristlecone_engine::metadata::deployments::conflict_token;
use bristlecone_proto::node::DeploymentChange;
use bristlecone_proto::node::deployment_change::Kind;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::workflowservice::v1::set_worker_deployment_manager_request::NewManagerIdentity;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    SetWorkerDeploymentManagerRequest, SetWorkerDeploymentManagerResponse,
};

use crate::frontend::deployments::deployment_change;
use crate::frontend::{Call, Frontend, Result, errors};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: SetWorkerDeploymentManagerRequest,
) -> Result<SetWorkerDeploymentManagerResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    if request.identity.is_empty() {
        return Err(reply::invalid_argument("Identity is required"));
    }
    frontend.check_deployment_name(&request.deployment_name)?;
    let manager = match request.new_manager_identity {
        Some(NewManagerIdentity::Self_(true)) => request.identity.clone(),
        Some(NewManagerIdentity::ManagerIdentity(manager)) => manager,
        Some(NewManagerIdentity::Self_(false)) | None => String::new(),
    };
    let change = DeploymentChange {
        conflict_token: request.conflict_token,
        ..deployment_change(request.deployment_name, request.identity, Kind::SetManager(manager))
    };
    let changed = frontend
        .change_deployment(&namespace.record, change, call.work_deadline())
        .await?;
    let (before, after) = changed
        .before
        .zip(changed.after)
        .ok_or_else(errors::incomplete_metadata_reply)?;
    Ok(SetWorkerDeploymentManagerResponse {
        conflict_token: conflict_token(&after),
        previous_manager_identity: before.manager_identity,
    })
}
