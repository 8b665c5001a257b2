//! Combines the nodes' status reports into one view of the cluster, for output as tables or JSON.
//!
//! # Contract
//! JSON fields may be added, but are never renamed or removed.

use std::collections::BTreeMap;
use std::fmt::Display;

use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::node::ShardStatus;
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{Member, Shard};
use comfy_table::Table;
use serde::Serialize;

use super::health::{self, Criteria};
use super::table;
use crate::health::quorum::Redundancy;
use crate::metadata::{META_GROUP, voters_wanted};

/// A replica that lags by more entries is reported as a problem. A busy shard commits about this many per second.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// The cluster status. This is the JSON output of `cluster status`.
#[derive(Debug, Serialize)]
pub(super) struct ClusterView {
    pub(super) cluster_id: String,
    pub(super) name: String,
    pub(super) answered_by: u64,
    pub(super) replication_factor: u32,
    pub(super) healthy: bool,
    pub(super) problems: Vec<String>,
    /// Some group cannot elect a leader or commit.
    pub(super) quorum_lost: bool,
    /// Some group has fewer live voters than the replication factor.
    pub(super) under_replicated: bool,
    /// How many more nodes may fail, whichever they are, before a group loses its quorum. 0 if one has lost it.
    pub(super) failures_tolerated: usize,
    /// Workflows, schedules and standalone activities in quarantine. They do not make the cluster unhealthy.
    pub(super) quarantined_workflows: u64,
    /// The cluster was restored and has not been resumed. That does not make it unhealthy.
    pub(super) held: bool,
    pub(super) restored_from: Option<RestoreView>,
    /// Problems with backups. They do not make the cluster unhealthy.
    pub(super) backup_warnings: Vec<String>,
    /// Problems with archival. They do not make the cluster unhealthy.
    pub(super) archival_warnings: Vec<String>,
    pub(super) nodes: Vec<NodeView>,
    pub(super) groups: Vec<GroupView>,
}

/// The restore point that the cluster was created from.
#[derive(Debug, Serialize)]
pub(super) struct RestoreView {
    pub(super) cluster_id: String,
    pub(super) point: String,
    /// In RFC 3339.
    pub(super) time: String,
    pub(super) clone: bool,
    pub(super) inconsistent: bool,
}

/// One member. The fields that the node reports itself are zero or empty if it is unreachable.
#[derive(Debug, Serialize)]
pub(super) struct NodeView {
    pub(super) id: u64,
    pub(super) name: String,
    /// One of `joining`, `active`, `draining`, `leaving` and `removed`.
    pub(super) state: String,
    /// One of `ready`, `starting`, `unready`, `no-quorum`, `stopping`, `repairing`, `shedding`, `unreachable` and
    /// `wrong-cluster`, or `-` for a removed member.
    pub(super) health: String,
    /// Whether the node reported its status.
    pub(super) responded: bool,
    /// Why the queried node cannot connect to this one. Empty if the node responded, or the reason is unknown.
    pub(super) unreachable_reason: String,
    /// Why the node is not ready. Empty if it is ready or unreachable.
    pub(super) unready_reason: String,
    /// Why the node is shedding load. Empty if it is not.
    pub(super) shedding: String,
    /// The progress of the repair of the node's state store. Empty if there is none.
    pub(super) repair_progress: String,
    /// The cause of the current or latest repair.
    pub(super) repair_reason: String,
    /// The number of repairs that completed in the last 24 hours.
    pub(super) recent_repairs: u32,
    pub(super) api_address: String,
    pub(super) internal_address: String,
    pub(super) version: String,
    /// When the node joined, in Unix seconds.
    pub(super) joined: Option<i64>,
    pub(super) uptime_seconds: Option<i64>,
    /// Time since the queried node last received data from this one. `None` if it has received none since it started.
    pub(super) last_seen_seconds: Option<i64>,
    /// Number of groups that the node leads.
    pub(super) leads: usize,
    pub(super) replicas: usize,
    pub(super) polls: u64,
    pub(super) data_bytes: u64,
    pub(super) free_bytes: u64,
    pub(super) memory_bytes: u64,
}

