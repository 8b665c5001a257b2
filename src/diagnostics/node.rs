//! Builds this node's status report, and fetches the reports of other members.
//!
//! A node is *stalled* while its timers or syncs are late, and those of its peers are not.
//!
//! The admin service, the peer service and the reconciler all use [`ClusterControl`] for this. It also transfers the
//! leadership of a local group, because the status must list each transfer for as long as it is in progress.

mod comparison;
mod erasure;
mod reports;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_archive::locations::ArchiveLocations;
use bristlecone_base::live_charts::Statistics;
use bristlecone_base::members::{Responses, ask_members};
use bristlecone_base::memory::Budget;
use bristlecone_base::node_health::clocks::gap;
use bristlecone_base::node_health::{Clocks, DelayMeter, Disk, Health, Link, LinkFault, MemberHealth, Reachability};
use bristlecone_base::tls::ServerTls;
use bristlecone_engine::matching::Queues;
use bristlecone_engine::metadata::{META_GROUP, MetaView};
use bristlecone_engine::routing::errors::{reason_of, unavailable};
use bristlecone_engine::routing::{Result, Router};
use bristlecone_engine::shard::{Quotas, Shard};
use bristlecone_proto::FeatureLevels;
use bristlecone_proto::admin::ConnectionFailure;
use bristlecone_proto::node::{
    GroupClock, MoveStatus, NodeFault, NodeStatus, PeerStatus, StatusReply, StatusRequest, StopPhase, peer_status,
    request, response,
};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::reply;
use bristlecone_proto::time::{UnixNanos, duration};
use bristlecone_raft::{Group, Groups};
use bristlecone_runtime::millis;
use bristlecone_runtime::timings::SETTLING_TIME;
use bristlecone_transport::Peers;
use futures::future::BoxFuture;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use prost_types::Timestamp;
use tokio::time::Instant;

pub use comparison::Comparison;
pub use reports::Reports;

/// How long a leadership transfer waits for the shard to commit its last batch.
const LAST_BATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Replaces [`LAST_BATCH_TIMEOUT`] on a stalled node, whose shards serve no requests until they are transferred.
const STALLED_BATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The identity and addresses of this node.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    /// The id that the cluster assigned to this node.
    pub node_id: u64,
    /// The number of this start of the node.
    pub incarnation: u64,
    /// The latest earlier incarnation that ended without a graceful shutdown, or 0 if none did.
    pub crashed_incarnation: u64,
    /// The name that the operator chose.
    pub name: String,
    /// The version of the running binary.
    pub version: String,
    /// The feature levels of the process and of its data directory.
    pub levels: Arc<dyn LocalLevels>,
    /// The advertised `host:port` of the gRPC API.
    pub api_address: String,
    /// The advertised `host:port` for other nodes.
    pub internal_address: String,
    /// Whether the node is a development server, which is meant to run alone.
    pub is_development: bool,
    /// The CPU cores that the node may use.
    pub cores: u32,
    /// When the node started.
    pub started: Instant,
}

/// The feature levels of this process and of its data directory.
pub trait LocalLevels: Debug + Send + Sync + 'static {
    /// Returns the levels that this process supports.
    fn supported(&self) -> FeatureLevels;

    /// Returns the level that a binary must support to use the data directory.
    fn locked(&self) -> u32;

    /// Durably raises [`LocalLevels::locked`] to at least `level`.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if this process does not support the level, or `UNAVAILABLE` if the write fails.
    fn lock(&self, level: u32) -> BoxFuture<'_, Result<()>>;
}

/// The sources of the measurements in this node's status.
#[derive(Debug, Clone)]
pub struct Sensors {
    /// The usage of the data directory's disk.
    pub disk: Arc<Disk>,
    /// The offset from the other nodes' clocks.
    pub clocks: Arc<Clocks>,
    /// The waits for the CPU and the disk.
    pub delays: Arc<DelayMeter>,
    /// The memory budget, or `None` if its limit does not apply to the size of the process.
    pub memory: Option<Arc<Budget>>,
    /// The certificates of the API port, if it has TLS.
    pub tls: Option<ServerTls>,
    /// The usage of each namespace.
    pub quotas: Arc<Quotas>,
    /// The recent activity.
    pub statistics: Arc<Statistics>,
}

