//! Collects the status reports of all members, and derives the facts that placement needs: which nodes are live or
//! full, and each shard's leader, voters, size and load. The reconciler and the admin service use them.
//!
//! A member is *silent* while the other nodes do not hear from it. Placement counts a member as *live* if it can take a
//! replica now.
//!
//! # Contract
//! A report carries its node's view of the cluster's health, and faults and links are only read from that. Placement
//! needs the views of all members, so that one broken link of the planning node moves no replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bristlecone_base::node_health::quorum::ReplicaState;
use bristlecone_engine::metadata::placement::{Observed, ObservedNode, ObservedShard};
use bristlecone_engine::metadata::{META_GROUP, MetaView};
use bristlecone_proto::node::peer_status::{Link, Reachability};
use bristlecone_proto::node::{NodeFault, NodeStatus, StatusReply};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_runtime::planted;
use bristlecone_runtime::timings::RETURN_GRACE;
use futures::future::BoxFuture;

use super::ClusterControl;
use crate::cluster_status::silence;

/// The status of each member that responded.
#[derive(Debug)]
pub struct Reports {
    /// By node id, without the groups.
    nodes: BTreeMap<u64, StatusReply>,
    /// By group id and node id.
    groups: BTreeMap<(u64, u64), GroupStatus>,
}

impl ClusterControl {
    /// Asks the members that are not presumed down for their status, as [`ClusterControl::status_of`] does.
    pub fn reports(&self) -> BoxFuture<'_, Reports> {
        Box::pin(async move {
            let members = self.router.peers().health().live(self.router.meta().present_nodes());
            Reports::new(self.statuses_of(Vec::from_iter(members)).await.by_node)
        })
    }
}

impl Reports {
    /// Indexes the replies, which are by node id.
    pub fn new(mut nodes: BTreeMap<u64, StatusReply>) -> Self {
        let mut groups = BTreeMap::new();
        for (node, reply) in &mut nodes {
            groups.extend(
                reply
                    .groups
                    .drain(..)
                    .map(|replica| ((replica.group_id, *node), replica)),
            );
        }
        Self { nodes, groups }
    }

    /// Returns the state that these reports show by themselves. The fields that need a history of observations get
    /// neutral values: no shard is stuck, and the membership has been stable for no time.
    pub fn observe(&self, view: &MetaView) -> Observed {
        // A node that is starting or repairing its store responds before it can take a replica. So also require that it
        // has opened the meta group.
        let can_receive = |node: &&NodeStatus| !node.stopping && self.groups.contains_key(&(META_GROUP, node.node_id));
        let hung = self
            .statuses()
            .filter(|node| node.has(NodeFault::DiskHung) && !planted!(RespondingCountsAsLive));
        let hung: BTreeMap<_, _> = hung
            .map(|node| (node.node_id, Duration::from_millis(node.disk_hung_ms)))
            .collect();
        let mut live: BTreeSet<u64> = self.statuses().filter(can_receive).map(|node| node.node_id).collect();
        live.retain(|node| !hung.contains_key(node));
        let absent = view.present_nodes().filter(|node| !live.contains(node));
        let mut silent: BTreeMap<_, _> = absent.map(|node| (node, silence(self.statuses(), node))).collect();
        // Members that have been silent only briefly are expected to return. After a restart of all nodes, the silence
        // counts from that restart.
        let expected = silent
            .iter()
            .filter(|(node, time)| **time < RETURN_GRACE && !hung.contains_key(node));
        let expected = expected.map(|(node, _)| *node).collect();
        silent.extend(hung);
        let resources = |node: &NodeStatus| {
            let NodeStatus {
                node_id,
                cores,
                disk_bytes,
                free_bytes,
                working_bytes,
                is_development,
                ..
            } = *node;
            (
                node_id,
                ObservedNode {
                    cores,
                    disk_bytes,
                    free_bytes,
                    working_bytes,
                    is_development,
                },
            )
        };
        let shards = view
            .shards()
            .filter_map(|shard| Some((shard.group_id, self.shard(shard.group_id)?)));
        let mut shards: BTreeMap<u64, ObservedShard> = shards.collect();
        for shard in shards.values_mut() {
            shard.unreachable.retain(|node| live.contains(node));
        }
        Observed {
            silent,
            live,
            expected,
            full: self
                .statuses()
                .filter(|node| node.has(NodeFault::DiskFull))
                .map(|node| node.node_id)
                .collect(),
            nodes: self.statuses().map(resources).collect(),
            shards,
            stable_for: Duration::ZERO,
            base_idle_for: Duration::ZERO,
        }
    }

