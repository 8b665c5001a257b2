//! The log's in-memory state: the groups and the batches that are waiting to be written.
//!
//! [`super::Log`] applies operations to it, and `writer.rs` takes the batches. A *batch* is the set of records that are
//! stored with one write, and the *open* batch is the one that is being filled. A *segment* is a part of the log that
//! fills one file. An entry is *live* until it is purged or truncated. The *tail* is the cache of recent entries.
//!
//! # Contract
//! - Each operation appends its record and updates memory in one step under the log's lock. Records are therefore in
//!   call order, and the in-memory state always equals the result of replaying them.
//! - [`State::next`] returns batches in order. The writer holds at most one at a time.
//! - The file of a freed segment is reused only after the batch with its `FirstLive` record is durable.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;

use bristlecone_raft_proto::record::LogId;
use bytes::Bytes;

use super::batch::{Batch, Move};
use super::files::SegmentFile;
use super::group::{Group, Location};
use super::options::{LogOptions, MARKER_BYTES_MAX};
use super::record::{Begin, FORMAT, Record};
use super::segments::Segments;
use super::{Done, LogEntry, LogError, sector};

/// Whether the log accepts operations.
#[derive(Debug, Clone)]
pub(super) enum Phase {
    Open,
    /// New operations are rejected, but pending ones are still written.
    Closing,
    Stopped(LogError),
}

pub(super) struct State {
    pub(super) options: LogOptions,
    pub(super) groups: BTreeMap<u64, Group>,
    pub(super) segments: Segments,
    /// Files of freed segments, each with the batch that must be synced before the file is reused.
    freeing: VecDeque<(u64, Arc<SegmentFile>)>,
    /// The number of the newest segment (0 if there is none yet), its size, and the offset in it at which the next
    /// batch starts.
    pub(super) head: u64,
    pub(super) head_bytes: u64,
    pub(super) end: u64,
    pub(super) next_number: u64,
    open_batch: Batch,
    ready: VecDeque<Batch>,
    recycled: Option<Batch>,
    /// Whether the writer currently holds a batch.
    pub(super) writing: bool,
    /// Number and segment of the last synced batch.
    pub(super) synced: u64,
    pub(super) synced_segment: u64,
    pub(super) phase: Phase,
    pub(super) tail_bytes: usize,
    pub(super) queued_bytes: usize,
    pub(super) syncs: u64,
    /// Number of entry relocations in flight.
    moving: usize,
    /// Whether the writer has exited.
    pub(super) ended: bool,
}

/// Work to do outside the lock after a batch is synced.
#[derive(Default)]
pub(super) struct Finished {
    pub(super) callbacks: Vec<Done>,
    pub(super) freed: Vec<Arc<SegmentFile>>,
    /// Whether to run a segment GC pass.
    pub(super) needs_gc: bool,
}

impl State {
    pub(super) fn new(options: LogOptions) -> Self {
        Self {
            options,
            groups: BTreeMap::new(),
            segments: Segments::default(),
            freeing: VecDeque::new(),
            head: 0,
            head_bytes: 0,
            end: 0,
            next_number: 1,
            open_batch: Batch::default(),
            ready: VecDeque::new(),
            recycled: None,
            writing: false,
            synced: 0,
            synced_segment: 0,
            phase: Phase::Open,
            tail_bytes: 0,
            queued_bytes: 0,
            syncs: 0,
            moving: 0,
            ended: false,
        }
    }

    // ------------------------------------------------------------ operations

    /// Appends entries to a group. Rejects all of them if their indexes leave a gap or if one is too large.
    pub(super) fn append(&mut self, group: u64, entries: Vec<LogEntry>) -> Result<(), LogError> {
        self.admit(group)?;
        let mut next = self.groups.get(&group).and_then(Group::next_index);
        for LogEntry { id, bytes } in &entries {
            if next.is_some_and(|next| next != id.index) {
                return Err(rejected(format!(
                    "group {group}: got entry {}, expected {}",
                    id.index,
                    next.unwrap_or(0)
                )));
            }
            let index = id.index;
            let length = bytes.len();
            let max = self.options.entry_bytes_max();
            if length > max {
                return Err(rejected(format!(
                    "group {group}: entry {index} is too large ({length} of {max} bytes)"
                )));
            }
            next = Some(id.index + 1);
        }
        for entry in entries {
            let location = self.put(group, &Record::Entry(entry.id, &entry.bytes));
            let batch = self.open_batch.number;
            self.segments.add(location);
            self.change(group, |group, _| {
                group.append(entry.id, location);
                group.cache(entry, batch);
            });
        }
        Ok(())
    }

