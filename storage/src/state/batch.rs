//! A batch of mutations of the state store's rows. The same encoding is used to build, log, replicate and apply it.
//!
//! # Contract
//! The encoding is a plain sequence of operations with no header, so concatenating two batches yields a valid batch.
//! Lengths are minimally encoded LEB128:
//! ```text
//! 01 put           length key  length value
//! 02 delete        length key
//! 03 single delete length key
//! 04 delete range  length first-key  length end-key     first-key < end-key; the end is exclusive
//! 05 add           length key  8 bytes: an i64, little endian
//! ```
//! Every [`Batch`] is well-formed, because external bytes can only become one through [`Batch::decode`].

use bytes::Bytes;
use thiserror::Error;

use super::keys::{Key, Slot};
use super::range::KeyRange;

/// Maximum length of a key.
pub const KEY_BYTES_MAX: usize = 16 << 10;
/// Maximum length of an encoded batch.
pub const BATCH_BYTES_MAX: usize = 64 << 20;

/// An immutable, well-formed batch. Clones share the underlying bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    bytes: Bytes,
    ops: usize,
}

/// One operation in a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op<'a> {
    /// Inserts or overwrites a row.
    Put {
        /// The row's key.
        key: &'a [u8],
        /// The new value.
        value: &'a [u8],
    },
    /// Deletes a row.
    Delete {
        /// The row's key.
        key: &'a [u8],
    },
    /// Deletes a row that was put exactly once. Unlike `Delete`, this leaves no tombstone after compaction.
    ///
    /// Never use it on a key that was overwritten or previously removed with `Delete`, because compaction could then
    /// resurrect an old value. Intervening range deletions and snapshots are safe. The model store rejects misuse.
    SingleDelete {
        /// The row's key.
        key: &'a [u8],
    },
    /// Deletes all rows in `start..end`. The range tombstone slows every read until it is compacted away, so use
    /// this for whole shards and large runs rather than for a few rows.
    DeleteRange {
        /// The first key, inclusive.
        start: &'a [u8],
        /// The end key, exclusive.
        end: &'a [u8],
    },
    /// Adds to a counter without reading it first. The value is a little-endian `i64`, and a missing row counts as
    /// 0. The row remains when the sum reaches 0.
    Add {
        /// The counter's key.
        key: &'a [u8],
        /// The amount to add, which may be negative.
        amount: i64,
    },
}

/// The reason why a batch could not be decoded or built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Malformed {
    /// An operation cannot be decoded.
    #[error("the operation at byte {at} is truncated or has an unknown kind")]
    Operation {
        /// Byte offset of the operation.
        at: usize,
    },
    /// A key is empty or longer than [`KEY_BYTES_MAX`].
    #[error("a key has {bytes} bytes, but must have 1 to {KEY_BYTES_MAX}")]
    KeyLength {
        /// Length of the key.
        bytes: usize,
    },
    /// The start of a range deletion is not before its end.
    #[error("a key range is empty")]
    EmptyRange,
    /// The batch is longer than [`BATCH_BYTES_MAX`].
    #[error("the batch has {bytes} bytes, but the limit is {BATCH_BYTES_MAX}")]
    TooLong {
        /// Encoded length of the batch.
        bytes: usize,
    },
}

impl Batch {
    /// Validates bytes from the log or the network and wraps them without copying.
    ///
    /// # Errors
    /// Returns [`Malformed`] if an operation is invalid or a size limit is exceeded.
    pub fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        if bytes.len() > BATCH_BYTES_MAX {
            return Err(Malformed::TooLong { bytes: bytes.len() });
        }
        let mut ops = 0;
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let at = bytes.len() - rest.len();
            let op = take_op(&mut rest).ok_or(Malformed::Operation { at })?;
            check(op)?;
            ops += 1;
        }
        Ok(Self { bytes, ops })
    }

    /// Returns the encoded batch.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.ops
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops == 0
    }

    /// Returns an iterator over the operations, in order.
    pub fn iter(&self) -> Ops<'_> {
        Ops { rest: &self.bytes }
    }

    /// Converts a slice obtained from [`Batch::iter`] into `Bytes` without copying.
    ///
    /// # Panics
    /// Panics if `part` does not point into this batch.
    pub fn share(&self, part: &[u8]) -> Bytes {
        self.bytes.slice_ref(part)
    }

    /// Returns whether every operation is contained in one of `ranges`.
    pub fn is_within(&self, ranges: &[KeyRange]) -> bool {
        self.iter().all(|op| ranges.iter().any(|range| op.is_within(range)))
    }
}

impl<'a> IntoIterator for &'a Batch {
    type Item = Op<'a>;
    type IntoIter = Ops<'a>;

