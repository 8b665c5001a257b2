//! The in-memory state of one Raft group: its metadata, the locations of its entries, and a cache of the newest ones.
//!
//! A *segment* is a part of the log that fills one file, and a *batch* is one write to it. An entry is *live* until it
//! is purged or truncated. A *checkpoint* is the copy of a group's metadata with which each segment begins.
//!
//! # Contract
//! The log's operations (`state.rs`) and its replay at startup (`replay.rs`) call the same methods, so a reopened log
//! has the same state as before. Each removed entry is reported through the `on_removed` callback, which the caller
//! uses to track live bytes per segment.

use std::collections::VecDeque;

use bristlecone_raft_proto::record::LogId;
use bytes::Bytes;

use super::index::Index;
use super::record::Checkpoint;
use super::{GroupLog, LogEntry};

/// Bytes charged against the cache limit for each entry, in addition to its payload.
const CACHED_OVERHEAD: usize = 96;

/// The location of a record in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) segment: u64,
    pub(super) span: Span,
}

/// The location of a record within its segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Span {
    /// File offset of the first byte.
    pub(super) at: u32,
    /// Length of the record, including its frame but excluding sector headers.
    pub(super) len: u32,
}

impl Location {
    pub(super) fn new(segment: u64, at: u64, len: usize) -> Self {
        let at = u32::try_from(at).expect("a segment has at most 1 GiB");
        let len = u32::try_from(len).expect("a record is shorter than a segment");
        Self {
            segment,
            span: Span { at, len },
        }
    }
}

/// The in-memory state of one Raft group.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) log: GroupLog,
    pub(super) index: Index,
    tail: Tail,
}

/// A cache of consecutive entries that ends with the group's last entry.
#[derive(Debug, Default)]
struct Tail {
    entries: VecDeque<Cached>,
    bytes: usize,
}

#[derive(Debug)]
struct Cached {
    entry: LogEntry,
    /// Number of the batch that contains the entry.
    batch: u64,
}

impl Cached {
    fn charge(&self) -> usize {
        self.entry.bytes.len() + CACHED_OVERHEAD
    }
}

impl Group {
    /// Creates a group from a checkpoint, with no entries indexed yet.
    pub(super) fn new(checkpoint: &Checkpoint<'_>) -> Self {
        let log = GroupLog {
            purged: checkpoint.purged,
            last: checkpoint.last,
            vote: owned(checkpoint.vote),
            committed: owned(checkpoint.committed),
        };
        Self { log, ..Self::default() }
    }

    /// Returns the index that the next entry must have, or `None` if any index is allowed.
    pub(super) fn next_index(&self) -> Option<u64> {
        self.log.last.map(|last| last.index + 1)
    }

    /// Returns the group's metadata in the form that is written at the start of each segment.
    pub(super) fn checkpoint(&self) -> Checkpoint<'_> {
        Checkpoint {
            purged: self.log.purged,
            last: self.log.last,
            vote: self.log.vote.as_deref(),
            committed: self.log.committed.as_deref(),
        }
    }

    /// Records the location of a new last entry.
    pub(super) fn append(&mut self, id: LogId, location: Location) {
        self.index.push(id.index, location);
        self.log.last = Some(id);
    }

    /// Caches the entry that was just appended.
    pub(super) fn cache(&mut self, entry: LogEntry, batch: u64) {
        let cached = Cached { entry, batch };
        self.tail.bytes += cached.charge();
        self.tail.entries.push_back(cached);
    }

    /// Removes the entries after `last`, or all entries if `last` is `None`.
    pub(super) fn truncate(&mut self, last: Option<LogId>, on_removed: &mut dyn FnMut(Location)) {
        let end = last.map_or(0, |id| id.index + 1);
        self.index.remove_from(end, on_removed);
        while self
            .tail
            .entries
            .back()
            .is_some_and(|cached| cached.entry.id.index >= end)
        {
            self.tail.drop_back();
        }
        self.log.last = last.or(self.log.purged);
    }

    /// Removes the entries up to and including `id`. If none remain, `id` also becomes the last log id.
    pub(super) fn purge(&mut self, id: LogId, on_removed: &mut dyn FnMut(Location)) {
        self.index.remove_up_to(id.index, on_removed);
        self.evict(id.index, u64::MAX);
        self.log.purged = Some(id);
        if self.log.last.is_none_or(|last| last.index <= id.index) {
            self.log.last = Some(id);
        }
    }

    /// Removes all entries, and sets both the purged and the last log id to `id`.
    pub(super) fn reset(&mut self, id: LogId, on_removed: &mut dyn FnMut(Location)) {
        self.remove(on_removed);
        self.log.purged = Some(id);
        self.log.last = Some(id);
    }

    /// Removes all entries.
    pub(super) fn remove(&mut self, on_removed: &mut dyn FnMut(Location)) {
        self.index.remove_from(0, on_removed);
        self.tail = Tail::default();
    }

    /// Evicts cached entries up to index `up_to`. `synced` is the number of the last synced batch; entries in later
    /// batches stay cached.
    pub(super) fn evict(&mut self, up_to: u64, synced: u64) {
        let old = |cached: &Cached| cached.entry.id.index <= up_to && cached.batch <= synced;
        while self.tail.entries.front().is_some_and(old) {
            self.tail.drop_front();
        }
    }

    /// Evicts the older half of the cached bytes, except entries in batches after `synced`.
    pub(super) fn evict_half(&mut self, synced: u64) {
        let goal = self.tail.bytes / 2;
        while self.tail.bytes > goal && self.tail.entries.front().is_some_and(|cached| cached.batch <= synced) {
            self.tail.drop_front();
        }
    }

    /// Returns the size of the cache in bytes, including per-entry overhead.
    pub(super) fn tail_bytes(&self) -> usize {
        self.tail.bytes
    }

    /// Returns the entry at `index` if it is cached.
    pub(super) fn cached(&self, index: u64) -> Option<&LogEntry> {
        let first = self.tail.entries.front()?.entry.id.index;
        let at = usize::try_from(index.checked_sub(first)?).ok()?;
        self.tail.entries.get(at).map(|cached| &cached.entry)
    }
}

impl Tail {
    fn drop_front(&mut self) {
        self.bytes -= self.entries.pop_front().map_or(0, |gone| gone.charge());
    }

    fn drop_back(&mut self) {
        self.bytes -= self.entries.pop_back().map_or(0, |gone| gone.charge());
    }
}

/// Copies a vote or commit marker out of a decoded record.
pub(super) fn owned(bytes: Option<&[u8]>) -> Option<Bytes> {
    bytes.map(Bytes::copy_from_slice)
}
