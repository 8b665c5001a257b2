//! Tracks the segments in use: their files and how many live entries each contains.
//!
//! A *segment* is a part of the Raft log that fills one file. An entry is *live* until it is purged or truncated.
//! `state.rs` keeps the counts, and `gc.rs` *compacts* the oldest segment by copying its live entries to the newest.
//!
//! # Contract
//! Segments are numbered consecutively and freed oldest first. A segment can be freed once it has no live entries.
//! Its group metadata is not needed either, because every later segment starts with a checkpoint of all groups.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use super::files::SegmentFile;
use super::group::Location;

#[derive(Debug, Default)]
pub(super) struct Segments {
    used: BTreeMap<u64, Segment>,
    live_bytes: u64,
    /// Whether the disk may have no space for further segments.
    pub(super) is_disk_short: bool,
    /// The segments before this one are compacted however full they are (`erasure.rs`).
    pub(super) abandoned_below: u64,
}

#[derive(Debug)]
struct Segment {
    /// `None` until its first batch is written.
    file: Option<Arc<SegmentFile>>,
    bytes: u64,
    live_entries: u64,
}

impl Segments {
    /// Registers a segment as in use.
    pub(super) fn insert(&mut self, number: u64, bytes: u64, file: Option<Arc<SegmentFile>>) {
        self.used.insert(
            number,
            Segment {
                file,
                bytes,
                live_entries: 0,
            },
        );
    }

    pub(super) fn set_file(&mut self, number: u64, file: Arc<SegmentFile>) {
        if let Some(segment) = self.used.get_mut(&number) {
            segment.file = Some(file);
        }
    }

    pub(super) fn file(&self, number: u64) -> Option<Arc<SegmentFile>> {
        self.used.get(&number)?.file.clone()
    }

    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.used
            .values()
            .filter_map(|segment| Some(segment.file.as_ref()?.path.clone()))
            .collect()
    }

    pub(super) fn first(&self) -> Option<u64> {
        self.used.keys().next().copied()
    }

    pub(super) fn len(&self) -> usize {
        self.used.len()
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Counts a new live entry.
    pub(super) fn add(&mut self, location: Location) {
        if let Some(segment) = self.used.get_mut(&location.segment) {
            segment.live_entries += 1;
            self.live_bytes += u64::from(location.span.len);
        }
    }

    /// Stops counting an entry as live.
    pub(super) fn release(&mut self, location: Location) {
        if let Some(segment) = self.used.get_mut(&location.segment) {
            segment.live_entries -= 1;
            self.live_bytes -= u64::from(location.span.len);
        }
    }

    /// Frees the oldest segment and returns its file, if it has no live entries and is older than segment `before`.
    pub(super) fn free_first(&mut self, before: u64) -> Option<Arc<SegmentFile>> {
        let oldest = self.used.first_entry().filter(|oldest| *oldest.key() < before)?;
        if oldest.get().live_entries > 0 {
            return None;
        }
        // A segment that precedes a synced one always has a file.
        oldest.remove().file
    }

    /// Returns whether the oldest segment should be compacted.
    pub(super) fn needs_compaction(&self) -> bool {
        self.first().is_some_and(|first| first < self.abandoned_below) || self.is_sparse()
    }

    /// Returns whether the total size of the segments in use exceeds `2 * live bytes + 4 * segment size`. While the
    /// disk is nearly full, the 4 becomes 1.
    fn is_sparse(&self) -> bool {
        let newest = self.used.values().next_back().map_or(0, |segment| segment.bytes);
        let used: u64 = self.used.values().map(|segment| segment.bytes).sum();
        used > 2 * self.live_bytes + if self.is_disk_short { 1 } else { 4 } * newest
    }
}
