//! Merges buffered writes into reads of the stored rows, so that a read never has to wait for a *drain*, which writes
//! the buffer to RocksDB.
//!
//! Every read of the RocksDB store goes through an [`Overlay`]. A buffer indexes its operations in *buckets*, of which
//! there is one for each slot.

use std::iter::Peekable;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use super::{Buffer, Change, bucket_of, changes};
use crate::state::batch;
use crate::state::error::{Error, Result};
use crate::state::range::KeyRange;
use crate::state::store::{Direction, Visitor};

/// A buffer that is shared between its writers and readers.
pub type SharedBuffer = Arc<RwLock<Buffer>>;

/// The contents of up to two buffers at one point in time. The stored rows that it is applied to must include all
/// earlier writes, and none of the buffered ones.
#[derive(Clone)]
pub struct Overlay {
    /// The buffers with their lengths, older first.
    parts: [Option<(SharedBuffer, usize)>; 2],
}

impl Overlay {
    /// Captures the current contents of the buffers.
    pub fn new(older: Option<&SharedBuffer>, newer: &SharedBuffer) -> Self {
        let part = |buffer: &SharedBuffer| (Arc::clone(buffer), buffer.read().bytes_len());
        Self {
            parts: [older.map(part), Some(part(newer))],
        }
    }

    /// Returns whether any buffered operation is in `range`.
    pub fn touches(&self, range: &KeyRange) -> bool {
        self.parts.iter().flatten().any(|(buffer, length)| {
            let buffer = buffer.read();
            buckets(range)
                .flat_map(|bucket| buffer.ops(bucket, *length))
                .any(|op| range.contains(op.first_key()))
        })
    }

    /// Returns the value of `key`. Calls `stored` only if the result depends on it.
    pub fn get(&self, key: &[u8], stored: impl FnOnce() -> Result<Option<Bytes>>) -> Result<Option<Bytes>> {
        match self.changes_in(bucket_of(key), |other| other == key).pop() {
            Some(change) => change.apply(stored),
            None => stored(),
        }
    }

    /// Visits the rows in `range`. `stored` must scan the stored rows of the same range in the same direction.
    pub fn scan(
        &self,
        range: &KeyRange,
        direction: Direction,
        visit: &mut Visitor<'_>,
        stored: impl FnOnce(&mut Visitor<'_>) -> Result<()>,
    ) -> Result<()> {
        let mut merge = Merge {
            changes: self.changes(range, direction).peekable(),
            direction,
            visit,
        };
        let mut outcome = Ok(ControlFlow::Continue(()));
        stored(&mut |key, value| {
            outcome = merge.stored_row(key, value);
            outcome.as_ref().map_or(ControlFlow::Break(()), |flow| *flow)
        })?;
        if outcome?.is_break() {
            return Ok(());
        }
        merge.changes_before(None).map(drop)
    }

    /// Returns the changes in scan order. Slots are examined as the scan reaches them, because most scans end early.
    fn changes(&self, range: &KeyRange, direction: Direction) -> impl Iterator<Item = Change<Bytes>> {
        let mut buckets = buckets(range);
        let next_bucket = move || {
            let is_forward = direction == Direction::Forward;
            let bucket = if is_forward {
                buckets.next()
            } else {
                buckets.next_back()
            }?;
            let mut changes = self.changes_in(bucket, |key| range.contains(key));
            if !is_forward {
                changes.reverse();
            }
            Some(changes)
        };
        std::iter::from_fn(next_bucket).flatten()
    }

    /// Copies the changes of the wanted keys in a bucket, so that no lock is held while they are visited.
    fn changes_in(&self, bucket: usize, is_wanted: impl Fn(&[u8]) -> bool) -> Vec<Change<Bytes>> {
        let locked = self
            .parts
            .each_ref()
            .map(|part| part.as_ref().map(|(buffer, length)| (buffer.read(), *length)));
        let ops = locked
            .iter()
            .flatten()
            .flat_map(|(buffer, length)| buffer.ops(bucket, *length));
        let copy = |Change {
                        key,
                        removal,
                        put,
                        added,
                    }: Change<&[u8]>| Change {
            key: Bytes::copy_from_slice(key),
            removal,
            put: put.map(Bytes::copy_from_slice),
            added,
        };
        changes(ops.filter(|op| is_wanted(op.first_key())))
            .into_iter()
            .map(copy)
            .collect()
    }
}

/// A scan in progress.
struct Merge<'m, 'v, I: Iterator> {
    changes: Peekable<I>,
    direction: Direction,
    visit: &'m mut Visitor<'v>,
}

impl<I: Iterator<Item = Change<Bytes>>> Merge<'_, '_, I> {
    /// Visits the buffered rows that precede a stored row, and then that row unless it was deleted.
    fn stored_row(&mut self, key: &[u8], value: &[u8]) -> Result<ControlFlow<()>> {
        if self.changes_before(Some(key))?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        match self.changes.next_if(|change| change.key == key) {
            Some(change) => self.changed_row(&change, Some(value)),
            None => Ok((self.visit)(key, value)),
        }
    }

    /// Visits the buffered rows that precede `key` in scan order, or all that remain.
    fn changes_before(&mut self, key: Option<&[u8]>) -> Result<ControlFlow<()>> {
        let direction = self.direction;
        let precedes = |change: &Change<Bytes>| {
            key.is_none_or(|key| match direction {
                Direction::Forward => change.key[..] < *key,
                Direction::Reverse => change.key[..] > *key,
            })
        };
        while let Some(change) = self.changes.next_if(precedes) {
            if self.changed_row(&change, None)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn changed_row(&mut self, change: &Change<Bytes>, stored: Option<&[u8]>) -> Result<ControlFlow<()>> {
        let value = change.apply(|| Ok(stored.map(Bytes::copy_from_slice)))?;
        Ok(value.map_or(ControlFlow::Continue(()), |value| (self.visit)(&change.key, &value)))
    }
}

impl Change<Bytes> {
    /// Returns the row's value after the change.
    fn apply(&self, stored: impl FnOnce() -> Result<Option<Bytes>>) -> Result<Option<Bytes>> {
        let value = if self.put.is_some() || self.removal.is_some() {
            self.put.clone()
        } else {
            stored()?
        };
        let Some(amount) = self.added else { return Ok(value) };
        let sum = batch::sum(value.as_deref(), [amount]).ok_or_else(|| Error::Corrupt {
            file: "state".into(),
            detail: format!("row {:02x?} is not a counter", &self.key[..]),
        })?;
        Ok(Some(Bytes::copy_from_slice(&sum.to_le_bytes())))
    }
}

fn buckets(range: &KeyRange) -> std::ops::RangeInclusive<usize> {
    bucket_of(&range.start)..=bucket_of(&range.end)
}
