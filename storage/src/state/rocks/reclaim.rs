//! Frees the disk space of deleted rows in the background, and keeps compactions within the free space.
//!
//! A *purge* here is a deletion of many rows, for example by retention. A *view* is a reader's RocksDB snapshot. A
//! *round* is the set of the oldest blob files that compactions currently empty. An *erasure* rewrites all files,
//! whatever that frees (`erasure.rs`).
//!
//! # Contract
//! This module only runs compactions, so it changes no row and blocks no write. Compacting a range frees its table
//! files. A blob file holds the large values of all slots, so it is freed only when the other values have been copied
//! out of it. `garbage.rs` decides when each kind of compaction is worth its cost.
//!
//! A compaction that fills the disk stops the store. So RocksDB's own compactions copy only as many blob files as fit,
//! and are suspended while there is no space even for their table files. RocksDB's automatic flushes are suspended too,
//! starting with the next memtable. If they were not, a node that starts on a full disk would replay its log, and fail
//! at the same flush after every restart.
//!
//! A marker file exists while requested compactions are unfinished. It does not list their ranges, so if the marker is
//! found after a restart, all keys are compacted.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use metrics::gauge;
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};
use tokio::sync::watch;

use super::erasure::{self, Erasure, Step};
use super::garbage::{self, Round, Sizes, Table};
use super::scrub::divide_keys;
use super::tuning::{RocksOptions, flush_triggers};
use crate::state::range::KeyRange;
use crate::state::store::ErasureProgress;
use crate::vfs::{RealVfs, Vfs};

/// The marker file. It is not synced, because losing it only leaves the space to RocksDB's own compactions.
const MARKER: &str = "RECLAIMING";
/// How often to check the free space, and whether the views that predate a deletion have closed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most table files that a compaction usually writes, in bytes: level 0 and the level below it.
const COMPACTION_BYTES_MAX: u64 = 600 << 20;
/// A purge has ended once it has not advanced for this long, which is two flush intervals.
const PURGE_PAUSE_MAX: Duration = Duration::from_secs(125);
/// The most data that a compaction should rewrite, because RocksDB's own compactions wait for it.
const PART_BYTES_MAX: u64 = 512 << 20;

/// The thread that reclaims space. Dropping this stops it, along with all other background work of the database.
pub(super) struct Reclaimer {
    db: Arc<DB>,
    thread: Option<(mpsc::Sender<Request>, JoinHandle<()>)>,
}

enum Request {
    Compact(Deletion),
    Erase(Erasure),
}

/// A range with deleted rows, and a sequence number at which they are gone.
type Deletion = (KeyRange, u64);

impl Reclaimer {
    /// Starts the thread for the database in `directory`. It has work only if that is writable and `is_on_disk`.
    /// `options` are those with which it was opened, and `flushes` says whether its own flushes were enabled.
    pub fn start(
        db: Arc<DB>,
        directory: PathBuf,
        is_on_disk: bool,
        options: RocksOptions,
        flushes: bool,
    ) -> io::Result<Self> {
        let (sender, requests) = mpsc::channel();
        let mut worker = Worker::new(Arc::clone(&db), directory, is_on_disk, options, flushes);
        worker.limit_compactions(worker.free_bytes());
        if is_on_disk && worker.directory.join(MARKER).exists() {
            drop(sender.send(Request::Compact((KeyRange::all(), 0))));
        }
        let thread = thread::Builder::new()
            .name("state-reclaim".into())
            .spawn(move || worker.run(&requests))?;
        Ok(Self {
            db,
            thread: Some((sender, thread)),
        })
    }

    /// Queues a range whose deletion has reached RocksDB.
    pub fn request(&self, range: KeyRange) {
        if let Some((sender, _)) = &self.thread {
            drop(sender.send(Request::Compact((range, self.db.latest_sequence_number()))));
        }
    }

    /// Begins an erasure of the deletions that have been flushed. It replaces an erasure that is in progress.
    pub fn erase(&self) -> watch::Receiver<ErasureProgress> {
        let (progress, receiver) = watch::channel(ErasureProgress::Rewriting);
        if let Some((sender, _)) = &self.thread {
            drop(sender.send(Request::Erase(Erasure::new(&self.db, progress))));
        }
        receiver
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.thread.take() {
            drop(sender);
            self.db.cancel_all_background_work(false);
            // Wait for the thread, because its database handle keeps the directory locked.
            drop(thread.join());
        }
    }
}

