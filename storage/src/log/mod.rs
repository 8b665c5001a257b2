//! The segment log: a write-ahead log that stores the entries, votes and commit markers of all Raft groups on a node in
//! one stream, so that a single sync commits all pending operations (group commit). The `raft` crate uses it as the log
//! storage of every group.
//!
//! The log is divided into numbered *segments* of one file each. A *batch* here is one write to a segment, and not a
//! shard's batch of rows. A *commit marker* is the last log id that a group knows to be committed. An entry is *live*
//! until it is purged or truncated, and a *spare* is a file that is ready for the next segment.
//!
//! # Contract
//! - Operations take effect in memory immediately and in call order. They become durable in the same order, and an
//!   operation is durable once its `done` callback receives `Ok`. Operations submitted during a sync join the next one.
//! - Callbacks run in order on the log's writer thread or task. If the operation is rejected or the log has stopped,
//!   the callback may run on the caller's thread before the call returns. Callbacks must not block or panic.
//! - The first failed write or sync stops the log permanently. Every pending and later callback receives the error,
//!   nothing is retried, and the [`Log::on_poisoned`] hooks are called.
//! - Acknowledged data is never dropped silently. If it cannot be read back, opening or reading the log fails with
//!   [`LogError::Corrupt`]. A watermark (`sync_watermark`) extends this guarantee to the tail of the log.
//! - Only one `Log` may use a directory. Its owner must hold the lock on the data directory.
//!
//! # Design
//! Each call appends records (`record`) to the open batch (`batch`, `state`). The writer (`writer`) takes the batch,
//! writes it with one call, syncs it and runs the callbacks. Batches never share a sector (`sector`), so synced bytes
//! are never overwritten. Each sector carries a checksum and a batch number, which lets `scan` distinguish a torn
//! write from corruption.
//!
//! Segments are numbered consecutively, and each begins with a checkpoint of every group's metadata. The oldest segment
//! is freed once it has no live entries (`segments`); `gc` relocates entries to make that happen. When the log is
//! opened, `recover` and `replay` rebuild the in-memory state from the records. `erasure` replaces all files, to remove
//! the bytes of purged entries.
//!
//! # Crash recovery
//!
//! | crash after | state on disk | recovery |
//! | --- | --- | --- |
//! | a call | nothing | none needed: it was not acknowledged |
//! | part of a batch is written | any subset of its sectors | `scan` ends the log before the incomplete batch |
//! | a batch is written | the whole batch in the page cache | `recover` rewrites and syncs it before using it |
//! | a sync fails | clean pages that may not be on disk | same as above |
//! | a sync, before the callbacks | the batch | the caller finds it in the log |
//! | the sync watermark is written but not synced | that or an earlier one | the log extends at least that far |
//! | part of a new segment file is created | a `*.new` file | removed on open |
//! | a new segment file is renamed | a blank file, or none | used as a spare |
//! | part of a segment's first batch is written | a torn batch | the file is recorded blank and used as a spare |
//! | entries are relocated but not synced | the entries at their old locations | nothing has been freed yet |
//! | entries are relocated and synced | the entries at both locations | the later record wins |
//! | a segment is recorded free but not synced | the whole segment | its file is not reused before that sync |
//! | that record is synced | a file with stale batches | used as a spare; the log starts after it |
//! | any step of recovery | the same data as before | the next open repeats the step |

mod batch;
mod erasure;
mod error;
mod files;
mod gc;
mod group;
mod index;
mod options;
mod read;
mod reader;
mod record;
mod recover;
mod replay;
mod scan;
mod sector;
mod segments;
mod shared;
mod state;
mod sync_watermark;
mod writer;

#[cfg(test)]
mod tests;

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_raft_proto::record::LogId;
use bytes::Bytes;

pub use error::{Corruption, LogError};
pub use files::is_log_file;
pub use options::LogOptions;
pub use reader::LogReader;
pub use sync_watermark::sync_watermark_path;

use bristlecone_runtime::{DropInBackground, Entropy, Tasks};

use self::files::Files;
use self::recover::Recovered;
use self::shared::Shared;
use self::state::{Phase, State};
use self::sync_watermark::SyncWatermark;
use crate::vfs::{Open, Vfs};

/// A callback that is called once, when its operation is durable or has failed.
pub type Done = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// What the caller knows must be on disk. [`Log::open_expecting`] reports its absence as corruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    /// The log may be new.
    Nothing,
    /// A log and its sync watermark.
    LogAndWatermark,
}

/// A log entry of one Raft group.
#[derive(Debug, Clone, PartialEq)]
pub struct LogEntry {
    /// The entry's Raft log id.
    pub id: LogId,
    /// The payload, which is opaque to the log.
    pub bytes: Bytes,
}

