//! Condenses the view of the cluster into the `Overview` message that the console shows.

use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::admin::overview::{Group, Node, Replica};
use bristlecone_proto::admin::{ClusterStatusResponse, Overview};

use super::{ClusterView, GroupView, shard_status};

/// Returns the overview of `status`, whose view is `view`. `is_archiving` says whether any namespace archives its runs.
pub fn summarize(view: &ClusterView, status: &ClusterStatusResponse, is_archiving: bool) -> Overview {
    // Only the leader's report counts, because two nodes may report the same shard during a failover.
    let shards = view
        .groups
        .iter()
        .filter_map(|group| shard_status(status, group.leader?, group.id));
    let backlogs = shards.flat_map(|shard| &shard.archive_backlogs);
    let nodes = view.current_members().map(|node| Node {
        node_id: node.id,
        health: node.health.to_string(),
        leads: count(node.leads),
        replicas: count(node.replicas),
    });
    Overview {
        healthy: view.healthy,
        quorum_lost: view.quorum_lost,
        failures_tolerated: count(view.failures_tolerated),
        nodes: nodes.collect(),
        groups: view.groups.iter().map(|of| group(view, of)).collect(),
        archive_backlog: backlogs.clone().map(|backlog| backlog.runs).sum(),
        archive_oldest_age_ms: backlogs.map(|backlog| backlog.oldest_age_ms).max().unwrap_or(0),
        is_archiving,
    }
}

fn group(view: &ClusterView, group: &GroupView) -> Group {
    let replicas = group.holders().into_iter().map(|node| Replica {
        node_id: node,
        role: group.role(node).to_string(),
        lag: group.lag.get(&node).copied(),
        is_far_behind: group.far_behind.contains_key(&node),
    });
    let current_move = view.moves.iter().find(|of| of.group == group.id);
    let split = view.splits.iter().find(|of| of.group == group.id);
    Group {
        group_id: group.id,
        is_meta: group.id == META_GROUP,
        first_slot: group.first_slot,
        end_slot: group.end_slot,
        // 0 means that the group has no leader.
        leader: group.leader.unwrap_or(0),
        term: group.term,
        quorum_lost: group.quorum_lost,
        replicas: replicas.collect(),
        current_move: current_move.map_or_default(|of| of.describe(view)),
        current_split: split.map_or_default(ToString::to_string),
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
