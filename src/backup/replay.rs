//! Replays a group's log over chunks that were read at different moments.
//!
//! # Contract
//! An operation is applied to a key only if its entry is newer than the chunk that covers the key. Every operation
//! therefore takes effect exactly once, which counters and single deletes depend on.

use bristlecone_proto::FEATURE_LEVEL_MAX;
use bristlecone_proto::backup::{Chunk, GroupPosition};
use bristlecone_proto::raft::Cursor;
use bristlecone_raft::Replay;
use bristlecone_storage::planted;
use bristlecone_storage::state::{Batch, BatchBuilder, KeyRange, Op};
use bytes::Bytes;

/// Turns a group's entries into the mutations that its chunks lack.
#[derive(Debug)]
pub(super) struct ChunkReplay {
    replay: Replay,
    /// In key order.
    chunks: Vec<Chunk>,
    /// The highest index of any chunk. Later entries need no filtering.
    newest: u64,
}

impl ChunkReplay {
    pub(super) fn new(start: &GroupPosition, chunks: Vec<Chunk>) -> Self {
        let (extent, cursor) = (start.extent.unwrap_or_default(), start.cursor.unwrap_or_default());
        let newest = chunks.iter().map(|chunk| chunk.index).max().unwrap_or_default();
        Self { replay: Replay::new(&extent, start.index, cursor, FEATURE_LEVEL_MAX), chunks, newest }
    }

    /// Returns the index of the last applied entry.
    pub(super) fn index(&self) -> u64 {
        self.replay.index()
    }

    /// Returns the cursor after the last applied entry.
    pub(super) fn cursor(&self) -> Cursor {
        self.replay.cursor()
    }

    /// Returns whether the replay has the same index and cursor as `position`. The cursor contains a hash of all
    /// accepted entries, so this proves that they were the same.
    pub(super) fn is_at(&self, position: &GroupPosition) -> bool {
        self.replay.index() == position.index && self.replay.cursor() == position.cursor.unwrap_or_default()
    }

    /// Applies the next entry, and returns the mutations that the chunks lack.
    pub(super) fn apply(&mut self, entry: Bytes) -> Result<Batch, String> {
        let mutations = self.replay.apply(entry).map_err(|error| error.to_string())?;
        if self.index() > self.newest {
            return Ok(mutations);
        }
        let mut lacking = BatchBuilder::new();
        for op in &mutations {
            match op {
                Op::Put { key, value } if self.lacks(key) => lacking.put(key, value),
                Op::Delete { key } if self.lacks(key) => lacking.delete(key),
                Op::SingleDelete { key } if self.lacks(key) => lacking.single_delete(key),
                Op::Add { key, amount } if self.lacks(key) => lacking.add(key, amount),
                Op::DeleteRange { start, end } => {
                    self.delete_range(&KeyRange::new(mutations.share(start), mutations.share(end)), &mut lacking);
                }
                Op::Put { .. } | Op::Delete { .. } | Op::SingleDelete { .. } | Op::Add { .. } => {}
            }
        }
        lacking.finish().map_err(|error| error.to_string())
    }

    /// Deletes the parts of `range` whose chunks are older than the current entry.
    fn delete_range(&self, range: &KeyRange, to: &mut BatchBuilder) {
        let overlapping = self.chunks_from(&range.start).take_while(|chunk| chunk.start_key < range.end);
        for chunk in overlapping.filter(|chunk| self.is_newer_than(chunk)) {
            to.delete_range(&range.within(&KeyRange::new(chunk.start_key.clone(), chunk.end_key.clone())));
        }
    }

    fn lacks(&self, key: &[u8]) -> bool {
        self.chunks_from(key).next().is_some_and(|chunk| self.is_newer_than(chunk))
    }

    fn is_newer_than(&self, chunk: &Chunk) -> bool {
        self.index() > chunk.index || planted!(EntryReplayedTwice)
    }

    /// Returns the chunk that covers `key`, and all later ones.
    fn chunks_from(&self, key: &[u8]) -> std::slice::Iter<'_, Chunk> {
        let first = self.chunks.partition_point(|chunk| chunk.end_key.as_ref() <= key);
        self.chunks.get(first..).unwrap_or_default().iter()
    }
}