/// The metadata that the log stores for one Raft group.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GroupLog {
    /// The last purged entry.
    pub purged: Option<LogId>,
    /// The last entry, or `purged` if no entries follow it.
    pub last: Option<LogId>,
    /// The value last passed to [`Log::save_vote`].
    pub vote: Option<Bytes>,
    /// The value last passed to [`Log::save_committed`].
    pub committed: Option<Bytes>,
}

/// Log statistics, for metrics and tests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Total size of all segment files, including spares.
    pub disk_bytes: u64,
    /// Number of segments in use.
    pub segments: usize,
    /// Number of spare segment files.
    pub spare_segments: usize,
    /// Bytes that can be written without creating a file: the rest of the last segment plus all spares.
    pub prepared_bytes: u64,
    /// Size on disk of the entries that have not been purged or truncated.
    pub live_bytes: u64,
    /// Size of the entries cached in memory.
    pub tail_bytes: usize,
    /// Bytes waiting to be written and synced.
    pub queued_bytes: usize,
    /// Batches written and synced since the log was opened.
    pub syncs: u64,
}

/// A cloneable handle to the log. Dropping the last handle writes all pending operations and closes the log.
#[derive(Clone)]
pub struct Log {
    owner: Arc<Owner>,
}

/// Closes the log when the last handle is dropped.
struct Owner {
    /// This may be the last reference, which closes the files.
    shared: DropInBackground<Arc<Shared>>,
    tasks: Tasks,
    created: bool,
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log")
            .field("dir", &self.owner.shared.files.dir())
            .finish_non_exhaustive()
    }
}

impl Log {
    /// Opens the log in `dir`, replays all of it and starts the writer. If there is no log, creates one, which is
    /// durable when this returns. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// - [`LogError::Corrupt`]: synced data is corrupt or missing. Nothing on disk was changed.
    /// - [`LogError::NewerFormat`]: a newer version wrote the log. Nothing on disk was changed.
    /// - [`LogError::Open`]: a file could not be opened or written, or a thread could not be started.
    /// - [`LogError::Full`]: the disk is full.
    /// - [`LogError::Poisoned`]: the first batch of a new log could not be written.
    pub async fn open(
        vfs: Arc<dyn Vfs>,
        dir: PathBuf,
        options: LogOptions,
        tasks: &Tasks,
        entropy: &dyn Entropy,
    ) -> Result<Self, LogError> {
        Self::open_expecting(vfs, dir, Expect::Nothing, options, tasks, entropy).await
    }

    /// Like [`Log::open`], but fails if something that `expect` requires is missing. The missing files are not created,
    /// so a second attempt fails in the same way.
    ///
    /// # Errors
    /// As for [`Log::open`]. Also [`LogError::Corrupt`] if something that `expect` requires is missing.
    pub async fn open_expecting(
        vfs: Arc<dyn Vfs>,
        dir: PathBuf,
        expect: Expect,
        options: LogOptions,
        tasks: &Tasks,
        entropy: &dyn Entropy,
    ) -> Result<Self, LogError> {
        // The session id only has to differ each time the log is opened.
        let session = u32::try_from(entropy.next() >> 96).expect("the shift leaves 32 bits");
        let threads = tasks.has_threads();
        let (shared, position) = tasks
            .blocking(move || {
                let open_error = |error: std::io::Error| LogError::opening(&dir, &error);
                let (files, found) = Files::open(Arc::clone(&vfs), dir.clone()).map_err(open_error)?;
                let path = sync_watermark_path(&dir);
                let recorded = sync_watermark::read(&*vfs, &path, Open::Existing, expect == Expect::LogAndWatermark)?;
                let Recovered { state, position } =
                    recover::recover(&files, found, recorded.as_ref(), expect, options.bounded())?;
                let watermark = SyncWatermark::store(&*vfs, path.clone(), &position, recorded.is_some());
                let watermark = watermark.map_err(|error| LogError::opening(&path, &error))?;
                // Segments are numbered from 1, so this is a new log.
                if state.head == 0 {
                    // Preallocate the first segment so that the first append does not wait for it.
                    files.prepare(state.options.segment_bytes).map_err(open_error)?;
                }
                Ok::<_, LogError>((Arc::new(Shared::new(state, files, watermark, threads)), position))
            })
            .await?;

        let created = {
            let state = shared.state.lock();
            let segments = state.segments.len();
            let groups = state.groups.len();
            tracing::info!(dir = %shared.files.dir().display(), segments, groups, "opened the log");
            state.head == 0
        };

        writer::start(&shared, tasks, session, position).map_err(|error| LogError::Open(error.to_string().into()))?;
        let log = Self {
            owner: Arc::new(Owner {
                shared: DropInBackground::new(shared, tasks),
                tasks: tasks.clone(),
                created,
            }),
        };
        if created {
            // Persist the start of the first segment, so that an empty log can be distinguished from a deleted one.
            log.durably(State::begin).await?;
        }
        Ok(log)
    }

