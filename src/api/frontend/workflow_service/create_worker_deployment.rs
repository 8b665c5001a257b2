//! `CreateWorkerDeployment` creates a deployment before its workers poll.

use bristlecone_engine::metadata::deployments::conflict_token;
use bristlecone_proto::node::DeploymentChange;
use bristlecone_proto::node::deployment_change::{Create, Kind};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CreateWorkerDeploymentRequest, CreateWorkerDeploymentResponse,
};

use crate::frontend::deployments::deployment_change;
use crate::frontend::{Call, Frontend, Result, errors};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: CreateWorkerDeploymentRequest,
) -> Result<CreateWorkerDeploymentResponse> {
    let namespace = frontend.deployment_namespace(&request.namespace)?;
    if request.deployment_name.is_empty() {
        return Err(reply::invalid_argument("deployment name cannot be empty"));
    }
    frontend.check_deployment_name(&request.deployment_name)?;
    let change = DeploymentChange {
        request_id: frontend.request_id_or_new(request.request_id)?,
        ..deployment_change(request.deployment_name, request.identity, Kind::Create(Create {}))
    };
    let changed = frontend
        .change_deployment(&namespace.record, change, call.work_deadline())
        .await?;
    let created = changed.after.ok_or_else(errors::incomplete_metadata_reply)?;
    Ok(CreateWorkerDeploymentResponse {
        conflict_token: conflict_token(&created),
    })
}
