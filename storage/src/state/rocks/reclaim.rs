//! Frees the disk space of deleted rows in the background, and keeps compactions within the free space.
//!
//! # Contract
//! This only compacts, so it changes no row and blocks no write. Compacting a range frees its table files. A blob file
//! holds the large values of all slots, so it is freed only when the other values have been copied out of it. The disk
//! may be nearly full, so that happens in rounds which each use at most half of the free space.
//!
//! A compaction that fills the disk stops the store. So RocksDB's own compactions copy only as many blob files as fit,
//! and are suspended while not even their table files would. Its own flushes are suspended likewise, from the next
//! memtable on: a start on a full disk replays the log, and would otherwise fail at the same flush each time.
//!
//! A marker file exists while there is work. After a restart the ranges are unknown, so all keys are compacted.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};

use super::divide_keys;
use super::tuning::{BLOB_GC_SHARE, RocksOptions, flush_triggers};
use crate::state::range::KeyRange;
use crate::vfs::{RealVfs, Vfs};

/// The marker file. It is not synced, because losing it only leaves the space to RocksDB's own compactions.
const MARKER: &str = "RECLAIMING";
/// How often to check the free space, and whether the views that predate a deletion have closed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most table files that one compaction writes, in bytes: level 0 and the level below it.
const COMPACTION_BYTES_MAX: u64 = 600 << 20;
/// Blob files are rewritten if at least this percentage of the store is garbage in them, or if the garbage
/// is a quarter of the free space.
const GARBAGE_PERCENT_MIN: u64 = 5;
/// The most data that one compaction should rewrite, because RocksDB's own compactions wait for it.
const PART_BYTES_MAX: u64 = 512 << 20;

/// The thread that reclaims space. Dropping this stops it, along with all other background work of the database.
pub(super) struct Reclaimer {
    db: Arc<DB>,
    thread: Option<(mpsc::Sender<Deletion>, JoinHandle<()>)>,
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
        let mut worker = Worker { db: Arc::clone(&db), directory, is_on_disk, options, flushes, allowed: None };
        worker.limit_compactions(worker.free_bytes());
        if is_on_disk && worker.directory.join(MARKER).exists() {
            drop(sender.send((KeyRange::all(), 0)));
        }
        let thread = thread::Builder::new().name("state-reclaim".into()).spawn(move || worker.run(&requests))?;
        Ok(Self { db, thread: Some((sender, thread)) })
    }

    /// Queues a range whose deletion has reached RocksDB.
    pub fn request(&self, range: KeyRange) {
        if let Some((sender, _)) = &self.thread {
            drop(sender.send((range, self.db.latest_sequence_number())));
        }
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
    /// The share of the blob files that RocksDB's own compactions may copy, or `None` while they are suspended.
    allowed: Option<f64>,
}

