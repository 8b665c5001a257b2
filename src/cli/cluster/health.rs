//! `bristlecone cluster health`: derives a list of problems from the cluster status.

use std::collections::BTreeMap;

use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{self, REQUEST_TIMEOUT, Target};
use super::view::{ClusterView, GroupView, NodeView};
use crate::cli::output::print_line;
use crate::metadata::{group_name, voters_wanted};

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    criteria: Criteria,
}

/// The flags that decide what counts as a problem.
#[derive(Debug, Default, Clone, Copy, clap::Args)]
pub(super) struct Criteria {
    /// Accept a cluster that has fewer nodes than its replication factor, if each node has all its replicas.
    #[arg(long, env = "BRISTLECONE_ALLOW_TOO_FEW_NODES")]
    allow_too_few_nodes: bool,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let status = client::status(&mut args.target.connect(REQUEST_TIMEOUT).await?).await?;
    let view = ClusterView::judged(status, args.criteria);
    match args.target.output {
        Output::Json => {
            let health = json!({
                "healthy": view.healthy,
                "problems": view.problems,
                "quorum_lost": view.quorum_lost,
                "under_replicated": view.under_replicated,
                "failures_tolerated": view.failures_tolerated,
                "held": view.held,
                "quarantined_workflows": view.quarantined_workflows,
                "backup_warnings": view.backup_warnings,
                "archival_warnings": view.archival_warnings,
            });
            print_line(format_args!("{health:#}"));
        }
        Output::Table => {
            let verdict = if view.healthy { vec!["healthy".to_string()] } else { view.problems.clone() };
            verdict.into_iter().chain(notes(&view)).for_each(print_line);
        }
    }
    Ok(outcome(&view))
}

/// Returns the lines that follow the verdict: the tolerance for failures, and what else needs attention.
pub(super) fn notes(view: &ClusterView) -> Vec<String> {
    let mut notes = vec![if view.quorum_lost {
        format!(
            "Start the missing nodes with their original data and addresses, or with --join if all addresses have \
             changed. If they are running like that, {} is cut off from them: ask another node. If their disks are \
             lost, see docs/disaster-recovery.md.",
            view.node_label(view.answered_by)
        )
    } else {
        format!("further node failures tolerated: {}", view.failures_tolerated)
    }];
    if let Some(from) = view.restored_from.as_ref().filter(|_| view.held) {
        notes.push(format!(
            "warning: held: the cluster was restored to {}, and runs no workflows until `bristlecone cluster resume`",
            from.time
        ));
    }
    notes.extend(view.archival_warnings.iter().map(|warning| format!("warning: {warning}")));
    for node in view.nodes.iter().filter(|node| node.recent_repairs > 0) {
        let (label, count, reason) = (view.node_label(node.id), node.recent_repairs, &node.repair_reason);
        notes.push(format!("warning: repairs of {label} in the last 24 hours: {count}; check its disk ({reason})"));
    }
    let count = view.quarantined_workflows;
    if count > 0 {
        notes.push(format!("warning: quarantined workflows: {count} (see `bristlecone cluster quarantined`)"));
    }
    notes.extend(view.backup_warnings.iter().map(|warning| format!("warning: {warning}")));
    notes
}

