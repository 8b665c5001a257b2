//! The RocksDB implementation of the state store, on disk or in memory. No other module uses RocksDB directly.
//!
//! Writes collect in a *write buffer*, which is *drained* to RocksDB in the background. A *view* reads the rows as of
//! one moment, and an *ingest* installs the files of a snapshot.
//!
//! # Contract
//! The store uses one column family and no write-ahead log. A crash leaves a prefix of the writes, because:
//! - the write buffer is drained in order, and each drain is one batch (`rocks/writer.rs`);
//! - a batch is never split across memtables;
//! - memtables are flushed in order (so `unordered_write` must stay off);
//! - an ingest is preceded by a flush, with all writes blocked in between.
//!
//! The in-memory variant runs the same engine on RocksDB's in-memory file system. It behaves the same, compresses rows
//! as on disk, and opens in milliseconds. It loses all data when dropped and does not support snapshots, so it is only
//! suitable for a single-node development server.
//!
//! Every error stops the store permanently, except for a corrupt block found by a read and a failure to write a
//! snapshot. RocksDB's automatic recovery from background errors is disabled, so a failed operation is never retried.

mod erasure;
mod garbage;
mod integrity;
mod messages;
mod priority;
mod reclaim;
mod scrub;
mod sst;
#[cfg(test)]
mod tests;
mod throttle;
mod tuning;
mod writer;

use std::fmt;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use metrics::{Histogram, histogram};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use rocksdb::statistics::Ticker;
use rocksdb::{
    BottommostLevelCompaction, Cache, CompactOptions, DB, DBRawIterator, Env, IngestExternalFileOptions, Options,
    ReadOptions, ReadTier, Snapshot, properties,
};
use tokio::sync::watch;

use super::batch::{Batch, BatchBuilder};
use super::buffer::Overlay;
use super::error::{Error, Result};
use super::keys;
use super::range::KeyRange;
use super::snapshot;
use super::store::{
    Activity, Cursor, Direction, EmptyRangeCheck, ErasureProgress, Read, SnapshotFile, SnapshotPart, StateStore, Usage,
    View, Visitor,
};
use crate::fatal::is_disk_full;
use crate::vfs::{RealVfs, Vfs};
use integrity::ManifestWatermark;
use messages::classify;
use priority::CompactionPriority;
use reclaim::Reclaimer;
use scrub::Position;
use sst::SstSink;
use throttle::CompactionThrottle;
use writer::BufferedWriter;

pub use erasure::ERASURE_INTERVAL;
pub use integrity::is_store_file;
pub use tuning::RocksOptions;

/// A [`StateStore`] backed by RocksDB.
pub struct RocksStore {
    throttle: CompactionThrottle,
    writer: BufferedWriter,
    reclaimer: Reclaimer,
    db: Arc<DB>,
    /// Options for writing snapshot files. They share their statistics with the database.
    sst: Options,
    cache: Cache,
    persisted_reads: ReadOptions,
    /// Appends to the write buffer hold this lock in shared mode. Changes that bypass the buffer hold it exclusively.
    order: RwLock<()>,
    /// When each write that has to wait began, oldest first.
    blocked_writes: Mutex<Vec<Instant>>,
    /// The error that stopped the store.
    poisoned: OnceLock<Error>,
    corruption: OnceLock<Error>,
    options: RocksOptions,
    /// `None` for an in-memory store.
    directory: Option<PathBuf>,
    manifest_watermark: ManifestWatermark,
    flush_latency: Histogram,
}

enum Mode {
    ReadWrite { is_new: bool },
    ReadOnly,
    InMemory(Env),
}

impl RocksStore {
    /// Opens the store in `directory`, creating it if needed. Only one process may have the store open.
    ///
    /// # Errors
    /// - [`Error::Corrupt`]: the named file is corrupt, missing or older than the others.
    /// - [`Error::Io`]: the store is locked or inaccessible, or RocksDB would mistake a foreign file for its own.
    /// - [`Error::Full`]: the disk is full.
    pub fn open(directory: &Path, options: RocksOptions) -> Result<Self> {
        // RocksDB syncs its own directory but not the parent, so create the directory durably here.
        RealVfs
            .create_dir_all(directory)
            .map_err(|error| io_error(directory, &error))?;
        integrity::check_foreign_files(directory)?;
        let is_new = !integrity::check(directory)?;
        let store = Self::open_in(directory, Mode::ReadWrite { is_new }, options)
            .map_err(|error| integrity::attribute_error(directory, error))?;
        store.manifest_watermark.advance(directory);
        Ok(store)
    }

