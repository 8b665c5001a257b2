//! Combines the nodes' status reports into one view of the cluster.
//!
//! `cluster status`, `cluster health` and the console show it. The *shard map*, or just *map*, is the list of shards in
//! the metadata. The map lists a split's child only later. A node *sheds load* while its disk is nearly full.
//!
//! # Contract
//! `docs/reference/stable.txt` lists the stable JSON fields.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_base::node_health::quorum::{Redundancy, ReplicaState, is_far_behind, voter_sets};
use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_engine::metadata::{META_GROUP, locality, node_label, placement, voters_wanted};
use bristlecone_proto::admin::{ClusterStatusResponse, Problem};
use bristlecone_proto::node::ShardStatus;
use bristlecone_proto::node::peer_status::Link;
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{Member, Shard};
use bristlecone_runtime::planted;
use serde::{Serialize, Serializer};
use serde_json::json;

use super::{Criteria, NodeHealth, checks, finding, kinds, single_node, splits, survival, warnings};

/// The cluster status. This is the JSON output of `cluster status`.
#[derive(Debug, Serialize)]
pub struct ClusterView {
    /// The id that the cluster was given when it was created.
    pub cluster_id: String,
    /// The cluster's name.
    pub name: String,
    /// The node that collected the reports.
    pub answered_by: u64,
    /// How many voters each shard should have.
    pub replication_factor: u32,
    /// Whether `problems` is empty. Otherwise, no node may be stopped.
    pub healthy: bool,
    /// The conditions that make the cluster unhealthy, beginning with lost quorums.
    pub problems: Vec<String>,
    /// Those conditions and all others, with their remedies. The most severe come first.
    #[serde(serialize_with = "serialize_findings")]
    pub findings: Vec<Problem>,
    /// Some group cannot elect a leader or commit.
    pub quorum_lost: bool,
    /// Some group has fewer live voters than the replication factor. A cluster that has always had one node does not
    /// count.
    pub under_replicated: bool,
    /// How many more nodes may fail, whichever they are, before a group loses its quorum. 0 if one has lost it.
    pub failures_tolerated: usize,
    /// The largest failures that every group survives now, such as `any one zone` or `no failure`.
    pub survives: String,
    /// How to get redundancy, if the cluster has none by design: it is a single node, or its replication factor is 1.
    pub redundancy_note: Option<String>,
    /// An operator has stopped automatic splits and moves.
    pub frozen: bool,
    /// The region in which leaders and brokers should run. Empty if there is no preference.
    pub preferred_region: String,
    /// Workflows, schedules and standalone activities in quarantine. They do not make the cluster unhealthy.
    pub quarantined_workflows: u64,
    /// The cluster runs no workflows until it is resumed. That does not make it unhealthy.
    pub held: bool,
    /// `None` if the cluster was not restored from a backup.
    pub restored_from: Option<RestoreView>,
    /// Problems with backups. They do not make the cluster unhealthy.
    pub backup_warnings: Vec<String>,
    /// Problems with archival. They do not make the cluster unhealthy.
    pub archival_warnings: Vec<String>,
    /// All members, including removed ones.
    pub nodes: Vec<NodeView>,
    /// The meta group, and then the shards.
    pub groups: Vec<GroupView>,
    /// The moves of replicas that are in progress.
    pub moves: Vec<super::MoveView>,
    /// The splits that are in progress.
    pub splits: Vec<super::SplitView>,
    /// The background jobs of the meta group's leader.
    pub jobs: Vec<super::JobView>,
}

/// The restore point that the cluster was created from.
#[derive(Debug, Serialize)]
pub struct RestoreView {
    /// The cluster that was backed up.
    pub cluster_id: String,
    /// The id of the restore point.
    pub point: String,
    /// In RFC 3339.
    pub time: String,
    /// The cluster was restored as a copy that runs beside the original.
    pub clone: bool,
    /// The shards were restored to different moments.
    pub inconsistent: bool,
}