    /// Returns the report of the latest leader that any replica knows, if that node responded and still leads.
    pub fn of_leader(&self, group: u64) -> Option<&GroupStatus> {
        let known = self.replicas(group).map(|(_, status)| (status.term, status.leader));
        let (_, leader) = known.filter(|(_, leader)| *leader != 0).max()?;
        self.groups
            .get(&(group, leader))
            .filter(|status| status.leader == leader)
    }

    /// Like [`Reports::of_leader`], but returns `None` during a joint membership.
    pub fn of_settled_leader(&self, group: u64) -> Option<&GroupStatus> {
        self.of_leader(group).filter(|led| led.joint_configs.is_empty())
    }

    /// Returns whether a member has found that a group's replicas differ, and that no majority of them agrees.
    pub fn is_disputed(&self, group: u64) -> bool {
        self.nodes
            .values()
            .flat_map(|reply| &reply.repair)
            .any(|repair| repair.disputed_groups.contains(&group))
    }

    /// Returns the group's leader according to these reports together with `later`, a newer report of one replica. The
    /// report with the highest term wins, preferably one that names a leader. 0 means no leader.
    pub fn leader_after(&self, later: &GroupStatus) -> u64 {
        let known = self.replicas(later.group_id).map(|(_, replica)| replica).chain([later]);
        known
            .max_by_key(|replica| (replica.term, replica.leader != 0))
            .map_or(0, |replica| replica.leader)
    }

    /// Returns whether so many of a group's voters have a nearly full disk that the others do not form a quorum. A
    /// split would then wait forever for a flush, and meanwhile block the moves that could free space on those disks.
    pub fn lacks_room_to_split(&self, group: u64) -> bool {
        let is_full = |voter: &&u64| {
            self.statuses()
                .any(|node| node.node_id == **voter && node.has(NodeFault::DiskFull))
        };
        let voters = self.of_leader(group).map_or_default(|led| led.voters.as_slice());
        !voters.is_empty() && voters.iter().filter(is_full).count() * 2 >= voters.len()
    }

    /// Returns whether a snapshot of any group is being sent by `sender`, or to `receiver`.
    pub fn has_snapshot_from_or_to(&self, sender: u64, receiver: u64) -> bool {
        self.groups.iter().any(|((_, node), replica)| {
            (*node == sender && !replica.snapshots.is_empty()) || replica.snapshots.contains_key(&receiver)
        })
    }

    /// Returns the number of announced leadership transfers to `node`.
    pub fn transfers_to(&self, node: u64) -> usize {
        self.statuses()
            .flat_map(|status| &status.transfer_targets)
            .filter(|target| **target == node)
            .count()
    }

