//! Decides when to flush the state store and how far each group's log can be purged. The background task
//! `flush_and_purge` in `groups.rs` calls it.
//!
//! # Contract
//! A group's log is purged up to the lowest of these indexes:
//! - The durable applied index. It is read back from the store, not assumed.
//! - The last index of any snapshot that this node is sending.
//! - The last index of a snapshot that an earlier leader is still sending, while the disk has room.
//! - The index up to which a backup has stored the log (`shipping.rs`).
//! - The index of the slowest replica, while its entries are cheaper to send than a snapshot and the disk has room. The
//!   allowed lag is larger for a replica that responds, and larger still for a while after it has received a snapshot.
//!   The leader tells the followers this index, so that the next leader has the entries too.
//! - An index that keeps the most recent entries, so that a replica can catch up after a short outage. This margin is
//!   limited by size and by age.
//!
//! An operator can have a log purged further (`erasure.rs`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bristlecone_runtime::planted;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::GroupId;
use crate::config::RaftConfig;
use crate::error::Error;
use crate::group::Group;

/// Maximum number of watermarks (recorded flushes) per group. The oldest is dropped first.
const WATERMARKS_MAX: usize = 256;
/// After this many flush intervals, the log may be purged up to a watermark even if the log has barely grown since.
const WATERMARK_AGE_MAX: u32 = 5;
/// A replica that has not responded for this long is absent.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for openraft to register a metadata-only snapshot.
const SNAPSHOT_BUILD_TIMEOUT: Duration = Duration::from_secs(5);

/// Counts the bytes appended to the logs of all groups since the last flush.
#[derive(Debug)]
pub(crate) struct LogGrowth {
    bytes: AtomicU64,
    limit: AtomicU64,
    reached: Notify,
}

/// Purges logs, based on each group's history of flushes.
#[derive(Debug, Default)]
pub(crate) struct Purger {
    watermarks: BTreeMap<GroupId, VecDeque<FlushWatermark>>,
    /// For each group, the last term in which this node has purged as the leader.
    led_terms: BTreeMap<GroupId, u64>,
}

/// The sizes that limit the log which one group keeps for its replicas, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Room {
    /// The estimated size of the group's rows on disk.
    pub stored: u64,
    /// The group's share of the free disk space.
    pub disk: u64,
}

/// The state of a group at one flush.
#[derive(Debug, Clone, Copy)]
struct FlushWatermark {
    /// Durable applied index.
    index: u64,
    /// Total bytes appended to the group's log at that time.
    bytes: u64,
    at: Instant,
}

impl LogGrowth {
    pub fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self {
            bytes: AtomicU64::new(0),
            limit: AtomicU64::new(limit),
            reached: Notify::new(),
        })
    }

    pub fn set_limit(&self, limit: u64) {
        self.limit.store(limit, Ordering::Relaxed);
        if self.bytes.load(Ordering::Relaxed) >= limit {
            self.reached.notify_one();
        }
    }

    pub fn add(&self, bytes: usize) {
        let bytes = bytes as u64;
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let limit = self.limit.load(Ordering::Relaxed);
        if before < limit && before + bytes >= limit {
            self.reached.notify_one();
        }
    }

    /// Waits until the byte limit is reached or `interval` has passed, then resets the count.
    pub async fn due(&self, interval: Duration) {
        drop(timeout(interval, self.reached.notified()).await);
        self.bytes.store(0, Ordering::Relaxed);
    }
}

impl Purger {
    /// Drops the history of all groups that are not in `groups`.
    pub fn retain(&mut self, groups: &[Group]) {
        let is_open = |id: &GroupId| groups.iter().any(|group| group.id() == *id);
        self.watermarks.retain(|id, _| is_open(id));
        self.led_terms.retain(|id, _| is_open(id));
    }

    /// Purges one group's log as far as is safe.
    pub async fn purge(&mut self, group: &Group, config: &RaftConfig, room: Room) -> Result<(), Error> {
        let durable = durable_index(group).await?;
        let watermarks = self.watermarks.entry(group.id()).or_default();
        let now = FlushWatermark {
            index: durable,
            bytes: group.inner.shared.appended_bytes(),
            at: Instant::now(),
        };
        record_watermark(watermarks, now);
        let purged = group
            .inner
            .core
            .metrics()
            .borrow_watched()
            .purged
            .map_or(0, |id| id.index);
        let is_new_leader = match group.local_leader_id() {
            Ok(leader) => self.led_terms.insert(group.id(), leader.term) != Some(leader.term),
            Err(_) => true,
        };
        let needed = needed_by_replicas(group, purged, is_new_leader, config, room);
        let Some(upto) = target(group, watermarks, now, config).map(|upto| upto.min(needed)) else {
            return Ok(());
        };
        if upto <= purged {
            return Ok(());
        }
        purge_up_to(group, upto).await?;
        watermarks.retain(|watermark| watermark.index >= upto);
        Ok(())
    }
}