/// One member. The fields that the node reports itself are zero or empty if it is unreachable.
#[derive(Debug, Serialize)]
pub struct NodeView {
    /// The node id.
    pub id: u64,
    /// The name that the operator chose.
    pub name: String,
    /// The `region` label of its `--locality`. Empty if it has none.
    pub region: String,
    /// The same for `zone`.
    pub zone: String,
    /// The state of its membership.
    #[serde(serialize_with = "serialize_state")]
    pub state: State,
    /// What the node is doing.
    pub health: NodeHealth,
    /// Whether the node reported its status.
    pub responded: bool,
    /// Why the queried node cannot connect to this member. Empty if the member responded, or the reason is unknown.
    pub unreachable_reason: String,
    /// Why the node is not ready. Empty if it is ready or unreachable.
    pub unready_reason: String,
    /// Why the node is shedding load. Empty if it is not.
    pub shedding: String,
    /// For how long a write has been waiting for the node's disk, or 0 if the disk does not hang.
    pub disk_hung_seconds: u64,
    /// The time until the node's disk is full at its present growth. `None` if that is unknown.
    pub disk_full_in_seconds: Option<u64>,
    /// The progress of the repair of the node's state store. Empty if there is none.
    pub repair_progress: String,
    /// The cause of the current or latest repair.
    pub repair_reason: String,
    /// The number of repairs that completed in the last 24 hours.
    pub recent_repairs: u32,
    /// The advertised `host:port` of the gRPC API.
    pub api_address: String,
    /// The advertised `host:port` for other nodes.
    pub internal_address: String,
    /// The running version, or the last known one.
    pub version: String,
    /// When the node joined, in Unix seconds.
    pub joined: Option<i64>,
    /// Time since the node started.
    pub uptime_seconds: Option<i64>,
    /// Time since the queried node last received data from this member. `None` if it has had none since it started.
    pub last_seen_seconds: Option<i64>,
    /// Number of groups that the node leads.
    pub leads: usize,
    /// Number of groups in which the node is a voter or learner.
    pub replicas: usize,
    /// Number of waiting polls.
    pub polls: u64,
    /// The size of the data directory.
    pub data_bytes: u64,
    /// The free space on its file system.
    pub free_bytes: u64,
    /// The resident size of the process.
    pub memory_bytes: u64,
}

/// One Raft group, as its leader reports it. Without a leader, the most up-to-date replica's report is used.
#[derive(Debug, Serialize)]
pub struct GroupView {
    /// The group id.
    pub id: u64,
    /// `meta` or `shard`.
    pub kind: &'static str,
    /// The first slot of the shard.
    pub first_slot: u32,
    /// The slot after its last one.
    pub end_slot: u32,
    /// The generation of its slot range, which rises with each split.
    pub generation: u64,
    /// `None` during an election, or without a quorum.
    pub leader: Option<u64>,
    /// The leader that the shard map names, or 0.
    pub preferred_leader: u64,
    /// The Raft term, or 0 if no replica responded.
    pub term: u64,
    /// The node ids of the voters.
    pub voters: Vec<u64>,
    /// Each set of voters that needs a majority. There are two during a membership change.
    #[serde(skip)]
    pub voter_sets: Vec<Vec<u64>>,
    /// The voters that responded and are neither suspended nor stalled.
    pub live_voters: Vec<u64>,
    /// The voters on which the group can rely after a failure: they accept entries, their nodes are neither nearly full
    /// nor too slow, and all have direct connections to each other.
    #[serde(skip)]
    pub reliable_voters: Vec<u64>,
    /// The voters that are not live.
    pub missing_voters: Vec<u64>,
    /// Too few voters are live to elect a leader or commit.
    pub quorum_lost: bool,
    /// Fewer voters are live than the replication factor.
    pub under_replicated: bool,
    /// How many more voters may fail. 0 if the quorum is lost.
    pub failures_tolerated: usize,
    /// The replicas that do not vote.
    pub learners: Vec<u64>,
    /// The voters that the shard will have after its move.
    pub wanted: Vec<u64>,
    /// Replicas that lost entries which they had acknowledged.
    pub suspended: Vec<u64>,
    /// Replicas that take no entries, although their nodes respond.
    pub stalled: Vec<u64>,
    /// The voters that wait for a snapshot, or are receiving one.
    #[serde(skip)]
    pub copying: Vec<u64>,
    /// The replicas' rows differ, and no majority of them agrees.
    pub disputed: bool,
    /// Why the leader cannot commit. Empty if it can.
    pub problem: String,
    /// Number of the shard's entities that are in quarantine.
    pub quarantined_workflows: u64,
    /// The estimated size of the shard's rows. `None` unless its leader reports it.
    pub data_bytes: Option<u64>,
    /// The share of recent time in which the shard was busy, from 0 to 1. `None` unless its leader reports it.
    pub load: Option<f32>,
    /// Last index of the leader's log.
    pub last_index: u64,
    /// The lag in entries of each responding voter that is too far behind to take part in commits soon, by node id.
    pub far_behind: BTreeMap<u64, u64>,
    /// The number of the leader's entries that each replica is missing, by node id, where that is known.
    pub lag: BTreeMap<u64, u64>,
    /// The applied index and state hash of each responding replica, by node id.
    pub replicas: BTreeMap<u64, ReplicaView>,
}