    /// Returns whether opening the log created it.
    pub fn was_created(&self) -> bool {
        self.owner.created
    }

    /// Appends entries to a group. They are readable immediately.
    ///
    /// Indexes must be consecutive and follow the group's last entry; an empty group may start at any index. If they
    /// do not, or an entry is longer than [`Log::entry_bytes_max`], nothing is appended and `done` receives
    /// [`LogError::Rejected`]. This method applies no backpressure, so await [`Log::wait_for_capacity`] first.
    pub fn append(&self, group: u64, entries: Vec<LogEntry>, done: Done) {
        self.submit(done, |state| state.append(group, entries));
    }

    /// Replaces a group's vote, which may be at most 256 bytes long.
    pub fn save_vote(&self, group: u64, vote: Bytes, done: Done) {
        self.submit(done, |state| state.save_vote(group, vote));
    }

    /// Replaces a group's commit marker. Does not trigger a sync: the marker becomes durable with the next one.
    /// A marker longer than 256 bytes is ignored.
    pub fn save_committed(&self, group: u64, committed: Bytes) {
        self.submit_lazy(|state| state.save_committed(group, committed));
    }

    /// Removes all entries after `last`, or all entries if `last` is `None`. Does nothing if there are none to remove.
    /// `done` receives [`LogError::Rejected`] if `last` precedes the last purged entry.
    pub fn truncate_after(&self, group: u64, last: Option<LogId>, done: Done) {
        self.submit(done, |state| state.truncate_after(group, last));
    }

    /// Removes all entries up to and including `id`. If none remain, `id` also becomes the last entry. Does nothing if
    /// `id` is already purged. The purge becomes durable with the next sync, and space is freed after that.
    pub fn purge(&self, group: u64, id: LogId) {
        self.submit_lazy(|state| state.purge(group, id));
    }

    /// Removes all entries of a group and sets its purged and last ids to `id`. Keeps the vote and commit marker.
    pub fn reset(&self, group: u64, id: LogId, done: Done) {
        self.submit(done, |state| state.reset(group, id));
    }

    /// Removes a group, including its vote and commit marker.
    pub fn remove_group(&self, group: u64, done: Done) {
        self.submit(done, |state| {
            state.remove_group(group);
            Ok(())
        });
    }

    /// Calls `done` once all earlier operations are durable, including commit markers and purges.
    pub fn flush(&self, done: Done) {
        self.submit(done, |_| Ok(()));
    }

    /// Provides backpressure: waits until fewer than [`LogOptions::queued_bytes`] are queued or the log has stopped.
    pub async fn wait_for_capacity(&self) {
        let shared = &self.owner.shared;
        loop {
            let changed = shared.capacity_freed.notified();
            {
                let state = shared.state.lock();
                if state.queued_bytes < shared.options.queued_bytes || !matches!(state.phase, Phase::Open) {
                    return;
                }
            }
            changed.await;
        }
    }

    /// Returns the existing entries in `range`, limited to `max_bytes` of payload but always including the first.
    /// Blocks on the disk for entries that are not cached.
    ///
    /// # Errors
    /// - [`LogError::Purged`]: the first requested entry has been purged.
    /// - [`LogError::Corrupt`]: an entry is corrupt or unreadable.
    pub fn read(&self, group: u64, range: Range<u64>, max_bytes: usize) -> Result<Vec<LogEntry>, LogError> {
        self.plan(group, range, max_bytes)?.run(group)
    }

    /// Like [`Log::read`], but runs disk reads on a blocking thread.
    ///
    /// # Errors
    /// As for [`Log::read`].
    pub async fn fetch(&self, group: u64, range: Range<u64>, max_bytes: usize) -> Result<Vec<LogEntry>, LogError> {
        let plan = self.plan(group, range, max_bytes)?;
        if plan.needs_disk() {
            return self.owner.tasks.blocking(move || plan.run(group)).await;
        }
        plan.run(group)
    }

    /// Returns a group's metadata, including changes that are not yet durable. Never reads the disk.
    pub fn state(&self, group: u64) -> GroupLog {
        self.owner
            .shared
            .state
            .lock()
            .groups
            .get(&group)
            .map_or_default(|group| group.log.clone())
    }

    /// Returns the size on disk of a group's entries after `index`. Never reads the disk.
    pub fn bytes_after(&self, group: u64, index: u64) -> u64 {
        self.owner
            .shared
            .state
            .lock()
            .groups
            .get(&group)
            .map_or(0, |group| group.index.bytes_after(index))
    }