/// Inspects and controls this node and its peers, for the admin service and the node's background tasks.
#[derive(Debug)]
pub struct ClusterControl {
    info: NodeInfo,
    router: Router,
    groups: Groups,
    queues: Queues,
    health: Arc<Health>,
    sensors: Sensors,
    archives: Arc<ArchiveLocations>,
    moves: Mutex<Vec<MoveStatus>>,
    /// Since when placement has been unable to give a shard the voter that it needs.
    blocked_since: Mutex<Option<Instant>>,
    /// When a status first showed each split in progress, by the group id of the child.
    splits_seen: Mutex<BTreeMap<u64, Instant>>,
    /// The stored rows of a backup's unfinished base, and since when there have been that many.
    base_seen: Mutex<Option<(u64, Instant)>>,
    /// The target of each [`AnnouncedTransfer`].
    transfer_targets: Mutex<Vec<u64>>,
    erasures: erasure::Erasures,
}

/// Shows a leadership transfer in this node's status until it is dropped, so that a drain of its target waits for it.
#[derive(Debug)]
pub struct AnnouncedTransfer<'a> {
    control: &'a ClusterControl,
    to: u64,
}

impl Drop for AnnouncedTransfer<'_> {
    fn drop(&mut self) {
        let mut targets = self.control.transfer_targets.lock();
        if let Some(index) = targets.iter().position(|target| *target == self.to) {
            targets.swap_remove(index);
        }
    }
}

impl ClusterControl {
    /// Creates the control interface of the node that `info` describes.
    pub fn new(
        info: NodeInfo,
        router: Router,
        groups: Groups,
        queues: Queues,
        health: Arc<Health>,
        sensors: Sensors,
        archives: Arc<ArchiveLocations>,
    ) -> Self {
        Self {
            info,
            router,
            groups,
            queues,
            health,
            sensors,
            archives,
            moves: Mutex::default(),
            blocked_since: Mutex::default(),
            splits_seen: Mutex::default(),
            base_seen: Mutex::default(),
            transfer_targets: Mutex::default(),
            erasures: erasure::Erasures::default(),
        }
    }

    /// Sets the moves that this node's status reports.
    pub fn set_moves(&self, moves: Vec<MoveStatus>) {
        *self.moves.lock() = moves;
    }

    /// Records whether a shard needs another voter, and placement has found no node for it.
    pub fn set_placement_blocked(&self, is_blocked: bool) {
        let mut since = self.blocked_since.lock();
        *since = is_blocked.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Returns the identity and addresses of this node.
    pub fn node(&self) -> &NodeInfo {
        &self.info
    }

    /// Returns the places to which the cluster may archive.
    pub fn archives(&self) -> &Arc<ArchiveLocations> {
        &self.archives
    }

    /// Returns the status of any member, or `None` if it does not respond in time; see [`Peers::ask_report`].
    pub async fn status_of(&self, node_id: u64) -> Option<StatusReply> {
        self.ask_status(node_id, StatusRequest::default()).await.ok()
    }

    /// Like [`ClusterControl::status_of`], for several members at once.
    pub fn statuses_of(&self, nodes: Vec<u64>) -> BoxFuture<'_, Responses<StatusReply>> {
        ask_members(nodes, |node| self.ask_status(node, StatusRequest::default()))
    }

    /// Like [`ClusterControl::status_of`], with the additions that `request` asks for.
    ///
    /// # Errors
    /// Why the member did not respond.
    pub async fn ask_status(&self, node_id: u64, request: StatusRequest) -> std::result::Result<StatusReply, String> {
        if node_id == self.info.node_id {
            return Ok(self.serve_status(request));
        }
        let request = request::Kind::Status(request);
        let Some(response) = self.router.peers().ask_report(node_id, request).await else {
            return Err("it is presumed down".to_string());
        };
        match response {
            Ok(Some(response::Kind::Status(status))) => Ok(status),
            other => Err(reason_of(other)),
        }
    }

    /// Returns the time since data last arrived from a member, or `None` if none has. It is zero for this node.
    pub fn last_seen(&self, node_id: u64) -> Option<Duration> {
        if node_id == self.info.node_id {
            return Some(Duration::ZERO);
        }
        self.router.peers().last_heard(node_id).map(|at| at.elapsed())
    }

    /// Returns why this node cannot connect to a member, or `None` if its latest attempt succeeded.
    pub fn connection_failure(&self, node_id: u64) -> Option<ConnectionFailure> {
        self.router.peers().connection_failure(node_id)
    }

    /// Returns the status of this node, with the additions that `request` asks for.
    pub fn serve_status(&self, request: StatusRequest) -> StatusReply {
        let samples = request
            .samples_from
            .map(|cursor| self.sensors.statistics.samples_from(cursor));
        StatusReply {
            samples,
            ..self.local_status()
        }
    }

    /// Returns the usage of each namespace.
    pub fn quotas(&self) -> &Quotas {
        &self.sensors.quotas
    }

