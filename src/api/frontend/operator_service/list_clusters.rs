//! `ListClusters` returns this cluster, which is the only one.

use bristlecone_proto::temporal::api::operatorservice::v1::{
    ClusterMetadata, ListClustersRequest, ListClustersResponse,
};

use crate::frontend::namespaces::CLUSTER_NAME;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(frontend: Frontend, _: Call, _: ListClustersRequest) -> Result<ListClustersResponse> {
    let meta = frontend.meta();
    let this = ClusterMetadata {
        cluster_name: CLUSTER_NAME.to_owned(),
        cluster_id: meta.cluster.cluster_id.clone(),
        address: frontend.node().api_address.clone(),
        // Temporal's default for a single cluster. This server does not use failover versions.
        initial_failover_version: 1,
        history_shard_count: i32::try_from(meta.shards().count()).unwrap_or(i32::MAX),
        is_connection_enabled: true,
        ..ClusterMetadata::default()
    };
    Ok(ListClustersResponse {
        clusters: vec![this],
        ..ListClustersResponse::default()
    })
}