impl Worker {
    fn run(mut self, requests: &mpsc::Receiver<Deletion>) {
        let (mut waiting, marker): (Vec<Deletion>, _) = (Vec::new(), self.directory.join(MARKER));
        loop {
            match requests.recv_timeout(CHECK_INTERVAL) {
                Ok(deletion) => waiting.extend(requests.try_iter().chain([deletion])),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            let (free, unflushed) = (self.free_bytes(), self.property(c"rocksdb.cur-size-all-mem-tables"));
            self.limit_flushes(free, unflushed);
            self.limit_compactions(free);
            // Compacting a range begins with a flush, whose failure would stop the store.
            if waiting.is_empty() || free <= unflushed + compaction_bytes(&self.db) {
                continue;
            }
            if self.is_on_disk {
                // A full disk, which may refuse even this file, is no reason not to free space.
                drop(fs::write(&marker, []));
            }
            // A compaction keeps the rows that an open view can see.
            let oldest_view = self.property(c"rocksdb.oldest-snapshot-sequence");
            let is_due = |(_, deleted): &mut Deletion| oldest_view == 0 || oldest_view >= *deleted;
            let due: Vec<Deletion> = waiting.extract_if(.., is_due).collect();
            if due.is_empty() {
                continue;
            }
            let is_all = due.iter().any(|(range, _)| *range == KeyRange::all());
            let ranges = due.into_iter().map(|(range, _)| range).collect();
            for range in if is_all { divide_keys(self.stored_bytes(), PART_BYTES_MAX) } else { ranges } {
                self.compact(&range, 0.0);
            }
            let outcome = self.rewrite_blob_files();
            match (requests.try_recv(), outcome) {
                // The compactions were cancelled.
                (Err(TryRecvError::Disconnected), _) => return,
                (Ok(deletion), _) => waiting.push(deletion),
                (_, Err(error)) => tracing::warn!(%error, "failed to free the disk space of deleted rows"),
                (_, Ok(())) if waiting.is_empty() => drop(fs::remove_file(&marker)),
                (_, Ok(())) => {}
            }
        }
    }

    fn free_bytes(&self) -> u64 {
        if self.is_on_disk { free_bytes(&self.directory) } else { u64::MAX }
    }

    fn limit_flushes(&mut self, free: u64, unflushed: u64) {
        let flushes = free > unflushed.max(self.options.memtable_bytes as u64);
        if std::mem::replace(&mut self.flushes, flushes) != flushes {
            let triggers = flush_triggers(&self.options, flushes);
            drop(self.db.set_options(&triggers.each_ref().map(|(name, value)| (*name, value.as_str()))));
        }
    }

    /// Adjusts RocksDB's own compactions to the `free` bytes.
    fn limit_compactions(&mut self, free: u64) {
        if !self.is_on_disk {
            return;
        }
        let allowed = free.checked_sub(compaction_bytes(&self.db)).map(|left| {
            let fitting = left as f64 / 2.0 / (self.property(c"rocksdb.live-blob-file-size") + 1) as f64;
            // Round down, because each change writes an options file.
            ((fitting * 100.0).floor() / 100.0).min(BLOB_GC_SHARE)
        });
        if std::mem::replace(&mut self.allowed, allowed) != allowed {
            self.set_blob_share(allowed.unwrap_or(0.0));
            drop(self.db.set_options(&[("disable_auto_compactions", &allowed.is_none().to_string())]));
        }
    }

    fn set_blob_share(&self, share: f64) {
        // RocksDB applies an option even if it cannot write its options file, and that file is never read.
        drop(self.db.set_options(&[("blob_garbage_collection_age_cutoff", &share.to_string())]));
    }

    fn rewrite_blob_files(&self) -> io::Result<()> {
        let bytes = self.stored_bytes();
        let mut garbage = self.property(c"rocksdb.live-blob-file-garbage-size");
        if garbage * 100 <= bytes * GARBAGE_PERCENT_MIN && garbage < RealVfs.space(&self.directory)?.free / 4 {
            return Ok(());
        }
        let newest = self.blob_files()?.last().map_or(0, |(number, _)| *number);
        let mut rewritten = 0;
        while rewritten < newest && garbage > 0 {
            let room = RealVfs.space(&self.directory)?.free / 4;
            let files = self.blob_files()?.into_iter().filter(|(number, _)| *number > rewritten);
            let live = self.property(c"rocksdb.live-blob-file-size").saturating_sub(garbage);
            let last =
                if live <= room { newest } else { last_that_fits(files, room).ok_or(io::ErrorKind::StorageFull)? };
            for part in divide_keys(bytes, room.clamp(1, PART_BYTES_MAX)) {
                if RealVfs.space(&self.directory)?.free < room * 2 {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                // RocksDB takes a share of the files and rounds it down, and each compaction adds files.
                let files = self.blob_files()?;
                let due = files.iter().filter(|(number, _)| *number <= last).count();
                self.compact(&part, ((due as f64 + 0.5) / files.len() as f64).min(1.0));
            }
            (rewritten, garbage) = (last, self.property(c"rocksdb.live-blob-file-garbage-size"));
        }
        Ok(())
    }

    /// Compacts `range`, and copies its values out of the oldest `blob_share` of the blob files. RocksDB reports a
    /// failure to the next write or flush.
    fn compact(&self, range: &KeyRange, blob_share: f64) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.set_blob_share(blob_share);
        self.db.compact_range_opt(Some(&range.start), Some(&range.end), &options);
        self.set_blob_share(self.allowed.unwrap_or(BLOB_GC_SHARE));
    }

    /// Returns the number and size of each blob file, oldest first.
    fn blob_files(&self) -> io::Result<Vec<(u64, u64)>> {
        let describe = |entry: fs::DirEntry| {
            Some((entry.file_name().to_str()?.strip_suffix(".blob")?.parse().ok()?, entry.metadata().ok()?.len()))
        };
        let mut files: Vec<(u64, u64)> = fs::read_dir(&self.directory)?.flatten().filter_map(describe).collect();
        files.sort_unstable();
        Ok(files)
    }

    fn stored_bytes(&self) -> u64 {
        self.property(c"rocksdb.live-sst-files-size") + self.property(c"rocksdb.live-blob-file-size")
    }

    fn property(&self, name: &CStr) -> u64 {
        self.db.property_int_value(name).ok().flatten().unwrap_or(0)
    }
}

/// Returns the free bytes of the disk that holds `directory`. A disk that cannot be measured is taken to have room.
pub(super) fn free_bytes(directory: &Path) -> u64 {
    RealVfs.space(directory).map_or(u64::MAX, |space| space.free)
}

/// Returns the free bytes that a compaction may need for table files.
pub(super) fn compaction_bytes(db: &DB) -> u64 {
    db.property_int_value(c"rocksdb.live-sst-files-size").ok().flatten().unwrap_or(0).min(COMPACTION_BYTES_MAX)
}

/// Returns the number of the last file that fits into `room` bytes together with all earlier ones.
fn last_that_fits(files: impl Iterator<Item = (u64, u64)>, mut room: u64) -> Option<u64> {
    let fitting = files.map_while(|(number, bytes)| {
        room = room.checked_sub(bytes)?;
        Some(number)
    });
    fitting.last()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_takes_only_the_files_that_fit() {
        let last = |room| last_that_fits([(7, 10), (8, 30), (9, 1)].into_iter(), room);
        assert_eq!([9, 39, 41].map(last), [None, Some(7), Some(9)]);
    }
}