/// The progress of one replica.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct ReplicaView {
    /// The last entry that the replica has applied.
    pub applied_index: u64,
    /// A hash of the entries up to `applied_index`.
    pub state_hash: u64,
}

impl ClusterView {
    /// Creates the view with the default criteria.
    pub fn new(status: &ClusterStatusResponse) -> Self {
        Self::judged(status, Criteria::default())
    }

    /// Creates the view, with the problems that count under `criteria`.
    pub fn judged(status: &ClusterStatusResponse, criteria: Criteria) -> Self {
        let groups = groups(status);
        let nodes: Vec<_> = status
            .members
            .iter()
            .map(|member| NodeView::new(member, status, &groups))
            .collect();
        let cluster = status.cluster.clone().unwrap_or_default();
        let settings = cluster.placement.unwrap_or_default();
        let held = status.cluster.as_ref().and_then(HoldKind::of).is_some();
        let mut view = Self {
            cluster_id: cluster.cluster_id,
            name: cluster.name,
            answered_by: status.answered_by,
            replication_factor: cluster.replication_factor,
            healthy: true,
            problems: Vec::new(),
            findings: Vec::new(),
            quorum_lost: groups.iter().any(|group| group.quorum_lost),
            under_replicated: groups.iter().any(|group| group.under_replicated),
            failures_tolerated: groups.iter().map(|group| group.failures_tolerated).min().unwrap_or(0),
            survives: survival::survives(&nodes, &groups),
            redundancy_note: None,
            frozen: settings.is_frozen,
            preferred_region: settings.preferred_region,
            quarantined_workflows: groups.iter().map(|group| group.quarantined_workflows).sum(),
            held,
            restored_from: cluster.restore.map(|restore| RestoreView {
                cluster_id: restore.source_cluster_id,
                point: restore.point_id,
                time: restore.point_time.unwrap_or_default().to_string(),
                clone: restore.is_clone,
                inconsistent: restore.is_inconsistent,
            }),
            backup_warnings: status
                .backup_warnings
                .iter()
                .map(|warning| warning.text.clone())
                .collect(),
            archival_warnings: super::archival::warnings(status),
            moves: super::moves::in_progress(status, &groups),
            splits: splits::in_progress(status),
            jobs: super::jobs::all(status, &groups, held),
            nodes,
            groups,
        };
        let mut found = checks::faults(&view, status, criteria);
        found.extend(warnings::warnings(&view, status));
        single_node::adapt_remedies(&view, &mut found);
        view.redundancy_note = single_node::note(&view, status);
        // A node reports the problems of takeovers among those of its backups, so the kind alone decides.
        let faults = found.iter().filter(|finding| finding.problem.makes_unhealthy);
        view.problems = faults.map(|fault| fault.problem.summary.clone()).collect();
        view.healthy = view.problems.is_empty();
        view.findings = finding::combine(found);
        view
    }

