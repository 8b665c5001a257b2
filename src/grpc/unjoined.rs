//! The admin service of a node that has not joined a cluster yet. It accepts only `JoinNode`.

use std::sync::Arc;

use anyhow::Context;
use bristlecone_proto::admin::admin_service_server::{AdminService, AdminServiceServer};
use bristlecone_proto::admin::{
    CheckVisibilityRequest, CheckVisibilityResponse, ClusterStatusRequest, ClusterStatusResponse, DrainNodeRequest,
    DrainNodeResponse, FinalizeUpgradeRequest, FinalizeUpgradeResponse, JoinNodeRequest, JoinNodeResponse,
    LeaveNodeRequest, LeaveNodeResponse, ReleaseWorkflowRequest, ReleaseWorkflowResponse, RemoveNodeRequest,
    RemoveNodeResponse, TransferLeaderRequest, TransferLeaderResponse, UndeleteNamespaceRequest,
    UndeleteNamespaceResponse, UndrainNodeRequest, UndrainNodeResponse, UpgradeStatusRequest, UpgradeStatusResponse,
};
use bristlecone_storage::runtime::Tasks;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tonic::{Request, Response, Status};

use super::serve::serve_with;
use super::service::OTHER_REQUEST_BYTES_MAX;
use crate::config::{DynamicConfig, Settings};

/// Maximum concurrent connections. Only operators connect to such a node.
const CONNECTIONS_MAX: usize = 48;

/// Serves on `listener` until a `JoinNode` call supplies a seed address, then closes the port and returns the seed.
///
/// # Errors
/// Fails if the service stops before it receives a seed.
pub async fn serve(listener: TcpListener) -> anyhow::Result<String> {
    let (seeds_tx, mut seeds) = mpsc::channel(1);
    let service = AdminServiceServer::new(Unjoined { seeds_tx }).max_decoding_message_size(OTHER_REQUEST_BYTES_MAX);
    let mut seed = None;
    let seed_received = async {
        seed = seeds.recv().await;
        seeds.close();
    };
    let dynamic = Arc::new(DynamicConfig::fixed(Settings::default()));
    serve_with(listener, service, CONNECTIONS_MAX, dynamic, &Tasks::threaded(), seed_received).await;
    seed.context("the admin service stopped before it received a seed address")
}

#[derive(Debug)]
struct Unjoined {
    seeds_tx: mpsc::Sender<String>,
}

fn not_a_member<T>() -> Result<Response<T>, Status> {
    Err(Status::failed_precondition("this node belongs to no cluster yet: join it to one first"))
}

#[tonic::async_trait]
impl AdminService for Unjoined {
    async fn join_node(&self, request: Request<JoinNodeRequest>) -> Result<Response<JoinNodeResponse>, Status> {
        let seed = request.into_inner().seed;
        let port = seed.rsplit_once(':').and_then(|(host, port)| (!host.is_empty()).then_some(port));
        if port.is_none_or(|port| port.parse::<u16>().is_err()) {
            return Err(Status::invalid_argument(format!("{seed:?} is not HOST:PORT")));
        }
        match self.seeds_tx.try_send(seed) {
            // The node id is assigned during the join. `ClusterStatus` on the same address returns it afterward.
            Ok(()) => Ok(Response::new(JoinNodeResponse { node_id: 0 })),
            Err(_) => Err(Status::failed_precondition("this node is already joining a cluster")),
        }
    }

    async fn cluster_status(
        &self,
        _: Request<ClusterStatusRequest>,
    ) -> Result<Response<ClusterStatusResponse>, Status> {
        not_a_member()
    }

    async fn upgrade_status(
        &self,
        _: Request<UpgradeStatusRequest>,
    ) -> Result<Response<UpgradeStatusResponse>, Status> {
        not_a_member()
    }

    async fn finalize_upgrade(
        &self,
        _: Request<FinalizeUpgradeRequest>,
    ) -> Result<Response<FinalizeUpgradeResponse>, Status> {
        not_a_member()
    }

    async fn drain_node(&self, _: Request<DrainNodeRequest>) -> Result<Response<DrainNodeResponse>, Status> {
        not_a_member()
    }

    async fn undrain_node(&self, _: Request<UndrainNodeRequest>) -> Result<Response<UndrainNodeResponse>, Status> {
        not_a_member()
    }

    async fn leave_node(&self, _: Request<LeaveNodeRequest>) -> Result<Response<LeaveNodeResponse>, Status> {
        not_a_member()
    }

    async fn remove_node(&self, _: Request<RemoveNodeRequest>) -> Result<Response<RemoveNodeResponse>, Status> {
        not_a_member()
    }

    async fn transfer_leader(
        &self,
        _: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        not_a_member()
    }

    async fn check_visibility(
        &self,
        _: Request<CheckVisibilityRequest>,
    ) -> Result<Response<CheckVisibilityResponse>, Status> {
        not_a_member()
    }

    async fn undelete_namespace(
        &self,
        _: Request<UndeleteNamespaceRequest>,
    ) -> Result<Response<UndeleteNamespaceResponse>, Status> {
        not_a_member()
    }

    async fn release_workflow(
        &self,
        _: Request<ReleaseWorkflowRequest>,
    ) -> Result<Response<ReleaseWorkflowResponse>, Status> {
        not_a_member()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bristlecone_proto::admin::admin_service_client::AdminServiceClient;
    use tonic::Code;

    #[tokio::test]
    async fn accepts_one_seed_and_frees_the_port() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let caller = async move {
            let mut admin = AdminServiceClient::connect(format!("http://{address}")).await.expect("listening");
            let code = |status: Status| status.code();
            let join = |seed: &str| JoinNodeRequest { seed: seed.to_string() };
            let status = admin.cluster_status(ClusterStatusRequest {}).await.map_err(code);
            assert_eq!(status.expect_err("no member"), Code::FailedPrecondition);
            assert_eq!(
                admin.join_node(join("nowhere")).await.map_err(code).expect_err("no port"),
                Code::InvalidArgument
            );
            admin.join_node(join("127.0.0.1:7234")).await.expect("the seed is accepted");
            admin.join_node(join("127.0.0.1:7235")).await.expect_err("only once");
        };
        let (seed, ()) = tokio::join!(serve(listener), caller);
        assert_eq!(seed.expect("a seed was received"), "127.0.0.1:7234");
        TcpListener::bind(address).await.expect("the port is free again");
    }
}