    /// Replaces a group's vote. Rejects an oversized vote.
    pub(super) fn save_vote(&mut self, group: u64, vote: Bytes) -> Result<(), LogError> {
        self.admit(group)?;
        check_marker_len(&vote)?;
        self.put(group, &Record::Vote(&vote));
        self.change(group, |group, _| group.log.vote = Some(vote));
        Ok(())
    }

    /// Replaces a group's commit marker. Rejects an oversized marker.
    pub(super) fn save_committed(&mut self, group: u64, committed: Bytes) -> Result<(), LogError> {
        self.admit(group)?;
        check_marker_len(&committed)?;
        self.put(group, &Record::Committed(&committed));
        self.change(group, |group, _| group.log.committed = Some(committed));
        Ok(())
    }

    /// Removes a group's entries after `last`, or all of them if `last` is `None`. Rejects a `last` that precedes the
    /// last purged entry.
    pub(super) fn truncate_after(&mut self, group: u64, last: Option<LogId>) -> Result<(), LogError> {
        let Some(log) = self.groups.get(&group).map(|group| &group.log) else {
            return Ok(());
        };
        let last = last.or(log.purged);
        let index = last.map(|last| last.index);
        if index >= log.last.map(|last| last.index) {
            return Ok(());
        }
        if index < log.purged.map(|purged| purged.index) {
            return Err(rejected(format!(
                "group {group}: cannot truncate before the last purged entry"
            )));
        }
        self.put(group, &Record::Truncate(last));
        self.change(group, |group, on_removed| group.truncate(last, on_removed));
        Ok(())
    }

    /// Removes a group's entries up to and including `id`. Does nothing if `id` is already purged.
    pub(super) fn purge(&mut self, group: u64, id: LogId) -> Result<(), LogError> {
        self.admit(group)?;
        let purged = self.groups.get(&group).and_then(|group| group.log.purged);
        if purged.is_some_and(|purged| purged.index >= id.index) {
            return Ok(());
        }
        self.put(group, &Record::Purge(id));
        self.change(group, |group, on_removed| group.purge(id, on_removed));
        Ok(())
    }

    /// Removes all of a group's entries, and sets its purged and last log ids to `id`.
    pub(super) fn reset(&mut self, group: u64, id: LogId) -> Result<(), LogError> {
        self.admit(group)?;
        self.put(group, &Record::Reset(id));
        self.change(group, |group, on_removed| group.reset(id, on_removed));
        Ok(())
    }

    /// Removes a group with its entries and metadata, if it exists.
    pub(super) fn remove_group(&mut self, group: u64) {
        if self.groups.contains_key(&group) {
            self.put(group, &Record::Remove);
            self.change(group, |group, on_removed| group.remove(on_removed));
            self.groups.remove(&group);
        }
    }

    /// Evicts a group's synced entries up to and including `up_to` from the cache.
    pub(super) fn release(&mut self, group: u64, up_to: u64) {
        let synced = self.synced;
        if self.groups.contains_key(&group) {
            self.change(group, |group, _| group.evict(up_to, synced));
        }
    }

    /// Copies an entry that was read at `from` to the head of the log, unless it has since been removed or replaced.
    pub(super) fn move_entry(&mut self, group: u64, entry: &LogEntry, from: Location) {
        let index = entry.id.index;
        if self.groups.get(&group).and_then(|group| group.index.get(index)) == Some(from) {
            let to = self.put(group, &Record::Moved(entry.id, &entry.bytes));
            self.open_batch.moves.push(Move { group, index, from, to });
            self.open_batch.urgent = true;
            self.moving += 1;
        }
    }

    /// Registers a callback to run once all records so far are synced.
    pub(super) fn wait(&mut self, done: Done) {
        self.open_batch.callbacks.push(done);
        self.open_batch.urgent = true;
    }

    /// Checks that the group exists or can be added without exceeding the group limit.
    fn admit(&self, group: u64) -> Result<(), LogError> {
        if self.groups.contains_key(&group) || self.groups.len() < self.options.groups_max() {
            return Ok(());
        }
        Err(rejected(format!(
            "group {group}: the log has reached its limit of {} groups",
            self.groups.len()
        )))
    }