/// Returns `config` with limits that keep the logs of this many `groups` within about half of the `free` bytes: an
/// eighth for unflushed entries, an eighth for recent entries, and a quarter for the entries that slow replicas need.
pub(crate) fn limited_by_disk(config: &RaftConfig, free: u64, groups: usize) -> RaftConfig {
    let share = (free / 8).max(1 << 20);
    let each = share / groups.max(1) as u64;
    RaftConfig {
        flush_log_bytes: config.flush_log_bytes.min(share),
        keep_log_bytes: config.keep_log_bytes.min(each),
        keep_log_for_slow_bytes: config.keep_log_for_slow_bytes.min(each * 2),
        ..config.clone()
    }
}

impl Room {
    /// Returns how much log each of the `open` groups may keep for absent replicas, for a store of `stored` bytes on a
    /// disk with `free` bytes.
    pub fn of(open: &[Group], stored: u64, free: u64, config: &RaftConfig) -> Vec<Self> {
        let slots = |group: &Group| {
            let extent = group
                .inner
                .shared
                .with_applied(|applied| applied.extent)
                .unwrap_or_default();
            u64::from(extent.end_slot.saturating_sub(extent.first_slot))
        };
        let all_slots = open.iter().map(slots).sum::<u64>().max(1);
        // The entries for absent replicas may use a quarter of the free space, but are always allowed 2 MiB.
        let disk = (free / 4).max(2 << 20).min(config.keep_log_total_bytes) / open.len().max(1) as u64;
        let disk = if planted!(KeptLogIgnoresDisk) { u64::MAX } else { disk };
        open.iter()
            .map(|group| Self {
                stored: stored / all_slots * slots(group),
                disk,
            })
            .collect()
    }
}

/// Returns the index up to which the group's rows would survive a crash.
pub(crate) async fn durable_index(group: &Group) -> Result<u64, Error> {
    let tasks = &group.inner.link.snapshots.tasks;
    let durable = match planted!(PurgeAboveFlushed) {
        true => group.applied(),
        false => group
            .inner
            .shared
            .persisted(tasks)
            .await?
            .last_log_id
            .map_or(0, |id| id.index),
    };
    // A split can write the child's rows while the child is open as an empty replica, which has applied nothing.
    // Until that replica is reopened, the store is ahead of it, so never purge past its applied index.
    Ok(durable.min(group.applied()))
}

/// Records a watermark. If a counter went backwards, the replica was removed and added again, so older watermarks are
/// dropped.
fn record_watermark(watermarks: &mut VecDeque<FlushWatermark>, now: FlushWatermark) {
    if watermarks
        .back()
        .is_some_and(|last| last.bytes > now.bytes || last.index > now.index)
    {
        watermarks.clear();
    }
    if watermarks.back().is_none_or(|last| last.index < now.index) {
        watermarks.push_back(now);
    }
    while watermarks.len() > WATERMARKS_MAX {
        watermarks.pop_front();
    }
}

/// Returns the index up to which the log is no longer needed.
fn target(
    group: &Group,
    watermarks: &VecDeque<FlushWatermark>,
    now: FlushWatermark,
    config: &RaftConfig,
) -> Option<u64> {
    let old = config.flush_interval * WATERMARK_AGE_MAX;
    let is_purgeable = |watermark: &&FlushWatermark| {
        now.bytes - watermark.bytes >= config.keep_log_bytes || now.at - watermark.at >= old
    };
    let upto = watermarks.iter().rev().find(is_purgeable)?.index;
    Some(upto.min(pinned_after(group)))
}

/// Returns the index after which a snapshot in transfer or a backup needs the entries, or `u64::MAX`.
pub(crate) fn pinned_after(group: &Group) -> u64 {
    let mut upto = group.inner.shared.kept_after().unwrap_or(u64::MAX);
    if !planted!(EntriesPurgedBeforeBackup) {
        upto = upto.min(group.inner.kept_for_backup.load(Ordering::Relaxed));
    }
    upto
}

