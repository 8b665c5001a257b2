//! The traits through which the rest of the node accesses the state store.
//!
//! A *poisoned* store has stopped after an error, and rejects all operations. A snapshot file's *span* is the range of
//! keys that installing (*ingesting*) the file replaces.
//!
//! # Contract
//! Calls may come from any number of threads. They may block on the disk, and so may dropping a view or a cursor. So an
//! async task may call only `try_write`, `empty_range_check`, `corruption`, `pressure` and `blocked_for`.
//!
//! Writes are totally ordered, and become both visible and durable in that order. A [`StateStore`] may crash at any
//! time:
//!
//! | crash | state on disk | recovery |
//! | --- | --- | --- |
//! | after `write` | a prefix of the writes that includes the last `flush` | replay the log from the applied id |
//! | during `write` | all of the call's batches or none | same as above |
//! | during or after `ingest` | all earlier writes, and the whole snapshot or none of it | install the snapshot again |
//! | during `reclaim` | deleted rows may reappear | no group reads them, and a later ingest there deletes them |

use std::fmt::Debug;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use super::batch::Batch;
use super::error::Result;
use super::range::KeyRange;

/// Read access to rows.
pub trait Read: Debug + Send {
    /// Returns the value of `key`, or `None` if the row does not exist.
    ///
    /// # Errors
    /// - [`Corrupt`](super::Error::Corrupt): the data is corrupt. Other rows remain readable.
    /// - [`Io`](super::Error::Io): the read failed, and the store is now poisoned.
    /// - [`Poisoned`](super::Error::Poisoned): the store stopped after an earlier error.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns the values of `keys`, in the same order. Fastest if the keys are sorted.
    ///
    /// # Errors
    /// As for [`Read::get`].
    fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>>;

    /// Visits the rows in `range` in order until the visitor breaks. The scan sees a consistent point in time.
    ///
    /// # Errors
    /// As for [`Read::get`]. Some rows may already have been visited.
    fn scan(&self, range: &KeyRange, direction: Direction, visit: &mut Visitor<'_>) -> Result<()>;

    /// Like a forward [`Read::scan`], but a [`View`] reads ahead and does not displace other data from the cache.
    ///
    /// # Errors
    /// As for [`Read::scan`].
    fn scan_uncached(&self, range: &KeyRange, visit: &mut Visitor<'_>) -> Result<()> {
        self.scan(range, Direction::Forward, visit)
    }

    /// Returns a cursor for repeated scans within `bounds`. They all see the same point in time, and each is cheaper
    /// than a [`Read::scan`]. A cursor pins old row versions, so hold it for no more than a few seconds.
    ///
    /// # Errors
    /// Fails with [`Poisoned`](super::Error::Poisoned) if the store has stopped.
    fn cursor(&self, bounds: &KeyRange) -> Result<Box<dyn Cursor + '_>>;

    /// Collects the rows in `range` in order, up to `limit`.
    ///
    /// # Errors
    /// As for [`Read::get`].
    fn page(&self, range: &KeyRange, direction: Direction, limit: Limit) -> Result<Page> {
        let mut page = Page::default();
        let mut bytes = 0;
        self.scan(range, direction, &mut |key, value| {
            if page.rows.len() >= limit.rows || (bytes >= limit.bytes && !page.rows.is_empty()) {
                page.more = true;
                return ControlFlow::Break(());
            }
            bytes += key.len() + value.len();
            page.rows
                .push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        })?;
        Ok(page)
    }
}

/// A reusable iterator over a key range, which sees the rows as of its creation.
pub trait Cursor {
    /// Visits the rows in `range` in order until the visitor breaks. Rows outside the cursor's bounds are skipped.
    ///
    /// # Errors
    /// As for [`Read::scan`].
    fn scan(&mut self, range: &KeyRange, direction: Direction, visit: &mut Visitor<'_>) -> Result<()>;
}

/// A function that checks, without reading the disk, whether the key range of one [`owner`](super::keys::owner) is
/// empty. It returns `true` only if the range is definitely empty. It returns `false` if the range has rows, if the
/// check would need disk I/O, or if an error occurs. The next read reports that error.
pub type EmptyRangeCheck<'s> = Box<dyn FnMut(&KeyRange) -> bool + 's>;

/// A callback that receives each key and value of a scan. The slices are valid only during the call.
pub type Visitor<'v> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'v;

/// The order of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Ascending key order.
    Forward,
    /// Descending key order.
    Reverse,
}

/// The size limit of a [`Page`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    /// Maximum number of rows.
    pub rows: usize,
    /// Soft limit on the total length of keys and values. The row that reaches it is the last one included.
    pub bytes: usize,
}

/// The result of [`Read::page`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// The keys and values, in scan order.
    pub rows: Vec<(Bytes, Bytes)>,
    /// Whether the range contains more rows.
    pub more: bool,
}

