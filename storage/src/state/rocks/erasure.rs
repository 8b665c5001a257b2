//! Rewrites the store's data files, so that none of them contains a row that was deleted or overwritten before. The
//! thread in `reclaim.rs` runs such an *erasure* on request, and at least every [`ERASURE_INTERVAL`].
//!
//! A *pass* compacts all keys, one part at a time. A *view* is a reader's RocksDB snapshot.
//!
//! # Contract
//! - An erasure waits for the views that predate it, because a compaction keeps the rows that they can see.
//! - The first pass rewrites every table file, and copies no blobs, because it might copy one whose deletion it has not
//!   met yet. If the blob files then have garbage, further passes empty them, as many at a time as the disk can take.
//! - RocksDB does not say whether a compaction has succeeded. So an erasure is finished only once the old files have
//!   left the directory.
//! - The `MANIFEST` keeps the first and last key of each old table file, until the store is opened again.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rocksdb::DB;
use tokio::sync::watch;

use crate::state::range::KeyRange;
use crate::state::store::ErasureProgress;

/// The longest time from the start of one erasure to the start of the next.
pub const ERASURE_INTERVAL: Duration = Duration::from_secs(14 * 86_400);
const STAGGER_MAX: Duration = Duration::from_secs(2 * 86_400);
/// An empty file, whose modification time is the start of the last finished erasure. It is not synced, because losing
/// it only makes the next erasure begin sooner.
pub(super) const TIME_FILE: &str = "ERASED";

/// An erasure in progress.
pub(super) struct Erasure {
    pub began: SystemTime,
    /// The sequence number at which the rows to erase are gone.
    pub sequence: u64,
    progress: watch::Sender<ErasureProgress>,
    old: OldFiles,
    /// The parts that the current pass has left.
    parts: Vec<KeyRange>,
    /// The newest blob file that the current pass empties, or 0 if it empties none.
    last_emptied: u64,
    /// The table files that a pass has replaced, and that a reader or a scrub still keeps on disk.
    replaced: Option<Vec<u64>>,
}

/// The files that are being rewritten, with the number of the newest one that may contain rows to erase.
enum OldFiles {
    NotListed,
    TablesUpTo(u64),
    BlobsUpTo(u64),
}

/// What the thread must do next for an erasure.
#[derive(Debug)]
pub(super) enum Step {
    /// Compact this range, and empty this many of the oldest blob files.
    Compact {
        range: KeyRange,
        blob_files: usize,
    },
    Wait,
    Finish,
}

/// A table file or a blob file.
#[derive(Debug, Clone, Copy)]
pub(super) struct DataFile {
    pub number: u64,
    pub bytes: u64,
}

impl Erasure {
    /// Begins an erasure of what has been deleted in `db` so far.
    pub fn new(db: &DB, progress: watch::Sender<ErasureProgress>) -> Self {
        Self {
            began: SystemTime::now(),
            sequence: db.latest_sequence_number(),
            progress,
            old: OldFiles::NotListed,
            parts: Vec::new(),
            last_emptied: 0,
            replaced: None,
        }
    }

    pub fn report(&self, progress: ErasureProgress) {
        self.progress.send_replace(progress);
    }