    /// Returns the members that have not been removed.
    pub fn current_members(&self) -> impl Iterator<Item = &NodeView> {
        self.nodes.iter().filter(|node| node.state != State::Removed)
    }

    /// Returns the groups other than the meta group.
    pub fn shards(&self) -> impl Iterator<Item = &GroupView> {
        self.groups.iter().filter(|group| group.id != META_GROUP)
    }

    /// Describes the move or split of each shard that has one, by group id.
    pub fn changes(&self) -> BTreeMap<u64, String> {
        let moves = self.moves.iter().map(|current| (current.group, current.describe(self)));
        moves
            .chain(self.splits.iter().map(|current| (current.group, current.to_string())))
            .collect()
    }

    /// Returns how messages refer to a node, such as `node 3 (n3)`.
    pub fn node_label(&self, id: u64) -> String {
        node_label(
            id,
            self.nodes
                .iter()
                .find(|node| node.id == id)
                .map_or("", |node| node.name.as_str()),
        )
    }
}

impl NodeView {
    /// Returns the state of the node's membership, such as `active`.
    pub fn state_name(&self) -> &'static str {
        state_name(self.state)
    }

    /// Returns the node's region and zone, such as `west/a`, or the one of them that it has.
    pub fn location(&self) -> String {
        let separator = if self.region.is_empty() || self.zone.is_empty() {
            ""
        } else {
            "/"
        };
        format!("{}{separator}{}", self.region, self.zone)
    }

    fn new(member: &Member, status: &ClusterStatusResponse, groups: &[GroupView]) -> Self {
        let id = member.node_id;
        let node = status.nodes.get(&id).and_then(|reply| reply.node.clone());
        let responded = node.is_some();
        let repair = status
            .nodes
            .get(&id)
            .and_then(|reply| reply.repair.clone())
            .unwrap_or_default();
        let failure = match status.connection_failures.get(&id) {
            Some(failure) if !responded => failure.clone(),
            _ => Default::default(),
        };

        let has_no_quorum = groups.iter().any(|group| group.id == META_GROUP && group.quorum_lost);
        let replicas = groups
            .iter()
            .filter(|group| group.voters.contains(&id) || group.learners.contains(&id));
        let replicas = replicas.count();
        let uptime_seconds = node.as_ref().and_then(|node| node.uptime).map(|uptime| uptime.seconds);
        let node = node.unwrap_or_default();
        let (region, zone) = locality::zone(member);
        Self {
            id,
            name: member.name.clone(),
            region: region.to_string(),
            zone: zone.to_string(),
            state: member.state(),
            health: NodeHealth::of(member, status, !has_no_quorum),
            responded,
            unreachable_reason: failure.reason,
            unready_reason: node.unready_reason,
            shedding: node.shedding,
            disk_hung_seconds: node.disk_hung_ms / 1_000,
            disk_full_in_seconds: node.disk_full_in_seconds,
            repair_progress: repair.progress,
            repair_reason: repair.reason,
            recent_repairs: repair.recent_repairs,
            api_address: member.api_address.clone(),
            internal_address: member.internal_address.clone(),
            version: if node.version.is_empty() {
                member.version.clone()
            } else {
                node.version
            },
            joined: member.joined.map(|joined| joined.seconds),
            uptime_seconds,
            last_seen_seconds: status.last_seen_ms.get(&id).map(|ms| (ms / 1_000).cast_signed()),
            leads: groups.iter().filter(|group| group.leader == Some(id)).count(),
            replicas,
            polls: node.polls,
            data_bytes: node.data_bytes,
            free_bytes: node.free_bytes,
            memory_bytes: node.memory_bytes,
        }
    }
}