/// A point-in-time view of the rows. It pins the row versions that it sees, which compactions then cannot drop. Except
/// to send a snapshot, hold it for no more than a few seconds.
pub trait View: Read {
    /// Writes the rows in `ranges` as snapshot files into `directory`, creating it if needed.
    ///
    /// The files' spans partition the ranges, and ingesting a file replaces everything in its span.
    ///
    /// # Errors
    /// - [`Invalid`](super::Error::Invalid): the ranges are not sorted, disjoint and non-empty.
    /// - [`Unsupported`](super::Error::Unsupported): the store is an in-memory RocksDB store.
    /// - [`Io`](super::Error::Io), [`Full`](super::Error::Full): a file could not be written. This does not poison the
    ///   store, but partial files may remain.
    /// - Any error of [`Read::scan`].
    fn export(&self, ranges: &[KeyRange], directory: &Path) -> Result<Vec<SnapshotFile>> {
        super::snapshot::export(self, ranges, directory)
    }

    /// Writes the first rows in `range` as one snapshot file. Returns it with the part of `range` that its span does
    /// not cover, which is empty after the last file.
    ///
    /// # Errors
    /// As for [`View::export`].
    fn export_part(&self, range: &KeyRange, part: SnapshotPart<'_>) -> Result<(SnapshotFile, KeyRange)>;
}

/// The location and size of the file that [`View::export_part`] writes.
#[derive(Debug, Clone, Copy)]
pub struct SnapshotPart<'p> {
    /// The directory of the snapshot. It is created if needed.
    pub directory: &'p Path,
    /// The position of the file in its snapshot, from 0. It determines the file's name.
    pub number: usize,
    /// The file ends with the row that reaches this size, or the store's own limit on snapshot files if that is lower.
    pub bytes: u64,
}

/// One file of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotFile {
    /// Location of the file.
    pub path: PathBuf,
    /// Length of the file.
    pub bytes: u64,
    /// CRC-32C of the whole file.
    pub crc: u32,
}