    /// Opens an existing store without creating, changing or locking any file. Writes to it fail.
    ///
    /// # Errors
    /// As for [`RocksStore::open`], or the directory holds no store.
    pub fn open_read_only(directory: &Path, options: RocksOptions) -> Result<Self> {
        integrity::check(directory)?;
        Self::open_in(directory, Mode::ReadOnly, options).map_err(|error| integrity::attribute_error(directory, error))
    }

    /// Creates an empty store that keeps its files in memory.
    ///
    /// # Errors
    /// Fails with [`Error::Io`] if RocksDB or its background threads cannot be started.
    pub fn in_memory(options: RocksOptions) -> Result<Self> {
        let env = Env::mem_env().map_err(classify)?;
        // The rocksdb crate creates the directory on disk even for an in-memory store, so name one that every system
        // has already. No file is written there.
        Self::open_in(Path::new("/dev"), Mode::InMemory(env), options)
    }

    fn open_in(directory: &Path, mode: Mode, mut options: RocksOptions) -> Result<Self> {
        let disk_bytes = RealVfs.space(directory).ok().map(|space| space.total);
        // Each compaction needs free space, so a small disk gets fewer background jobs. The minimum of 2 allows one
        // flush and one compaction.
        let jobs_max = disk_bytes.and_then(|bytes| i32::try_from(2 + bytes / DISK_BYTES_PER_COMPACTION).ok());
        options.background_jobs = options.background_jobs.min(jobs_max.unwrap_or(i32::MAX));
        let cache = tuning::cache(options.cache_bytes);
        let is_on_disk = matches!(mode, Mode::ReadWrite { .. });
        // RocksDB may flush by itself only if the disk has room for the memtables (`rocks/reclaim.rs`).
        let flushes = !is_on_disk || reclaim::free_bytes(directory) > options.memtable_bytes as u64;
        let mut tuned = tuning::tuned(&options, &cache, flushes).map_err(classify)?;
        match &mode {
            Mode::InMemory(env) => tuned.set_env(env),
            // Start without automatic compactions. The reclaimer enables them if the disk has the space.
            Mode::ReadWrite { .. } | Mode::ReadOnly => tuned.set_disable_auto_compactions(true),
        }
        if let Some(disk_bytes) = disk_bytes {
            // RocksDB keeps large values in blob files. Freeing a part of one takes room for a copy of the rest, so
            // limit each file to 1% of the disk.
            tuned.set_blob_file_size((disk_bytes / 100).clamp(1 << 20, 64 << 20));
        }
        // Allow creation only if the store is known to be new. Otherwise RocksDB would write a new store over an
        // existing one whose `CURRENT` file it fails to see.
        tuned.create_if_missing(matches!(mode, Mode::ReadWrite { is_new: true } | Mode::InMemory(_)));
        let families = [(FAMILY, tuned.clone())];
        let db = match mode {
            Mode::ReadWrite { .. } | Mode::InMemory(_) => DB::open_cf_with_opts(&tuned, directory, families),
            Mode::ReadOnly => DB::open_cf_with_opts_for_read_only(&tuned, directory, families, false),
        };
        let db = db.map_err(classify)?;
        let mut persisted_reads = ReadOptions::default();
        persisted_reads.set_read_tier(ReadTier::Persisted);
        let db = Arc::new(db);
        let is_writable = !matches!(mode, Mode::ReadOnly);
        let buffer_bytes = if is_writable { options.buffer_bytes() } else { 0 };
        let failed = |error: io::Error| io_error(directory, &error);
        let writer = BufferedWriter::start(Arc::clone(&db), buffer_bytes).map_err(failed)?;
        let priority = is_on_disk.then(|| CompactionPriority::new(options.compactions()));
        let priority = priority.transpose().map_err(classify)?;
        Ok(Self {
            throttle: CompactionThrottle::start(Arc::clone(&db), writer.written_rows(), priority).map_err(failed)?,
            writer,
            reclaimer: Reclaimer::start(Arc::clone(&db), directory.to_owned(), is_on_disk, options, flushes)
                .map_err(failed)?,
            db,
            sst: tuning::for_snapshots(tuned, &cache),
            cache,
            persisted_reads,
            order: RwLock::new(()),
            blocked_writes: Mutex::default(),
            poisoned: OnceLock::new(),
            corruption: OnceLock::new(),
            options,
            directory: (!matches!(mode, Mode::InMemory(_))).then(|| directory.to_owned()),
            manifest_watermark: ManifestWatermark::default(),
            flush_latency: histogram!("storage_flush_latency"),
        })
    }