    /// Returns the status of this node and its replicas.
    pub fn local_status(&self) -> StatusReply {
        let info = &self.info;
        let Sensors {
            disk,
            clocks,
            delays,
            memory,
            tls,
            ..
        } = &self.sensors;
        let (data_bytes, free_bytes) = disk.usage();
        let unready_reason = self.health.unready_reason();
        let view = self.router.meta();
        let health = self.router.peers().health();
        let own = health.own();
        let peers = view.present_nodes().filter(|node| *node != info.node_id);
        let peers = peers.map(|node| (node, status_of_peer(node, health.member(node), self.router.peers())));
        let delays = delays.delays();
        let stored = self
            .quotas()
            .stored_bytes(|group_id| self.groups.group(group_id).is_some());
        let row_bytes = stored.values().sum::<i64>().max(0).cast_unsigned();

        let node = NodeStatus {
            node_id: info.node_id,
            incarnation: info.incarnation,
            crashed_incarnation: info.crashed_incarnation,
            name: info.name.clone(),
            version: info.version.clone(),
            feature_level_min: info.levels.supported().min,
            feature_level_max: info.levels.supported().max,
            feature_level_locked: info.levels.locked(),
            uptime: Some(duration(
                i64::try_from(info.started.elapsed().as_nanos()).unwrap_or(i64::MAX),
            )),
            data_bytes,
            free_bytes,
            memory_bytes: bristlecone_base::platform::resident_bytes(),
            ready: unready_reason.is_none(),
            unready_reason: unready_reason.unwrap_or_default(),
            has_been_ready: self.health.has_been_ready(),
            is_development: info.is_development,
            stopping: self.health.is_stopping(),
            shedding: if own.has(NodeFault::DiskFull) {
                disk.shortage()
            } else {
                String::new()
            },
            polls: self.queues.polls().len() as u64,
            api_address: info.api_address.clone(),
            internal_address: info.internal_address.clone(),
            archival_problem: self.archives.problem(),
            archive_storage_problem: self.archives.storage_problem(),
            disk_bytes: disk.size(),
            memory_limit_bytes: memory.as_ref().map_or(0, |memory| memory.plan.limit as u64),
            is_under_memory_pressure: memory.as_ref().is_some_and(|memory| memory.is_under_pressure()),
            // The offset says how far the peers are ahead in nanoseconds. The status says how far this node is ahead,
            // in microseconds.
            clock_offset_us: clocks.median_offset().map(|ahead| ahead / -1_000),
            client_ca_expires: tls.as_ref().and_then(ServerTls::client_ca_expiry).map(at_second),
            client_certificate_expires: tls
                .as_ref()
                .and_then(ServerTls::client_certificate_expiry)
                .map(at_second),
            audit_failure: self.health.audit_failure(),
            certificate: tls.as_ref().and_then(ServerTls::served_certificate),
            condition: own.condition.clone(),
            peers: peers.collect(),
            file_problems: Some(self.health.file_problems()),
            cores: info.cores,
            transfer_targets: self.transfer_targets.lock().clone(),
            disk_hung_ms: if own.has(NodeFault::DiskHung) {
                millis(delays.latest.log.max(delays.latest.store))
            } else {
                0
            },
            delay_ms: millis(delays.recent_wait.max(delays.frequent_wait)),
            working_bytes: disk.working_bytes(),
            disk_full_in_seconds: disk.time_until_full(row_bytes).map(|time| time.as_secs()),
        };

        let groups: Vec<GroupStatus> = self
            .groups
            .list()
            .iter()
            .map(|group| self.group_status(group))
            .collect();
        let mut shards: Vec<_> = self
            .router
            .local_shards()
            .all()
            .iter()
            .filter_map(|shard| shard.status(&view))
            .collect();

        let counted = |group: &GroupStatus| stored.get(&group.group_id).copied().unwrap_or(0).max(0).cast_unsigned();
        let counts: BTreeMap<u64, u64> = groups.iter().map(|group| (group.group_id, counted(group))).collect();
        for shard in &mut shards {
            shard.data_bytes = size_on_disk(shard.group_id, &counts, data_bytes);
        }

        // Called for its side effect. The status is requested regularly, so this notices when a backup's base stops
        // making progress, before anyone requests a split and needs to know for how long.
        self.base_idle_for();
        StatusReply {
            node: Some(node),
            groups,
            shards,
            repair: Some(self.health.repair.status()),
            peer_tls: self.router.peers().tls_status(),
            samples: None,
            moves: self.moves.lock().clone(),
            split_seconds: self.split_seconds(&view),
            jobs: self.router.metadata().jobs().statuses(),
            clocks: self.clocks_ahead(),
            leaderless_groups: self.leaderless_groups(),
            cannot_add_replicas: self
                .blocked_since
                .lock()
                .is_some_and(|since| since.elapsed() >= SETTLING_TIME),
        }
    }

