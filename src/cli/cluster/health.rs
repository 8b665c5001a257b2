//! `bristlecone cluster health`: what is wrong, if anything.

use std::collections::BTreeMap;

use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{self, ASK_TIME, Target};
use super::view::{ClusterView, GroupView, list};
use crate::cli::say::say;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let view = ClusterView::new(client::status(&mut args.target.connect(ASK_TIME).await?).await?);
    match args.target.output {
        Output::Json => {
            let ClusterView { healthy, problems, quarantined_workflows, .. } = &view;
            let health =
                json!({ "healthy": healthy, "problems": problems, "quarantined_workflows": quarantined_workflows });
            say(format_args!("{health:#}"));
        }
        Output::Table => {
            let verdict = if view.healthy { vec!["healthy".to_string()] } else { view.problems.clone() };
            verdict.into_iter().chain(warning(&view)).for_each(say);
        }
    }
    Ok(outcome(&view))
}

/// What needs an operator's attention although the cluster may be healthy.
pub(super) fn warning(view: &ClusterView) -> Option<String> {
    let count = view.quarantined_workflows;
    (count > 0).then(|| format!("warning: quarantined workflows: {count} (see `bristlecone cluster quarantined`)"))
}

pub(super) fn outcome(view: &ClusterView) -> Outcome {
    if view.healthy { Outcome::Done } else { Outcome::Unhealthy }
}

/// Everything that an operator should know of, in words.
pub(super) fn problems(view: &ClusterView) -> Vec<String> {
    let nodes = view.present().filter_map(|node| match node.health.as_str() {
        "ready" => None,
        "shedding" => Some(format!("node {} sheds load: {}", node.id, node.shedding)),
        "starting" => Some(format!("node {} is not ready: {}", node.id, node.unready_reason)),
        other => Some(format!("node {} is {other}", node.id)),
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
    if !group.quarantined.is_empty() {
        let nodes = list(&group.quarantined);
        problems.push(format!("{name}: node {nodes} lost entries that it had acknowledged; replace it under a new id"));
    }
    for (node, entries) in &group.far_behind {
        problems.push(format!("{name}: the replica on node {node} is {entries} entries behind"));
    }
    let answering = group.voters.iter().filter(|voter| group.replicas.contains_key(voter)).count();
    if group.kind == "shard" {
        let homes = view.present().filter(|node| matches!(node.state.as_str(), "active" | "draining")).count();
        let wanted = homes.min(usize::try_from(view.replication_factor).unwrap_or(usize::MAX));
        if answering < wanted {
            problems.push(format!("{name} has {answering} of {wanted} replicas"));
        }
    } else if answering * 2 <= group.voters.len() {
        problems.push(format!("{name} has no quorum: {answering} of {} voters answer", group.voters.len()));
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

    /// Three nodes; node 1 leads the one shard, node 2 the meta group.
    pub(in super::super) fn three_nodes() -> ClusterStatusResponse {
        let member = |node_id: u64| Member {
            node_id,
            name: format!("n{node_id}"),
            api_address: format!("127.0.0.1:{}", 7133 + node_id * 100),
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
        }
    }

    fn problems_of(status: ClusterStatusResponse) -> Vec<String> {
        ClusterView::new(status).problems
    }

    #[test]
    fn a_dead_leader_is_named() {
        let mut status = three_nodes();
        status.nodes.remove(&1);
        assert_eq!(
            problems_of(status),
            ["node 1 is unreachable", "shard 2 has no leader", "shard 2 has 2 of 3 replicas"]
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
        assert!(problems.contains(&"meta 1 has no quorum: 1 of 3 voters answer".to_string()), "{problems:?}");
    }

    #[test]
    fn replicas_that_differ_are_found() {
        let mut status = three_nodes();
        for (node, hash) in [(1, 7), (2, 8)] {
            let group = status.nodes.get_mut(&node).and_then(|node| node.groups.get_mut(1)).expect("the shard");
            (group.applied_index, group.state_hash) = (10, hash);
        }
        assert_eq!(problems_of(status), ["shard 2: replicas differ at index 10"]);
    }

    #[test]
    fn what_nodes_say_of_themselves_is_passed_on() {
        let mut status = three_nodes();
        let node = |status: &mut ClusterStatusResponse, id| {
            status.nodes.get(&id).and_then(|reply| reply.node.clone()).expect("there")
        };
        let shedding = NodeStatus { shedding: "the disk is nearly full".into(), ..node(&mut status, 1) };
        let starting = NodeStatus { ready: false, unready_reason: "it is behind".into(), ..node(&mut status, 2) };
        let stopping = NodeStatus { ready: false, stopping: true, ..node(&mut status, 3) };
        for (id, changed) in [(1, shedding), (2, starting), (3, stopping)] {
            status.nodes.get_mut(&id).expect("there").node = Some(changed);
        }
        assert_eq!(
            problems_of(status),
            ["node 1 sheds load: the disk is nearly full", "node 2 is not ready: it is behind", "node 3 is stopping"]
        );
    }

    #[test]
    fn a_replica_that_lacks_many_entries_or_needs_a_snapshot_is_named() {
        let problems = |last_index, purged_index, matched: [u64; 2]| {
            let mut status = three_nodes();
            let leader = status.nodes.get_mut(&1).and_then(|node| node.groups.get_mut(1)).expect("the shard");
            (leader.last_index, leader.purged_index) = (last_index, purged_index);
            leader.matched = [2, 3].into_iter().zip(matched).collect();
            problems_of(status)
        };
        assert_eq!(problems(5_000, 0, [5_000, 4_900]), Vec::<String>::new());
        assert_eq!(problems(5_000, 0, [5_000, 100]), ["shard 2: the replica on node 3 is 4900 entries behind"]);
        assert_eq!(problems(50, 30, [20, 50]), ["shard 2: the replica on node 2 is 30 entries behind"]);
        // Just after an election.
        assert_eq!(problems(10, 5, [0, 0]), Vec::<String>::new());
    }

    #[test]
    fn a_removed_member_and_a_small_cluster_are_no_problem() {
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
