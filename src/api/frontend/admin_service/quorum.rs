//! Checks that every group keeps a quorum without a node, before that node is permanently removed by `RemoveNode` or
//! `LeaveNode`. A batch job under which a node has crashed makes the same check before it runs again.
//!
//! # Contract
//! A removed node never comes back, so a group that needs it for a quorum is lost even if all disks are intact. Only
//! voters that are replicating count towards the quorum, because a voter that is down now may never come back either.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bristlecone_base::node_health::quorum::{ReplicaState, voter_sets};
use bristlecone_engine::metadata::{META_GROUP, placement};
use bristlecone_proto::node::{NodeFault, NodeStatus};
use bristlecone_proto::raft::GroupStatus;

use super::Admin;

/// The replicas that the members report, and their placement according to the shard map.
#[derive(Debug, Default)]
pub(crate) struct ReplicaReports {
    /// The groups on each node that responded, by node id.
    reports: BTreeMap<u64, Vec<GroupStatus>>,
    /// The nodes that should hold each group, by group id. Includes the meta group.
    placements: BTreeMap<u64, Vec<u64>>,
    /// The status of each node that responded.
    nodes: Vec<NodeStatus>,
}

impl ReplicaReports {
    /// Collects the status of all members.
    pub(crate) async fn collect(admin: &Admin) -> Self {
        let view = admin.meta.view();
        let replies = admin.control.statuses_of(view.present_nodes().collect()).await.by_node;

        let nodes = replies.values().filter_map(|status| status.node.clone()).collect();
        let reports = replies
            .into_iter()
            .map(|(node, status)| (node, status.groups))
            .collect();
        let shards = view
            .shards()
            .map(|shard| (shard.group_id, Vec::from_iter(placement::planned_voters(shard))));
        Self {
            reports,
            nodes,
            placements: shards.chain([(META_GROUP, Vec::new())]).collect(),
        }
    }

    pub(super) fn responds(&self, node: u64) -> bool {
        self.reports.contains_key(&node)
    }

    /// Returns whether a node responds, and its disk does not hang.
    pub(super) fn is_live(&self, node: u64) -> bool {
        self.status(node).is_some_and(|status| !status.has(NodeFault::DiskHung))
    }

    /// Returns the status of a node, if it responded.
    pub(crate) fn status(&self, node: u64) -> Option<&NodeStatus> {
        self.nodes.iter().find(|status| status.node_id == node)
    }

    /// Returns the time since any responding node last heard from `node`.
    pub(super) fn silence(&self, node: u64) -> Duration {
        bristlecone_diagnostics::cluster_status::silence(self.nodes.iter(), node)
    }

    /// Returns the responding nodes other than `node`. A decision to remove `node` relies on them.
    pub(super) fn others(&self, node: u64) -> Vec<u64> {
        self.reports.keys().copied().filter(|other| *other != node).collect()
    }

    /// Returns the ids of the groups that would have no quorum of responding voters without `node`.
    pub(crate) fn groups_needing(&self, node: u64) -> Vec<u64> {
        // The child of a split exists before the shard map lists it, so also check the groups that nodes report. A
        // child that no node has opened yet has the same voters as its parent.
        let reported = self
            .reports
            .values()
            .flatten()
            .filter(|status| !status.voters.is_empty());
        let groups: BTreeSet<u64> = reported
            .map(|status| status.group_id)
            .chain(self.placements.keys().copied())
            .collect();

        let placement = |group: u64| self.placements.get(&group).map_or_default(Vec::as_slice);
        groups
            .into_iter()
            .filter(|group| self.needs(*group, placement(*group), node))
            .collect()
    }

