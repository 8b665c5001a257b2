//! `ClusterStatus` returns this node's view of the cluster and the status of each member that responds.

use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::record;
use bristlecone_proto::record::member::State;
use bytes::Bytes;
use futures::future::{join, join_all};

use super::super::Result;
use super::{Admin, STATUS_TIMEOUT};

pub(crate) async fn cluster_status(admin: &Admin) -> Result<ClusterStatusResponse> {
    // A node that has just joined has no metadata yet, and would report a cluster without members.
    if !admin.meta.view().is_initialized() {
        admin.meta.catch_up().await?;
    }
    let view = admin.meta.view();
    let asked = view.members().filter(|member| member.state() != State::Removed).map(|member| {
        let node = member.node_id;
        async move { admin.control.status_of(node, STATUS_TIMEOUT).await.map(|status| (node, status)) }
    });
    let (statuses, backup) = join(join_all(asked), admin.backup.status()).await;
    let nodes = statuses.into_iter().flatten().collect();
    let last_seen = view.members().filter_map(|member| {
        let elapsed = admin.control.last_seen(member.node_id)?;
        Some((member.node_id, u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)))
    });
    let last_seen_ms = last_seen.collect();
    let failures = view.present_members().map(|member| member.node_id);
    let connection_failures =
        failures.filter_map(|node| Some((node, admin.control.connection_failure(node)?))).collect();
    // The token signing key is secret.
    let cluster = record::Cluster { token_key: Bytes::new(), ..view.cluster.clone() };
    Ok(ClusterStatusResponse {
        cluster: Some(cluster),
        members: view.members().map(|member| (**member).clone()).collect(),
        shards: view.shards().map(|shard| (**shard).clone()).collect(),
        nodes,
        answered_by: admin.control.node().node_id,
        last_seen_ms,
        backup_warnings: backup.warnings,
        connection_failures,
        ..ClusterStatusResponse::default()
    })
}