impl GroupView {
    /// Returns how many entries the slowest voter is behind the leader. That is unknown if there is no leader or a
    /// voter did not respond.
    pub fn behind(&self) -> Option<u64> {
        if self.leader.is_none() || !self.voters.iter().all(|voter| self.replicas.contains_key(voter)) {
            return None;
        }
        let slowest = self
            .voters
            .iter()
            .filter_map(|voter| Some(self.replicas.get(voter)?.applied_index))
            .min()?;
        Some(self.last_index.saturating_sub(slowest))
    }

    /// Returns the node ids of the voters and learners.
    pub fn holders(&self) -> BTreeSet<u64> {
        self.live_voters
            .iter()
            .chain(&self.missing_voters)
            .chain(&self.learners)
            .copied()
            .collect()
    }

    /// Returns `leader`, `follower`, `learner`, `suspended`, `stalled` or `down` for a [holder](Self::holders).
    pub fn role(&self, node: u64) -> &'static str {
        if self.suspended.contains(&node) {
            "suspended"
        } else if self.stalled.contains(&node) {
            "stalled"
        } else if !self.replicas.contains_key(&node) && !self.live_voters.contains(&node) {
            "down"
        } else if self.leader == Some(node) {
            "leader"
        } else if self.learners.contains(&node) {
            "learner"
        } else {
            "follower"
        }
    }

    /// Builds the view of group `id`. `mapped` is the group to which the map assigns its slots. That is `id` itself,
    /// except for a split's child that the map does not list yet, where it is the parent.
    fn new(id: u64, mapped: u64, shard: Option<&Shard>, status: &ClusterStatusResponse) -> Self {
        let reports: Vec<(u64, &GroupStatus)> = status
            .nodes
            .iter()
            .flat_map(|(node, reply)| reply.groups.iter().map(|group| (*node, group)))
            .filter(|(_, group)| group.group_id == id)
            .collect();
        // A partitioned leader may not know that it was deposed, so the highest term wins.
        let leads = |(node, group): &&(u64, &GroupStatus)| group.leader == *node;
        let leader = reports.iter().filter(leads).max_by_key(|(_, group)| group.term);
        let best = leader.or_else(|| {
            reports
                .iter()
                .max_by_key(|(_, group)| (group.term, group.applied_index))
        });
        let best = best.map_or_default(|(_, group)| (*group).clone());

        let state = |node| replica_state(&best, node, [id, mapped], status);
        let (voter_sets, redundancy) = redundancy(&best, id != mapped, shard, status, state);
        // Show no leader if the group has no quorum, even if a node has not noticed that and still claims to lead.
        let leader = if redundancy.has_quorum() { leader } else { None };
        let factor = status.cluster.as_ref().map_or(0, |cluster| cluster.replication_factor);
        let led = leader.and_then(|(node, _)| shard_status(status, *node, id));
        let replica = |(node, group): &(u64, &GroupStatus)| {
            (
                *node,
                ReplicaView {
                    applied_index: group.applied_index,
                    state_hash: group.state_hash,
                },
            )
        };

        // Lag is measured against the leader's log, so it is unknown without a leader.
        let mut far_behind = BTreeMap::new();
        let mut lags = BTreeMap::new();
        if leader.is_some() {
            far_behind = reports
                .iter()
                .filter_map(|(node, own)| Some((*node, large_lag(&best, *node, own)?)))
                .collect();
            let own_report = |node: u64| reports.iter().find(|(of, _)| *of == node).map(|(_, own)| *own);
            let replicas = best.voters.iter().chain(&best.learners);
            lags = replicas
                .filter_map(|node| Some((*node, lag(&best, *node, own_report(*node))?)))
                .collect();
        }

        // Without a leader, no voter counts as reliable: whatever prevents the election may outlast the next failure.
        // The exception is the child of a recent split, which has had no time to elect a leader.
        let sound = if leader.is_some() || id != mapped {
            let live = redundancy.live.iter().copied();
            live.filter(|node| state(*node) == ReplicaState::Sound).collect()
        } else {
            Vec::new()
        };
        let sets = Vec::from_iter(voter_sets.iter().map(Vec::as_slice));
        let linked = linked(sound, status);
        let reliable = Redundancy::of_voters(&sets, |node| linked.contains(&node));
        // A shard's learner is the target of a move, which is judged by its progress.
        let lasting_learners = if id == META_GROUP {
            best.learners.as_slice()
        } else {
            &[]
        };
        let holders = best.voters.iter().chain(lasting_learners).copied();
        let stalled = holders.filter(|node| state(*node) == ReplicaState::Stalled).collect();
        let voters = best.voters.iter().copied();
        let copying = voters.filter(|node| state(*node) == ReplicaState::Copying).collect();

        // If no replica describes the shard, the map still does.
        let unreported = if best.voters.is_empty() && id == mapped {
            shard
        } else {
            None
        };
        Self {
            id,
            far_behind,
            lag: lags,
            kind: if id == META_GROUP { "meta" } else { "shard" },
            first_slot: shard.map_or(best.first_slot, |shard| shard.first_slot),
            end_slot: shard.map_or(best.end_slot, |shard| shard.end_slot),
            generation: unreported.map_or(best.generation, |shard| shard.generation),
            leader: leader.map(|(node, _)| *node),
            preferred_leader: shard.map_or(0, |shard| shard.preferred_leader),
            term: best.term,
            voters: unreported.map_or(best.voters, |shard| shard.replicas.clone()),
            voter_sets,
            quorum_lost: !redundancy.has_quorum(),
            under_replicated: redundancy.live.len() < voters_wanted(id, factor)
                && !single_node::has_always_been_alone(status),
            failures_tolerated: reliable.failures_tolerated.unwrap_or(0),
            reliable_voters: reliable.live,
            stalled,
            copying,
            live_voters: redundancy.live,
            missing_voters: redundancy.down,
            learners: best.learners,
            wanted: shard.into_iter().flat_map(placement::planned_voters).collect(),
            suspended: best.suspended,
            disputed: status
                .nodes
                .values()
                .flat_map(|reply| &reply.repair)
                .any(|own| own.disputed_groups.contains(&id)),
            problem: led.map_or_default(|led| led.problem.clone()),
            quarantined_workflows: led.map_or(0, |led| led.quarantined_count),
            data_bytes: led.map(|led| led.data_bytes),
            load: led.map(|led| led.load),
            last_index: best.last_index,
            replicas: reports.iter().map(replica).collect(),
        }
    }
}

