//! Reads a group's rows in *chunks*: consecutive key ranges of limited size, each of which becomes one object of a
//! base. The backup agent and `cluster recover` use it.
//!
//! # Contract
//! A chunk's content is a [`Batch`] of puts in key order, so a restore can write it without converting it.

use std::ops::ControlFlow;

use bristlecone_proto::Message;
use bristlecone_proto::backup::{Chunk, GroupPosition};
use bristlecone_proto::raft::{Extent, GroupState};
use bristlecone_raft::extent_keys;
use bristlecone_storage::state::{Batch, BatchBuilder, KeyRange, Read, keys};
use bytes::Bytes;

use super::Error;

/// The usual size of a chunk before compression. Writing or reading one takes up to three times this much memory.
pub const CHUNK_BYTES: usize = 8 << 20;
/// The most that a put adds to its key and value: a tag and two lengths.
const PUT_OVERHEAD_MAX: usize = 8;

/// The rows of one chunk, before they are stored.
#[derive(Debug, Clone)]
pub struct Cut {
    /// The group's position in the snapshot of the store that the rows were read from.
    pub position: GroupPosition,
    /// The keys that the chunk covers. The next chunk starts at `range.end`.
    pub range: KeyRange,
    /// A put for each row in `range`.
    pub rows: Batch,
    /// `range` reaches the end of the group's keys.
    pub is_last: bool,
}

/// Reads a group's next chunk, which starts at the key `from`, or at the group's first key if `from` is empty. It has
/// at most `bytes` of rows, or a single larger row. `view` must not change during the call, which blocks on the disk.
///
/// # Errors
/// As for [`position`], and [`Error::Invalid`] if `from` is not one of the group's keys.
pub fn cut_chunk(view: &(impl Read + ?Sized), group: u64, from: &[u8], bytes: usize) -> Result<Cut, Error> {
    let position = position(view, group)?;
    let mut range = keys_of(&position);
    if !from.is_empty() {
        if !range.contains(from) {
            return Err(Error::Invalid(format!(
                "a chunk of group {group} starts outside the group's slots"
            )));
        }
        range.start = Bytes::copy_from_slice(from);
    }
    let mut rows = BatchBuilder::new();
    let mut next = None;
    view.scan_uncached(&range, &mut |key, value| {
        if !rows.is_empty() && rows.bytes_len() + key.len() + value.len() + PUT_OVERHEAD_MAX > bytes {
            next = Some(Bytes::copy_from_slice(key));
            return ControlFlow::Break(());
        }
        rows.put(key, value);
        ControlFlow::Continue(())
    })?;
    let rows = rows
        .finish()
        .map_err(|error| Error::Invalid(format!("cannot back up group {group}: {error}")))?;
    let is_last = next.is_none();
    Ok(Cut {
        position,
        range: KeyRange::new(range.start, next.unwrap_or(range.end)),
        rows,
        is_last,
    })
}

/// Returns a group's applied position. `view` must not change during the call, which blocks on the disk.
///
/// # Errors
/// - [`Error::State`]: the read failed.
/// - [`Error::Invalid`]: the view has no rows of the group.
pub fn position(view: &(impl Read + ?Sized), group: u64) -> Result<GroupPosition, Error> {
    let state = view
        .get(&keys::group_state(group))?
        .and_then(|row| GroupState::decode(row).ok());
    let extent = view
        .get(&keys::group_extent(group))?
        .and_then(|row| Extent::decode(row).ok());
    let (state, extent) = state
        .zip(extent)
        .ok_or_else(|| Error::Invalid(format!("this node has no readable replica of group {group}")))?;
    let index = state.applied.map_or(0, |applied| applied.index);
    Ok(GroupPosition {
        extent: Some(extent),
        index,
        cursor: Some(state.cursor.unwrap_or_default()),
    })
}

/// Returns the id of the group that `position` describes. A stored or received position always has its extent, because
/// that is checked when the position arrives.
pub(super) fn group_of(position: &GroupPosition) -> u64 {
    position.extent.unwrap_or_default().group_id
}

/// Returns the keys that a group owns at `position`.
pub(super) fn keys_of(position: &GroupPosition) -> KeyRange {
    extent_keys(&position.extent.unwrap_or_default())
}

/// Returns the keys that a chunk covers.
pub(super) fn range_of(chunk: &Chunk) -> KeyRange {
    KeyRange::new(chunk.start_key.clone(), chunk.end_key.clone())
}
