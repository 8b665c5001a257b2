//! Splits rows into snapshot files, independently of the file format.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::batch::{Batch, Op};
use super::error::{Error, Result};
use super::range::KeyRange;
use super::store::{SnapshotFile, Visitor};

/// Default target size of a snapshot file. Ingesting a snapshot blocks all writes on the node while each file is linked
/// and synced, so a few large files are better than many small ones.
pub const FILE_BYTES: u64 = 256 << 20;

/// Writes a sequence of snapshot files in one format.
pub(super) trait Sink {
    /// Returns whether the current file has reached its target size.
    fn is_full(&self) -> bool;

    /// Adds a row to the current file. Keys must be in ascending order.
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()>;

    /// Finishes the current file. Ingesting it replaces all of `span`, which must contain every key that was added.
    fn end(&mut self, span: &KeyRange) -> Result<SnapshotFile>;
}

/// Writes the rows in `ranges` to `sink`, reading them in order with `scan`. The files' spans partition each range, and
/// no file covers more than one range.
pub(super) fn export(
    scan: &dyn Fn(&KeyRange, &mut Visitor<'_>) -> Result<()>,
    ranges: &[KeyRange],
    sink: &mut dyn Sink,
) -> Result<Vec<SnapshotFile>> {
    check_ranges(ranges)?;
    let mut files = Vec::new();
    for range in ranges {
        let mut start = range.start.clone();
        let mut failed = Ok(());
        scan(range, &mut |key, value| {
            let put = if sink.is_full() {
                let next = Bytes::copy_from_slice(key);
                let span = KeyRange::new(std::mem::replace(&mut start, next.clone()), next);
                sink.end(&span).map(|file| files.push(file)).and_then(|()| sink.put(key, value))
            } else {
                sink.put(key, value)
            };
            match put {
                Ok(()) => ControlFlow::Continue(()),
                Err(error) => {
                    failed = Err(error);
                    ControlFlow::Break(())
                }
            }
        })?;
        failed?;
        files.push(sink.end(&KeyRange::new(start, range.end.clone()))?);
    }
    Ok(files)
}

/// Validates the extra batch of an ingest and returns its rows sorted by key.
pub(super) fn puts_in_order(extra: &Batch) -> Result<Vec<(&[u8], &[u8])>> {
    let mut puts = Vec::with_capacity(extra.len());
    for op in extra {
        match op {
            Op::Put { key, value } => puts.push((key, value)),
            Op::Delete { .. } | Op::SingleDelete { .. } | Op::DeleteRange { .. } | Op::Add { .. } => {
                return Err(Error::Invalid("the extra batch of an ingest may contain only puts".into()));
            }
        }
    }
    puts.sort_unstable_by_key(|(key, _)| *key);
    if puts.windows(2).any(|pair| matches!(pair, [a, b] if a.0 == b.0)) {
        return Err(Error::Invalid("the extra batch of an ingest contains a duplicate key".into()));
    }
    Ok(puts)
}

/// Builds the error for a corrupt snapshot file.
pub(super) fn corrupt_file(file: &SnapshotFile, detail: impl Into<String>) -> Error {
    Error::Corrupt { file: file.path.display().to_string(), detail: detail.into() }
}

fn check_ranges(ranges: &[KeyRange]) -> Result<()> {
    let sorted = ranges.windows(2).all(|pair| matches!(pair, [a, b] if a.end <= b.start));
    if !sorted || ranges.iter().any(KeyRange::is_empty) {
        return Err(Error::Invalid("snapshot ranges must be sorted, disjoint and non-empty".into()));
    }
    Ok(())
}