    fn into_iter(self) -> Ops<'a> {
        self.iter()
    }
}

impl<'a> Op<'a> {
    /// Returns whether the operation affects only keys in `range`.
    pub fn is_within(&self, range: &KeyRange) -> bool {
        match self {
            Op::Put { key, .. } | Op::Delete { key } | Op::SingleDelete { key } | Op::Add { key, .. } => {
                range.contains(key)
            }
            Op::DeleteRange { start, end } => &range.start[..] <= *start && *end <= &range.end[..],
        }
    }

    /// Returns the operation's key, or the start of its range.
    pub(super) fn first_key(&self) -> &'a [u8] {
        match *self {
            Op::Put { key, .. } | Op::Delete { key } | Op::SingleDelete { key } | Op::Add { key, .. } => key,
            Op::DeleteRange { start, .. } => start,
        }
    }
}

/// A zero-copy iterator over the operations of a batch.
#[derive(Debug, Clone)]
pub struct Ops<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for Ops<'a> {
    type Item = Op<'a>;

    fn next(&mut self) -> Option<Op<'a>> {
        take_op(&mut self.rest)
    }
}

/// Builds a [`Batch`]. Invalid keys and ranges are reported by [`BatchBuilder::finish`].
#[derive(Debug, Clone, Default)]
pub struct BatchBuilder {
    bytes: Vec<u8>,
    ops: usize,
    key: Vec<u8>,
    /// The first validation error, which `finish` returns.
    error: Option<Malformed>,
}

/// A point that a [`BatchBuilder`] can be rolled back to.
#[derive(Debug, Clone, Copy)]
pub struct Savepoint {
    bytes: usize,
    ops: usize,
    error: Option<Malformed>,
}

impl BatchBuilder {
    /// Creates an empty builder.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a savepoint for [`BatchBuilder::roll_back`].
    pub fn savepoint(&self) -> Savepoint {
        Savepoint {
            bytes: self.bytes.len(),
            ops: self.ops,
            error: self.error,
        }
    }

    /// Removes the operations added since `savepoint`, along with any validation error that they caused.
    pub fn roll_back(&mut self, savepoint: Savepoint) {
        self.bytes.truncate(savepoint.bytes);
        // The removed operations may have been huge, so release their memory.
        self.bytes.shrink_to_fit();
        self.ops = savepoint.ops;
        self.error = savepoint.error;
    }

    /// Returns the error for the first invalid key or range added so far.
    pub fn malformed(&self) -> Option<Malformed> {
        self.error
    }

    /// Adds an [`Op::Put`].
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.push_op(PUT, key);
        put_varint(&mut self.bytes, value.len());
        self.bytes.extend_from_slice(value);
    }

    /// Adds an [`Op::Delete`].
    pub fn delete(&mut self, key: &[u8]) {
        self.push_op(DELETE, key);
    }

    /// Adds an [`Op::SingleDelete`]; see there for its restrictions.
    pub fn single_delete(&mut self, key: &[u8]) {
        self.push_op(SINGLE_DELETE, key);
    }

    /// Adds an [`Op::DeleteRange`]. The range must not be empty.
    pub fn delete_range(&mut self, range: &KeyRange) {
        if range.is_empty() {
            self.record_error(Malformed::EmptyRange);
        }
        self.check_key(&range.end);
        self.push_op(DELETE_RANGE, &range.start);
        put_varint(&mut self.bytes, range.end.len());
        self.bytes.extend_from_slice(&range.end);
    }

    /// Adds an [`Op::Put`] for a typed key, and returns its value of `len` zero bytes for the caller to fill.
    pub fn put_zeroed(&mut self, slot: Slot, key: &Key<'_>, len: usize) -> &mut [u8] {
        self.push_row_op(PUT, slot, key);
        put_varint(&mut self.bytes, len);
        let start = self.bytes.len();
        self.bytes.resize(start + len, 0);
        self.bytes.split_at_mut(start).1
    }

    /// Adds an [`Op::Delete`] for a typed key.
    pub fn delete_row(&mut self, slot: Slot, key: &Key<'_>) {
        self.push_row_op(DELETE, slot, key);
    }

    /// Adds an [`Op::Add`].
    pub fn add(&mut self, key: &[u8], amount: i64) {
        self.push_op(ADD, key);
        self.bytes.extend_from_slice(&amount.to_le_bytes());
    }

    /// Adds an [`Op::Add`] for a typed key.
    pub fn add_to_row(&mut self, slot: Slot, key: &Key<'_>, amount: i64) {
        self.push_row_op(ADD, slot, key);
        self.bytes.extend_from_slice(&amount.to_le_bytes());
    }

    /// Appends all operations of `batch`.
    pub fn append(&mut self, batch: &Batch) {
        self.bytes.extend_from_slice(&batch.bytes);
        self.ops += batch.ops;
    }

    /// Returns the encoded length so far, in bytes.
    pub fn bytes_len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the number of operations so far.
    pub fn len(&self) -> usize {
        self.ops
    }

    /// Returns whether no operations have been added.
    pub fn is_empty(&self) -> bool {
        self.ops == 0
    }

    /// Returns the finished batch.
    ///
    /// # Errors
    /// Returns [`Malformed`] if a key or range is invalid or the batch is too long.
    pub fn finish(self) -> Result<Batch, Malformed> {
        if let Some(error) = self.error {
            return Err(error);
        }
        if self.bytes.len() > BATCH_BYTES_MAX {
            return Err(Malformed::TooLong {
                bytes: self.bytes.len(),
            });
        }
        Ok(Batch {
            bytes: Bytes::from(self.bytes),
            ops: self.ops,
        })
    }

    fn push_op(&mut self, kind: u8, key: &[u8]) {
        self.check_key(key);
        self.ops += 1;
        self.bytes.push(kind);
        put_varint(&mut self.bytes, key.len());
        self.bytes.extend_from_slice(key);
    }

    fn push_row_op(&mut self, kind: u8, slot: Slot, key: &Key<'_>) {
        let mut encoded = std::mem::take(&mut self.key);
        encoded.clear();
        key.encode_to(slot, &mut encoded);
        self.push_op(kind, &encoded);
        self.key = encoded;
    }

    fn check_key(&mut self, key: &[u8]) {
        if let Err(malformed) = check_key(key) {
            self.record_error(malformed);
        }
    }

    fn record_error(&mut self, malformed: Malformed) {
        self.error.get_or_insert(malformed);
    }
}

