//! The *scrub*, which reads all rows to verify their checksums, so that corruption is found even in rows that nothing
//! else reads. It works through the keys one part at a time.
//!
//! # Contract
//! A scrub in the background saves the first key of the part that it is reading. The next scrub begins there and wraps
//! around, so a node that restarts before each scrub ends still covers all rows. The position is only a hint: it is not
//! synced, and any content is valid.

use std::fs;
use std::ops::ControlFlow;
use std::path::Path;

use metrics::gauge;
use rocksdb::{Cache, DB, ReadOptions};

use super::messages::classify;
use super::{BULK_READ_BYTES, RocksStore, integrity, tuning, walk};
use crate::state::{Direction, KeyRange, Read, Result, StateStore, keys};

/// The name of the file with the position, in the store's directory.
pub(super) const POSITION_FILE: &str = "SCRUB";
/// Target size of each part. A part has at least one slot.
pub(super) const PART_BYTES: u64 = 64 << 20;
/// Maximum number of additional open files. This is RocksDB's minimum, which is enough because each file is read only
/// once.
const OPEN_FILES: i32 = 20;

/// Whether a scrub reads and writes [`POSITION_FILE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    Saved,
    Ignored,
}

impl RocksStore {
    /// Implements [`StateStore::verify_while`], in parts of about `part_bytes`.
    pub(super) fn scrub(&self, part_bytes: u64, position: Position, is_wanted: &dyn Fn() -> bool) -> Result<()> {
        self.check_running()?;
        let Some(directory) = &self.directory else {
            return self.scan(&KeyRange::all(), Direction::Forward, &mut |_, _| {
                ControlFlow::Continue(())
            });
        };
        // Files that compaction replaces during the scan must stay readable. Keeping them for a scan of a large store
        // could fill the disk, so scan in parts and allow deletions between parts.
        let mut parts = divide_keys(self.usage()?.disk, part_bytes);
        let file = (position == Position::Saved && parts.len() > 1).then(|| directory.join(POSITION_FILE));
        let saved = file.as_ref().and_then(|file| fs::read(file).ok()).unwrap_or_default();
        let first = parts.iter().position(|part| part.contains(&saved)).unwrap_or(0);
        parts.rotate_left(first);
        let progress = gauge!("storage_scrub_progress");
        let share = 1.0 / parts.len() as f64;
        for (done, part) in parts.into_iter().take_while(|_| is_wanted()).enumerate() {
            progress.set(done as f64 * share);
            if let Some(Err(error)) = file.as_ref().map(|file| fs::write(file, &part.start)) {
                tracing::debug!(%error, "failed to save the position of the scrub");
            }
            self.db
                .disable_file_deletions()
                .map_err(|error| self.write_failed(error))?;
            let verified = verify_files(directory, &part, is_wanted);
            self.db
                .enable_file_deletions()
                .map_err(|error| self.write_failed(error))?;
            verified.map_err(|error| self.note_corruption(integrity::attribute_error(directory, classify(error))))?;
        }
        progress.set(1);
        Ok(())
    }
}

/// Divides all keys of a store of `bytes` into at least one range, of about `part_bytes` each.
pub(super) fn divide_keys(bytes: u64, part_bytes: u64) -> Vec<KeyRange> {
    let count = u16::try_from(bytes / part_bytes + 1).unwrap_or(keys::SLOTS);
    let slots = keys::SLOTS.div_ceil(count);
    let KeyRange { mut start, end } = KeyRange::all();
    let ends = (slots..keys::SLOTS)
        .step_by(slots.into())
        .map(|slot| keys::slot_range(slot, keys::SLOTS).start);
    ends.chain([end])
        .map(|end| KeyRange::new(std::mem::replace(&mut start, end.clone()), end))
        .collect()
}

/// Reads the rows in `part` through a separate read-only instance, bypassing all caches of the open store.
fn verify_files(
    directory: &Path,
    part: &KeyRange,
    is_wanted: &dyn Fn() -> bool,
) -> std::result::Result<(), rocksdb::Error> {
    let cache = Cache::new_lru_cache(BULK_READ_BYTES);
    let db = DB::open_for_read_only(&tuning::bulk(&cache, OPEN_FILES), directory, false)?;
    let mut reads = ReadOptions::default();
    reads.set_verify_checksums(true);
    reads.fill_cache(false);
    reads.set_readahead_size(BULK_READ_BYTES);
    reads.set_iterate_lower_bound(&part.start[..]);
    reads.set_iterate_upper_bound(&part.end[..]);
    reads.set_total_order_seek(true);
    let mut rows = db.raw_iterator_opt(reads);
    rows.seek_to_first();
    let visit = &mut |_: &[u8], _: &[u8]| {
        if is_wanted() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    };
    walk(&mut rows, Direction::Forward, visit)
}
