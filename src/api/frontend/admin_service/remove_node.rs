//! `RemoveNode` removes a dead node from the cluster. Its id is never reused. Unlike `LeaveNode`, it does not move the
//! node's replicas first.

use bristlecone_diagnostics::cluster_status::REMOVABLE_AFTER;
use bristlecone_engine::metadata::placement::Proposal;
use bristlecone_engine::metadata::{META_GROUP, group_name};
use bristlecone_proto::admin::{RemoveNodeRequest, RemoveNodeResponse};
use bristlecone_proto::reply;
use bristlecone_runtime::planted;
use tokio::time::Instant;

use super::quorum::ReplicaReports;
use super::{Admin, Result};

/// On what grounds a node is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Grounds {
    /// An operator believes that it is lost.
    Lost,
    /// An operator has passed `--force`.
    Forced,
    /// A node with an empty disk is about to take its place.
    Replaced,
}

pub(crate) async fn remove_node(
    admin: &Admin,
    request: RemoveNodeRequest,
    deadline: Instant,
) -> Result<RemoveNodeResponse> {
    let grounds = if request.force { Grounds::Forced } else { Grounds::Lost };
    remove(admin, request.node_id, grounds, request.accept_data_loss, deadline)
        .await
        .map(|()| RemoveNodeResponse {})
}

/// Removes a member whose place a node with an empty disk is about to take.
///
/// # Errors
/// The removal would break a quorum, or did not finish by the deadline.
pub async fn remove_replaced(admin: &Admin, node_id: u64, deadline: Instant) -> Result<()> {
    remove(admin, node_id, Grounds::Replaced, false, deadline).await
}

async fn remove(
    admin: &Admin,
    node_id: u64,
    grounds: Grounds,
    accept_data_loss: bool,
    deadline: Instant,
) -> Result<()> {
    // Fail if the node is unknown or already removed.
    admin.member_state(node_id)?;
    admin.require_other_active_member(node_id)?;
    // A removal is itself a metadata change, so it cannot restore the meta group's quorum. Fail now if that quorum is
    // lost.
    admin.meta.lost_quorums().check(META_GROUP)?;
    let replicas = ReplicaReports::collect(admin).await;
    if grounds != Grounds::Forced && replicas.responds(node_id) {
        return Err(reply::failed_precondition(format!(
            "node {node_id} is still running: use `cluster leave`, which moves its replicas first, or pass --force \
             to remove it without moving its replicas"
        )));
    }
    let needing = replicas.groups_needing(node_id);
    let accept_data_loss = accept_data_loss || planted!(RemovalBreaksShardQuorum);
    // Losing the meta group loses the whole cluster, so `accept_data_loss` does not apply to it.
    if needing.contains(&META_GROUP) || !(needing.is_empty() || accept_data_loss) {
        return Err(reply::failed_precondition(rejection(node_id, &needing, &replicas)));
    }
    if grounds == Grounds::Lost {
        check_silence(node_id, &replicas)?;
        admin
            .meta
            .view()
            .check_replication_without(node_id, |other| replicas.is_live(other))?;
        admin.check_space(Proposal::Without(node_id)).await?;
    }
    admin.remove(node_id, false, &replicas, deadline).await?;
    if !needing.is_empty() {
        tracing::warn!(peer = node_id, shards = ?needing, "removed a node although shards have no quorum without it");
    }
    Ok(())
}

/// Fails unless the other nodes have heard nothing from this node for long enough to treat it as lost.
pub(super) fn check_silence(node_id: u64, replicas: &ReplicaReports) -> Result<()> {
    let silence = replicas.silence(node_id).as_secs();
    let needed = REMOVABLE_AFTER.as_secs();
    if silence >= needed {
        return Ok(());
    }
    Err(reply::failed_precondition(format!(
        "node {node_id} has been silent for only {silence} s, and may come back. A removal is permanent, and makes \
         the node's data unusable. Start the node, wait until it has been silent for {needed} s, or pass --force if \
         its disk is lost"
    )))
}

fn rejection(node_id: u64, needing: &[u64], replicas: &ReplicaReports) -> String {
    let groups = needing
        .iter()
        .copied()
        .map(group_name)
        .collect::<Vec<String>>()
        .join(", ");
    let others = replicas.others(node_id);
    let advice = if replicas.responds(node_id) {
        "Start the nodes that are down, or use `cluster leave`, which moves the replicas first"
    } else if needing.contains(&META_GROUP) {
        "Start the nodes that are down. If they are permanently lost, see docs/operate/disaster-recovery.md"
    } else {
        "Start the nodes that are down. If they are permanently lost, `cluster remove --accept-data-loss` abandons \
         these shards, and `cluster recover` rebuilds them from the data that remains on the other nodes (see \
         docs/operate/disaster-recovery.md)"
    };
    format!(
        "removing node {node_id} would leave {groups} without a quorum (other nodes that respond: {others:?}). {advice}"
    )
}