    /// Returns the next step. Call it only once no view predates the erasure. `room` is the disk space that copies of
    /// blobs may take, in bytes, and `all_keys` returns the parts of a pass.
    pub fn next(
        &mut self,
        db: &DB,
        directory: &Path,
        room: u64,
        all_keys: impl FnOnce() -> Vec<KeyRange>,
    ) -> io::Result<Step> {
        let blobs = data_files(directory, ".blob")?;
        if let Some(range) = self.parts.pop() {
            self.report(ErasureProgress::Rewriting);
            return Ok(Step::Compact {
                range,
                blob_files: blobs.partition_point(|file| file.number <= self.last_emptied),
            });
        }

        let tables = data_files(directory, ".sst")?;
        let live = live_tables(db)?;
        let is_replaced = |number: &u64| {
            live.binary_search(number).is_err() && tables.binary_search_by_key(number, |file| file.number).is_ok()
        };
        let replaced = self
            .replaced
            .get_or_insert_with(|| tables.iter().map(|file| file.number).collect());
        replaced.retain(is_replaced);
        if !replaced.is_empty() {
            self.report(ErasureProgress::WaitingForReaders);
            return Ok(Step::Wait);
        }

        match self.old {
            OldFiles::NotListed => self.old = OldFiles::TablesUpTo(live.last().copied().unwrap_or(0)),
            // A compaction has failed, so repeat the pass.
            OldFiles::TablesUpTo(last) if live.first().is_some_and(|first| *first <= last) => {}
            OldFiles::TablesUpTo(_) => {
                let garbage = db
                    .property_int_value(c"rocksdb.live-blob-file-garbage-size")
                    .map_err(io::Error::other)?;
                if garbage == Some(0) {
                    return Ok(Step::Finish);
                }
                self.old = OldFiles::BlobsUpTo(blobs.last().map_or(0, |file| file.number));
                return Ok(Step::Wait);
            }
            OldFiles::BlobsUpTo(last) => {
                let old: Vec<DataFile> = blobs.into_iter().take_while(|file| file.number <= last).collect();
                if old.is_empty() {
                    return Ok(Step::Finish);
                }
                let Some(last_emptied) = last_that_fits(&old, room) else {
                    self.report(ErasureProgress::WaitingForSpace);
                    return Ok(Step::Wait);
                };
                self.last_emptied = last_emptied;
            }
        }
        self.parts = all_keys();
        self.replaced = None;
        Ok(Step::Wait)
    }
}

/// Returns a random interval of at most [`ERASURE_INTERVAL`], so that nodes that were created together do not rewrite
/// their stores at the same time.
pub(super) fn staggered_interval() -> Duration {
    let random = RandomState::new().hash_one(());
    ERASURE_INTERVAL - Duration::from_secs(random % STAGGER_MAX.as_secs())
}

/// Returns when the last finished erasure began, or else when the store was created.
pub(super) fn last_began(directory: &Path) -> SystemTime {
    let modified = |name: &str| fs::metadata(directory.join(name)).and_then(|file| file.modified());
    modified(TIME_FILE)
        .or_else(|_| modified("IDENTITY"))
        .unwrap_or_else(|_| SystemTime::now())
}

/// Records that an erasure which began at `began` has finished.
pub(super) fn record(directory: &Path, began: SystemTime) -> io::Result<()> {
    // Replace the file instead of opening it, so that a symbolic link is not followed.
    let path = directory.join(TIME_FILE);
    drop(fs::remove_file(&path));
    File::create_new(path)?.set_modified(began)
}

/// Returns the files in `directory` whose names are a number and `suffix`, oldest first.
pub(super) fn data_files(directory: &Path, suffix: &str) -> io::Result<Vec<DataFile>> {
    let describe = |entry: fs::DirEntry| {
        Some(DataFile {
            number: entry.file_name().to_str()?.strip_suffix(suffix)?.parse().ok()?,
            bytes: entry.metadata().ok()?.len(),
        })
    };
    let mut files: Vec<DataFile> = fs::read_dir(directory)?.flatten().filter_map(describe).collect();
    files.sort_unstable_by_key(|file| file.number);
    Ok(files)
}

/// Returns the numbers of the table files that hold the current rows, in ascending order.
fn live_tables(db: &DB) -> io::Result<Vec<u64>> {
    let files = db.live_files().map_err(io::Error::other)?;
    let mut numbers: Vec<u64> = files
        .iter()
        .filter_map(|file| file.name.trim_start_matches('/').strip_suffix(".sst")?.parse().ok())
        .collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Returns the number of the last of `files` that fits into `room` bytes together with all earlier ones.
fn last_that_fits(files: &[DataFile], mut room: u64) -> Option<u64> {
    let fitting = files.iter().map_while(|file| {
        room = room.checked_sub(file.bytes)?;
        Some(file.number)
    });
    fitting.last()
}