pub(super) fn outcome(view: &ClusterView) -> Outcome {
    match view {
        ClusterView { quorum_lost: true, .. } => Outcome::QuorumLost,
        ClusterView { healthy: false, .. } => Outcome::Unhealthy,
        ClusterView { healthy: true, .. } => Outcome::Done,
    }
}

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

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use bristlecone_proto::admin::ClusterStatusResponse;
    use bristlecone_proto::node::{NodeStatus, ShardStatus, StatusReply};
    use bristlecone_proto::raft::GroupStatus;
    use bristlecone_proto::raft::membership::Config;
    use bristlecone_proto::record::{Cluster, Member, Shard, member::State};

    use crate::metadata::META_GROUP;

    /// Returns the status of a healthy cluster in which node 1 leads the only shard and node 2 leads the meta group.
    pub(in super::super) fn three_nodes() -> ClusterStatusResponse {
        let member = |node_id: u64| Member {
            node_id,
            name: format!("n{node_id}"),
            api_address: format!("127.0.0.1:{}", 7133 + node_id * 100),
            internal_address: format!("127.0.0.1:{}", 7134 + node_id * 100),
            version: "0.1.0".into(),
            state: State::Active.into(),
            ..Member::default()
        };
        let group = |group_id, leader, node: u64| GroupStatus {
            group_id,
            term: 4,
            leader,
            last_index: 10,
            applied_index: 10 - node,
            voters: vec![1, 2, 3],
            end_slot: 1024,
            ..GroupStatus::default()
        };
        let uptime = Some(prost_types::Duration { seconds: 61, nanos: 0 });
        let reply = |node_id| StatusReply {
            node: Some(NodeStatus { node_id, ready: true, uptime, ..NodeStatus::default() }),
            groups: vec![group(META_GROUP, 2, node_id), group(META_GROUP + 1, 1, node_id)],
            ..StatusReply::default()
        };
        ClusterStatusResponse {
            cluster: Some(Cluster { replication_factor: 3, ..Cluster::default() }),
            members: (1..=3).map(member).collect(),
            shards: vec![Shard {
                group_id: META_GROUP + 1,
                end_slot: 1024,
                replicas: vec![1, 2, 3],
                ..Shard::default()
            }],
            nodes: (1..=3).map(|node| (node, reply(node))).collect(),
            answered_by: 1,
            last_seen_ms: [(1, 0), (2, 300), (3, 45_000)].into_iter().collect(),
            ..ClusterStatusResponse::default()
        }
    }

    fn problems_of(status: ClusterStatusResponse) -> Vec<String> {
        ClusterView::new(status).problems
    }

    #[test]
    fn reports_a_dead_leader() {
        let mut status = three_nodes();
        status.nodes.remove(&1);
        assert_eq!(
            problems_of(status),
            [
                "node 1 (n1) is unreachable",
                "under-replicated: the metadata group has 2 of 3 replicas",
                "under-replicated: shard 2 has 2 of 3 replicas",
                "shard 2 has no leader"
            ]
        );
    }

    #[test]
    fn a_removed_node_that_is_still_a_voter_is_a_problem() {
        let mut status = three_nodes();
        status.nodes.values_mut().for_each(|reply| reply.groups[1].voters.push(4));
        assert_eq!(problems_of(status), ["shard 2 is still replacing its voter on node 4"]);
    }

    #[test]
    fn a_shard_that_cannot_commit_is_a_problem_and_quarantined_workflows_are_a_warning() {
        let view = |shard: ShardStatus| {
            let mut status = three_nodes();
            status.nodes.get_mut(&1).expect("the leader").shards = vec![ShardStatus { group_id: 2, ..shard }];
            ClusterView::new(status)
        };
        let stuck = view(ShardStatus { problem: "its actor is stuck".into(), ..ShardStatus::default() });
        assert_eq!(stuck.problems, ["shard 2 cannot commit: its actor is stuck"]);
        let quarantined = view(ShardStatus { quarantined_count: 3, ..ShardStatus::default() });
        assert!(quarantined.healthy);
        assert!(notes(&quarantined).iter().any(|note| note.contains("quarantined workflows: 3")));
    }

    #[test]
    fn two_dead_nodes_leave_no_quorum() {
        let mut status = three_nodes();
        status.nodes.retain(|node, _| *node == 2);
        let view = ClusterView::new(status);
        assert_eq!(
            view.problems,
            [
                "quorum lost: the metadata group has 1 of 3 voters; missing: node 1 (n1), node 3 (n3)",
                "quorum lost: shard 2 has 1 of 3 voters; missing: node 1 (n1), node 3 (n3)",
                "node 1 (n1) is unreachable",
                "node 3 (n3) is unreachable"
            ]
        );
        assert_eq!(outcome(&view), Outcome::QuorumLost);
        assert_eq!((view.nodes[1].health.as_str(), view.nodes[1].leads), ("no-quorum", 0));
    }

    #[test]
    fn a_joint_configuration_needs_both_majorities() {
        let mut status = three_nodes();
        assert_eq!(ClusterView::new(status.clone()).failures_tolerated, 1);
        for group in status.nodes.values_mut().flat_map(|node| &mut node.groups) {
            group.joint_configs = vec![Config { voters: vec![1, 2] }, Config { voters: vec![1, 2, 3] }];
        }
        assert_eq!(ClusterView::new(status.clone()).failures_tolerated, 0);
        status.nodes.remove(&2);
        assert!(ClusterView::new(status).quorum_lost);
    }

    #[test]
    fn reports_diverged_replicas() {
        let mut status = three_nodes();
        for (node, hash) in [(1, 7), (2, 8)] {
            let group = status.nodes.get_mut(&node).and_then(|node| node.groups.get_mut(1)).expect("the shard");
            (group.applied_index, group.state_hash) = (10, hash);
        }
        assert_eq!(problems_of(status), ["shard 2: replicas differ at index 10"]);
    }

    #[test]
    fn reports_shedding_unready_and_stopping_nodes() {
        let mut status = three_nodes();
        let node = |status: &mut ClusterStatusResponse, id| {
            status.nodes.get(&id).and_then(|reply| reply.node.clone()).expect("the node responded")
        };
        let shedding = NodeStatus { shedding: "the disk is nearly full".into(), ..node(&mut status, 1) };
        let starting = NodeStatus { ready: false, unready_reason: "it is behind".into(), ..node(&mut status, 2) };
        let stopping = NodeStatus { ready: false, stopping: true, ..node(&mut status, 3) };
        for (id, changed) in [(1, shedding), (2, starting), (3, stopping)] {
            status.nodes.get_mut(&id).expect("the node responded").node = Some(changed);
        }
        assert_eq!(
            problems_of(status),
            [
                "node 1 (n1) is shedding load: the disk is nearly full",
                "node 2 (n2) is not ready: it is behind",
                "node 3 (n3) is stopping"
            ]
        );
    }

    #[test]
    fn reports_replicas_that_lag_or_need_a_snapshot() {
        let problems = |last_index, purged_index, matched: [u64; 2]| {
            let mut status = three_nodes();
            let leader = status.nodes.get_mut(&1).and_then(|node| node.groups.get_mut(1)).expect("the shard");
            (leader.last_index, leader.purged_index) = (last_index, purged_index);
            leader.matched = [2, 3].into_iter().zip(matched).collect();
            problems_of(status)
        };
        assert_eq!(problems(5_000, 0, [5_000, 4_900]), Vec::<String>::new());
        assert_eq!(problems(5_000, 0, [5_000, 100]), ["shard 2: the replica on node 3 (n3) is 4900 entries behind"]);
        assert_eq!(problems(50, 30, [20, 50]), ["shard 2: the replica on node 2 (n2) is 30 entries behind"]);
        // Just after an election.
        assert_eq!(problems(10, 5, [0, 0]), Vec::<String>::new());
    }

    #[test]
    fn removing_a_dead_node_leaves_the_cluster_under_replicated() {
        let mut status = three_nodes();
        status.members.retain(|member| member.node_id != 3);
        status.nodes.remove(&3);
        for group in status.nodes.values_mut().flat_map(|node| &mut node.groups) {
            group.voters = vec![1, 2];
        }
        status.members.push(Member { node_id: 3, state: State::Removed.into(), ..Member::default() });
        let allowed = ClusterView::judged(status.clone(), Criteria { allow_too_few_nodes: true });
        assert!(allowed.healthy && allowed.under_replicated && allowed.failures_tolerated == 0);
        assert_eq!(
            problems_of(status),
            ["under-replicated: the cluster has 2 of the 3 nodes that it needs; add nodes"]
        );
    }
}