    fn check_running(&self) -> Result<()> {
        match self.poisoned.get() {
            Some(first) => Err(Error::Poisoned(Box::new(first.clone()))),
            None => Ok(()),
        }
    }

    fn poison(&self, error: Error) -> Error {
        // Keep the first error if there are several.
        let _ = self.poisoned.set(error.clone());
        error
    }

    fn write_failed(&self, error: rocksdb::Error) -> Error {
        self.poison(self.note_corruption(classify(error)))
    }

    fn note_corruption(&self, error: Error) -> Error {
        if matches!(error, Error::Corrupt { .. }) {
            self.corruption.get_or_init(|| error.clone());
        }
        error
    }

    fn read_failed(&self, error: rocksdb::Error) -> Error {
        match self.note_corruption(classify(error)) {
            corrupt @ Error::Corrupt { .. } => corrupt,
            other => self.poison(other),
        }
    }

    fn get_with(&self, key: &[u8], options: &ReadOptions) -> Result<Option<Bytes>> {
        self.check_running()?;
        let value = self
            .db
            .get_pinned_opt(key, options)
            .map_err(|error| self.read_failed(error))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn multi_get_with(&self, keys: &[&[u8]], options: &ReadOptions) -> Result<Vec<Option<Bytes>>> {
        self.check_running()?;
        let family = self
            .db
            .cf_handle(FAMILY)
            .expect("the column family was opened with the store");
        let sorted = keys.is_sorted();
        let values = self
            .db
            .batched_multi_get_cf_opt(family, keys.iter().copied(), sorted, options);
        let mut rows = Vec::with_capacity(keys.len());
        for value in values {
            let value = value.map_err(|error| self.read_failed(error))?;
            rows.push(value.map(|value| Bytes::copy_from_slice(&value)));
        }
        Ok(rows)
    }

    fn scan_with(
        &self,
        mut options: ReadOptions,
        range: &KeyRange,
        direction: Direction,
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        self.check_running()?;
        if range.is_empty() {
            return Ok(());
        }
        bound(&mut options, range, direction);
        let mut rows = self.db.raw_iterator_opt(options);
        match direction {
            Direction::Forward => rows.seek_to_first(),
            Direction::Reverse => rows.seek_to_last(),
        }
        walk(&mut rows, direction, visit).map_err(|error| self.read_failed(error))
    }

    fn current_view(&self) -> RocksView<'_> {
        let (snapshot, overlay) = self.writer.snapshot();
        RocksView {
            store: self,
            snapshot: Arc::new(snapshot),
            overlay,
        }
    }

    fn flush_now(&self) -> Result<()> {
        let began = Instant::now();
        self.drain()?;
        // This also reports a failed compaction, unless RocksDB has recovered from it.
        self.db.flush().map_err(|error| self.write_failed(error))?;
        self.flush_latency.record(began.elapsed());
        if let Some(directory) = &self.directory {
            self.manifest_watermark.advance(directory);
        }
        Ok(())
    }

    fn property(&self, name: &properties::PropName) -> Result<u64> {
        let value = self
            .db
            .property_int_value(name)
            .map_err(|error| self.read_failed(error))?;
        Ok(value.unwrap_or(0))
    }

    fn drain(&self) -> Result<()> {
        self.writer.drain().map_err(|error| self.write_failed(error))
    }

    fn try_append(&self, batches: &[Batch]) -> Result<bool> {
        self.writer
            .try_append(batches)
            .map_err(|error| self.write_failed(error))
    }

    fn write_blocking(&self, batches: &[Batch]) -> Result<()> {
        if !self.writer.accepts(batches) {
            // Drain before taking the lock, so that little is left to drain while writes are blocked.
            self.drain()?;
            let _exclusive = self.order.write();
            return self.write_now(batches);
        }
        let _shared = self.order.read();
        while !self.try_append(batches)? {
            self.drain()?;
        }
        Ok(())
    }