    fn needs(&self, group: u64, placement: &[u64], node: u64) -> bool {
        let reported = self.reports.iter().filter_map(|(reporter, groups)| {
            groups
                .iter()
                .find(|status| status.group_id == group)
                .map(|status| (*reporter, status))
        });
        let replicas: BTreeMap<u64, &GroupStatus> = reported.collect();

        let leaders = replicas.iter().filter(|(reporter, status)| status.leader == **reporter);
        let leader = leaders.map(|(_, status)| *status).max_by_key(|status| status.term);
        if leader.is_none() && replicas.values().all(|status| status.voters.is_empty()) {
            // No replica reports the group's voters, so assume that the group needs the node. The shard map cannot
            // prove otherwise, because it changes before the group's actual membership does.
            return true;
        }

        // The leader's latest membership may be uncommitted, so also check the membership that each voter reports.
        let is_current = |reporter: u64| leader.is_none_or(|leader| leader.voters.contains(&reporter));
        let current = replicas.iter().filter(|(reporter, _)| is_current(**reporter));
        let mut voter_sets: Vec<&[u64]> = current.flat_map(|(_, status)| voter_sets(status)).collect();
        // Also check the planned placement: a node that is up may become a voter at any moment, and without a
        // leader the reports may be stale.
        if leader.is_none() || self.responds(node) {
            voter_sets.push(placement);
        }

        let suspended: BTreeSet<u64> = replicas
            .values()
            .flat_map(|status| &status.suspended)
            .copied()
            .collect();
        let counts = |voter: &&u64| {
            let own = replicas.get(*voter).copied();
            let state = leader
                .or(own)
                .map(|leader| ReplicaState::of(leader, **voter, own, self.status(**voter)));
            **voter != node && state.is_some_and(ReplicaState::is_replicating) && !suspended.contains(*voter)
        };
        let loses_quorum = |voters: &[u64]| voters.iter().filter(counts).count() <= voters.len() / 2;
        voter_sets
            .into_iter()
            .any(|voters| voters.contains(&node) && loses_quorum(voters))
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::node::Condition;
    use bristlecone_proto::raft::membership::Config;

    use super::*;

    const SHARD: u64 = 2;

    /// Builds the reports for one shard. Only the nodes in `up` respond, and `leader` is 0 if there is none.
    fn reports_of(voters: &[u64], up: &[u64], leader: u64) -> ReplicaReports {
        let status = GroupStatus {
            group_id: SHARD,
            leader,
            voters: voters.to_vec(),
            ..GroupStatus::default()
        };
        let report = |node: &u64| {
            (
                *node,
                if voters.contains(node) {
                    vec![status.clone()]
                } else {
                    Vec::new()
                },
            )
        };
        ReplicaReports {
            nodes: Vec::new(),
            reports: up.iter().map(report).collect(),
            placements: [(SHARD, voters.to_vec())].into(),
        }
    }

    fn change(mut replicas: ReplicaReports, change: impl Fn(u64, &mut GroupStatus)) -> ReplicaReports {
        for (node, groups) in &mut replicas.reports {
            for status in groups {
                change(*node, status);
            }
        }
        replicas
    }

    fn is_needed(replicas: &ReplicaReports, node: u64) -> bool {
        replicas.groups_needing(node) == [SHARD]
    }

    #[test]
    fn voter_is_removable_only_if_a_quorum_of_others_responds() {
        assert!(!is_needed(&reports_of(&[1, 2, 3], &[1, 2], 1), 3));
        assert!(!is_needed(&reports_of(&[1, 2, 3], &[1, 2, 3], 1), 1));
        assert!(
            !is_needed(&reports_of(&[1, 2, 3], &[1, 2], 0), 3),
            "an election does not block the removal"
        );
        assert!(is_needed(&reports_of(&[1, 2, 3], &[1, 2], 1), 2));
        assert!(is_needed(&reports_of(&[1, 2, 3], &[1, 4, 5], 0), 2));
        assert!(is_needed(&reports_of(&[1, 2], &[1, 2], 1), 2));
        assert!(is_needed(&reports_of(&[1], &[1, 2], 1), 1));
        assert!(
            !is_needed(&reports_of(&[1, 2, 3], &[1, 4, 5], 0), 4),
            "node 4 is not a voter"
        );
    }

    #[test]
    fn shard_without_responding_replicas_blocks_any_removal() {
        assert!(is_needed(&reports_of(&[1], &[2], 0), 1));
        assert!(is_needed(&reports_of(&[1], &[2], 0), 3));
    }

    #[test]
    fn both_halves_of_a_joint_membership_need_a_quorum() {
        let joint = change(reports_of(&[1, 2, 3], &[1, 3], 1), |_, status| {
            status.joint_configs = vec![Config { voters: vec![1, 2, 3] }, Config { voters: vec![1, 2] }];
        });
        assert!(is_needed(&joint, 2));
    }

    #[test]
    fn a_group_that_the_map_lacks_needs_its_quorum_too() {
        let unmapped = |up: &[u64]| ReplicaReports {
            placements: BTreeMap::new(),
            ..reports_of(&[1, 2, 3], up, 1)
        };
        assert!(is_needed(&unmapped(&[1, 2]), 2));
        assert!(!is_needed(&unmapped(&[1, 2, 3]), 2));
    }

    #[test]
    fn a_suspended_voter_does_not_count() {
        let all_up = || reports_of(&[1, 2, 3], &[1, 2, 3], 1);
        let known_to_leader = change(all_up(), |_, status| status.suspended = vec![2]);
        assert!(is_needed(&known_to_leader, 3) && !is_needed(&known_to_leader, 2));
        let known_to_itself = change(all_up(), |node, status| {
            if node == 2 {
                status.role = "suspended".to_string();
            }
        });
        assert!(is_needed(&known_to_itself, 3));
    }

    #[test]
    fn a_voter_that_takes_no_entries_does_not_count() {
        let all_up = || reports_of(&[1, 2, 3], &[1, 2, 3], 1);
        let hung = vec![NodeStatus {
            node_id: 2,
            condition: Some(Condition {
                faults: vec![NodeFault::DiskHung.into()],
                ..Condition::default()
            }),
            ..NodeStatus::default()
        }];
        assert!(is_needed(
            &ReplicaReports {
                nodes: hung,
                ..all_up()
            },
            3
        ));
        assert!(is_needed(
            &change(all_up(), |_, status| status.stalled_ms = [(2, 9_000)].into()),
            3
        ));
        let needs_snapshot =
            |node, status: &mut GroupStatus| (status.last_index, status.purged_index) = (node % 2 * 9, 5);
        assert!(is_needed(&change(all_up(), needs_snapshot), 3));
    }

    #[test]
    fn learner_is_removable_when_down_but_not_before_promotion() {
        for (up, needed) in [(&[1][..], false), (&[1, 2][..], true)] {
            let growing = ReplicaReports {
                placements: [(SHARD, vec![1, 2])].into(),
                ..reports_of(&[1], up, 1)
            };
            assert_eq!(is_needed(&growing, 2), needed);
        }
    }

    #[test]
    fn the_leader_with_the_highest_term_is_believed() {
        // Only the current leader knows that node 3 takes no entries.
        for current in [1, 2] {
            let two_leaders = change(reports_of(&[1, 2, 3, 4], &[1, 2, 3], current), |node, status| {
                if node == current {
                    status.term = 8;
                    status.stalled_ms = [(3, 9_000)].into();
                } else if node != 3 {
                    status.term = 7;
                    status.leader = node;
                }
            });
            assert!(is_needed(&two_leaders, 4), "node {current} leads");
        }
    }

    #[test]
    fn a_membership_that_only_the_leader_has_does_not_release_a_voter() {
        let uncommitted = change(reports_of(&[1, 2, 3, 4], &[1, 2], 1), |node, status| {
            if node == 1 {
                status.voters = vec![1, 2, 3];
            }
        });
        assert!(is_needed(&uncommitted, 4));
    }

    #[test]
    fn a_suspension_counts_while_there_is_no_leader() {
        let electing = change(reports_of(&[1, 2, 3], &[1, 2], 0), |node, status| {
            if node == 1 {
                status.suspended = vec![2];
            }
        });
        assert!(is_needed(&electing, 3));
    }
}
