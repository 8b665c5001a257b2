//! Replays a group's log over the *chunks* (key ranges) of a *base*, the backup's full copy of the rows, for
//! `reader.rs` and `verify.rs`. The chunks were read at different moments while the group kept writing, so each already
//! includes the log up to a different index.
//!
//! # Contract
//! An operation is applied to a key only if its entry is newer than the chunk that covers the key. Every operation
//! therefore takes effect exactly once, which counters and single deletes depend on.

use bristlecone_proto::FEATURE_LEVEL_TEST;
use bristlecone_proto::backup::{Chunk, GroupPosition};
use bristlecone_raft::{Position, Replay};
use bristlecone_runtime::planted;
use bristlecone_storage::state::{Batch, BatchBuilder, KeyRange, Op};
use bytes::Bytes;

use super::chunk::range_of;

/// Turns a group's entries into the mutations that its chunks do not include yet.
#[derive(Debug)]
pub(super) struct ChunkReplay {
    replay: Replay,
    /// The keys to restore. They are only a part of the group's keys while the log of a group is replayed that later
    /// split them off.
    wanted: KeyRange,
    /// The wanted keys in order, each range with the index up to which its rows reflect the log.
    ranges: Vec<(KeyRange, u64)>,
    /// The highest index of any chunk. No chunk includes the entries after it.
    newest: u64,
}

impl ChunkReplay {
    /// Starts at `start`, for the keys in `wanted`. Without `chunks`, the rows are those at `start`.
    pub(super) fn new(start: &GroupPosition, wanted: KeyRange, chunks: &[Chunk]) -> Self {
        let extent = start.extent.unwrap_or_default();
        let cursor = start.cursor.unwrap_or_default();
        let ranges = match chunks {
            [] => vec![(wanted.clone(), 0)],
            chunks => chunks
                .iter()
                .map(|chunk| (range_of(chunk).within(&wanted), chunk.index))
                .collect(),
        };
        let newest = chunks.iter().map(|chunk| chunk.index).max().unwrap_or_default();
        // Accept entries of any feature level. No entry is above the level of its point, and `read_point` has checked
        // that level.
        Self {
            replay: Replay::new(&extent, start.index, cursor, FEATURE_LEVEL_TEST),
            ranges,
            newest,
            wanted,
        }
    }

    /// Returns the index of the last applied entry.
    pub(super) fn index(&self) -> u64 {
        self.replay.index()
    }

    /// Returns the position after the last applied entry.
    pub(super) fn position(&self) -> GroupPosition {
        GroupPosition {
            extent: Some(self.replay.extent()),
            index: self.index(),
            cursor: Some(self.replay.cursor()),
        }
    }

    /// If the last applied entry was a split, returns the position after which the child's log continues.
    pub(super) fn child(&self) -> Option<GroupPosition> {
        let Position {
            extent, index, cursor, ..
        } = self.replay.child()?;
        Some(GroupPosition {
            extent: Some(extent),
            index,
            cursor: Some(cursor),
        })
    }

    /// Returns whether the replay is at `position`. The cursor contains a hash of all accepted entries, including those
    /// of the group's ancestors, so this proves that they were the same.
    pub(super) fn is_at(&self, position: &GroupPosition) -> bool {
        self.position()
            == GroupPosition {
                cursor: Some(position.cursor.unwrap_or_default()),
                ..*position
            }
    }

    /// Applies the next entry, and returns the mutations of wanted keys that the chunks do not include yet.
    pub(super) fn apply(&mut self, entry: Bytes) -> Result<Batch, String> {
        let mutations = self.replay.apply(entry).map_err(|error| error.to_string())?;
        if self.index() > self.newest && mutations.is_within(std::slice::from_ref(&self.wanted)) {
            return Ok(mutations);
        }
        let mut missing = BatchBuilder::new();
        for op in &mutations {
            match op {
                Op::Put { key, value } if self.applies_to(key) => missing.put(key, value),
                Op::Delete { key } if self.applies_to(key) => missing.delete(key),
                Op::SingleDelete { key } if self.applies_to(key) => missing.single_delete(key),
                Op::Add { key, amount } if self.applies_to(key) => missing.add(key, amount),
                Op::DeleteRange { start, end } => {
                    self.delete_range(
                        &KeyRange::new(mutations.share(start), mutations.share(end)),
                        &mut missing,
                    );
                }
                Op::Put { .. } | Op::Delete { .. } | Op::SingleDelete { .. } | Op::Add { .. } => {}
            }
        }
        missing.finish().map_err(|error| error.to_string())
    }

    /// Deletes the wanted parts of `range` whose chunks are older than the current entry.
    fn delete_range(&self, range: &KeyRange, to: &mut BatchBuilder) {
        let overlapping = self
            .ranges_from(&range.start)
            .take_while(|(keys, _)| keys.start < range.end);
        for (keys, _) in overlapping.filter(|(_, index)| self.is_after(*index)) {
            to.delete_range(&range.within(keys));
        }
    }

    fn applies_to(&self, key: &[u8]) -> bool {
        self.ranges_from(key)
            .next()
            .is_some_and(|(keys, index)| keys.contains(key) && self.is_after(*index))
    }

    fn is_after(&self, index: u64) -> bool {
        self.index() > index || planted!(EntryReplayedTwice)
    }

    /// Returns the ranges that end after `key`.
    fn ranges_from(&self, key: &[u8]) -> std::slice::Iter<'_, (KeyRange, u64)> {
        let first = self.ranges.partition_point(|(keys, _)| keys.end.as_ref() <= key);
        self.ranges.get(first..).unwrap_or_default().iter()
    }
}