/// Judges a node's replica of the first of `groups` that the node reports. `groups` is the group itself and its
/// possible parent. So a replica of the parent counts for a new child, because each node opens the child by itself.
fn replica_state(best: &GroupStatus, node: u64, groups: [u64; 2], status: &ClusterStatusResponse) -> ReplicaState {
    let reply = status.nodes.get(&node);
    let own = groups
        .into_iter()
        .find_map(|group| reply?.groups.iter().find(|own| own.group_id == group));
    ReplicaState::of(best, node, own, reply.and_then(|reply| reply.node.as_ref()))
}

/// Repeatedly drops the node with the most broken links to the other `nodes`, until no broken link is left. A link
/// through a relay counts as broken, because the relay could be the node that fails.
fn linked(mut nodes: Vec<u64>, status: &ClusterStatusResponse) -> Vec<u64> {
    let fails = |from: &u64, to: &u64| {
        let report = status.nodes.get(from).and_then(|reply| reply.node.as_ref());
        report.is_some_and(|report| matches!(report.link_to(*to), Some(Link::CannotDial | Link::Relayed)))
    };
    loop {
        let broken = |node: &u64| {
            nodes
                .iter()
                .filter(|other| fails(node, other) || fails(other, node))
                .count()
        };
        let worst = nodes.iter().copied().filter(|node| broken(node) > 0).max_by_key(broken);
        let Some(worst) = worst else {
            return nodes;
        };
        if planted!(RespondingCountsAsLive) {
            return nodes;
        }
        nodes.retain(|node| *node != worst);
    }
}

