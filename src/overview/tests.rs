//! Tests of the view and the problems, on made-up reports.

use super::*;
use bristlecone_proto::node::{NodeStatus, ShardStatus, StatusReply};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::raft::membership::Config;
use bristlecone_proto::record::{Cluster, Member, Shard, member::State};

use crate::metadata::META_GROUP;

/// Returns the status of a healthy cluster in which node 1 leads the only shard and node 2 leads the meta group.
pub(crate) fn three_nodes() -> ClusterStatusResponse {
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
        shards: vec![Shard { group_id: META_GROUP + 1, end_slot: 1024, replicas: vec![1, 2, 3], ..Shard::default() }],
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
    assert_eq!(quarantined.quarantined_workflows, 3);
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
    assert!(view.quorum_lost);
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
    assert_eq!(problems_of(status), ["under-replicated: the cluster has 2 of the 3 nodes that it needs; add nodes"]);
}