struct Worker {
    db: Arc<DB>,
    directory: PathBuf,
    is_on_disk: bool,
    options: RocksOptions,
    /// Whether RocksDB flushes a full memtable by itself.
    flushes: bool,
    /// Whether RocksDB compacts by itself.
    compacts: bool,
    /// The share of the blob files that compactions empty, and the garbage ratio in them that starts a compaction.
    blob_options: (f64, Option<f64>),
    /// The requests that wait for older views to close.
    waiting: Vec<Deletion>,
    /// The ranges that are left to compact.
    parts: Vec<KeyRange>,
    /// Whether requested work is unfinished.
    is_urgent: bool,
    purge: Purge,
    erasure: Option<Erasure>,
    /// The age of the last erasure at which the next one begins.
    erasure_interval: Duration,
    /// When the last finished erasure began.
    erased: SystemTime,
}

/// The tombstones that purges have left, as of when the table files had `table_bytes`.
struct Purge {
    table_bytes: u64,
    percent: u64,
    /// The number of tombstones when the purge last advanced, and that time.
    tombstones: u64,
    since: Instant,
    /// The sequence number at which the purge came to justify a compaction, which waits for older views to close.
    due_sequence: Option<u64>,
}

impl Worker {
    fn new(db: Arc<DB>, directory: PathBuf, is_on_disk: bool, options: RocksOptions, flushes: bool) -> Self {
        Self {
            erasure: None,
            erasure_interval: erasure::staggered_interval(),
            erased: erasure::last_began(&directory),
            db,
            directory,
            is_on_disk,
            options,
            flushes,
            compacts: false,
            blob_options: (0.0, None),
            waiting: Vec::new(),
            parts: Vec::new(),
            is_urgent: false,
            purge: Purge {
                table_bytes: 0,
                tombstones: 0,
                percent: 0,
                since: Instant::now(),
                due_sequence: None,
            },
        }
    }