    /// Bypasses the write buffer. The caller holds `order` exclusively.
    fn write_now(&self, batches: &[Batch]) -> Result<()> {
        self.writer
            .write_through(batches)
            .map_err(|error| self.write_failed(error))
    }
}

impl fmt::Debug for RocksStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksStore")
            .field("directory", &self.directory)
            .field("options", &self.options)
            .finish()
    }
}

impl Read for RocksStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.current_view().get(key)
    }

    fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>> {
        self.current_view().multi_get(keys)
    }

    fn scan(&self, range: &KeyRange, direction: Direction, visit: &mut Visitor<'_>) -> Result<()> {
        self.current_view().scan(range, direction, visit)
    }

    fn cursor(&self, bounds: &KeyRange) -> Result<Box<dyn Cursor + '_>> {
        self.current_view().detached_cursor(bounds)
    }
}

impl StateStore for RocksStore {
    fn view(&self) -> Box<dyn View + '_> {
        Box::new(self.current_view())
    }

    fn empty_range_check(&self) -> EmptyRangeCheck<'_> {
        let mut reader = None;
        Box::new(move |range| {
            if self.check_running().is_err() || !has_one_owner(range) {
                return false;
            }
            if reader.is_none() {
                reader = CacheReader::new(self);
            }
            reader.as_mut().is_some_and(|reader| reader.is_empty(range))
        })
    }

    fn write(&self, batches: &[Batch]) -> Result<()> {
        if self.try_write(batches)? {
            return Ok(());
        }
        let began = Instant::now();
        self.blocked_writes.lock().push(began);
        let written = self.write_blocking(batches);
        self.blocked_writes.lock().retain(|other| *other != began);
        written
    }

    fn try_write(&self, batches: &[Batch]) -> Result<bool> {
        self.check_running()?;
        let Some(_shared) = self.order.try_read() else {
            return Ok(false);
        };
        Ok(self.writer.accepts(batches) && self.try_append(batches)?)
    }

    fn flush(&self) -> Result<()> {
        self.check_running()?;
        self.flush_now()
    }

    fn persisted(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.get_with(key, &self.persisted_reads)
    }

    fn ingest(&self, files: &[SnapshotFile], extra: &Batch) -> Result<()> {
        self.check_running()?;
        let puts = snapshot::puts_in_order(extra)?;
        let mut paths: Vec<PathBuf> = files.iter().map(|file| file.path.clone()).collect();
        if self.directory.is_none() && !files.is_empty() {
            return Err(Error::Unsupported("snapshots of an in-memory store"));
        }
        files.iter().try_for_each(sst::check_file)?;
        let directory = files.first().and_then(|file| file.path.parent());
        if let (Some(directory), false) = (directory, extra.is_empty()) {
            paths.push(sst::write_extra(self, extra, &puts, directory)?);
        }
        let mut how = IngestExternalFileOptions::default();
        how.set_move_files(true);
        how.set_snapshot_consistency(true);
        // Flush before taking the lock, so that little is left to flush while writes are blocked.
        self.flush_now()?;
        let _exclusive = self.order.write();
        if files.is_empty() {
            self.write_now(std::slice::from_ref(extra))?;
            return self.flush_now();
        }
        self.flush_now()?;
        let ingested = self
            .throttle
            .exempting(&self.db, paths.len(), || self.db.ingest_external_file_opts(&how, paths));
        ingested.map_err(|error| self.write_failed(error))
    }

    /// Compacts `range` before a large snapshot is ingested. RocksDB places an ingested file in the lowest level where
    /// no file's bounds overlap it. Each level may have a file that spans the gap of a missing shard, so without this
    /// compaction the whole snapshot could go into level 0, whose files are all compacted together.
    fn prepare_ingest(&self, range: &KeyRange, bytes: u64) -> Result<()> {
        let usage = self.usage()?;
        let has_room = |directory: &PathBuf| reclaim::free_bytes(directory) > usage.unflushed + usage.compaction;
        if bytes < self.options.level_base_bytes() || !self.directory.as_ref().is_some_and(has_room) {
            return Ok(());
        }
        // RocksDB does not compact a range without keys, but a tombstone counts as a key, so write one.
        if self.get(&range.start)?.is_none() {
            let mut tombstone = BatchBuilder::new();
            tombstone.delete(&range.start);
            self.write(&[tombstone.finish().map_err(|error| Error::Invalid(error.to_string()))?])?;
            self.flush_now()?;
        }
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Skip);
        // The next write or flush reports a failure.
        self.db
            .compact_range_opt(Some(&range.start), Some(&range.end), &options);
        Ok(())
    }

    fn load(&self, batches: &[Batch], staging: &Path) -> Result<()> {
        if self.directory.is_none() || batches.iter().all(Batch::is_empty) {
            return self.write(batches);
        }
        self.check_running()?;
        sst::write_rows(self, batches, staging)?;
        let mut how = IngestExternalFileOptions::default();
        how.set_move_files(true);
        let _exclusive = self.order.write();
        self.flush_now()?;
        self.db
            .ingest_external_file_opts(&how, vec![staging])
            .map_err(|error| self.write_failed(error))
    }

    fn reclaim(&self, range: &KeyRange) -> Result<()> {
        self.check_running()?;
        let mut has_rows = false;
        self.scan(range, Direction::Forward, &mut |_, _| {
            has_rows = true;
            ControlFlow::Break(())
        })?;
        if has_rows || range.is_empty() {
            return Err(Error::Invalid(
                "cannot reclaim a range that contains rows or spans no keys".into(),
            ));
        }
        self.flush_now()?;
        self.reclaimer.request(range.clone());
        Ok(())
    }

    fn compact(&self) -> Result<()> {
        self.check_running()?;
        // Draining is enough here, because the compaction flushes the drained rows once the disk has the space.
        self.drain().map(|()| self.reclaimer.request(KeyRange::all()))
    }

    fn erase(&self) -> Result<watch::Receiver<ErasureProgress>> {
        self.flush()?;
        if self.directory.is_none() {
            return Ok(watch::channel(ErasureProgress::Finished).1);
        }
        Ok(self.reclaimer.erase())
    }

    fn verify(&self) -> Result<()> {
        self.scrub(scrub::PART_BYTES, Position::Ignored, &|| true)
    }

    fn verify_while(&self, is_wanted: &dyn Fn() -> bool) -> Result<()> {
        self.scrub(scrub::PART_BYTES, Position::Saved, is_wanted)
    }

    fn corruption(&self) -> Option<&Error> {
        self.corruption.get()
    }

    fn usage(&self) -> Result<Usage> {
        self.check_running()?;
        let blobs = self.db.property_int_value(c"rocksdb.total-blob-file-size");
        let blobs = blobs.map_err(|error| self.read_failed(error))?.unwrap_or(0);
        Ok(Usage {
            disk: self.property(properties::TOTAL_SST_FILES_SIZE)? + blobs,
            compaction: reclaim::compaction_bytes(&self.db, &self.options),
            unflushed: self.property(properties::SIZE_ALL_MEM_TABLES)? + self.writer.bytes_len() as u64,
            cache: self.cache.get_usage() as u64,
        })
    }

    fn blocked_for(&self) -> Duration {
        self.blocked_writes
            .lock()
            .first()
            .map_or(Duration::ZERO, Instant::elapsed)
    }

    fn pressure(&self) -> u8 {
        self.throttle.pressure()
    }

    fn activity(&self) -> Result<Activity> {
        self.check_running()?;
        let total = |ticker| self.sst.get_ticker_count(ticker);
        let rows = [
            Ticker::NumberKeysRead,
            Ticker::NumberMultigetKeysRead,
            Ticker::NumberDbSeek,
            Ticker::NumberDbNext,
            Ticker::NumberDbPrev,
            Ticker::NumberIterSkip,
        ];
        Ok(Activity {
            level0_files: self.property(&properties::num_files_at_level(0))?,
            compaction_pending_bytes: self.property(properties::ESTIMATE_PENDING_COMPACTION_BYTES)?,
            is_stalled: self.property(properties::IS_WRITE_STOPPED)? > 0
                || self.property(properties::ACTUAL_DELAYED_WRITE_RATE)? > 0,
            stalled: Duration::from_micros(total(Ticker::StallMicros)),
            flushed_bytes: total(Ticker::FlushWriteBytes),
            compacted_bytes: total(Ticker::CompactWriteBytes),
            cache_hits: total(Ticker::BlockCacheHit),
            cache_misses: total(Ticker::BlockCacheMiss),
            read_rows: rows.into_iter().map(total).sum(),
            read_bytes: [
                Ticker::BytesRead,
                Ticker::NumberMultigetBytesRead,
                Ticker::IterBytesRead,
            ]
            .map(total)
            .iter()
            .sum(),
        })
    }
}