    fn shard(&self, group: u64) -> Option<ObservedShard> {
        let led = self.of_settled_leader(group)?;
        let reply = self.nodes.get(&led.leader)?;
        let status = reply.shards.iter().find(|status| status.group_id == group);
        let peers = reply.node.iter().flat_map(|node| &node.peers);
        let unreachable =
            peers.filter(|(_, peer)| peer.reachability() == Reachability::Silent || peer.link() == Link::CannotDial);
        let stalled = self.replicas(group).filter(|(node, own)| {
            let status = self.nodes.get(node).and_then(|reply| reply.node.as_ref());
            ReplicaState::of(led, *node, Some(own), status) == ReplicaState::Stalled
        });
        let stalled_for = |node| Duration::from_millis(led.stalled_ms.get(&node).copied().unwrap_or(0));
        Some(ObservedShard {
            stalled: stalled.map(|(node, _)| (node, stalled_for(node))).collect(),
            leader: led.leader,
            voters: led.voters.iter().copied().collect(),
            generation: led.generation,
            holders: self.replicas(group).map(|(node, _)| node).collect(),
            suspended: led.suspended.iter().copied().collect(),
            unreachable: unreachable.map(|(node, _)| *node).collect(),
            is_stuck: false,
            cannot_split: self.is_disputed(group) || self.lacks_room_to_split(group),
            data_bytes: status.map_or(0, |status| status.data_bytes),
            oversized_for: Duration::ZERO,
            load: status.map_or(0.0, |status| status.load),
            quieter_half_share: status.map_or(0.0, |status| status.quieter_half_share),
        })
    }

    fn statuses(&self) -> impl Iterator<Item = &NodeStatus> + Clone {
        self.nodes.values().filter_map(|reply| reply.node.as_ref())
    }

    /// Returns the node id and status of each replica of a group.
    fn replicas(&self, group: u64) -> impl Iterator<Item = (u64, &GroupStatus)> {
        self.groups
            .range((group, 0)..=(group, u64::MAX))
            .map(|((_, node), status)| (*node, status))
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::node::Condition;

    use super::*;

    #[test]
    fn only_the_latest_leader_outside_a_joint_membership_reports_the_voters() {
        let leader = |replicas: &[(u64, u64, usize)]| {
            let replies = (1..).zip(replicas).map(|(node, &(leader, term, configs))| {
                let joint_configs = vec![Default::default(); configs];
                let groups = vec![GroupStatus {
                    group_id: 2,
                    leader,
                    term,
                    joint_configs,
                    ..Default::default()
                }];
                (
                    node,
                    StatusReply {
                        groups,
                        ..Default::default()
                    },
                )
            });
            Reports::new(replies.collect()).shard(2).map(|shard| shard.leader)
        };
        assert_eq!(leader(&[(1, 5, 0), (2, 4, 0), (0, 9, 0)]), Some(1));
        assert_eq!(leader(&[(1, 5, 0), (3, 6, 0)]), None, "node 2 follows a later leader");
        assert_eq!(leader(&[(1, 5, 2)]), None);
    }

    #[test]
    fn a_member_is_unreachable_if_the_leader_presumes_it_down_or_cannot_dial_it() {
        let mut node = NodeStatus::default();
        node.peers.entry(2).or_default().set_reachability(Reachability::Silent);
        node.peers.entry(3).or_default().set_link(Link::CannotDial);
        node.peers.entry(4).or_default().set_link(Link::Relayed);
        let reply = StatusReply {
            node: Some(node),
            groups: vec![GroupStatus {
                group_id: 2,
                leader: 1,
                ..Default::default()
            }],
            ..Default::default()
        };
        let shard = Reports::new([(1, reply)].into()).shard(2).unwrap();
        assert_eq!(shard.unreachable, BTreeSet::from([2, 3]));
    }

    #[test]
    fn a_shard_splits_only_if_a_quorum_of_its_voters_has_room() {
        let cannot_split = |full: &[u64]| {
            let replies = (1..=4).map(|node_id| {
                let condition = full.contains(&node_id).then(|| Condition {
                    faults: vec![NodeFault::DiskFull.into()],
                    ..Default::default()
                });
                let node = Some(NodeStatus {
                    node_id,
                    condition,
                    ..Default::default()
                });
                let groups = vec![GroupStatus {
                    group_id: 2,
                    leader: 1,
                    voters: vec![1, 2, 3],
                    ..Default::default()
                }];
                (
                    node_id,
                    StatusReply {
                        node,
                        groups,
                        ..Default::default()
                    },
                )
            });
            Reports::new(replies.collect()).shard(2).map(|shard| shard.cannot_split)
        };
        assert_eq!(cannot_split(&[3, 4]), Some(false));
        assert_eq!(cannot_split(&[2, 3]), Some(true));
    }
}