    fn run(mut self, requests: &mpsc::Receiver<Request>) {
        let mut pause = CHECK_INTERVAL;
        loop {
            match requests.recv_timeout(pause) {
                Ok(first) => {
                    for request in std::iter::once(first).chain(requests.try_iter()) {
                        match request {
                            Request::Compact(deletion) => self.waiting.push(deletion),
                            Request::Erase(erasure) => self.erasure = Some(erasure),
                        }
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            let has_compacted = self.step(Instant::now());
            pause = if has_compacted { Duration::ZERO } else { CHECK_INTERVAL };
        }
    }

    /// Compacts one part if any is due, and returns whether it did.
    fn step(&mut self, now: Instant) -> bool {
        let marker = self.directory.join(MARKER);
        let free = self.free_bytes();
        let unflushed = self.property(c"rocksdb.cur-size-all-mem-tables");
        self.limit_flushes(free, unflushed);
        self.limit_compactions(free);

        // Compacting a range begins with a flush, whose failure would stop the store.
        let has_room = free > unflushed + compaction_bytes(&self.db, &self.options);
        if has_room && !self.waiting.is_empty() {
            if self.is_on_disk {
                // Ignore a failure. A full disk may refuse even an empty file, and then freeing space matters most.
                drop(fs::write(&marker, []));
            }
            // Requested ranges are compacted before the rest of a purge, because `parts` is consumed from its end.
            let due = self.take_due();
            self.parts.retain(|part| !due.contains(part));
            self.parts.extend(due);
            self.is_urgent = true;
        }
        if has_room && self.parts.is_empty() && self.take_due_purge(now) {
            self.parts = self.all_keys();
        }
        if has_room && let Some(part) = self.parts.pop() {
            self.compact(&part);
            return true;
        }
        if self.is_on_disk && self.advance_erasure(has_room, free) {
            return true;
        }

        let is_collecting = self.collect_blobs(free, self.is_urgent);
        if self.is_urgent && !is_collecting && self.waiting.is_empty() && self.parts.is_empty() {
            drop(fs::remove_file(&marker));
            self.is_urgent = false;
        }
        false
    }

    /// Takes one step of the erasure that is in progress or due, and returns whether that was a compaction.
    fn advance_erasure(&mut self, has_room: bool, free: u64) -> bool {
        // A time in the future counts too, so that a clock that was far ahead does not postpone all erasures.
        let age = self.erased.elapsed().unwrap_or_else(|ahead| ahead.duration());
        gauge!("storage_erasure_age_seconds").set(age.as_secs_f64());
        let mut erasure = match self.erasure.take() {
            Some(erasure) => erasure,
            None if age >= self.erasure_interval => {
                Erasure::new(&self.db, watch::Sender::new(ErasureProgress::Rewriting))
            }
            None => return false,
        };

        let step = if !has_room {
            erasure.report(ErasureProgress::WaitingForSpace);
            Step::Wait
        } else if self.oldest_view() < erasure.sequence {
            erasure.report(ErasureProgress::WaitingForReaders);
            Step::Wait
        } else {
            let room = self.sizes(free).round_bytes();
            let step = erasure.next(&self.db, &self.directory, room, || self.all_keys());
            step.unwrap_or_else(|error| {
                tracing::debug!(%error, "failed to list the store's files");
                Step::Wait
            })
        };

        match step {
            Step::Compact { range, blob_files } => {
                let round = Round {
                    files: blob_files,
                    is_forced: false,
                };
                self.set_round(round, self.property(c"rocksdb.num-blob-files"));
                // Without `Force`, a new file that has only been moved to the last level would keep its tombstones.
                self.compact_range(&range, BottommostLevelCompaction::Force);
                self.erasure = Some(erasure);
                true
            }
            Step::Wait => {
                self.erasure = Some(erasure);
                false
            }
            Step::Finish => {
                self.erased = erasure.began;
                if let Err(error) = erasure::record(&self.directory, erasure.began) {
                    tracing::warn!(%error, "failed to record the time of the store's erasure");
                }
                tracing::info!("erased the deleted rows from the store's files");
                erasure.report(ErasureProgress::Finished);
                false
            }
        }
    }

    /// Takes from `waiting` the deletions that no open view predates, and returns their ranges.
    fn take_due(&mut self) -> Vec<KeyRange> {
        let oldest_view = self.oldest_view();
        let due = self.waiting.extract_if(.., |(_, deleted)| oldest_view >= *deleted);
        let ranges: Vec<KeyRange> = due.map(|(range, _)| range).collect();
        if ranges.contains(&KeyRange::all()) {
            self.all_keys()
        } else {
            ranges
        }
    }

    /// Returns the sequence number of the oldest open view, or `u64::MAX` if there is none. Compacting for a later
    /// deletion would free nothing, because a compaction keeps the rows that a view can see.
    fn oldest_view(&self) -> u64 {
        match self.property(c"rocksdb.oldest-snapshot-sequence") {
            0 => u64::MAX,
            sequence => sequence,
        }
    }

    fn all_keys(&self) -> Vec<KeyRange> {
        divide_keys(self.property(c"rocksdb.live-sst-files-size"), PART_BYTES_MAX)
    }

    /// Returns `true` once for a purge that justifies a compaction, when no open view predates it.
    fn take_due_purge(&mut self, now: Instant) -> bool {
        let table_bytes = self.property(c"rocksdb.live-sst-files-size");
        // Listing thousands of files takes milliseconds, so do it only if their total size has changed.
        if std::mem::replace(&mut self.purge.table_bytes, table_bytes) != table_bytes {
            let tables = self.db.live_files().unwrap_or_default().into_iter();
            let (tombstones, percent) = garbage::purged(tables.map(|file| Table {
                bytes: file.size as u64,
                entries: file.num_entries,
                tombstones: file.num_deletions,
            }));
            if garbage::has_advanced(self.purge.tombstones, tombstones) {
                self.purge.tombstones = tombstones;
                self.purge.since = now;
            }
            self.purge.percent = percent;
        }

        let has_ended = now.duration_since(self.purge.since) >= PURGE_PAUSE_MAX;
        if self.purge.due_sequence.is_none() && garbage::justifies_compaction(self.purge.percent, has_ended) {
            self.purge.due_sequence = Some(self.db.latest_sequence_number());
        }
        let is_due = self.purge.due_sequence.is_some_and(|due| self.oldest_view() >= due);
        if is_due {
            self.purge.percent = 0;
            self.purge.due_sequence = None;
        }
        is_due
    }

    fn free_bytes(&self) -> u64 {
        if self.is_on_disk {
            free_bytes(&self.directory)
        } else {
            u64::MAX
        }
    }

    fn limit_flushes(&mut self, free: u64, unflushed: u64) {
        let flushes = free > unflushed.max(self.options.memtable_bytes as u64);
        if std::mem::replace(&mut self.flushes, flushes) != flushes {
            let triggers = flush_triggers(&self.options, flushes);
            drop(
                self.db
                    .set_options(&triggers.each_ref().map(|(name, value)| (*name, value.as_str()))),
            );
        }
    }

    /// Suspends RocksDB's own compactions while they do not fit into the `free` bytes.
    fn limit_compactions(&mut self, free: u64) {
        let compacts = free >= compaction_bytes(&self.db, &self.options);
        if self.is_on_disk && std::mem::replace(&mut self.compacts, compacts) != compacts {
            drop(
                self.db
                    .set_options(&[("disable_auto_compactions", &(!compacts).to_string())]),
            );
        }
    }

    /// Makes RocksDB empty the blob files of the current round. Returns whether it starts compactions for them.
    fn collect_blobs(&mut self, free: u64, is_urgent: bool) -> bool {
        let sizes = self.sizes(free);
        let count = self.property(c"rocksdb.num-blob-files");
        let round = sizes.round(is_urgent, || match self.is_on_disk {
            true => self.blob_file_sizes().unwrap_or_default(),
            false => (0..count).map(|_| sizes.blobs / count).collect(),
        });
        self.set_round(round, count);
        round.is_forced && round.files > 0
    }

    fn sizes(&self, free: u64) -> Sizes {
        Sizes {
            tables: self.property(c"rocksdb.live-sst-files-size"),
            blobs: self.property(c"rocksdb.live-blob-file-size"),
            blob_garbage: self.property(c"rocksdb.live-blob-file-garbage-size"),
            free: free.saturating_sub(compaction_bytes(&self.db, &self.options)),
        }
    }

    /// Expresses a round in RocksDB's terms, for a store with `count` blob files.
    fn set_round(&mut self, round: Round, count: u64) {
        // RocksDB takes a share of the files and rounds it down, so add half a file. Keep the current share if it gives
        // the same number of files.
        let files_at = |share: f64| (share * count as f64) as usize;
        let share = match round.files {
            0 => 0.0,
            files if files == files_at(self.blob_options.0) => self.blob_options.0,
            files => ((files as f64 + 0.5) / count as f64).min(1.0),
        };
        // The oldest files may have no garbage themselves, so a threshold of 0 forces the compactions regardless. A
        // round of all files gets a threshold just above 0, so that it ends by itself once no garbage is left.
        let threshold = (round.is_forced && round.files > 0).then_some(if share < 1.0 { 0.0 } else { 0.001 });
        // Set the options only if they have changed, because each call writes an options file. RocksDB applies the
        // options even if that write fails, and the file is never read.
        if std::mem::replace(&mut self.blob_options, (share, threshold)) != (share, threshold) {
            drop(self.db.set_options(&[
                ("blob_garbage_collection_age_cutoff", &share.to_string()),
                (
                    "blob_garbage_collection_force_threshold",
                    &threshold.unwrap_or(1.0).to_string(),
                ),
            ]));
        }
    }

    /// Compacts `range`. RocksDB reports a failure to the next write or flush.
    fn compact(&mut self, range: &KeyRange) {
        // End the current round first, because this thread cannot do so while it waits for the compaction.
        self.set_round(Round::default(), 0);
        self.compact_range(range, BottommostLevelCompaction::ForceOptimized);
    }

    fn compact_range(&self, range: &KeyRange, last_level: BottommostLevelCompaction) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(last_level);
        self.db
            .compact_range_opt(Some(&range.start), Some(&range.end), &options);
    }

    /// Returns the size of each blob file, oldest first.
    fn blob_file_sizes(&self) -> io::Result<Vec<u64>> {
        let files = erasure::data_files(&self.directory, ".blob")?;
        Ok(files.into_iter().map(|file| file.bytes).collect())
    }

    fn property(&self, name: &CStr) -> u64 {
        self.db.property_int_value(name).ok().flatten().unwrap_or(0)
    }
}

/// Returns the free bytes of the disk that holds `directory`. A disk that cannot be measured is taken to have room.
pub(super) fn free_bytes(directory: &Path) -> u64 {
    RealVfs.space(directory).map_or(u64::MAX, |space| space.free)
}

/// Returns the free bytes that the compactions may need for table files.
pub(super) fn compaction_bytes(db: &DB, options: &RocksOptions) -> u64 {
    let tables = db
        .property_int_value(c"rocksdb.live-sst-files-size")
        .ok()
        .flatten()
        .unwrap_or(0);
    tables.min(options.compactions() * COMPACTION_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use rocksdb::statistics::Ticker;
    use rocksdb::{Env, Options};

    use super::super::tuning;
    use super::*;

    const ROWS: u32 = 10_000;

    /// A compacted database, and a worker that runs only when a test steps it. RocksDB starts no compactions itself.
    struct Subject {
        worker: Worker,
        options: Options,
    }

    impl Subject {
        fn new() -> Self {
            let limits = RocksOptions::small();
            let mut options = tuning::tuned(&limits, &tuning::cache(1 << 20), true).unwrap();
            options.create_if_missing(true);
            options.set_disable_auto_compactions(true);
            options.set_env(&Env::mem_env().unwrap());
            let db = DB::open(&options, "/dev").unwrap();
            for row in 0..ROWS {
                let value = xxhash_rust::xxh3::xxh3_128(&row.to_be_bytes());
                db.put(row.to_be_bytes(), value.to_be_bytes()).unwrap();
            }
            let mut worker = Worker::new(Arc::new(db), "/dev".into(), false, limits, true);
            worker.compact(&KeyRange::all());
            Self { worker, options }
        }

        /// Deletes the rows whose number, modulo 100, is in `percent`.
        fn purge(&self, percent: Range<u32>) {
            for row in (0..ROWS).filter(|row| percent.contains(&(row % 100))) {
                self.worker.db.delete(row.to_be_bytes()).unwrap();
            }
            self.worker.db.flush().unwrap();
        }

        /// Does the work that is due at `now`, and returns the bytes that compactions wrote for it.
        fn rewritten_at(&mut self, now: Instant) -> u64 {
            let before = self.options.get_ticker_count(Ticker::CompactWriteBytes);
            for _ in 0..4 {
                self.worker.step(now);
            }
            self.options.get_ticker_count(Ticker::CompactWriteBytes) - before
        }

        fn stored(&self) -> u64 {
            self.worker.property(c"rocksdb.live-sst-files-size")
        }
    }

    #[test]
    fn a_small_purge_does_not_rewrite_the_store_until_more_is_deleted() {
        let mut subject = Subject::new();
        let start = Instant::now();
        subject.purge(0..7);
        assert_eq!(subject.rewritten_at(start), 0);
        assert_eq!(subject.rewritten_at(start + PURGE_PAUSE_MAX), 0);

        subject.purge(7..14);
        subject.rewritten_at(start + PURGE_PAUSE_MAX);
        assert!(subject.rewritten_at(start + 2 * PURGE_PAUSE_MAX) > 0);
    }

    #[test]
    fn a_large_purge_frees_its_space_with_one_rewrite_once_it_has_ended() {
        let mut subject = Subject::new();
        let stored = subject.stored();
        let start = Instant::now();
        subject.purge(0..20);
        assert_eq!(subject.rewritten_at(start), 0, "the purge may continue");

        let rewritten = subject.rewritten_at(start + PURGE_PAUSE_MAX);
        assert!((1..stored).contains(&rewritten), "{rewritten} of {stored}");
        assert!(subject.stored() < stored / 10 * 9);
        assert_eq!(subject.rewritten_at(start + 2 * PURGE_PAUSE_MAX), 0);
    }

    #[test]
    fn a_purge_is_compacted_only_once_older_views_have_closed() {
        let mut subject = Subject::new();
        let stored = subject.stored();
        let db = Arc::clone(&subject.worker.db);
        let older = db.snapshot();
        subject.purge(0..50);
        let now = Instant::now();
        assert_eq!(subject.rewritten_at(now), 0);

        let _newer = db.snapshot();
        drop(older);
        subject.rewritten_at(now);
        assert!(subject.stored() < stored / 4 * 3);
    }
}