/// The store for the rows of all Raft groups on a node.
pub trait StateStore: Read + Sync + 'static {
    /// Returns a point-in-time view of the current rows.
    fn view(&self) -> Box<dyn View + '_>;

    /// Returns a function for a series of emptiness checks. The first check is the most expensive, and later checks may
    /// not see writes made after it. Drop the function before you write to the store or wait for anything.
    fn empty_range_check(&self) -> EmptyRangeCheck<'_>;

    /// Applies the batches atomically and in order. They are visible on return and durable after the next flush.
    ///
    /// # Errors
    /// - [`Io`](super::Error::Io), [`Full`](super::Error::Full): the write failed, and the store is now poisoned.
    /// - [`Poisoned`](super::Error::Poisoned): the store stopped after an earlier error.
    fn write(&self, batches: &[Batch]) -> Result<()>;

    /// Like [`StateStore::write`], but returns `false` without writing if the call might have to wait for a flush,
    /// compaction or ingest. A store may always return `false` for batches with a range deletion.
    ///
    /// # Errors
    /// As for [`StateStore::write`].
    fn try_write(&self, batches: &[Batch]) -> Result<bool>;

    /// Makes all earlier writes durable. The store also flushes automatically when it reaches its memory budget.
    ///
    /// # Errors
    /// As for [`StateStore::write`].
    fn flush(&self) -> Result<()>;

    /// Returns the value that `key` would have after a crash right now. Costs no more than a normal read.
    ///
    /// # Errors
    /// As for [`Read::get`].
    fn persisted(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Atomically and durably installs a snapshot and applies `extra` on top of it.
    ///
    /// Also flushes all earlier writes. The files are verified first and are consumed on success.
    ///
    /// # Errors
    /// - [`Corrupt`](super::Error::Corrupt): a file failed verification. The store is unchanged and not poisoned.
    /// - [`Invalid`](super::Error::Invalid): `extra` has a duplicate key, or is not range deletions followed by puts.
    /// - [`Unsupported`](super::Error::Unsupported): the store is an in-memory RocksDB store.
    /// - Any error of [`StateStore::write`].
    fn ingest(&self, files: &[SnapshotFile], extra: &Batch) -> Result<()>;

    /// Prepares for the ingest of `bytes` into `range`, so that they need not be rewritten in one compaction. Changes
    /// no row and blocks no write, but may take as long as rewriting the rows in `range`. Nothing else may write to
    /// `range` meanwhile.
    ///
    /// # Errors
    /// As for [`StateStore::write`].
    fn prepare_ingest(&self, _range: &KeyRange, _bytes: u64) -> Result<()> {
        Ok(())
    }

    /// Adds many rows at once, faster than [`StateStore::write`]. The batches must hold only puts, in ascending order
    /// of their keys. The store may create a file at `staging`, which remains only after a failure.
    ///
    /// # Errors
    /// [`Invalid`](super::Error::Invalid) for any other operation, and otherwise as for [`StateStore::write`].
    fn load(&self, batches: &[Batch], _staging: &Path) -> Result<()> {
        self.write(batches)
    }

    /// Frees the disk space of a range whose rows have all been removed by a range deletion. The work may continue in
    /// the background, and does not block writes.
    ///
    /// Also flushes all earlier writes. Existing views must not read the range afterwards.
    ///
    /// # Errors
    /// Fails with [`Invalid`](super::Error::Invalid) if `range` spans no keys or still contains rows, and otherwise
    /// as for [`StateStore::write`].
    fn reclaim(&self, range: &KeyRange) -> Result<()>;

    /// Frees the disk space of all deleted rows in the background, sooner than the store would by itself.
    ///
    /// # Errors
    /// As for [`StateStore::write`].
    fn compact(&self) -> Result<()> {
        self.flush()
    }

    /// Begins to rewrite the data files in the background, until none contains a row that was deleted or overwritten
    /// before the call. Blocks no write. The channel closes early if the store closes or a later call takes over.
    ///
    /// # Errors
    /// As for [`StateStore::write`].
    fn erase(&self) -> Result<watch::Receiver<ErasureProgress>> {
        self.flush()?;
        Ok(watch::channel(ErasureProgress::Finished).1)
    }

    /// Scrubs the store: reads all data from disk and verifies its checksums.
    ///
    /// # Errors
    /// Fails with [`Corrupt`](super::Error::Corrupt) naming the first corrupt file, or if the store has stopped or its
    /// files cannot be read.
    fn verify(&self) -> Result<()>;

    /// Like [`StateStore::verify`], but may succeed early once `is_wanted` returns `false`. A scrub can take hours.
    /// `is_wanted` is called at least for every row that is read from disk, and may block to slow the scrub down. The
    /// next call begins near the row at which this call ended, even after a restart.
    ///
    /// # Errors
    /// As for [`StateStore::verify`].
    fn verify_while(&self, is_wanted: &dyn Fn() -> bool) -> Result<()> {
        if is_wanted() { self.verify() } else { Ok(()) }
    }

    /// Returns the first [`Corrupt`](super::Error::Corrupt) error that any call has reported about the store's own
    /// files. The next flush, or a later write, reports what a compaction has found.
    fn corruption(&self) -> Option<&super::Error>;

    /// Returns the current disk and memory usage.
    ///
    /// # Errors
    /// Fails with [`Poisoned`](super::Error::Poisoned) if the store has stopped.
    fn usage(&self) -> Result<Usage>;

    /// Returns the state of the store's background work. A store that has none reports zeros.
    ///
    /// # Errors
    /// Fails with [`Poisoned`](super::Error::Poisoned) if the store has stopped.
    fn activity(&self) -> Result<Activity> {
        Ok(Activity::default())
    }

    /// Returns how far compactions have fallen behind, in percent. At 100, the store slows all writes. Never blocks.
    fn pressure(&self) -> u8 {
        0
    }

    /// Returns how long the oldest write in progress has been waiting. Never blocks.
    fn blocked_for(&self) -> Duration {
        Duration::ZERO
    }
}

/// The state of a [`StateStore::erase`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErasureProgress {
    /// Compactions are running.
    Rewriting,
    /// A view, a cursor or a scrub still uses old rows or files.
    WaitingForReaders,
    /// The disk has no room for the new files.
    WaitingForSpace,
    /// The old files are deleted.
    Finished,
}

/// The flushes, compactions and block cache lookups of a store. Totals start when the store is opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Activity {
    /// Files in level 0. A read may have to search all of them.
    pub level0_files: u64,
    /// Estimated bytes that compactions must rewrite to bring every level down to its target size.
    pub compaction_pending_bytes: u64,
    /// Whether writes are being slowed down or stopped until flushes and compactions catch up.
    pub is_stalled: bool,
    /// Total time that writes were delayed for that reason.
    pub stalled: Duration,
    /// Total bytes that flushes wrote.
    pub flushed_bytes: u64,
    /// Total bytes that compactions wrote.
    pub compacted_bytes: u64,
    /// Total lookups that found their block in the cache.
    pub cache_hits: u64,
    /// Total lookups that did not find their block in the cache.
    pub cache_misses: u64,
    /// Total rows that reads looked up or passed, including deleted ones.
    pub read_rows: u64,
    /// Total bytes that reads returned.
    pub read_bytes: u64,
}

/// The disk and memory usage of a store, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Size of the data files.
    pub disk: u64,
    /// The free disk space that the store needs for compactions. With less, it suspends them.
    pub compaction: u64,
    /// Memory used by unflushed writes, including memory that views have pinned.
    pub unflushed: u64,
    /// Memory used by the block cache.
    pub cache: u64,
}