/// Returns the index after which this node keeps the entries for other replicas. `is_new_leader` says that this
/// node has not purged as the leader of the current term before.
fn needed_by_replicas(group: &Group, purged: u64, is_new_leader: bool, config: &RaftConfig, room: Room) -> u64 {
    let shared = &group.inner.shared;
    let log = &group.inner.log;
    let fits = |index: u64, bytes: u64| index >= purged && log.bytes_after(group.id(), index) <= bytes;
    // The index that was last reported as needed. A new leader assumes it for each replica whose position it does not
    // know yet.
    let last_needed = shared.needed_after().max(purged);
    let metrics = group.inner.core.data_metrics();
    let metrics = metrics.borrow_watched();
    let Some((replicas, acks)) = metrics.replication.as_ref().zip(metrics.heartbeat.as_ref()) else {
        // This node is not the leader, so it uses the index that the leader sent. An idle group replaces its heartbeats
        // with pulses, which do not carry that index (`sleep.rs`). It does so only when all replicas have caught up, so
        // a recent pulse means that no replica needs older entries.
        if group.inner.leader_contact.pulse.is_within(2 * config.pulse_interval()) {
            shared.set_needed_after(group.applied());
        }
        return Some(shared.needed_after().max(purged))
            .filter(|index| fits(*index, room.disk) && !planted!(LogKeptOnlyByLeader))
            .unwrap_or(u64::MAX);
    };
    let if_absent = config.keep_log_bytes.max(
        room.stored
            .saturating_mul(config.keep_log_per_stored_byte)
            .min(room.disk),
    );
    let if_live = if_absent
        .max(config.keep_log_for_slow_bytes)
        .saturating_add(shared.catch_up_bytes());
    let is_live = |node| {
        acks.get(node)
            .copied()
            .flatten()
            .is_some_and(|at| at.elapsed() < LIVENESS_TIMEOUT)
    };
    let awaited = shared.awaited.current();
    let sending = group.inner.link.sending.lock().clone();
    let needs = replicas.iter().filter_map(|(node, matched)| {
        let if_absent = if planted!(AbsentReplicaForgotten) { 0 } else { if_absent };
        let limit = if is_live(node) { if_live } else { if_absent };
        let (index, limit) = match (awaited.get(node), matched) {
            (Some(snapshot), _) => (snapshot.log_id.index, limit.max(room.disk)),
            (None, Some(matched)) => (matched.index, limit),
            // The transfer keeps its own entries, and the followers may have no room for older ones.
            (None, None) if sending.contains_key(node) => return None,
            // The replica may be receiving a snapshot that it has not reported yet, so keep what a follower would.
            (None, None) if is_new_leader => (last_needed, limit.max(room.disk)),
            (None, None) => (last_needed, limit),
        };
        fits(index, limit).then_some(index)
    });
    // A snapshot that is being sent needs the entries that follow it, too.
    let needed = needs.chain(shared.kept_after()).min().unwrap_or(u64::MAX);
    shared.set_needed_after(needed.min(group.applied()));
    needed
}

/// Purges the log up to `upto`. openraft only purges up to a snapshot, so this first builds a metadata-only one.
pub(crate) async fn purge_up_to(group: &Group, upto: u64) -> Result<(), Error> {
    let core = &group.inner.core;
    core.trigger().snapshot().await.map_err(|_| Error::Stopped)?;
    let mut snapshot = core.watch_snapshot_progress();
    let registered = timeout(
        SNAPSHOT_BUILD_TIMEOUT,
        snapshot.wait_until(|id| id.is_some_and(|id| id.index >= upto)),
    )
    .await;
    if registered.is_err() {
        return Err(Error::Timeout("a snapshot to be registered"));
    }
    core.trigger().purge_log(upto).await.map_err(|_| Error::Stopped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn drops_old_watermarks_when_a_replica_is_added_again() {
        let watermark = |index, bytes| FlushWatermark {
            index,
            bytes,
            at: Instant::now(),
        };
        let mut watermarks = VecDeque::new();
        for (index, bytes) in [(5, 100), (5, 120), (9, 400)] {
            record_watermark(&mut watermarks, watermark(index, bytes));
        }
        assert_eq!(
            watermarks.iter().map(|watermark| watermark.index).collect::<Vec<_>>(),
            [5, 9]
        );
        record_watermark(&mut watermarks, watermark(12, 30));
        assert_eq!(
            watermarks.iter().map(|watermark| watermark.index).collect::<Vec<_>>(),
            [12]
        );
        record_watermark(&mut watermarks, watermark(3, 40));
        assert_eq!(
            watermarks.iter().map(|watermark| watermark.index).collect::<Vec<_>>(),
            [3]
        );
    }

    #[test]
    fn the_documented_bounds_of_deletion_are_the_defaults() {
        let page = include_str!("../../docs/operate/deletion.md");
        let config = RaftConfig::default();
        // An entry waits for a flush, and that flush must then reach the age at which it is purged.
        let minutes = (config.flush_interval * (WATERMARK_AGE_MAX + 2)).as_secs() / 60;
        let hours = config.log_erasure_interval.as_secs() / 3_600;
        let days = bristlecone_storage::state::ERASURE_INTERVAL.as_secs() / 86_400;
        assert!(page.contains(&format!("| The Raft log | {hours} hours and {minutes} minutes")));
        assert!(page.contains(&format!("| The store's data files | {days} days")));
        assert!(page.contains(&format!("within about {days} days")));
    }
}