    fn leaderless_groups(&self) -> Vec<u64> {
        let groups = self.groups.list();
        let leaderless = groups
            .iter()
            .filter(|group| group.time_without_leader() >= SETTLING_TIME);
        leaderless.map(Group::id).collect()
    }

    /// Returns this node's time, unless a majority of the members has not confirmed it.
    pub fn trusted_time(&self) -> Option<UnixNanos> {
        self.sensors.clocks.trusted_wall()
    }

    /// Compares the time of this node's replica of the meta group with `now`.
    pub fn meta_clock(&self, now: UnixNanos) -> GroupClock {
        GroupClock {
            group_id: META_GROUP,
            gap: gap(self.router.metadata().group().cursor().time, now),
            ..GroupClock::default()
        }
    }

    /// Returns the clocks of the groups that this node leads, if they are ahead or being repaired.
    fn clocks_ahead(&self) -> Vec<GroupClock> {
        let mut clocks: Vec<_> = self
            .router
            .local_shards()
            .all()
            .iter()
            .filter_map(Shard::clock)
            .collect();
        if self.router.metadata().group().leadership().borrow().is_local {
            clocks.extend(self.trusted_time().map(|now| self.meta_clock(now)));
        }
        clocks.retain(GroupClock::needs_repair);
        clocks
    }

    /// Returns the time since this node saw the unfinished base of a backup make progress.
    pub fn base_idle_for(&self) -> Duration {
        let rows = self.router.meta().unfinished_base_rows();
        let mut seen = self.base_seen.lock();
        seen.take_if(|(known, _)| *known != rows);
        seen.get_or_insert((rows, Instant::now())).1.elapsed()
    }

    fn split_seconds(&self, view: &MetaView) -> BTreeMap<u64, u64> {
        let mut seen = self.splits_seen.lock();
        let children = view
            .shards()
            .filter_map(|shard| Some(shard.current_split.as_ref()?.child_group_id));
        *seen = children
            .map(|child| (child, seen.get(&child).copied().unwrap_or_else(Instant::now)))
            .collect();
        seen.iter()
            .map(|(child, since)| (*child, since.elapsed().as_secs()))
            .collect()
    }

    /// Returns a replica's status. Raft remembers the last leader until a new one is elected, which never happens
    /// without a quorum. So a group that has lost its quorum is reported without a leader.
    fn group_status(&self, group: &Group) -> GroupStatus {
        let mut status = group.status();
        if self.router.metadata().lost_quorums().contains(group.id()) {
            status.leader = 0;
            if status.role == "leader" {
                status.role = "former leader".to_string();
            }
        }
        status
    }

    /// Announces that this node may be about to transfer a leadership to node `to`.
    pub fn announce_transfer(&self, to: u64) -> AnnouncedTransfer<'_> {
        self.transfer_targets.lock().push(to);
        AnnouncedTransfer { control: self, to }
    }

    /// Transfers the leadership of a group that this node leads, without failing any request. The shard pauses, the
    /// target catches up, and then the target is elected.
    ///
    /// # Errors
    /// `NOT_FOUND` if this node has no replica of the group, `FAILED_PRECONDITION` if the target is not a voter, or
    /// `UNAVAILABLE` if this node does not lead the group, or the target does not catch up or is not elected.
    pub async fn transfer_local_leader(&self, group_id: u64, to: u64) -> Result<()> {
        let me = self.info.node_id;
        let Some(group) = self.groups.group(group_id) else {
            return Err(reply::not_found(format!(
                "node {me} has no replica of group {group_id}"
            )));
        };
        // The reconciler also moves leadership to match the shard map, so it may complete this transfer first.
        let is_done = || group.leadership().borrow().leader == Some(to);
        if is_done() {
            return Ok(());
        }
        if !group.leadership().borrow().is_local {
            return Err(unavailable(&format!(
                "node {me} no longer leads group {group_id}; retry"
            )));
        }
        if to == me {
            return Ok(());
        }
        if !group.status().voters.contains(&to) {
            return Err(reply::failed_precondition(format!(
                "node {to} is not a voter of group {group_id}"
            )));
        }

        let _announced = self.announce_transfer(to);
        let transfer = async {
            // Check that replication to the target works before pausing, so that the shard keeps serving if it does
            // not.
            group.wait_following(to).await?;
            let shard = if group_id == META_GROUP {
                None
            } else {
                self.router.local_shards().get(group_id)
            };
            // If the shard hangs, transfer its leadership anyway.
            let wait = if self.router.peers().health().own().has(NodeFault::Stalled) {
                STALLED_BATCH_TIMEOUT
            } else {
                LAST_BATCH_TIMEOUT
            };
            let _paused = OptionFuture::from(shard.as_ref().map(|shard| shard.pause(wait))).await;
            group.transfer_leader(to).await
        };
        match transfer.await {
            Err(error) if !is_done() => Err(unavailable(&format!("group {group_id}: {error}"))),
            _ => Ok(()),
        }
    }

    /// Starts a graceful shutdown of this node because it is being removed, and waits until it reaches `phase`.
    pub async fn retire_local(&self, phase: StopPhase) {
        self.health.retire(phase).await;
    }
}