/// One Raft group, as its leader reports it. Without a leader, the most up-to-date replica's report is used.
#[derive(Debug, Serialize)]
pub(super) struct GroupView {
    pub(super) id: u64,
    /// `meta` or `shard`.
    pub(super) kind: &'static str,
    pub(super) first_slot: u32,
    pub(super) end_slot: u32,
    pub(super) generation: u64,
    pub(super) leader: Option<u64>,
    pub(super) preferred_leader: u64,
    pub(super) term: u64,
    pub(super) voters: Vec<u64>,
    /// The voters that responded and are not quarantined.
    pub(super) live_voters: Vec<u64>,
    /// The other voters.
    pub(super) missing_voters: Vec<u64>,
    pub(super) quorum_lost: bool,
    pub(super) under_replicated: bool,
    /// How many more voters may fail. 0 if the quorum is lost.
    pub(super) failures_tolerated: usize,
    pub(super) learners: Vec<u64>,
    /// The nodes that the shard map assigns replicas to.
    pub(super) wanted: Vec<u64>,
    /// Replicas that lost entries which they had acknowledged.
    pub(super) quarantined: Vec<u64>,
    /// The replicas' rows differ, and no majority of them agrees.
    pub(super) disputed: bool,
    /// Why the leader cannot commit. Empty if it can.
    pub(super) problem: String,
    pub(super) quarantined_workflows: u64,
    /// Last index of the leader's log.
    pub(super) last_index: u64,
    /// The lag in entries of each responding voter that is too far behind to take part in commits soon, by node id.
    pub(super) far_behind: BTreeMap<u64, u64>,
    /// The applied index and state hash of each responding replica, by node id.
    pub(super) replicas: BTreeMap<u64, ReplicaView>,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct ReplicaView {
    pub(super) applied_index: u64,
    pub(super) state_hash: u64,
}

impl ClusterView {
    pub(super) fn new(status: ClusterStatusResponse) -> Self {
        Self::judged(status, Criteria::default())
    }

    /// Creates the view, with the problems that count under `criteria`.
    pub(super) fn judged(status: ClusterStatusResponse, criteria: Criteria) -> Self {
        let groups = groups(&status);
        let nodes = status.members.iter().map(|member| NodeView::new(member, &status, &groups)).collect();
        let cluster = status.cluster.clone().unwrap_or_default();
        let mut view = Self {
            cluster_id: cluster.cluster_id,
            name: cluster.name,
            answered_by: status.answered_by,
            replication_factor: cluster.replication_factor,
            healthy: true,
            problems: Vec::new(),
            quorum_lost: groups.iter().any(|group| group.quorum_lost),
            under_replicated: groups.iter().any(|group| group.under_replicated),
            failures_tolerated: groups.iter().map(|group| group.failures_tolerated).min().unwrap_or(0),
            quarantined_workflows: groups.iter().map(|group| group.quarantined_workflows).sum(),
            held: cluster.restore.as_ref().is_some_and(|restore| restore.resumed.is_none()),
            restored_from: cluster.restore.map(|restore| RestoreView {
                cluster_id: restore.source_cluster_id,
                point: restore.point_id,
                time: restore.point_time.unwrap_or_default().to_string(),
                clone: restore.is_clone,
                inconsistent: restore.is_inconsistent,
            }),
            backup_warnings: status.backup_warnings.clone(),
            archival_warnings: super::archival::warnings(&status),
            nodes,
            groups,
        };
        view.problems = health::problems(&view, criteria);
        view.healthy = view.problems.is_empty();
        view
    }

    /// Returns the members that have not been removed.
    pub(super) fn current_members(&self) -> impl Iterator<Item = &NodeView> {
        self.nodes.iter().filter(|node| node.state != state_name(State::Removed))
    }

    /// Returns how messages refer to a node, such as `node 3 (n3)`.
    pub(super) fn node_label(&self, id: u64) -> String {
        match self.nodes.iter().find(|node| node.id == id && !node.name.is_empty()) {
            Some(node) => format!("node {id} ({})", node.name),
            None => format!("node {id}"),
        }
    }