/// Reads only what is in memory, and never waits for the disk, not even when it is dropped.
struct CacheReader<'s> {
    undrained: Overlay,
    rows: DBRawIterator<'s>,
    /// Keeps ingests out until `rows` is dropped. An ingest reads files while it holds RocksDB's own mutex, which
    /// creating or dropping an iterator may take.
    _shared: RwLockReadGuard<'s, ()>,
}

impl<'s> CacheReader<'s> {
    /// Returns `None` while a change bypasses the write buffer.
    fn new(store: &'s RocksStore) -> Option<Self> {
        let shared = store.order.try_read()?;
        // Capture the buffers before creating the iterator, so that a write which is drained in between is seen by at
        // least one of them.
        let undrained = store.writer.undrained();

        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::BlockCache);
        options.set_prefix_same_as_start(true);
        // Otherwise, dropping the iterator deletes the files that a compaction has replaced meanwhile.
        options.set_background_purge_on_iterator_cleanup(true);
        Some(Self {
            undrained,
            rows: store.db.raw_iterator_opt(options),
            _shared: shared,
        })
    }

    /// Returns whether `range`, which has one owner, certainly has no rows.
    fn is_empty(&mut self, range: &KeyRange) -> bool {
        if self.undrained.touches(range) {
            return false;
        }
        self.rows.seek(&range.start);
        // A cache miss also invalidates the iterator, but with a non-OK status.
        !self.rows.valid() && self.rows.status().is_ok()
    }
}

