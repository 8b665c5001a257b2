//! Raft settings, and their translation to openraft's configuration. The node passes them to [`crate::Groups::new`].
//!
//! The *lease* here is Raft's leader lease, and not the shorter lease for soft starts. A node is *starved* while it is
//! so short of CPU or disk time that its messages are expected to be late.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_runtime::timings::{ELECTION_MAX, ELECTION_MIN, RAFT_HEARTBEAT_INTERVAL, STARVED_COMMIT_DELAY};
use bristlecone_runtime::{millis, planted};
use openraft::{Config, SnapshotPolicy};

use crate::GroupId;
use crate::error::Error;

/// Assumed minimum rate at which an entry is replicated, synced and applied.
const BYTES_PER_MICROSECOND: u64 = 4;
/// Assumed minimum rate at which a receiver verifies and installs a snapshot, in bytes per second.
const INSTALL_BYTES_PER_SECOND: u64 = 8 << 20;

/// Settings shared by all groups of a node. The times suit a LAN; `round_trip.rs` says which waits grow with distance.
#[derive(Debug, Clone)]
pub struct RaftConfig {
    /// Interval between a leader's heartbeats. Rounded down to milliseconds.
    pub heartbeat: Duration,
    /// Lower bound of the election timeout. A follower that has lost contact with its leader first waits for the leader
    /// lease to expire. It then waits a random time between `election_min` and `election_max`, and starts an election.
    pub election_min: Duration,
    /// Upper bound of the election timeout. It is also the leader lease.
    pub election_max: Duration,
    /// How long a group must be idle before it sleeps (`sleep.rs`). A value below twice the lease is raised to that.
    /// The first proposal to a sleeping group takes one more round trip.
    pub sleep_after: Duration,
    /// How much longer a follower waits for a silent leader while [starved](crate::Groups::set_starved).
    pub starved_election_delay: Duration,
    /// How much longer a proposal or read barrier may take while [starved](crate::Groups::set_starved).
    pub starved_commit_delay: Duration,
    /// How long a proposal waits for a slow store to apply committed entries.
    pub apply_timeout: Duration,
    /// Maximum number of append requests in flight per follower and group.
    pub append_window: usize,
    /// No further append request is sent to a follower while this many bytes are in flight to it.
    pub append_window_bytes: usize,
    /// Maximum number of entries in one append request.
    pub append_entries_max: u64,
    /// Maximum size of the entries in one append request. A larger entry is sent alone.
    pub append_bytes_max: usize,
    /// Timeout of an append request. It is extended by one second for each 4 MiB in flight.
    pub append_timeout: Duration,
    /// How long a follower may be left unaware of a commit, so that it applies several entries at once and a later
    /// append can carry the commit index.
    pub commit_delay: Duration,
    /// How long a follower that was not needed for a commit is sent nothing, so that it syncs several entries at once.
    /// A commit can take this much longer when another follower fails. It must be shorter than `heartbeat`.
    pub deferral_delay: Duration,
    /// A group whose followers serve reads, and therefore get entries and commits without `commit_delay` and
    /// `deferral_delay`.
    pub prompt_group: Option<GroupId>,
    /// A group that describes the others, and is therefore elected before them after a restart (`cold_start.rs`).
    pub first_group: Option<GroupId>,
    /// Capacity of each group's openraft channels. Senders wait when a channel is full.
    pub channel_size: u64,
    /// Maximum number of entries applied in one write to the state store.
    pub apply_entries_max: usize,
    /// Once the entries in one write to the state store reach this many bytes, no further entries are added to it.
    pub apply_bytes_max: usize,
    /// The state store is flushed when the log has grown by this many bytes since the last flush.
    pub flush_log_bytes: u64,
    /// The state store is also flushed at this interval, if anything was applied.
    pub flush_interval: Duration,
    /// How many bytes of log are kept even though their entries are already flushed to the state store. They let a
    /// replica catch up after a short outage without a snapshot.
    pub keep_log_bytes: u64,
    /// Log bytes that are retained for a replica that is alive but slow, even if the group is small.
    pub keep_log_for_slow_bytes: u64,
    /// How many log bytes are retained for an absent or slow replica, for each byte that its group has in the store.
    pub keep_log_per_stored_byte: u64,
    /// The limit on the retained log bytes for all groups together. The log needs memory for each entry, and a file for
    /// each segment.
    pub keep_log_total_bytes: u64,
    /// The log's files are replaced at this interval, which removes the bytes of purged entries from the disk.
    pub log_erasure_interval: Duration,
    /// Size of the first files of a snapshot. The later files of a large snapshot are larger.
    pub snapshot_file_bytes_min: u64,
    /// Size of one snapshot chunk.
    pub snapshot_chunk_bytes: usize,
    /// A pause after each KiB of a snapshot that is sent. The simulation uses it to make its small stores take as long
    /// to copy as large ones.
    pub snapshot_pause_per_kib: Duration,
    /// How long the sender waits for a snapshot chunk to be acknowledged.
    pub snapshot_chunk_timeout: Duration,
    /// How long the installation of a snapshot may take. It is extended by one second for each 8 MiB.
    pub snapshot_install_timeout: Duration,
    /// Maximum number of snapshots that this node sends concurrently. The same limit applies to receiving.
    pub snapshots_max: usize,
    /// Directory in the node's `Vfs` for the files of snapshots in transfer. Leftovers are removed at startup.
    pub staging_dir: PathBuf,
    /// The highest feature level that this node understands. It stops on an entry, snapshot or stored group above this
    /// level. By default, there is no limit.
    pub feature_level_max: u32,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat: RAFT_HEARTBEAT_INTERVAL,
            election_min: ELECTION_MIN,
            election_max: ELECTION_MAX,
            sleep_after: Duration::from_secs(3),
            starved_election_delay: Duration::from_secs(4),
            starved_commit_delay: STARVED_COMMIT_DELAY,
            apply_timeout: Duration::from_secs(30),
            append_window: 16,
            append_window_bytes: 32 << 20,
            append_entries_max: 512,
            append_bytes_max: 2 << 20,
            append_timeout: Duration::from_secs(1),
            commit_delay: Duration::from_millis(50),
            deferral_delay: Duration::from_millis(40),
            prompt_group: None,
            first_group: None,
            channel_size: 1024,
            apply_entries_max: 256,
            apply_bytes_max: 4 << 20,
            flush_log_bytes: 32 << 20,
            flush_interval: Duration::from_secs(60),
            keep_log_bytes: 64 << 20,
            keep_log_for_slow_bytes: 1 << 30,
            // Stored rows are compressed and entries are not. Applying a byte of entries also costs a fraction of
            // exporting a stored byte. So the log is the cheaper way to catch up even if it is larger than the rows.
            keep_log_per_stored_byte: 2,
            keep_log_total_bytes: 16 << 30,
            log_erasure_interval: Duration::from_secs(24 * 3_600),
            snapshot_file_bytes_min: 8 << 20,
            snapshot_chunk_bytes: 1 << 20,
            snapshot_pause_per_kib: Duration::ZERO,
            snapshot_chunk_timeout: Duration::from_secs(10),
            snapshot_install_timeout: Duration::from_secs(120),
            snapshots_max: 2,
            staging_dir: PathBuf::from("snapshots"),
            feature_level_max: u32::MAX,
        }
    }
}

