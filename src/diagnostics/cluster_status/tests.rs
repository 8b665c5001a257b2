//! Tests of the view and the problems, on made-up reports.

mod planned_work;
mod single_node;

use bristlecone_proto::admin::BackupWarning;
use bristlecone_proto::admin::backup_warning::Kind as BackupKind;
use bristlecone_proto::admin::problem::Severity;
use bristlecone_proto::node::peer_status::Link;
use bristlecone_proto::node::{
    NodeFault, NodeStatus, PeerStatus, PeerTlsStatus, RepairStatus, ServedCertificate, ShardStatus,
};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::raft::membership::Config;
use bristlecone_proto::record::{Member, Placement, Restore, Shard, Split, member::State};

use super::example::three_nodes;
use super::splits::SPLIT_SECONDS_MAX;
use super::*;

fn problems_of(status: ClusterStatusResponse) -> Vec<String> {
    ClusterView::new(&status).problems
}

#[test]
fn a_dead_leader_is_one_problem_unless_the_election_fails() {
    let mut status = three_nodes();
    status.nodes.remove(&1);
    assert_eq!(problems_of(status.clone()), ["node 1 (n1) is unreachable"]);
    let view = ClusterView::new(&status);
    assert!(view.under_replicated && view.failures_tolerated == 0);
    assert_eq!(view.findings[0].node_ids, [1]);

    for reply in status.nodes.values_mut() {
        reply.leaderless_groups = vec![2];
    }
    assert_eq!(kinds_of(&status), ["no-leader", "node-unreachable"]);
}

#[test]
fn a_removed_node_that_is_still_a_voter_is_a_problem() {
    let mut status = three_nodes();
    status
        .nodes
        .values_mut()
        .for_each(|reply| reply.groups[1].voters.push(4));
    assert_eq!(problems_of(status), ["shard 2 is still replacing its voter on node 4"]);
}

#[test]
fn a_shard_that_cannot_commit_is_a_problem_and_quarantined_workflows_are_a_warning() {
    let view = |shard: ShardStatus| {
        let mut status = three_nodes();
        status.nodes.get_mut(&1).expect("the leader").shards = vec![ShardStatus { group_id: 2, ..shard }];
        ClusterView::new(&status)
    };
    let stuck = view(ShardStatus {
        problem: "its actor is stuck".into(),
        ..ShardStatus::default()
    });
    assert_eq!(stuck.problems, ["shard 2 cannot commit: its actor is stuck"]);
    let quarantined = view(ShardStatus {
        quarantined_count: 3,
        ..ShardStatus::default()
    });
    assert!(quarantined.healthy);
    assert_eq!(quarantined.quarantined_workflows, 3);
}

#[test]
fn two_dead_nodes_leave_no_quorum() {
    let mut status = three_nodes();
    status.nodes.retain(|node, _| *node == 2);
    let view = ClusterView::new(&status);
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
    assert_eq!((view.nodes[1].health, view.nodes[1].leads), (NodeHealth::NoQuorum, 0));
}

#[test]
fn a_joint_configuration_needs_both_majorities() {
    let mut status = three_nodes();
    assert_eq!(ClusterView::new(&status).failures_tolerated, 1);
    for group in status.nodes.values_mut().flat_map(|node| &mut node.groups) {
        group.joint_configs = vec![Config { voters: vec![1, 2] }, Config { voters: vec![1, 2, 3] }];
    }
    assert_eq!(ClusterView::new(&status).failures_tolerated, 0);
    status.nodes.remove(&2);
    assert!(ClusterView::new(&status).quorum_lost);
}

#[test]
fn reports_diverged_replicas() {
    let mut status = three_nodes();
    for (node, hash) in [(1, 7), (2, 8)] {
        let group = status
            .nodes
            .get_mut(&node)
            .and_then(|node| node.groups.get_mut(1))
            .expect("the shard");
        group.applied_index = 10;
        group.state_hash = hash;
    }
    assert_eq!(problems_of(status), ["shard 2: replicas differ at index 10"]);
}

