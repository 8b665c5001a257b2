//! Finds the problems of a cluster.

use std::collections::BTreeMap;

use super::{ClusterView, Criteria, GroupView, NodeView};
use crate::metadata::{group_name, voters_wanted};

/// Describes each condition that makes the cluster unhealthy, beginning with lost quorums.
pub(super) fn problems(view: &ClusterView, criteria: Criteria) -> Vec<String> {
    let lost = view.groups.iter().filter(|group| group.quorum_lost).map(|group| lost_quorum(view, group));
    let nodes = view.current_members().filter_map(|node| node_problem(view, node));
    let groups = view.groups.iter().flat_map(|group| group_problems(view, group));
    lost.chain(nodes).chain(under_replication(view, criteria)).chain(groups).collect()
}

fn lost_quorum(view: &ClusterView, group: &GroupView) -> String {
    let (live, missing) = (group.live_voters.len(), &group.missing_voters);
    let labels: Vec<String> = missing.iter().map(|node| view.node_label(*node)).collect();
    let name = group_name(group.id);
    format!("quorum lost: {name} has {live} of {} voters; missing: {}", live + missing.len(), labels.join(", "))
}

fn node_problem(view: &ClusterView, node: &NodeView) -> Option<String> {
    let label = view.node_label(node.id);
    match node.health.as_str() {
        // The lost quorum is reported for its groups.
        "ready" | "no-quorum" => None,
        "repairing" => {
            Some(format!("{label} is repairing its state store: {} ({})", node.repair_progress, node.repair_reason))
        }
        "shedding" => Some(format!("{label} is shedding load: {}", node.shedding)),
        "starting" | "unready" => Some(format!("{label} is not ready: {}", node.unready_reason)),
        "wrong-cluster" => Some(format!(
            "{label}: a node of another cluster answers at {} ({})",
            node.internal_address, node.unreachable_reason
        )),
        other if node.unreachable_reason.is_empty() => Some(format!("{label} is {other}")),
        other => Some(format!("{label} is {other} ({})", node.unreachable_reason)),
    }
}

/// Reports too few nodes once for the cluster, and each group that has fewer replicas than those nodes could hold.
fn under_replication(view: &ClusterView, criteria: Criteria) -> Vec<String> {
    let factor = view.replication_factor;
    let nodes = view.current_members().filter(|node| matches!(node.state.as_str(), "active" | "draining")).count();
    let short = || view.groups.iter().filter(|group| group.under_replicated && !group.quorum_lost);
    let mut problems = Vec::new();
    if !criteria.allow_too_few_nodes && short().any(|group| nodes < voters_wanted(group.id, factor)) {
        problems
            .push(format!("under-replicated: the cluster has {nodes} of the {factor} nodes that it needs; add nodes"));
    }
    for group in short() {
        let (live, wanted) = (group.live_voters.len(), voters_wanted(group.id, factor));
        if live < wanted.min(nodes) {
            problems.push(format!("under-replicated: {} has {live} of {wanted} replicas", group_name(group.id)));
        }
    }
    problems
}

fn group_problems(view: &ClusterView, group: &GroupView) -> Vec<String> {
    let mut problems = Vec::new();
    let name = group_name(group.id);
    if group.leader.is_none() && !group.quorum_lost {
        problems.push(format!("{name} has no leader"));
    }
    if !group.problem.is_empty() {
        problems.push(format!("{name} cannot commit: {}", group.problem));
    }
    // The dead voter still counts towards the majority, so the group tolerates one failure less than it seems to.
    if !group.under_replicated && !group.quorum_lost {
        let is_removed = |node: &&u64| view.current_members().all(|member| member.id != **node);
        for node in group.missing_voters.iter().filter(is_removed) {
            problems.push(format!("{name} is still replacing its voter on {}", view.node_label(*node)));
        }
    }
    if group.disputed {
        problems
            .push(format!("{name}: the rows of the replicas differ, and no majority agrees; see docs/self-repair.md"));
    }
    for node in &group.quarantined {
        let node = view.node_label(*node);
        problems.push(format!("{name}: {node} lost entries that it had acknowledged; replace it with a new node"));
    }
    for (node, entries) in &group.far_behind {
        problems.push(format!("{name}: the replica on {} is {entries} entries behind", view.node_label(*node)));
    }
    // Replicas that have applied the same entries must have the same state.
    let mut hashes: BTreeMap<u64, u64> = BTreeMap::new();
    for replica in group.replicas.values() {
        if *hashes.entry(replica.applied_index).or_insert(replica.state_hash) != replica.state_hash {
            problems.push(format!("{name}: replicas differ at index {}", replica.applied_index));
        }
    }
    problems
}