impl RaftConfig {
    /// Returns the leader lease: how long a leader may act without contact to a quorum.
    pub fn lease(&self) -> Duration {
        self.election_max
    }

    /// Returns how long a proposal of `bytes` may take: twice the lease, and about one second for each 4 MiB. A timeout
    /// ends the epoch, so a large entry that could never meet its deadline would disrupt its shard at every retry.
    pub fn proposal_timeout(&self, bytes: usize) -> Duration {
        self.lease() * 2 + replication_time(bytes)
    }

    /// Returns how long the installation of a snapshot of `bytes` may take. The receiver verifies all files first.
    pub(crate) fn install_timeout(&self, bytes: u64) -> Duration {
        self.snapshot_install_timeout + Duration::from_secs(bytes / INSTALL_BYTES_PER_SECOND)
    }

    /// Returns the interval between the pulses of sleeping groups.
    pub(crate) fn pulse_interval(&self) -> Duration {
        self.heartbeat * 5 / 2
    }

    pub(crate) fn to_openraft(&self, name: &str) -> Result<Arc<Config>, Error> {
        let config = Config {
            cluster_name: name.to_string(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(self.election_min),
            election_timeout_max: millis(self.election_max),
            install_snapshot_timeout: millis(self.snapshot_install_timeout),
            max_payload_entries: self.append_entries_max,
            max_append_entries: Some(self.append_entries_max),
            // Only `purge.rs` triggers snapshots and purges. The first setting disables automatic snapshots, and the
            // second disables the purge that would follow each metadata-only snapshot.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            api_channel_size: Some(self.channel_size),
            notification_channel_size: Some(self.channel_size),
            state_machine_channel_size: Some(self.channel_size),
            enable_pre_vote: Some(true),
            // `heartbeat.rs` sends the heartbeats of all groups at once.
            enable_tick: false,
            // A restarted leader does not campaign immediately, because it may have been replaced.
            enable_leader_restore: Some(planted!(TermResumed)),
            allow_log_reversion: Some(false),
            ..Config::default()
        };
        config
            .validate()
            .map(Arc::new)
            .map_err(|error| Error::Config(error.to_string()))
    }
}

/// Returns the additional time that entries of `bytes` may take. Proposals and appends share it, because an entry whose
/// append always times out cannot commit, however long its proposal waits.
pub(crate) fn replication_time(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64 / BYTES_PER_MICROSECOND)
}