    pub(super) fn node_table(&self) -> Table {
        let mut rows = table(&[
            "NODE", "NAME", "STATE", "HEALTH", "VERSION", "LEADS", "REPLICAS", "API", "INTERNAL", "DATA", "FREE",
            "MEMORY", "UP", "SEEN",
        ]);
        for node in self.current_members() {
            let responded = node.responded;
            let reported_size = |bytes| if responded { size(bytes) } else { "-".to_string() };
            let seen = match node.last_seen_seconds {
                _ if responded => "now".to_string(),
                Some(seconds) => format!("{} ago", period(seconds)),
                None => "-".to_string(),
            };
            rows.add_row([
                node.id.to_string(),
                node.name.clone(),
                node.state.clone(),
                node.health.clone(),
                if node.version.is_empty() { "-".to_string() } else { node.version.clone() },
                node.leads.to_string(),
                node.replicas.to_string(),
                node.api_address.clone(),
                node.internal_address.clone(),
                reported_size(node.data_bytes),
                reported_size(node.free_bytes),
                reported_size(node.memory_bytes),
                node.uptime_seconds.map_or_else(|| "-".to_string(), period),
                seen,
            ]);
        }
        rows
    }

    pub(super) fn group_table(&self) -> Table {
        let mut rows =
            table(&["GROUP", "KIND", "SLOTS", "LEADER", "TERM", "VOTERS", "LIVE", "SPARE", "LEARNERS", "BEHIND"]);
        for group in &self.groups {
            let slots = match group.kind {
                "meta" => "-".to_string(),
                _ => format!("{}-{}", group.first_slot, group.end_slot.saturating_sub(1)),
            };
            rows.add_row([
                group.id.to_string(),
                group.kind.to_string(),
                slots,
                group.leader.map_or_else(|| "none".to_string(), |leader| leader.to_string()),
                group.term.to_string(),
                list(&group.voters),
                group.live_voters.len().to_string(),
                if group.quorum_lost { "lost".to_string() } else { group.failures_tolerated.to_string() },
                list(&group.learners),
                group.behind().map_or_else(|| "-".to_string(), |entries| entries.to_string()),
            ]);
        }
        rows
    }
}

impl NodeView {
    fn new(member: &Member, status: &ClusterStatusResponse, groups: &[GroupView]) -> Self {
        let id = member.node_id;
        let node = status.nodes.get(&id).and_then(|reply| reply.node.clone());
        let responded = node.is_some();
        let repair = status.nodes.get(&id).and_then(|reply| reply.repair.clone()).unwrap_or_default();
        let failure = status.connection_failures.get(&id).filter(|_| !responded).cloned().unwrap_or_default();
        let has_no_quorum = groups.iter().any(|group| group.id == META_GROUP && group.quorum_lost);
        let health = match &node {
            _ if member.state() == State::Removed => "-",
            None if failure.is_another_cluster => "wrong-cluster",
            None => "unreachable",
            Some(_) if !repair.progress.is_empty() => "repairing",
            Some(node) if node.stopping => "stopping",
            Some(_) if has_no_quorum => "no-quorum",
            Some(node) if !node.ready && node.has_been_ready => "unready",
            Some(node) if !node.ready => "starting",
            Some(node) if !node.shedding.is_empty() => "shedding",
            Some(_) => "ready",
        };
        let replicas = groups.iter().filter(|group| group.voters.contains(&id) || group.learners.contains(&id));
        let replicas = replicas.count();
        let uptime_seconds = node.as_ref().and_then(|node| node.uptime).map(|uptime| uptime.seconds);
        let node = node.unwrap_or_default();
        Self {
            id,
            name: member.name.clone(),
            state: state_name(member.state()).to_string(),
            health: health.to_string(),
            responded,
            unreachable_reason: failure.reason,
            unready_reason: node.unready_reason,
            shedding: node.shedding,
            repair_progress: repair.progress,
            repair_reason: repair.reason,
            recent_repairs: repair.recent_repairs,
            api_address: member.api_address.clone(),
            internal_address: member.internal_address.clone(),
            version: if node.version.is_empty() { member.version.clone() } else { node.version },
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
    /// Returns how many entries the slowest replica is behind the leader. That is unknown if there is no leader or a
    /// voter did not respond.
    fn behind(&self) -> Option<u64> {
        if self.leader.is_none() || !self.voters.iter().all(|voter| self.replicas.contains_key(voter)) {
            return None;
        }
        let slowest = self.replicas.values().map(|replica| replica.applied_index).min()?;
        Some(self.last_index.saturating_sub(slowest))
    }

    fn new(id: u64, shard: Option<&Shard>, status: &ClusterStatusResponse) -> Self {
        let reports: Vec<(u64, &GroupStatus)> = status
            .nodes
            .iter()
            .flat_map(|(node, reply)| reply.groups.iter().map(|group| (*node, group)))
            .filter(|(_, group)| group.group_id == id)
            .collect();
        // A partitioned leader may not know that it was deposed, so the highest term wins.
        let leads = |(node, group): &&(u64, &GroupStatus)| group.leader == *node;
        let leader = reports.iter().filter(leads).max_by_key(|(_, group)| group.term);
        let best = leader.or_else(|| reports.iter().max_by_key(|(_, group)| (group.term, group.applied_index)));
        let best = best.map(|(_, group)| (*group).clone()).unwrap_or_default();
        let redundancy = redundancy(&best, shard, &reports, status);
        // A leader without a quorum leads nothing, even if it has not noticed yet.
        let leader = leader.filter(|_| redundancy.has_quorum());
        let factor = status.cluster.as_ref().map_or(0, |cluster| cluster.replication_factor);
        let led = leader.and_then(|(node, _)| shard_status(status, *node, id));
        let replica = |(node, group): &(u64, &GroupStatus)| {
            (*node, ReplicaView { applied_index: group.applied_index, state_hash: group.state_hash })
        };
        let far_behind = reports.iter().filter(|_| leader.is_some());
        let far_behind = far_behind.filter_map(|(node, own)| Some((*node, large_lag(&best, *node, own)?))).collect();
        Self {
            id,
            far_behind,
            kind: if id == META_GROUP { "meta" } else { "shard" },
            first_slot: shard.map_or(best.first_slot, |shard| shard.first_slot),
            end_slot: shard.map_or(best.end_slot, |shard| shard.end_slot),
            generation: best.generation,
            leader: leader.map(|(node, _)| *node),
            preferred_leader: shard.map_or(0, |shard| shard.preferred_leader),
            term: best.term,
            voters: best.voters,
            quorum_lost: !redundancy.has_quorum(),
            under_replicated: redundancy.live.len() < voters_wanted(id, factor) && !is_development_server(status),
            failures_tolerated: redundancy.failures_tolerated.unwrap_or(0),
            live_voters: redundancy.live,
            missing_voters: redundancy.down,
            learners: best.learners,
            wanted: shard.map(|shard| shard.replicas.clone()).unwrap_or_default(),
            quarantined: best.quarantined,
            disputed: status
                .nodes
                .values()
                .flat_map(|reply| &reply.repair)
                .any(|own| own.disputed_groups.contains(&id)),
            problem: led.map(|led| led.problem.clone()).unwrap_or_default(),
            quarantined_workflows: led.map_or(0, |led| led.quarantined_count),
            last_index: best.last_index,
            replicas: reports.iter().map(replica).collect(),
        }
    }
}

/// Assesses a group from its most reliable report. A voter is live if it reports a replica that is not quarantined.
fn redundancy(
    best: &GroupStatus,
    shard: Option<&Shard>,
    reports: &[(u64, &GroupStatus)],
    status: &ClusterStatusResponse,
) -> Redundancy {
    let is_live = |voter: u64| reports.iter().any(|(node, own)| *node == voter && own.role != "quarantined");
    if !best.voters.is_empty() {
        return Redundancy::of_group(best, is_live);
    }
    // If no replica knows the voters, only the metadata can name them.
    let members = status.members.iter().filter(|member| member.state() != State::Removed);
    let assigned = shard.map_or_else(|| members.map(|member| member.node_id).collect(), |shard| shard.replicas.clone());
    Redundancy::of_voters(&[&assigned], |_| false)
}

/// Returns whether the only member is a development server.
fn is_development_server(status: &ClusterStatusResponse) -> bool {
    let members = status.members.iter().filter(|member| member.state() != State::Removed);
    members.count() == 1 && status.nodes.values().flat_map(|reply| &reply.node).any(|node| node.is_development)
}

/// Returns a voter's lag in entries, if it exceeds `LAG_ENTRIES_MAX` or the voter needs a snapshot.
fn large_lag(leader: &GroupStatus, node: u64, own: &GroupStatus) -> Option<u64> {
    // A new leader does not know its followers' match indexes yet.
    let held = leader.matched.get(&node).copied().unwrap_or(0).max(own.applied_index);
    let lag = leader.last_index.saturating_sub(held);
    let is_follower = node != leader.leader && leader.voters.contains(&node) && !leader.quarantined.contains(&node);
    (is_follower && (lag > LAG_ENTRIES_MAX || held < leader.purged_index)).then_some(lag)
}

/// Returns a node's report on a shard that it leads.
pub(super) fn shard_status(status: &ClusterStatusResponse, node: u64, group_id: u64) -> Option<&ShardStatus> {
    status.nodes.get(&node)?.shards.iter().find(|shard| shard.group_id == group_id)
}

fn groups(status: &ClusterStatusResponse) -> Vec<GroupView> {
    let shards = status.shards.iter().map(|shard| GroupView::new(shard.group_id, Some(shard), status));
    std::iter::once(GroupView::new(META_GROUP, None, status)).chain(shards).collect()
}

pub(super) fn state_name(state: State) -> &'static str {
    match state {
        State::Unspecified => "unknown",
        State::Joining => "joining",
        State::Active => "active",
        State::Draining => "draining",
        State::Leaving => "leaving",
        State::Removed => "removed",
    }
}

/// Joins items with commas, or returns `-` if there are none.
pub(super) fn list<T: Display>(items: &[T]) -> String {
    match items {
        [] => "-".to_string(),
        items => items.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
    }
}

pub(super) fn size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut rest = bytes;
    for unit in UNITS {
        if rest < 10_000 || unit == "TiB" {
            return format!("{rest}{unit}");
        }
        rest /= 1024;
    }
    format!("{bytes}B")
}

fn period(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{seconds}s"),
        120..7_200 => format!("{}m", seconds / 60),
        7_200..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::cluster::health::tests::three_nodes;

    #[test]
    fn renders_a_healthy_cluster() {
        let view = ClusterView::new(three_nodes());
        assert_eq!(view.problems, Vec::<String>::new());
        let nodes = view.node_table();
        assert_eq!(
            row(&nodes, 0),
            "NODE NAME STATE HEALTH VERSION LEADS REPLICAS API INTERNAL DATA FREE MEMORY UP SEEN"
        );
        assert_eq!(row(&nodes, 1), "1 n1 active ready 0.1.0 1 2 127.0.0.1:7233 127.0.0.1:7234 0B 0B 0B 61s now");
        assert_eq!(row(&view.group_table(), 2), "2 shard 0-1023 1 4 1,2,3 3 1 - 3");
    }

    #[test]
    fn renders_unknown_values_of_a_dead_node_as_dashes() {
        let mut status = three_nodes();
        status.nodes.remove(&3);
        let view = ClusterView::new(status);
        let node = row(&view.node_table(), 3);
        assert_eq!(node, "3 n3 active unreachable 0.1.0 0 2 127.0.0.1:7433 127.0.0.1:7434 - - - - 45s ago");
        assert_eq!(row(&view.group_table(), 2), "2 shard 0-1023 1 4 1,2,3 2 0 - -");
    }

    /// Returns one line of a table with single spaces between its cells.
    fn row(table: &Table, index: usize) -> String {
        let text = table.to_string();
        text.lines().nth(index).expect("the row exists").split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn leader_with_the_highest_term_wins() {
        let mut status = three_nodes();
        let group =
            status.nodes.get_mut(&2).and_then(|node| node.groups.get_mut(1)).expect("the shard's replica on node 2");
        (group.leader, group.term) = (2, 9);
        let view = ClusterView::new(status);
        assert_eq!(view.groups.get(1).map(|group| (group.leader, group.term)), Some((Some(2), 9)));
    }

    #[test]
    fn formats_sizes_and_periods() {
        assert_eq!([0, 9_999, 20_480, 5 << 30].map(size), ["0B", "9999B", "20KiB", "5120MiB"]);
        assert_eq!([5, 600, 10_000, 400_000].map(period), ["5s", "10m", "2h", "4d"]);
    }
}