    /// Applies a change to a group and updates the live-byte and cache accounting.
    fn change(&mut self, group: u64, change: impl FnOnce(&mut Group, &mut dyn FnMut(Location))) {
        let segments = &mut self.segments;
        let group = self.groups.entry(group).or_default();
        let before = group.tail_bytes();
        change(group, &mut |location| segments.release(location));
        self.tail_bytes = self.tail_bytes - before + group.tail_bytes();
    }

    // ------------------------------------------------------------ batching

    /// Begins the first segment.
    pub(super) fn begin(&mut self) {
        self.reserve(0);
    }

    /// Begins a new segment, and has the live entries of all earlier ones relocated.
    pub(super) fn abandon_segments(&mut self) {
        if !self.open_batch.is_empty() {
            let last = self.take_open_batch();
            self.ready.push_back(last);
        }
        let number = self.next_number;
        self.next_number += 1;
        self.begin_segment(number);
        self.segments.abandoned_below = self.head;
    }

    /// Appends a record to the open batch.
    fn put(&mut self, group: u64, record: &Record<'_>) -> Location {
        self.reserve(record.encoded_len_max());
        let before = self.open_batch.queued;
        let location = self.open_batch.put(group, record);
        self.queued_bytes += self.open_batch.queued - before;
        location
    }

    /// Ensures that the open batch can hold `additional` more bytes, starting a new batch or segment if necessary.
    fn reserve(&mut self, additional: usize) {
        if !self.open_batch.is_empty() {
            let len = self.open_batch.len_with(additional);
            let end = self.open_batch.offset + sector::extent(len) as u64;
            if len <= self.options.batch_bytes_max() && end <= self.head_bytes {
                return;
            }
            let full = self.take_open_batch();
            self.ready.push_back(full);
        }
        let number = self.next_number;
        self.next_number += 1;
        let end = self.end + sector::extent(self.open_batch.len_with(additional)) as u64;
        if self.head != 0 && end <= self.head_bytes {
            self.open_batch.start(number, self.head, self.end, false);
        } else {
            self.begin_segment(number);
        }
    }

    /// Starts the next segment with a checkpoint of every group, so that older segments are not needed for metadata.
    fn begin_segment(&mut self, number: u64) {
        let previous_end = mem::take(&mut self.end);
        self.head += 1;
        self.head_bytes = self.options.segment_bytes;
        self.segments.insert(self.head, self.head_bytes, None);
        self.open_batch.start(number, self.head, 0, true);
        let groups = u32::try_from(self.groups.len()).expect("groups_max fits in a u32");
        let first_live = self.segments.first().unwrap_or(self.head);
        let before = self.open_batch.queued;
        self.open_batch.put(
            0,
            &Record::Begin(Begin {
                format: FORMAT,
                first_live,
                previous_end,
                groups,
            }),
        );
        for (id, group) in &self.groups {
            self.open_batch.put(*id, &Record::Checkpoint(group.checkpoint()));
        }
        self.queued_bytes += self.open_batch.queued - before;
    }

    fn take_open_batch(&mut self) -> Batch {
        let batch = mem::replace(&mut self.open_batch, self.recycled.take().unwrap_or_default());
        if !batch.is_empty() {
            self.end = batch.offset + batch.extent() as u64;
        }
        batch
    }

    /// Takes the next batch that is due to be written. An empty batch carries only callbacks.
    pub(super) fn next(&mut self) -> Option<Batch> {
        let batch = match self.phase {
            Phase::Stopped(_) => None,
            Phase::Open | Phase::Closing if !self.ready.is_empty() => self.ready.pop_front(),
            Phase::Open if !self.open_batch.urgent => None,
            Phase::Closing if !self.open_batch.urgent && self.open_batch.is_empty() => None,
            Phase::Open | Phase::Closing => Some(self.take_open_batch()),
        };
        self.writing = batch.is_some();
        batch
    }

    /// Returns whether a batch is due to be written.
    pub(super) fn has_work(&self) -> bool {
        self.open_batch.urgent || !self.ready.is_empty()
    }