const PUT: u8 = 1;
const DELETE: u8 = 2;
const SINGLE_DELETE: u8 = 3;
const DELETE_RANGE: u8 = 4;
const ADD: u8 = 5;

fn check(op: Op<'_>) -> Result<(), Malformed> {
    match op {
        Op::Put { key, .. } | Op::Delete { key } | Op::SingleDelete { key } | Op::Add { key, .. } => check_key(key),
        Op::DeleteRange { start, end } => {
            check_key(start)?;
            check_key(end)?;
            if start < end {
                Ok(())
            } else {
                Err(Malformed::EmptyRange)
            }
        }
    }
}

fn check_key(key: &[u8]) -> Result<(), Malformed> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(Malformed::KeyLength { bytes: key.len() });
    }
    Ok(())
}

/// Decodes the operation at the front of `rest` and advances past it.
pub(super) fn take_op<'a>(rest: &mut &'a [u8]) -> Option<Op<'a>> {
    let (kind, after) = rest.split_first()?;
    *rest = after;
    let first = take_bytes(rest)?;
    match *kind {
        PUT => Some(Op::Put {
            key: first,
            value: take_bytes(rest)?,
        }),
        DELETE => Some(Op::Delete { key: first }),
        SINGLE_DELETE => Some(Op::SingleDelete { key: first }),
        DELETE_RANGE => Some(Op::DeleteRange {
            start: first,
            end: take_bytes(rest)?,
        }),
        ADD => {
            let (amount, after) = rest.split_first_chunk()?;
            *rest = after;
            Some(Op::Add {
                key: first,
                amount: i64::from_le_bytes(*amount),
            })
        }
        _ => None,
    }
}

/// Adds `amounts` to a stored counter, wrapping on overflow. Returns `None` if the stored value is not 8 bytes long.
pub(super) fn sum(stored: Option<&[u8]>, amounts: impl IntoIterator<Item = i64>) -> Option<i64> {
    let stored = stored.map_or(Some([0; 8]), |bytes| bytes.try_into().ok())?;
    Some(amounts.into_iter().fold(i64::from_le_bytes(stored), i64::wrapping_add))
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_varint(rest)?;
    let (bytes, after) = rest.split_at_checked(len)?;
    *rest = after;
    Some(bytes)
}

/// Decodes a varint of at most four bytes, which is enough for [`BATCH_BYTES_MAX`].
fn take_varint(rest: &mut &[u8]) -> Option<usize> {
    let mut value = 0usize;
    for shift in [0, 7, 14, 21] {
        let (byte, after) = rest.split_first()?;
        *rest = after;
        value |= usize::from(byte & 0x7F) << shift;
        if byte & 0x80 == 0 {
            return (shift == 0 || *byte != 0).then_some(value);
        }
    }
    None
}

fn put_varint(bytes: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        bytes.push((value & 0x7F) as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}

#[cfg(test)]
mod tests;