/// Describes another member for this node's status.
fn status_of_peer(node_id: u64, member: &MemberHealth, peers: &Peers) -> PeerStatus {
    let age_ms = |at: Instant| millis(at.elapsed());
    let reachability = match member.reachability {
        Reachability::Heard => peer_status::Reachability::Heard,
        Reachability::Quiet => peer_status::Reachability::Quiet,
        Reachability::Disconnected => peer_status::Reachability::Disconnected,
        Reachability::Silent { .. } => peer_status::Reachability::Silent,
    };
    let (link, relay) = status_of_link(member.link, member.relay);
    PeerStatus {
        reachability: reachability.into(),
        last_seen_ms: peers.last_heard(node_id).map(age_ms),
        last_heartbeat_ms: peers.last_heartbeat(node_id).map(age_ms),
        process_known_ms: peers.process_known_since(node_id).map(age_ms),
        link: link.into(),
        relay,
        condition: member.condition.clone(),
        stop_phase: member.stop_phase.into(),
    }
}

/// Returns the state of a link for the status, and the node id of its relay or 0.
///
/// A fault of the outbound direction takes precedence, because only this node can report it. After a link has failed,
/// this node often has its relay before the member's heartbeats arrive again.
fn status_of_link(link: Link, relay: Option<u64>) -> (peer_status::Link, u64) {
    let fault = match link {
        Link::Broken { fault, .. } => Some(fault),
        Link::Direct | Link::Indirect => None,
    };
    match (fault, relay) {
        (Some(LinkFault::CannotDial), _) => (peer_status::Link::CannotDial, 0),
        (_, Some(relay)) => (peer_status::Link::Relayed, relay),
        (Some(LinkFault::NoHeartbeats), None) => (peer_status::Link::NoHeartbeats, 0),
        (None, None) if link == Link::Direct => (peer_status::Link::Direct, 0),
        (None, None) => (peer_status::Link::Indirect, 0),
    }
}

fn at_second(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanos: 0 }
}

/// Estimates the size of a replica on disk, as its share of `disk_bytes`. `counts` has the stored bytes of each local
/// replica before compression. The store cannot report that size, because its blob files mix all slots. If `disk_bytes`
/// exceeds the sum of the counts, the difference is space that has not been reclaimed yet, and is ignored.
fn size_on_disk(group_id: u64, counts: &BTreeMap<u64, u64>, disk_bytes: u64) -> u64 {
    let own = counts.get(&group_id).copied().unwrap_or(0);
    let all: u128 = counts.values().copied().map(u128::from).sum();
    u64::try_from(u128::from(disk_bytes) * u128::from(own) / all.max(1)).map_or(own, |share| share.min(own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_is_reported_while_the_heartbeats_of_the_member_are_missing() {
        let unheard = Link::Broken {
            fault: LinkFault::NoHeartbeats,
            is_lasting: false,
        };
        assert_eq!(status_of_link(unheard, None), (peer_status::Link::NoHeartbeats, 0));
        assert_eq!(status_of_link(unheard, Some(2)), (peer_status::Link::Relayed, 2));
        assert_eq!(status_of_link(Link::Indirect, Some(2)), (peer_status::Link::Relayed, 2));
    }

    #[test]
    fn the_size_of_a_replica_follows_its_rows_and_not_the_unreclaimed_space() {
        let counts = BTreeMap::from([(1, 0), (2, 900), (3, 100)]);
        assert_eq!([2, 3].map(|group| size_on_disk(group, &counts, 500)), [450, 50]);
        assert_eq!([2, 3].map(|group| size_on_disk(group, &counts, 50_000)), [900, 100]);
        assert_eq!(size_on_disk(2, &BTreeMap::new(), 500), 0);
    }
}