    /// Handles a synced batch: applies its relocations, frees empty segments and evicts excess cached entries.
    pub(super) fn finish(&mut self, mut batch: Batch) -> Finished {
        self.writing = false;
        let mut finished = Finished {
            callbacks: mem::take(&mut batch.callbacks),
            ..Finished::default()
        };
        if !batch.is_empty() {
            self.synced = batch.number;
            self.synced_segment = batch.segment;
            self.syncs += 1;
            self.queued_bytes -= batch.queued;
            for moved in &batch.moves {
                self.moved(moved);
            }
            self.free(&mut finished.freed);
            self.trim_tail();
            finished.needs_gc = batch.begins_segment || !finished.freed.is_empty() || self.segments.needs_compaction();
        }
        self.recycled = Some(batch.recycle());
        finished
    }

    fn moved(&mut self, moved: &Move) {
        self.moving -= 1;
        let Some(group) = self.groups.get_mut(&moved.group) else {
            return;
        };
        if group.index.get(moved.index) == Some(moved.from) {
            group.index.set(moved.index, moved.to);
            self.segments.release(moved.from);
            self.segments.add(moved.to);
        }
    }

    /// Adds the files that are now safe to reuse to `freed`, and retires segments that have no live entries.
    fn free(&mut self, freed: &mut Vec<Arc<SegmentFile>>) {
        let ready_count = self.freeing.partition_point(|(batch, _)| *batch <= self.synced);
        freed.extend(self.freeing.drain(..ready_count).map(|(_, file)| file));
        let mut files = Vec::new();
        while let Some(file) = self.segments.free_first(self.synced_segment) {
            files.push(file);
        }
        if !files.is_empty() {
            // Freeing space is not urgent, so this record waits for the next sync.
            self.put(0, &Record::FirstLive(self.segments.first().unwrap_or(self.head)));
            let batch = self.open_batch.number;
            self.freeing.extend(files.into_iter().map(|file| (batch, file)));
        }
    }

    /// Evicts synced entries, starting with the largest group cache, until the total is within its limit.
    fn trim_tail(&mut self) {
        let synced = self.synced;
        while self.tail_bytes > self.options.tail_bytes {
            let largest = self.groups.iter().max_by_key(|(_, group)| group.tail_bytes());
            let Some(largest) = largest.map(|(id, _)| *id) else {
                return;
            };
            let before = self.tail_bytes;
            self.change(largest, |group, _| group.evict_half(synced));
            if self.tail_bytes == before {
                return;
            }
        }
    }

    /// Returns about `bytes` of entries to relocate from the oldest segment, or none if relocation is not due.
    pub(super) fn relocation_candidates(&self, bytes: usize) -> Vec<(u64, u64, Location)> {
        if self.moving > 0 || !self.segments.needs_compaction() {
            return Vec::new();
        }
        let Some(oldest) = self.segments.first().filter(|oldest| *oldest < self.synced_segment) else {
            return Vec::new();
        };
        let mut taken = 0;
        let entries = self.groups.iter().flat_map(|(id, group)| {
            group
                .index
                .in_segment(oldest)
                .map(|(index, location)| (*id, index, location))
        });
        entries
            .take_while(|(_, _, location)| {
                let more = taken < bytes;
                taken += location.span.len as usize;
                more
            })
            .collect()
    }

    /// Returns the free space in the newest segment, in bytes.
    pub(super) fn prepared_bytes(&self) -> u64 {
        let end = if self.open_batch.is_empty() {
            self.end
        } else {
            self.open_batch.offset + self.open_batch.extent() as u64
        };
        self.head_bytes.saturating_sub(end)
    }

    /// Marks the log as stopped and returns all pending callbacks in order.
    pub(super) fn stop(&mut self, error: LogError) -> Vec<Done> {
        self.phase = Phase::Stopped(error);
        self.writing = false;
        let waiting = self.ready.drain(..).chain([mem::take(&mut self.open_batch)]);
        waiting.flat_map(|mut batch| mem::take(&mut batch.callbacks)).collect()
    }
}

fn check_marker_len(marker: &Bytes) -> Result<(), LogError> {
    if marker.len() <= MARKER_BYTES_MAX {
        return Ok(());
    }
    Err(rejected(format!(
        "vote or commit marker is too large ({} bytes)",
        marker.len()
    )))
}

fn rejected(why: String) -> LogError {
    LogError::Rejected(why.into())
}
