//! `DeleteWorkerDeployment` deletes a deployment that has no versions. It succeeds if the deployment does not exist.

use bristlecone_proto::node::deployment_change::{Delete, Kind};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteWorkerDeploymentRequest, DeleteWorkerDeploymentResponse,
};

use crate::frontend::deployments::deployment_change;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeleteWorkerDeploymentRequest,
) -> Result<DeleteWorkerDeploymentResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    frontend.check_deployment_name(&request.deployment_name)?;
    let change = deployment_change(request.deployment_name, request.identity, Kind::Delete(Delete {}));
    frontend
        .change_deployment(&namespace.record, change, call.work_deadline())
        .await?;
    Ok(DeleteWorkerDeploymentResponse {})
}
