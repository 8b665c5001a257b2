//! Finds the conditions that make a cluster unhealthy.

use std::collections::BTreeMap;

use super::kinds::{self, Finding};
use super::{ClusterView, Criteria, GroupView, NodeView};
use crate::metadata::{group_name, voters_wanted};

/// Returns each condition that makes the cluster unhealthy, beginning with lost quorums.
pub(super) fn faults(view: &ClusterView, criteria: Criteria) -> Vec<Finding> {
    let lost = view.groups.iter().filter(|group| group.quorum_lost).map(|group| lost_quorum(view, group));
    let nodes = view.current_members().filter_map(|node| node_fault(view, node));
    let groups = view.groups.iter().flat_map(|group| [leadership_faults(view, group), replica_faults(view, group)]);
    lost.chain(nodes)
        .chain(under_replication(view, criteria))
        .chain(groups.flatten())
        .chain(stuck_moves(view))
        .collect()
}

fn stuck_moves(view: &ClusterView) -> impl Iterator<Item = Finding> {
    view.moves.iter().filter(|current| current.stuck).map(|current| {
        let summary = format!("{}: no progress for {} s in {current}", group_name(current.group), current.idle_seconds);
        kinds::MOVE_STUCK.found(summary).command("doctor")
    })
}

fn lost_quorum(view: &ClusterView, group: &GroupView) -> Finding {
    let (live, missing) = (group.live_voters.len(), &group.missing_voters);
    let labels: Vec<String> = missing.iter().map(|node| view.node_label(*node)).collect();
    let (name, voters) = (group_name(group.id), live + missing.len());
    let summary = format!("quorum lost: {name} has {live} of {voters} voters; missing: {}", labels.join(", "));
    let mut finding = kinds::QUORUM_LOST.found(summary);
    let remedy = &mut finding.problem.remedy;
    *remedy = remedy.replace("the responding node", &view.node_label(view.answered_by));
    finding
}

fn node_fault(view: &ClusterView, node: &NodeView) -> Option<Finding> {
    let label = view.node_label(node.id);
    Some(match node.health.as_str() {
        // The lost quorum is reported for its groups.
        "ready" | "no-quorum" => return None,
        "repairing" => kinds::NODE_REPAIRING
            .found(format!("{label} is repairing its state store: {} ({})", node.repair_progress, node.repair_reason)),
        "shedding" => kinds::DISK_FULL.found(format!("{label} is shedding load: {}", node.shedding)),
        "starting" | "unready" => kinds::NODE_UNREADY.found(format!("{label} is not ready: {}", node.unready_reason)),
        "stopping" => kinds::NODE_STOPPING.found(format!("{label} is stopping")),
        "wrong-cluster" => kinds::WRONG_CLUSTER.found(format!(
            "{label}: a node of another cluster answers at {} ({})",
            node.internal_address, node.unreachable_reason
        )),
        other => {
            let reason = &node.unreachable_reason;
            let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
            let finding = kinds::NODE_UNREACHABLE.found(format!("{label} is {other}{reason}"));
            // A removal cannot restore a quorum, so do not suggest one.
            if view.quorum_lost { finding } else { finding.command(format_args!("cluster remove {}", node.id)) }
        }
    })
}

/// Reports too few nodes once for the cluster, and each group that has fewer replicas than those nodes could hold.
fn under_replication(view: &ClusterView, criteria: Criteria) -> Vec<Finding> {
    let factor = view.replication_factor;
    let nodes = view.current_members().filter(|node| matches!(node.state.as_str(), "active" | "draining")).count();
    let short = || view.groups.iter().filter(|group| group.under_replicated && !group.quorum_lost);
    let mut found = Vec::new();
    if !criteria.allow_too_few_nodes && short().any(|group| nodes < voters_wanted(group.id, factor)) {
        let summary =
            format!("under-replicated: the cluster has {nodes} of the {factor} nodes that it needs; add nodes");
        found.push(kinds::TOO_FEW_NODES.found(summary));
    }
    for group in short() {
        let (live, wanted) = (group.live_voters.len(), voters_wanted(group.id, factor));
        if live < wanted.min(voters_wanted(group.id, u32::try_from(nodes).unwrap_or(factor))) {
            let summary = format!("under-replicated: {} has {live} of {wanted} replicas", group_name(group.id));
            found.push(kinds::UNDER_REPLICATED.found(summary));
        }
    }
    found
}

fn leadership_faults(view: &ClusterView, group: &GroupView) -> Vec<Finding> {
    let (name, mut found) = (group_name(group.id), Vec::new());
    match group.leader {
        None if !group.quorum_lost => found.push(kinds::NO_LEADER.found(format!("{name} has no leader"))),
        Some(leader) if !group.problem.is_empty() => {
            let finding = kinds::CANNOT_COMMIT.found(format!("{name} cannot commit: {}", group.problem));
            found.push(finding.command(format_args!("cluster drain {leader}")));
        }
        _ => {}
    }
    // The dead voter still counts towards the majority, so the group tolerates one failure less than it seems to.
    if !group.under_replicated && !group.quorum_lost {
        let is_removed = |node: &&u64| view.current_members().all(|member| member.id != **node);
        for node in group.missing_voters.iter().filter(is_removed) {
            let summary = format!("{name} is still replacing its voter on {}", view.node_label(*node));
            found.push(kinds::REPLACING_VOTER.found(summary));
        }
    }
    found
}

fn replica_faults(view: &ClusterView, group: &GroupView) -> Vec<Finding> {
    let (name, mut found) = (group_name(group.id), Vec::new());
    let differ = |summary| kinds::REPLICAS_DIFFER.found(summary).command("cluster check");
    if group.disputed {
        found.push(differ(format!(
            "{name}: the rows of the replicas differ, and no majority agrees; see docs/self-repair.md"
        )));
    }
    for node in &group.quarantined {
        let label = view.node_label(*node);
        let summary = format!("{name}: {label} lost entries that it had acknowledged; replace it with a new node");
        found.push(kinds::REPLICA_QUARANTINED.found(summary).command(format_args!("cluster remove {node}")));
    }
    for (node, entries) in &group.far_behind {
        let summary = format!("{name}: the replica on {} is {entries} entries behind", view.node_label(*node));
        found.push(kinds::REPLICA_LAG.found(summary).command("doctor"));
    }
    // Replicas that have applied the same entries must have the same state.
    let mut hashes: BTreeMap<u64, u64> = BTreeMap::new();
    for replica in group.replicas.values() {
        if *hashes.entry(replica.applied_index).or_insert(replica.state_hash) != replica.state_hash {
            found.push(differ(format!("{name}: replicas differ at index {}", replica.applied_index)));
        }
    }
    found
}
