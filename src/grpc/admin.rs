//! Adapts the frontend's admin handlers to the tonic service.

use std::time::Duration;

use bristlecone_proto::admin::admin_service_server::{AdminService, AdminServiceServer};
use bristlecone_proto::admin::{
    CheckVisibilityRequest, CheckVisibilityResponse, ClusterStatusRequest, ClusterStatusResponse, DrainNodeRequest,
    DrainNodeResponse, FinalizeUpgradeRequest, FinalizeUpgradeResponse, JoinNodeRequest, JoinNodeResponse,
    LeaveNodeRequest, LeaveNodeResponse, ReleaseWorkflowRequest, ReleaseWorkflowResponse, RemoveNodeRequest,
    RemoveNodeResponse, TransferLeaderRequest, TransferLeaderResponse, UndeleteNamespaceRequest,
    UndeleteNamespaceResponse, UndrainNodeRequest, UndrainNodeResponse, UpgradeStatusRequest, UpgradeStatusResponse,
};
use bristlecone_proto::entity::Rejection;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::service::OTHER_REQUEST_BYTES_MAX;
use super::{headers, status};
use crate::frontend::admin_service::{self, Admin};

/// Timeout for calls that have none.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// A handler stops waiting this long before the caller's deadline, so that its response arrives in time.
const RESPONSE_MARGIN: Duration = Duration::from_millis(500);

/// Returns the gRPC admin service of a cluster member.
pub fn admin_server(admin: Admin) -> AdminServiceServer<Admin> {
    AdminServiceServer::new(admin).max_decoding_message_size(OTHER_REQUEST_BYTES_MAX)
}

#[tonic::async_trait]
impl AdminService for Admin {
    async fn cluster_status(
        &self,
        _: Request<ClusterStatusRequest>,
    ) -> Result<Response<ClusterStatusResponse>, Status> {
        Ok(Response::new(admin_service::cluster_status(self).await))
    }

    async fn upgrade_status(
        &self,
        _: Request<UpgradeStatusRequest>,
    ) -> Result<Response<UpgradeStatusResponse>, Status> {
        Ok(Response::new(admin_service::upgrade_status(self).await))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<FinalizeUpgradeRequest>,
    ) -> Result<Response<FinalizeUpgradeResponse>, Status> {
        respond(admin_service::finalize_upgrade(self, work_deadline(&request)).await)
    }

    async fn drain_node(&self, request: Request<DrainNodeRequest>) -> Result<Response<DrainNodeResponse>, Status> {
        let deadline = work_deadline(&request);
        respond(admin_service::drain_node(self, request.into_inner(), deadline).await)
    }

    async fn undrain_node(
        &self,
        request: Request<UndrainNodeRequest>,
    ) -> Result<Response<UndrainNodeResponse>, Status> {
        let deadline = work_deadline(&request);
        respond(admin_service::undrain_node(self, request.into_inner(), deadline).await)
    }

    async fn leave_node(&self, request: Request<LeaveNodeRequest>) -> Result<Response<LeaveNodeResponse>, Status> {
        let deadline = work_deadline(&request);
        respond(admin_service::leave_node(self, request.into_inner(), deadline).await)
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> Result<Response<RemoveNodeResponse>, Status> {
        let deadline = work_deadline(&request);
        respond(admin_service::remove_node(self, request.into_inner(), deadline).await)
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let deadline = work_deadline(&request);
        respond(admin_service::transfer_leader(self, request.into_inner(), deadline).await)
    }

    async fn join_node(&self, _: Request<JoinNodeRequest>) -> Result<Response<JoinNodeResponse>, Status> {
        respond(admin_service::join_node(self))
    }

    async fn check_visibility(
        &self,
        request: Request<CheckVisibilityRequest>,
    ) -> Result<Response<CheckVisibilityResponse>, Status> {
        let deadline = work_deadline(&request);
        respond(admin_service::check_visibility(self, request.into_inner(), deadline).await)
    }

    async fn undelete_namespace(
        &self,
        request: Request<UndeleteNamespaceRequest>,
    ) -> Result<Response<UndeleteNamespaceResponse>, Status> {
        let deadline = work_deadline(&request);
        respond(admin_service::undelete_namespace(self, request.into_inner(), deadline).await)
    }

    async fn release_workflow(
        &self,
        request: Request<ReleaseWorkflowRequest>,
    ) -> Result<Response<ReleaseWorkflowResponse>, Status> {
        let deadline = work_deadline(&request);
        respond(admin_service::release_workflow(self, request.into_inner(), deadline).await)
    }
}

fn respond<T>(outcome: Result<T, Rejection>) -> Result<Response<T>, Status> {
    outcome.map(Response::new).map_err(status::of)
}

/// Returns when the handler must stop waiting, shortly before the caller's deadline.
fn work_deadline<T>(request: &Request<T>) -> Instant {
    let now = Instant::now();
    let deadline = headers::timeout(request.metadata().as_ref()).and_then(|timeout| now.checked_add(timeout));
    let deadline = deadline.unwrap_or(now + TIMEOUT_DEFAULT);
    deadline.checked_sub(RESPONSE_MARGIN).map_or(now, |deadline| deadline.max(now))
}