/// Assesses a group from its most reliable report, and returns its voter sets too.
fn redundancy(
    best: &GroupStatus,
    is_new_child: bool,
    shard: Option<&Shard>,
    status: &ClusterStatusResponse,
    state: impl Fn(u64) -> ReplicaState,
) -> (Vec<Vec<u64>>, Redundancy) {
    let is_live = |voter: u64| state(voter).is_live();
    if !best.voters.is_empty() {
        let sets = voter_sets(best);
        return (
            sets.iter().map(|set| set.to_vec()).collect(),
            Redundancy::of_voters(&sets, is_live),
        );
    }
    // If no replica knows the voters, only the metadata can name them.
    let members = status.members.iter().filter(|member| member.state() != State::Removed);
    let assigned: Vec<u64> = shard.map_or_else(
        || members.map(|member| member.node_id).collect(),
        |shard| shard.replicas.clone(),
    );
    let redundancy = Redundancy::of_voters(&[&assigned], |voter| is_new_child && is_live(voter));
    (vec![assigned], redundancy)
}

/// Returns whether the only member is a development server.
pub fn is_development_server(status: &ClusterStatusResponse) -> bool {
    let members = status.members.iter().filter(|member| member.state() != State::Removed);
    members.count() == 1
        && status
            .nodes
            .values()
            .flat_map(|reply| &reply.node)
            .any(|node| node.is_development)
}

/// Returns how many of the leader's entries a replica is missing, if the leader or the replica's `own` report tells.
fn lag(leader: &GroupStatus, node: u64, own: Option<&GroupStatus>) -> Option<u64> {
    if node == leader.leader {
        return Some(0);
    }
    // A new leader does not know its followers' match indexes yet, and reports 0. The replica's own applied index is
    // then the only source.
    let matched = leader.matched.get(&node).copied().filter(|index| *index > 0);
    Some(
        leader
            .last_index
            .saturating_sub(matched.max(own.map(|own| own.applied_index))?),
    )
}

/// Returns a voter's lag in entries, if it is far behind.
fn large_lag(leader: &GroupStatus, node: u64, own: &GroupStatus) -> Option<u64> {
    let lag = lag(leader, node, Some(own))?;
    let is_follower = node != leader.leader && leader.voters.contains(&node) && !leader.suspended.contains(&node);
    (is_follower && is_far_behind(leader, leader.last_index - lag)).then_some(lag)
}

/// Returns a node's report on a shard that it leads.
pub fn shard_status(status: &ClusterStatusResponse, node: u64, group_id: u64) -> Option<&ShardStatus> {
    status
        .nodes
        .get(&node)?
        .shards
        .iter()
        .find(|shard| shard.group_id == group_id)
}

fn groups(status: &ClusterStatusResponse) -> Vec<GroupView> {
    let shards = status.shards.iter().flat_map(|mapped| {
        let owners = splits::owners(status, mapped).into_iter();
        owners.map(move |shard| GroupView::new(shard.group_id, mapped.group_id, Some(&shard), status))
    });
    std::iter::once(GroupView::new(META_GROUP, META_GROUP, None, status))
        .chain(shards)
        .collect()
}

fn state_name(state: State) -> &'static str {
    match state {
        State::Unspecified => "unknown",
        State::Joining => "joining",
        State::Active => "active",
        State::Draining => "draining",
        State::Leaving => "leaving",
        State::Removed => "removed",
    }
}

fn serialize_state<S: Serializer>(state: &State, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(state_name(*state))
}

fn serialize_findings<S: Serializer>(findings: &[Problem], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(findings.iter().map(finding_json))
}

/// Returns a problem as the JSON output of commands shows it.
pub fn finding_json(finding: &Problem) -> serde_json::Value {
    json!({
        "severity": kinds::severity_name(finding.severity()),
        "makes_unhealthy": finding.makes_unhealthy,
        "kind": finding.kind,
        "summary": finding.summary,
        "details": finding.details,
        "nodes": finding.node_ids,
        "groups": finding.group_ids,
        "meaning": finding.meaning,
        "remedy": finding.remedy,
        "commands": finding.commands,
    })
}