#[derive(Clone)]
struct RocksView<'s> {
    store: &'s RocksStore,
    snapshot: Arc<Snapshot<'s>>,
    /// The writes that `snapshot` does not include yet.
    overlay: Overlay,
}

impl<'s> RocksView<'s> {
    /// Returns read options that select the snapshot, and that must not outlive it.
    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&*self.snapshot);
        options
    }

    /// Returns a cursor that keeps its own handle of the view.
    fn detached_cursor(&self, bounds: &KeyRange) -> Result<Box<dyn Cursor + 's>> {
        let store = self.store;
        store.check_running()?;
        let mut options = self.options();
        options.set_iterate_lower_bound(&bounds.start[..]);
        options.set_iterate_upper_bound(&bounds.end[..]);
        options.set_total_order_seek(true);
        options.set_max_skippable_internal_keys(CURSOR_SKIPS_MAX);
        let rows = store.db.raw_iterator_opt(options);
        Ok(Box::new(RocksCursor {
            rows,
            view: self.clone(),
            bounds: bounds.clone(),
            last: Vec::new(),
        }))
    }
}

impl fmt::Debug for RocksView<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksView")
            .field("sequence", &self.snapshot.sequence_number())
            .finish()
    }
}

impl Read for RocksView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.store.check_running()?;
        self.overlay.get(key, || self.store.get_with(key, &self.options()))
    }

    fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>> {
        let stored = self.store.multi_get_with(keys, &self.options())?;
        keys.iter()
            .zip(stored)
            .map(|(key, stored)| self.overlay.get(key, || Ok(stored)))
            .collect()
    }

    fn scan(&self, range: &KeyRange, direction: Direction, visit: &mut Visitor<'_>) -> Result<()> {
        self.overlay.scan(range, direction, visit, |visit| {
            self.store.scan_with(self.options(), range, direction, visit)
        })
    }

    fn scan_uncached(&self, range: &KeyRange, visit: &mut Visitor<'_>) -> Result<()> {
        let mut options = self.options();
        let direction = Direction::Forward;
        options.fill_cache(false);
        options.set_readahead_size(BULK_READ_BYTES);
        self.overlay.scan(range, direction, visit, |visit| {
            self.store.scan_with(options, range, direction, visit)
        })
    }

    fn cursor(&self, bounds: &KeyRange) -> Result<Box<dyn Cursor + '_>> {
        self.detached_cursor(bounds)
    }
}

