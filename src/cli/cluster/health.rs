//! `bristlecone cluster health`: derives a list of problems from the cluster status.

use std::collections::BTreeMap;

use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{self, REQUEST_TIMEOUT, Target};
use super::view::{ClusterView, GroupView};
use crate::cli::output::print_line;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let view = ClusterView::new(client::status(&mut args.target.connect(REQUEST_TIMEOUT).await?).await?);
    match args.target.output {
        Output::Json => {
            let ClusterView { healthy, problems, quarantined_workflows, .. } = &view;
            let health =
                json!({ "healthy": healthy, "problems": problems, "quarantined_workflows": quarantined_workflows });
            print_line(format_args!("{health:#}"));
        }
        Output::Table => {
            let verdict = if view.healthy { vec!["healthy".to_string()] } else { view.problems.clone() };
            verdict.into_iter().chain(warning(&view)).for_each(print_line);
        }
    }
    Ok(outcome(&view))
}

/// Returns a warning about conditions that need attention but do not make the cluster unhealthy.
pub(super) fn warning(view: &ClusterView) -> Option<String> {
    let count = view.quarantined_workflows;
    (count > 0).then(|| format!("warning: quarantined workflows: {count} (see `bristlecone cluster quarantined`)"))
}

pub(super) fn outcome(view: &ClusterView) -> Outcome {
    if view.healthy { Outcome::Done } else { Outcome::Unhealthy }
}

/// Describes each condition that makes the cluster unhealthy.
pub(super) fn problems(view: &ClusterView) -> Vec<String> {
    let nodes = view.current_members().filter_map(|node| {
        let label = view.node_label(node.id);
        match node.health.as_str() {
            "ready" => None,
            "shedding" => Some(format!("{label} is shedding load: {}", node.shedding)),
            "starting" => Some(format!("{label} is not ready: {}", node.unready_reason)),
            other => Some(format!("{label} is {other}")),
        }
    });
    let groups = view.groups.iter().flat_map(|group| group_problems(view, group));
    nodes.chain(groups).collect()
}

fn group_problems(view: &ClusterView, group: &GroupView) -> Vec<String> {
    let mut problems = Vec::new();
    let name = format!("{} {}", group.kind, group.id);
    if group.leader.is_none() {
        problems.push(format!("{name} has no leader"));
    }
    if !group.problem.is_empty() {
        problems.push(format!("{name} cannot commit: {}", group.problem));
    }
    for node in &group.quarantined {
        let node = view.node_label(*node);
        problems.push(format!("{name}: {node} lost entries that it had acknowledged; replace it with a new node"));
    }
    for (node, entries) in &group.far_behind {
        problems.push(format!("{name}: the replica on {} is {entries} entries behind", view.node_label(*node)));
    }
    // If no replica responds, only the shard map knows the voters.
    let voters = if group.voters.is_empty() { &group.wanted } else { &group.voters };
    let responding = voters.iter().filter(|voter| group.replicas.contains_key(voter)).count();
    if responding * 2 <= voters.len() {
        problems.push(format!("{name} has no quorum: {responding} of {} voters responded", voters.len()));
    } else if group.kind == "shard" {
        let eligible =
            view.current_members().filter(|node| matches!(node.state.as_str(), "active" | "draining")).count();
        let wanted = eligible.min(usize::try_from(view.replication_factor).unwrap_or(usize::MAX));
        if responding < wanted {
            problems.push(format!("{name} has {responding} of {wanted} replicas"));
        }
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
            shards: Vec::new(),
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
            ["node 1 (n1) is unreachable", "shard 2 has no leader", "shard 2 has 2 of 3 replicas"]
        );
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
        assert!(warning(&quarantined).is_some_and(|warning| warning.contains("quarantined workflows: 3")));
    }

    #[test]
    fn two_dead_nodes_leave_no_quorum() {
        let mut status = three_nodes();
        status.nodes.retain(|node, _| *node == 2);
        let problems = problems_of(status);
        for group in ["meta 1", "shard 2"] {
            assert!(problems.contains(&format!("{group} has no quorum: 1 of 3 voters responded")), "{problems:?}");
        }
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
    fn two_node_cluster_with_a_removed_member_is_healthy() {
        let mut status = three_nodes();
        status.members.retain(|member| member.node_id != 3);
        status.nodes.remove(&3);
        for group in status.nodes.values_mut().flat_map(|node| &mut node.groups) {
            group.voters = vec![1, 2];
        }
        status.members.push(Member { node_id: 3, state: State::Removed.into(), ..Member::default() });
        assert_eq!(problems_of(status), Vec::<String>::new());
    }
}