    /// Returns the ids of all groups in the log, sorted.
    pub fn groups(&self) -> Vec<u64> {
        self.owner.shared.state.lock().groups.keys().copied().collect()
    }

    /// Evicts a group's entries up to and including `up_to` from the cache. Unsynced entries stay cached.
    pub fn release(&self, group: u64, up_to: u64) {
        self.owner.shared.state.lock().release(group, up_to);
    }

    /// Returns the maximum length of an entry in bytes, which is five eighths of a segment.
    pub fn entry_bytes_max(&self) -> usize {
        self.owner.shared.options.entry_bytes_max()
    }

    /// Returns the total size of all segment files, including spares.
    pub fn disk_bytes(&self) -> u64 {
        self.owner.shared.files.bytes()
    }

    /// Returns the free bytes on the log's disk, or `u64::MAX` if they cannot be measured. Blocks on the disk.
    pub fn free_bytes(&self) -> u64 {
        self.owner.shared.files.free_bytes()
    }

    /// Returns how long the current batch has been writing and syncing, or zero if the writer is idle.
    pub fn busy_for(&self) -> Duration {
        self.owner
            .shared
            .busy_since
            .lock()
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the longest time that a batch has taken to write and sync since the previous call.
    pub fn take_longest_sync(&self) -> Duration {
        std::mem::take(&mut *self.owner.shared.longest_sync.lock())
    }

    /// Returns the paths of the segment files that are in use.
    pub fn segment_paths(&self) -> Vec<PathBuf> {
        self.owner.shared.state.lock().segments.paths()
    }

    /// Returns current statistics.
    pub fn stats(&self) -> LogStats {
        let Shared { state, files, .. } = &**self.owner.shared;
        let state = state.lock();
        LogStats {
            disk_bytes: files.bytes(),
            segments: state.segments.len(),
            spare_segments: files.spares(),
            prepared_bytes: state.prepared_bytes() + files.spare_bytes(),
            live_bytes: state.segments.live_bytes(),
            tail_bytes: state.tail_bytes,
            queued_bytes: state.queued_bytes,
            syncs: state.syncs,
        }
    }

    /// Returns whether the log has stopped because the disk is full.
    pub fn is_full(&self) -> bool {
        matches!(self.owner.shared.state.lock().phase, Phase::Stopped(LogError::Full(_)))
    }

    /// Registers a hook that runs when a disk error stops the log, before any callback receives the error. If that has
    /// already happened, the hook runs immediately. The hook must not call into the log.
    pub fn on_poisoned(&self, hook: Box<dyn FnOnce(&LogError) + Send>) {
        let state = self.owner.shared.state.lock();
        match &state.phase {
            Phase::Open | Phase::Closing | Phase::Stopped(LogError::Closed) => {
                self.owner.shared.hooks.lock().push(hook);
            }
            Phase::Stopped(error) => {
                let error = error.clone();
                drop(state);
                hook(&error);
            }
        }
    }

    /// Writes and syncs all pending operations, then closes the log. Later operations fail with [`LogError::Closed`].
    pub async fn close(&self) {
        let shared = &self.owner.shared;
        shared.close();
        loop {
            let ended = shared.ended.notified();
            if shared.state.lock().ended {
                return;
            }
            ended.await;
        }
    }

    /// Applies an operation and calls `done` once it is durable.
    fn submit(&self, done: Done, operation: impl FnOnce(&mut State) -> Result<(), LogError>) {
        let mut state = self.owner.shared.state.lock();
        let result = accepts(&state.phase).and_then(|()| operation(&mut state));
        match result {
            Ok(()) => {
                state.wait(done);
                drop(state);
                self.owner.shared.wake_writer();
            }
            Err(error) => {
                drop(state);
                done(Err(error));
            }
        }
    }

    /// Applies an operation without requesting a sync for it.
    fn submit_lazy(&self, operation: impl FnOnce(&mut State) -> Result<(), LogError>) {
        let mut state = self.owner.shared.state.lock();
        let result = accepts(&state.phase).and_then(|()| operation(&mut state));
        let wake = state.has_work();
        drop(state);
        if let Err(error) = result {
            tracing::debug!(%error, "dropped a log operation that has no callback");
        }
        if wake {
            self.owner.shared.wake_writer();
        }
    }

    fn plan(&self, group: u64, range: Range<u64>, max_bytes: usize) -> Result<read::Plan, LogError> {
        let Shared { state, files, .. } = &**self.owner.shared;
        read::plan(&state.lock(), group, range, max_bytes, files.dir())
    }
}

fn accepts(phase: &Phase) -> Result<(), LogError> {
    match phase {
        Phase::Open => Ok(()),
        Phase::Closing => Err(LogError::Closed),
        Phase::Stopped(error) => Err(error.clone()),
    }
}