impl View for RocksView<'_> {
    fn export_part(&self, range: &KeyRange, part: SnapshotPart<'_>) -> Result<(SnapshotFile, KeyRange)> {
        self.store.check_running()?;
        if self.store.directory.is_none() {
            return Err(Error::Unsupported("snapshots of an in-memory store"));
        }
        let bytes = part.bytes.min(self.store.options.snapshot_file_bytes);
        snapshot::export_part(self, range, bytes, SstSink::create(self.store, part)?)
    }
}

/// Name of the only column family.
const FAMILY: &str = "default";
const BULK_READ_BYTES: usize = 1 << 20;
/// The deleted rows that a cursor's iterator may pass in one step. That costs about as much as a new iterator.
const CURSOR_SKIPS_MAX: u64 = 64;
/// One more compaction may run at a time for each multiple of this in the disk's size.
const DISK_BYTES_PER_COMPACTION: u64 = 20 << 30;

/// Limits an iterator to `range`. A forward scan of one run or entity uses the prefix bloom filters to skip files
/// that contain none of its rows.
fn bound(options: &mut ReadOptions, range: &KeyRange, direction: Direction) {
    options.set_iterate_lower_bound(&range.start[..]);
    options.set_iterate_upper_bound(&range.end[..]);
    if direction == Direction::Forward && has_one_owner(range) {
        options.set_prefix_same_as_start(true);
    } else {
        options.set_total_order_seek(true);
    }
}

fn has_one_owner(range: &KeyRange) -> bool {
    keys::owner(&range.start).is_some_and(|owner| KeyRange::prefix(owner.to_vec()).covers(range))
}

/// Visits rows, starting at the iterator's current position.
fn walk(
    rows: &mut DBRawIterator<'_>,
    direction: Direction,
    visit: &mut Visitor<'_>,
) -> std::result::Result<(), rocksdb::Error> {
    while let Some((key, value)) = rows.item() {
        if let ControlFlow::Break(()) = visit(key, value) {
            return Ok(());
        }
        match direction {
            Direction::Forward => rows.next(),
            Direction::Reverse => rows.prev(),
        }
    }
    rows.status()
}

/// Reuses one iterator for many scans, because creating an iterator costs more than scanning a few rows.
///
/// That iterator does not know where a scan ends, and would pass any number of deleted rows beyond it to find a live
/// one. So it gives up early, and an iterator with the scan's own bounds continues.
struct RocksCursor<'s> {
    /// Declared before `view`, so that it is dropped before its snapshot.
    rows: DBRawIterator<'s>,
    view: RocksView<'s>,
    bounds: KeyRange,
    /// The last key that the current scan has read from `rows`. Empty if there is none.
    last: Vec<u8>,
}

impl Cursor for RocksCursor<'_> {
    fn scan(&mut self, range: &KeyRange, direction: Direction, visit: &mut Visitor<'_>) -> Result<()> {
        let RocksView { store, overlay, .. } = &self.view;
        store.check_running()?;
        let range = range.within(&self.bounds);
        if range.is_empty() {
            return Ok(());
        }
        match direction {
            Direction::Forward => self.rows.seek(&range.start),
            Direction::Reverse => {
                self.rows.seek_for_prev(&range.end);
                // `seek_for_prev` is inclusive, but the end of the range is not.
                if self.rows.key() == Some(&range.end[..]) {
                    self.rows.prev();
                }
            }
        }
        overlay.scan(&range, direction, visit, |visit| {
            self.last.clear();
            let mut visit_within = |key: &[u8], value: &[u8]| {
                key.clone_into(&mut self.last);
                if range.contains(key) {
                    visit(key, value)
                } else {
                    ControlFlow::Break(())
                }
            };
            match walk(&mut self.rows, direction, &mut visit_within) {
                Err(error) if error.kind() == rocksdb::ErrorKind::Incomplete => {}
                walked => return walked.map_err(|error| store.read_failed(error)),
            }
            let mut rest = range.clone();
            match direction {
                _ if self.last.is_empty() => {}
                Direction::Forward => rest.start = KeyRange::one(self.last.clone()).end,
                Direction::Reverse => rest.end = self.last.clone().into(),
            }
            if rest.is_empty() {
                Ok(())
            } else {
                store.scan_with(self.view.options(), &rest, direction, visit)
            }
        })
    }
}

fn io_error(path: &Path, error: &io::Error) -> Error {
    let text = format!("{}: {}", path.display(), crate::permissions::explain(path, error));
    if is_disk_full(error) {
        Error::Full(text)
    } else {
        Error::Io(text)
    }
}
