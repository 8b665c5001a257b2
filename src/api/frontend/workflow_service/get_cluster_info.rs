//! `GetClusterInfo` returns the cluster's identity, its version and the supported clients.

use bristlecone_proto::temporal::api::version::v1::{ReleaseInfo, VersionInfo};
use bristlecone_proto::temporal::api::workflowservice::v1::{GetClusterInfoRequest, GetClusterInfoResponse};

use crate::frontend::namespaces::CLUSTER_NAME;
use crate::frontend::version::{self, CLIENTS};
use crate::frontend::{Call, Frontend, Result, SERVER_VERSION};

pub async fn handle(frontend: Frontend, _: Call, _: GetClusterInfoRequest) -> Result<GetClusterInfoResponse> {
    // A node that has just joined has no metadata yet, so wait for it.
    if !frontend.meta().is_initialized() {
        frontend.metadata().catch_up().await?;
    }
    let meta = frontend.meta();
    let store = format!("bristlecone {}", frontend.node().version);
    let release = ReleaseInfo {
        version: SERVER_VERSION.to_owned(),
        ..ReleaseInfo::default()
    };
    Ok(GetClusterInfoResponse {
        supported_clients: CLIENTS
            .iter()
            .map(|(name, limit)| ((*name).to_owned(), version::supported(*limit)))
            .collect(),
        server_version: SERVER_VERSION.to_owned(),
        cluster_id: meta.cluster.cluster_id.clone(),
        version_info: Some(VersionInfo {
            current: Some(release),
            ..VersionInfo::default()
        }),
        cluster_name: CLUSTER_NAME.to_owned(),
        history_shard_count: i32::try_from(meta.shards().count()).unwrap_or(i32::MAX),
        persistence_store: store.clone(),
        visibility_store: store,
        // Temporal's defaults for a single cluster. This server does not use failover versions.
        initial_failover_version: 1,
        failover_version_increment: 10,
    })
}
