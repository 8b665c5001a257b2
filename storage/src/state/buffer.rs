//! The write buffer, which collects recent writes so that only their net effect reaches RocksDB. `rocks/writer.rs`
//! fills the buffer and *drains* it, which means writing its contents to RocksDB.
//!
//! Most rows of a short workflow are overwritten or deleted within milliseconds, and each insert into a memtable costs
//! microseconds of cache misses. Appending to a buffer costs a copy. When the buffer is drained, the operations on each
//! key are folded into one [`Change`], and the changes are inserted in key order.
//!
//! # Contract
//! - A buffer only grows, so a reader gets a point-in-time view by remembering its length ([`Overlay`]).
//! - Applying [`Buffer::coalesced`] gives the same rows as applying the buffered batches. Replicas drain at different
//!   moments, so the rows must be the same even in details that only a hash of the rows would notice: a counter is
//!   created even if its amounts cancel out.
//! - The result also obeys the rule of [`Op::SingleDelete`] if the batches do. A single delete cancels the put before
//!   it, which by that rule is the key's only value. A single delete that precedes a put is kept, because the store
//!   would otherwise hold two puts, and the next single delete would uncover the older put.
//! - Range deletions are not buffered. A write that contains a range deletion waits for a drain, so range deletions
//!   should be rare.

mod overlay;
#[cfg(test)]
mod tests;

use bristlecone_runtime::planted;

use super::batch::{self, Batch, Op};
use super::keys::SLOTS;

pub(super) use overlay::{Overlay, SharedBuffer};

/// The bucket of all pseudo-slots, which hold the rows of the metadata, the Raft groups and the node. Each workflow
/// slot has its own bucket.
const LAST_BUCKET: usize = SLOTS as usize;

/// Operations in the order of their arrival, indexed by slot.
#[derive(Debug)]
pub(super) struct Buffer {
    /// The concatenated batches.
    bytes: Vec<u8>,
    /// For each bucket, the offsets of its operations in ascending order.
    buckets: Vec<Vec<usize>>,
    slot_ops_max: usize,
}

/// The net effect of consecutive operations on one key. Its parts apply in the order of the fields.
#[derive(Debug)]
struct Change<B> {
    key: B,
    removal: Option<Removal>,
    put: Option<B>,
    added: Option<i64>,
}

#[derive(Debug, Clone, Copy)]
enum Removal {
    Plain,
    Single,
}

impl Buffer {
    /// Creates an empty buffer with room for `bytes` of batches.
    pub fn with_capacity(bytes: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(bytes),
            buckets: vec![Vec::new(); LAST_BUCKET + 1],
            slot_ops_max: 0,
        }
    }

    /// Returns whether `batch` can be buffered.
    pub fn accepts(batch: &Batch) -> bool {
        batch.iter().all(|op| !matches!(op, Op::DeleteRange { .. }))
    }

    /// Copies a batch that the buffer [accepts](Self::accepts). Sharing its bytes instead could keep a much larger
    /// network buffer in memory.
    pub fn append(&mut self, batch: &Batch) {
        debug_assert!(Self::accepts(batch));
        let mut rest = &batch.bytes()[..];
        let mut offset = self.bytes.len();
        self.bytes.extend_from_slice(rest);
        while let Some(op) = batch::take_op(&mut rest) {
            let bucket = bucket_of(op.first_key());
            let offsets = self.buckets.get_mut(bucket).expect("every key has a bucket");
            offsets.push(offset);
            if bucket != LAST_BUCKET {
                self.slot_ops_max = self.slot_ops_max.max(offsets.len());
            }
            offset = self.bytes.len() - rest.len();
        }
    }

    /// Returns the total length of the buffered batches.
    pub fn bytes_len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the most operations in one workflow slot. A read has to examine all operations of its slot.
    pub fn slot_ops_max(&self) -> usize {
        self.slot_ops_max
    }

    /// Returns the fewest operations that have the same effect as the buffered ones, in key order.
    pub fn coalesced(&self) -> impl Iterator<Item = Op<'_>> {
        (0..=LAST_BUCKET)
            .flat_map(|bucket| changes(self.ops(bucket, usize::MAX)))
            .flat_map(Change::ops)
    }

    /// Returns the operations of a bucket that were buffered when the buffer had `length` bytes.
    fn ops(&self, bucket: usize, length: usize) -> impl Iterator<Item = Op<'_>> {
        let offsets = self
            .buckets
            .get(bucket)
            .into_iter()
            .flatten()
            .take_while(move |offset| **offset < length);
        offsets.filter_map(|offset| batch::take_op(&mut self.bytes.get(*offset..)?))
    }
}

impl<'a> Change<&'a [u8]> {
    /// Extends the change by the next operation on its key.
    fn fold(&mut self, op: Op<'a>) {
        match op {
            Op::Put { value, .. } => {
                self.put = Some(value);
                self.added = None;
            }
            Op::Add { amount, .. } => self.added = Some(self.added.unwrap_or(0).wrapping_add(amount)),
            Op::Delete { .. } if planted!(BufferedDeleteCanceled) && self.put.is_some() => self.put = None,
            Op::Delete { .. } => {
                self.removal = Some(Removal::Plain);
                self.put = None;
                self.added = None;
            }
            Op::SingleDelete { .. } => {
                self.added = None;
                if self.put.take().is_none() {
                    self.removal.get_or_insert(Removal::Single);
                }
            }
            Op::DeleteRange { .. } => unreachable!("range deletions are not buffered"),
        }
    }

    fn ops(self) -> impl Iterator<Item = Op<'a>> {
        let key = self.key;
        let removal = match self.removal {
            Some(Removal::Single) => Some(Op::SingleDelete { key }),
            Some(Removal::Plain) if self.put.is_none() => Some(Op::Delete { key }),
            Some(Removal::Plain) | None => None,
        };
        let put = self.put.map(|value| Op::Put { key, value });
        [removal, put, self.added.map(|amount| Op::Add { key, amount })]
            .into_iter()
            .flatten()
    }
}

/// Folds operations into one change per key, in key order.
fn changes<'a>(ops: impl Iterator<Item = Op<'a>>) -> Vec<Change<&'a [u8]>> {
    let mut ops: Vec<Op<'a>> = ops.collect();
    // The sort is stable, so the operations on a key keep their order.
    ops.sort_by_key(Op::first_key);
    let mut changes: Vec<Change<&[u8]>> = Vec::with_capacity(ops.len());
    for op in ops {
        let key = op.first_key();
        if changes.last().is_none_or(|last| last.key != key) {
            changes.push(Change {
                key,
                removal: None,
                put: None,
                added: None,
            });
        }
        if let Some(change) = changes.last_mut() {
            change.fold(op);
        }
    }
    changes
}

/// Returns the bucket of a key. A greater key never has a lower bucket.
fn bucket_of(key: &[u8]) -> usize {
    let byte = |at: usize| key.get(at).copied().unwrap_or(0);
    usize::from(u16::from_be_bytes([byte(0), byte(1)])).min(LAST_BUCKET)
}