#[test]
fn reports_shedding_unready_and_stopping_nodes() {
    let mut status = three_nodes();
    add_fault(&mut status, 1, NodeFault::DiskFull);
    change_node(&mut status, 1, |node| node.shedding = "the disk is nearly full".into());
    change_node(&mut status, 2, |node| {
        node.ready = false;
        node.unready_reason = "it is behind".into();
    });
    change_node(&mut status, 3, |node| {
        node.ready = false;
        node.stopping = true;
    });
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
fn the_map_describes_a_shard_without_a_running_replica() {
    let mut status = three_nodes();
    status.shards[0].replicas = vec![2, 3];
    status.shards[0].generation = 7;
    status.nodes.values_mut().for_each(|reply| reply.groups.truncate(1));
    let view = ClusterView::new(&status);
    let shard = &view.groups[1];
    assert_eq!(shard.voters, [2, 3]);
    assert_eq!((shard.generation, shard.quorum_lost), (7, true));
}

#[test]
fn reports_replicas_that_lag_or_need_a_snapshot() {
    let problems = |last_index, purged_index, matched: [u64; 2]| {
        let mut status = three_nodes();
        let leader = status
            .nodes
            .get_mut(&1)
            .and_then(|node| node.groups.get_mut(1))
            .expect("the shard");
        leader.last_index = last_index;
        leader.purged_index = purged_index;
        leader.matched = [2, 3].into_iter().zip(matched).collect();
        problems_of(status)
    };
    assert_eq!(problems(5_000, 0, [5_000, 4_900]), Vec::<String>::new());
    assert_eq!(
        problems(5_000, 0, [5_000, 100]),
        ["shard 2: the replica on node 3 (n3) is 4900 entries behind"]
    );
    assert_eq!(
        problems(50, 30, [20, 50]),
        ["shard 2: the replica on node 2 (n2) is 30 entries behind"]
    );
    // Just after an election.
    assert_eq!(problems(10, 5, [0, 0]), Vec::<String>::new());
}

#[test]
fn a_replica_that_needs_a_snapshot_is_no_redundancy() {
    let view = |purged_index, responding: &[u64]| {
        let mut status = three_nodes();
        for (node, reply) in status.nodes.iter_mut().filter(|(node, _)| **node != 3) {
            reply.groups[1].last_index = 50 - node;
            reply.groups[1].purged_index = purged_index;
        }
        status.nodes.retain(|node, _| responding.contains(node));
        let view = ClusterView::new(&status);
        (view.survives, view.failures_tolerated, view.quorum_lost)
    };
    assert_eq!(view(10, &[1, 2, 3]), ("any one node".into(), 1, false));
    assert_eq!(view(11, &[1, 2, 3]), ("no failure".into(), 0, false));
    // The snapshot restores the quorum, so the remedies for a lost one would do harm.
    assert_eq!(view(11, &[1, 3]), ("no failure".into(), 0, false));
}

#[test]
fn a_node_that_only_responds_is_no_redundancy() {
    type Fault = fn(&mut ClusterStatusResponse);
    let faults: [(&str, usize, Fault); 6] = [
        ("node-slow", 3, |status| {
            add_fault(status, 3, NodeFault::Slow);
        }),
        ("disk-hung", 2, |status| {
            add_fault(status, 3, NodeFault::DiskHung);
            change_node(status, 3, |node| node.disk_hung_ms = 9_000);
        }),
        ("disk-full", 3, |status| {
            add_fault(status, 3, NodeFault::DiskFull);
            change_node(status, 3, |node| node.shedding = "the disk is full".into());
        }),
        ("replica-stalled", 2, |status| {
            status.nodes.get_mut(&1).unwrap().groups[1].stalled_ms = [(3, 9_000)].into();
        }),
        ("link-down", 3, |status| {
            change_node(status, 1, |node| {
                node.peers.entry(3).or_default().set_link(Link::Relayed);
            });
        }),
        ("link-down", 3, |status| {
            change_node(status, 3, |node| {
                node.peers.entry(1).or_default().set_link(Link::CannotDial);
            });
        }),
    ];
    for (kind, live, fault) in faults {
        let mut status = three_nodes();
        fault(&mut status);
        let view = ClusterView::new(&status);
        assert_eq!(
            (view.survives.as_str(), view.groups[1].live_voters.len()),
            ("no failure", live),
            "{kind}"
        );
        assert_eq!(
            kinds_of(&status).iter().filter(|found| *found == kind).count(),
            1,
            "{kind}"
        );
        status.nodes.remove(&2);
        assert_eq!(ClusterView::new(&status).quorum_lost, live == 2, "{kind}");
    }
}

#[test]
fn a_replica_that_has_just_installed_its_snapshot_or_is_the_target_of_a_move_is_not_stalled() {
    let mut status = three_nodes();
    let leader = &mut status.nodes.get_mut(&1).unwrap().groups[1];
    leader.stalled_ms = [(3, 90_000)].into();
    leader.snapshots = [(3, Default::default())].into();
    assert_eq!(kinds_of(&status), ["replica-lag"]);
    assert_eq!(ClusterView::new(&status).failures_tolerated, 0);

    let leader = &mut status.nodes.get_mut(&1).unwrap().groups[1];
    leader.snapshots.clear();
    leader.voters = vec![1, 2];
    leader.learners = vec![3];
    assert_eq!(kinds_of(&status), ["adding-replicas"]);
}

#[test]
fn warns_of_the_days_that_are_left_on_a_large_disk() {
    let mut status = three_nodes();
    change_node(&mut status, 1, |node| {
        node.disk_bytes = 8 << 40;
        node.free_bytes = 2 << 40;
        node.disk_full_in_seconds = Some(9 * 86_400);
    });
    assert!(
        problems(&status)[0]
            .summary
            .ends_with("will be full in 9 days at its present growth")
    );
}

#[test]
fn a_disk_stays_almost_full_while_its_node_sheds_load() {
    let mut status = three_nodes();
    change_node(&mut status, 1, |node| node.disk_bytes = 100 << 30);
    add_fault(&mut status, 1, NodeFault::DiskFull);
    assert_eq!(kinds_of(&status), ["disk-full", "disk-almost-full"]);
}

#[test]
fn a_disk_has_only_its_worst_problem() {
    for (free_gib, days_left, expected) in [
        (60, None, vec![]),
        (30, None, vec!["disk-half-full"]),
        (30, Some(9), vec!["disk-low"]),
        (9, Some(9), vec!["disk-almost-full"]),
    ] {
        let mut status = three_nodes();
        change_node(&mut status, 1, |node| {
            node.disk_bytes = 100 << 30;
            node.data_bytes = 40 << 30;
            node.free_bytes = free_gib << 30;
            node.disk_full_in_seconds = days_left.map(|days: u64| days * 86_400);
        });
        assert_eq!(kinds_of(&status), expected);
        status.backup = None;
        assert!(kinds_of(&status).contains(&"backup-not-scheduled".to_string()));
    }
}

#[test]
fn removing_a_dead_node_leaves_the_cluster_under_replicated() {
    let mut status = three_nodes();
    status.members.retain(|member| member.node_id != 3);
    status.nodes.remove(&3);
    for group in status.nodes.values_mut().flat_map(|node| &mut node.groups) {
        group.voters = vec![1, 2];
    }
    status.members.push(Member {
        node_id: 3,
        state: State::Removed.into(),
        ..Member::default()
    });
    let allowed = ClusterView::judged(
        &status,
        Criteria {
            allow_too_few_nodes: true,
        },
    );
    assert!(allowed.healthy && allowed.under_replicated && allowed.failures_tolerated == 0);
    assert_eq!(
        problems_of(status),
        ["under-replicated: the cluster has 2 of the 3 nodes that it needs; add nodes"]
    );
}

fn change_node(status: &mut ClusterStatusResponse, id: u64, change: impl FnOnce(&mut NodeStatus)) {
    change(
        status
            .nodes
            .get_mut(&id)
            .and_then(|reply| reply.node.as_mut())
            .expect("the node responded"),
    );
}

fn add_fault(status: &mut ClusterStatusResponse, id: u64, fault: NodeFault) {
    change_node(status, id, |node| {
        node.condition.get_or_insert_default().push_faults(fault);
    });
}

fn kinds_of(status: &ClusterStatusResponse) -> Vec<String> {
    problems(status).into_iter().map(|problem| problem.kind).collect()
}

#[test]
fn suggests_removing_a_dead_node_only_after_minutes_and_with_a_quorum() {
    let mut status = three_nodes();
    assert_eq!(problems(&status), []);
    status.nodes.remove(&3);
    assert_eq!(kinds_of(&status), ["node-unreachable"]);
    for (last_seen_ms, is_suggested) in [
        ([Some(2_000), Some(2_000)], false),
        ([Some(400_000), Some(100)], false),
        ([None, None], false),
        ([None, Some(400_000)], true),
    ] {
        for (node, ms) in status
            .nodes
            .values_mut()
            .flat_map(|reply| &mut reply.node)
            .zip(last_seen_ms)
        {
            let seen = PeerStatus {
                last_seen_ms: ms,
                ..PeerStatus::default()
            };
            node.peers = [(3, seen)].into();
        }
        assert_eq!(
            problems(&status)[0].commands == ["bristlecone cluster remove 3"],
            is_suggested,
            "{last_seen_ms:?}"
        );
    }
    status.nodes.remove(&2);
    let found = problems(&status);
    assert_eq!(
        kinds_of(&status),
        ["quorum-lost", "node-unreachable", "node-unreachable"]
    );
    assert!(found[0].severity() == Severity::Critical && found[0].remedy.contains("node 1 (n1) is cut off"));
    assert!(found.iter().all(|problem| problem.commands.is_empty()));
}

#[test]
fn a_fault_of_many_shards_is_a_short_list() {
    let mut status = three_nodes();
    for group_id in 3..=257 {
        status.shards.push(Shard {
            group_id,
            ..status.shards[0].clone()
        });
        for reply in status.nodes.values_mut() {
            reply.groups.push(GroupStatus {
                group_id,
                ..reply.groups[1].clone()
            });
        }
    }
    status.nodes.remove(&3);
    assert_eq!(kinds_of(&status), ["node-unreachable"]);

    status.nodes.remove(&2);
    let found = problems(&status);
    assert_eq!(
        (found.len(), found[0].summary.as_str()),
        (3, "quorum lost: 257 groups have no live majority")
    );
    assert!(found[0].details[0].starts_with("quorum lost: the metadata group has 1 of 3 voters"));
    assert_eq!(found[0].details[8..], ["and 249 more"]);
    assert_eq!(found[0].node_ids, [2, 3]);
    assert_eq!(found[0].group_ids.len(), 257);
}

#[test]
fn problems_that_a_stop_would_not_worsen_leave_the_cluster_healthy() {
    let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
    let mut status = ClusterStatusResponse {
        time: at(100),
        backup_warnings: vec![BackupWarning {
            kind: BackupKind::Overdue.into(),
            text: "overdue".into(),
        }],
        ..three_nodes()
    };
    let restore = Restore {
        point_time: at(0),
        ..Restore::default()
    };
    status.cluster.as_mut().expect("it is set").restore = Some(restore);
    status.members[2].state = State::Draining.into();
    change_node(&mut status, 1, |node| {
        node.free_bytes = 9 << 30;
        node.disk_bytes = 100 << 30;
        node.is_under_memory_pressure = true;
        node.version = "0.2.0".into();
        node.archival_problem = "denied".into();
    });
    change_node(&mut status, 2, |node| {
        node.clock_offset_us = Some(-700_000);
        node.certificate = Some(ServedCertificate {
            path: "api.crt".into(),
            expires: at(60),
            expires_soon: true,
        });
    });
    // Neither value is a problem.
    change_node(&mut status, 3, |node| {
        node.free_bytes = 300 << 30;
        node.disk_bytes = 4_000 << 30;
        node.clock_offset_us = Some(250_000);
    });
    let reply = status.nodes.get_mut(&3).expect("the node responded");
    reply.repair = Some(RepairStatus {
        recent_repairs: 1,
        reason: "a checksum".into(),
        ..RepairStatus::default()
    });
    reply.peer_tls = Some(PeerTlsStatus {
        is_external: true,
        certificate_expires: at(120),
        certificate_expires_soon: true,
        ..PeerTlsStatus::default()
    });
    let view = ClusterView::new(&status);
    assert!(view.healthy && view.findings.iter().all(|finding| !finding.makes_unhealthy));
    let summaries = |severity: Severity| -> Vec<&str> {
        let found = view.findings.iter().filter(|finding| finding.severity() == severity);
        found.map(|finding| finding.summary.as_str()).collect()
    };
    assert_eq!(
        summaries(Severity::Error),
        [
            "overdue",
            "the disk of node 1 (n1) has only 9216 of 102400 MiB free",
            "the certificate of node 2 (n2) in api.crt expired at 1970-01-01T00:01:00Z",
            "the certificate of node 3 (n3) in --peer-cert, or one of its issuers, expires at 1970-01-01T00:02:00Z",
        ]
    );
    let warnings = summaries(Severity::Warning);
    assert!(warnings[0].contains("bristlecone cluster take-over"));
    assert_eq!(
        warnings[1..],
        [
            "node 1 cannot use its --archival-uri: denied",
            "unfinished upgrade: the nodes run different versions (0.1.0, 0.2.0)",
            "node 1 (n1) uses 0 of 0 MiB of memory, and rejects large requests",
            "the clock of node 2 (n2) is 700 ms behind the other nodes",
            "repairs of node 3 (n3) in the last 24 hours: 1; check its disk (a checksum)",
            "node 3 (n3) is drained, so it transfers leadership of its groups",
        ]
    );
}

#[test]
fn suggests_finalizing_once_all_nodes_support_the_level() {
    let mut status = three_nodes();
    for (id, commands) in [(1, 1), (2, 1), (3, 2)] {
        change_node(&mut status, id, |node| node.feature_level_max = 1);
        assert_eq!(problems(&status)[0].commands.len(), commands);
    }
    status.cluster.as_mut().expect("it is set").feature_level = 1;
    assert_eq!(problems(&status), []);
}

#[test]
fn the_overview_has_the_role_and_lag_of_each_replica() {
    let mut status = three_nodes();
    let leader = &mut status.nodes.get_mut(&1).expect("the leader").groups[1];
    leader.last_index = 5_000;
    leader.learners = vec![4];
    leader.matched = [(2, 100), (3, 4_990), (4, 0)].into_iter().collect();
    status.nodes.remove(&3);
    let overview = summarize(&ClusterView::new(&status), &status, false);
    let replicas = overview.groups[1].replicas.iter();
    assert_eq!(
        replicas
            .map(|replica| (replica.role.as_str(), replica.lag, replica.is_far_behind))
            .collect::<Vec<_>>(),
        [
            ("leader", Some(0), false),
            ("follower", Some(4_900), true),
            ("down", Some(10), false),
            ("down", None, false)
        ]
    );
}

/// Returns a cluster whose groups all have `voters`. Node `n` has the locality `labels[n - 1]`, as `REGION/ZONE`.
fn located(labels: &[&str], voters: &[u64]) -> ClusterStatusResponse {
    let mut status = three_nodes();
    let member = status.members[0].clone();
    let mut reply = status.nodes[&1].clone();
    for group in &mut reply.groups {
        group.leader = 1;
        group.voters = voters.to_vec();
    }
    status.members.clear();
    for (node_id, text) in (1..).zip(labels) {
        let pairs = ["region", "zone"]
            .into_iter()
            .zip(text.split('/'))
            .filter(|(_, value)| !value.is_empty());
        let locality = pairs.map(|(key, value)| (key.to_string(), value.to_string())).collect();
        status.members.push(Member {
            node_id,
            name: format!("n{node_id}"),
            locality,
            ..member.clone()
        });
        status.nodes.insert(node_id, reply.clone());
    }
    status
}

fn survives(status: &ClusterStatusResponse) -> String {
    ClusterView::new(status).survives
}

#[test]
fn names_the_largest_failures_that_the_cluster_survives() {
    let cases: [(&[&str], &str); 10] = [
        (&["", "", ""], "any one node"),
        (&["/a", "/b", "/c"], "any one zone"),
        (&["/a", "/a", "/b"], "any one node"),
        (&["/a", "/b", ""], "any one node"),
        (&["x/a", "x/b", "x/c"], "any one zone"),
        (&["x/a", "y/a", "z/a"], "any one region"),
        (&["x/a", "x/b", "y/a"], "any one zone"),
        (&["", "", "", "", ""], "any two nodes"),
        (&["/a", "/a", "/b", "/b", "/c"], "any one zone or any two nodes"),
        (&["x/a", "x/b", "y/a", "y/b", "z/a"], "any one region or any two zones"),
    ];
    for (labels, expected) in cases {
        let voters: Vec<u64> = (1..).take(labels.len()).collect();
        assert_eq!(survives(&located(labels, &voters)), expected, "{labels:?}");
    }
    assert_eq!(survives(&located(&["/a", "/b", "/c"], &[1])), "no failure");
}

#[test]
fn dead_voters_joint_configurations_and_the_meta_group_limit_what_is_survived() {
    let mut status = located(&["/a", "/a", "/b", "/b", "/c"], &[1, 2, 3, 4, 5]);
    status.nodes.remove(&5);
    assert_eq!(survives(&status), "any one node");
    status.nodes.retain(|node, _| *node < 3);
    assert_eq!(survives(&status), "no failure");

    let spread = located(&["/a", "/b", "/c", "/a"], &[1, 2, 3]);
    assert_eq!(survives(&spread), "any one zone");
    let mut joint = spread.clone();
    for reply in joint.nodes.values_mut() {
        reply.groups[1].voters = vec![1, 2, 3, 4];
        reply.groups[1].joint_configs = vec![Config { voters: vec![1, 2, 3] }, Config { voters: vec![1, 2, 4] }];
    }
    assert_eq!(survives(&joint), "any one node");
    let mut meta = spread;
    for reply in meta.nodes.values_mut() {
        reply.groups[0].voters = vec![1, 2, 4];
    }
    assert_eq!(survives(&meta), "any one node");
    assert_eq!(
        problems(&meta)[0].summary,
        "zone a holds 2 of the 3 voters of the metadata group"
    );
}

#[test]
fn warns_about_labels_a_freeze_and_a_preferred_region_that_is_down() {
    assert_eq!(
        problems(&located(&["/a", "/a", "/b"], &[1, 2, 3])),
        [],
        "two zones cannot do better"
    );
    let mixed = located(&["x/a", "x/b", "x/"], &[1, 2, 3]);
    assert_eq!(kinds_of(&mixed), ["labels-missing"]);
    assert_eq!(
        problems(&mixed)[0].summary,
        "no zone label on 1 of 3 members, such as node 3 (n3)"
    );

    let mut status = located(&["x/a", "y/a", "z/a"], &[1, 2, 3]);
    let placement = Placement {
        is_frozen: true,
        preferred_region: "z".into(),
        ..Placement::default()
    };
    status.cluster.as_mut().expect("it is set").placement = Some(placement);
    assert!(ClusterView::new(&status).healthy);
    assert_eq!(kinds_of(&status), ["placement-frozen"]);
    status.nodes.remove(&3);
    assert_eq!(kinds_of(&status)[1..], ["placement-frozen", "preferred-region-down"]);
}

#[test]
fn follows_a_split_before_the_map_has_the_child() {
    let slots = |status: &ClusterStatusResponse| {
        let view = ClusterView::new(status);
        assert_eq!(view.survives, "any one node");
        view.shards()
            .map(|shard| (shard.id, shard.first_slot, shard.end_slot))
            .collect::<Vec<_>>()
    };
    let mut status = three_nodes();
    status.shards[0].current_split = Some(Split {
        child_group_id: 3,
        cut: 512,
    });
    assert_eq!((slots(&status), problems(&status)), (vec![(2, 0, 1024)], Vec::new()));

    // The leader has applied the split, and no node has opened the child.
    let halves = [(2, 0, 512), (3, 512, 1024)];
    let groups = &mut status.nodes.get_mut(&1).expect("the leader").groups;
    groups[1].generation = 1;
    groups[1].end_slot = 512;
    let child = GroupStatus {
        group_id: 3,
        first_slot: 512,
        end_slot: 1024,
        ..groups[1].clone()
    };
    assert_eq!(slots(&status), halves);
    assert_eq!(kinds_of(&status), ["election"]);

    let leader = status.nodes.get_mut(&1).expect("the leader");
    leader.groups.push(child);
    leader.split_seconds.insert(3, SPLIT_SECONDS_MAX);
    assert_eq!(
        problems_of(status.clone()),
        ["shard 2: still splitting off the slots from 512 as shard 3 after 60 s"]
    );

    // The responding node's map may not even have the intent.
    status.shards[0].current_split = None;
    assert_eq!((slots(&status), problems(&status)), (halves.to_vec(), Vec::new()));
}

#[test]
fn judges_the_actual_voters_after_a_change_of_the_replication_factor() {
    let mut status = located(&["", "", "", "", ""], &[1, 2, 3]);
    for (factor, is_healthy) in [(1, true), (3, true), (5, false)] {
        status.cluster.as_mut().expect("it is set").replication_factor = factor;
        let view = ClusterView::new(&status);
        assert_eq!(
            (view.healthy, view.survives.as_str()),
            (is_healthy, "any one node"),
            "{factor}"
        );
    }
    assert_eq!(kinds_of(&status), ["adding-replicas"]);

    status.nodes.get_mut(&1).unwrap().cannot_add_replicas = true;
    assert_eq!(kinds_of(&status), ["under-replicated", "adding-replicas"]);
}

#[test]
fn an_unfinished_or_stalled_takeover_is_unhealthy() {
    for kind in [BackupKind::TakeoverUnfinished, BackupKind::TakeoverStalled] {
        let view = ClusterView::new(&ClusterStatusResponse {
            backup_warnings: vec![BackupWarning {
                kind: kind.into(),
                text: "takeover".into(),
            }],
            ..three_nodes()
        });
        assert!(!view.healthy);
        assert_eq!(view.problems, ["takeover"]);
    }
}
