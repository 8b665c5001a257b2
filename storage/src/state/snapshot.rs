//! Splits rows into snapshot files. The RocksDB store and the simulated store share this code, and each supplies its
//! own file format.
//!
//! To *ingest* a snapshot is to install its files in a store. A file's *span* is the range of keys that ingesting it
//! replaces. A *view* reads a store's rows as of one moment.

use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;

use super::batch::{Batch, Op};
use super::error::{Error, Result};
use super::range::KeyRange;
use super::store::{SnapshotFile, SnapshotPart, View};

/// Default target size of a snapshot file. Ingesting a snapshot blocks all writes on the node while each file is linked
/// and synced, so a few large files are better than many small ones.
pub const FILE_BYTES: u64 = 256 << 20;

/// Writes one snapshot file in one format.
pub(super) trait Sink {
    /// Returns the size of the file so far.
    fn bytes(&self) -> u64;

    /// Adds a row. Keys must be in ascending order.
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()>;

    /// Finishes the file. Ingesting it replaces all of `span`, which must contain every key that was added.
    fn end(self, span: &KeyRange) -> Result<SnapshotFile>;
}

/// Writes all rows in `ranges` to files. The files' spans partition each range, and no file covers more than one range.
pub(super) fn export(view: &(impl View + ?Sized), ranges: &[KeyRange], directory: &Path) -> Result<Vec<SnapshotFile>> {
    check_ranges(ranges)?;
    let mut files = Vec::new();
    for range in ranges {
        let mut rest = range.clone();
        while !rest.is_empty() {
            let (file, next) = view.export_part(
                &rest,
                SnapshotPart {
                    directory,
                    number: files.len(),
                    bytes: u64::MAX,
                },
            )?;
            files.push(file);
            rest = next;
        }
    }
    Ok(files)
}

/// Writes the first rows in `range` to `sink` until it has `bytes`, and returns the file and the rest of the range.
pub(super) fn export_part(
    view: &dyn View,
    range: &KeyRange,
    bytes: u64,
    mut sink: impl Sink,
) -> Result<(SnapshotFile, KeyRange)> {
    check_ranges(std::slice::from_ref(range))?;
    let mut end = range.end.clone();
    let mut written = Ok(());
    view.scan_uncached(range, &mut |key, value| {
        // Never end a file at the first key of its range. Its span would be empty, and the export would make no
        // progress.
        if sink.bytes() >= bytes && range.start != key {
            end = Bytes::copy_from_slice(key);
            return ControlFlow::Break(());
        }
        written = sink.put(key, value);
        if written.is_ok() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    written?;
    let file = sink.end(&KeyRange::new(range.start.clone(), end.clone()))?;
    Ok((file, KeyRange::new(end, range.end.clone())))
}

/// Validates the extra batch of an ingest and returns its rows sorted by key. Range deletions must come first, because
/// a range deletion in an ingested file does not delete the rows of that same file.
pub(super) fn puts_in_order(extra: &Batch) -> Result<Vec<(&[u8], &[u8])>> {
    let mut puts = Vec::with_capacity(extra.len());
    for op in extra {
        match op {
            Op::Put { key, value } => puts.push((key, value)),
            Op::DeleteRange { .. } if puts.is_empty() => {}
            Op::Delete { .. } | Op::SingleDelete { .. } | Op::DeleteRange { .. } | Op::Add { .. } => {
                return Err(Error::Invalid(
                    "the extra batch of an ingest may only contain range deletions followed by puts".into(),
                ));
            }
        }
    }
    puts.sort_unstable_by_key(|(key, _)| *key);
    if puts.windows(2).any(|pair| matches!(pair, [a, b] if a.0 == b.0)) {
        return Err(Error::Invalid(
            "the extra batch of an ingest contains a duplicate key".into(),
        ));
    }
    Ok(puts)
}

/// Builds the error for a corrupt snapshot file.
pub(super) fn corrupt_file(file: &SnapshotFile, detail: impl Into<String>) -> Error {
    Error::Corrupt {
        file: file.path.display().to_string(),
        detail: detail.into(),
    }
}

fn check_ranges(ranges: &[KeyRange]) -> Result<()> {
    let sorted = ranges.windows(2).all(|pair| matches!(pair, [a, b] if a.end <= b.start));
    if !sorted || ranges.iter().any(KeyRange::is_empty) {
        return Err(Error::Invalid(
            "snapshot ranges must be sorted, disjoint and non-empty".into(),
        ));
    }
    Ok(())
}
