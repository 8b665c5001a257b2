//! `RemoveNode` removes a dead node from the cluster. Its id is never reused.

use bristlecone_machine::reply;
use bristlecone_proto::admin::{RemoveNodeRequest, RemoveNodeResponse};
use tokio::time::Instant;

use super::super::Result;
use super::Admin;
use super::quorum::Survey;
use crate::metadata::{META_GROUP, group_name};

pub(crate) async fn remove_node(
    admin: &Admin,
    request: RemoveNodeRequest,
    deadline: Instant,
) -> Result<RemoveNodeResponse> {
    let node_id = request.node_id;
    admin.member_state(node_id)?;
    admin.require_other_active_member(node_id)?;
    // A removal is a metadata change, so it cannot restore a quorum that is already lost.
    admin.meta.lost_quorums().check(META_GROUP)?;
    let survey = Survey::take(admin).await;
    if !request.force && survey.responds(node_id) {
        return Err(reply::failed_precondition(format!(
            "node {node_id} is still running: use `cluster leave`, or --force to stop it without moving its replicas"
        )));
    }
    let needing = survey.groups_needing(node_id);
    // Losing the meta group loses the whole cluster, so `accept_data_loss` does not apply to it.
    if needing.contains(&META_GROUP) || !(needing.is_empty() || request.accept_data_loss) {
        return Err(reply::failed_precondition(rejection(node_id, &needing, &survey)));
    }
    admin.remove(node_id, &survey, deadline).await?;
    if !needing.is_empty() {
        tracing::warn!(peer = node_id, shards = ?needing, "removed a node although shards have no quorum without it");
    }
    Ok(RemoveNodeResponse {})
}

fn rejection(node_id: u64, needing: &[u64], survey: &Survey) -> String {
    let groups = needing.iter().copied().map(group_name).collect::<Vec<String>>().join(", ");
    let others = survey.others(node_id);
    let advice = if survey.responds(node_id) {
        "Start the nodes that are down, or use `cluster leave`, which moves the replicas first"
    } else if needing.contains(&META_GROUP) {
        "Start the nodes that are down. If they are permanently lost, see docs/disaster-recovery.md"
    } else {
        "Start the nodes that are down. If they are permanently lost, `cluster remove --accept-data-loss` abandons \
         these shards, and `cluster recover` saves what the other nodes have of them (see docs/disaster-recovery.md)"
    };
    format!(
        "removing node {node_id} would leave {groups} without a quorum (other nodes that respond: {others:?}). {advice}"
    )
}
