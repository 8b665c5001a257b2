//! Holds a shard's earliest deadline rows in memory, up to a size in bytes. Later rows are evicted, and `deadlines.rs`
//! reloads them from the store.
//!
//! # Contract
//! A row that was inserted and not removed is either in memory, or at or after the first evicted row of its slot.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::keys::Slot;

use crate::shard::EntityKey;

/// Overhead of a row beyond its ids: the set entry and the allocations of its key.
const ROW_BYTES: usize = 128;

/// A due time and its entity. Rows sort in the same order as their keys.
pub(super) type Row = (UnixNanos, EntityKey);

/// A size-limited set of deadline rows. For each slot it remembers the first evicted row, from which reloading starts.
#[derive(Debug)]
pub(super) struct Near {
    rows: BTreeSet<Row>,
    /// Estimated memory use of `rows`.
    pub bytes: usize,
    bytes_max: usize,
    /// The first evicted row of each slot, and the earliest due time among them.
    evicted: BTreeMap<Slot, Row>,
    evicted_due: Option<UnixNanos>,
    /// Number of evictions not yet reported to metrics.
    pub evictions: u64,
}

impl Near {
    /// Creates an empty set that holds at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            rows: BTreeSet::new(),
            bytes: 0,
            bytes_max,
            evicted: BTreeMap::new(),
            evicted_due: None,
            evictions: 0,
        }
    }

    /// Returns the rows in memory, earliest first.
    pub fn rows(&self) -> &BTreeSet<Row> {
        &self.rows
    }

    /// Adds a row, and evicts the latest rows if the set is now too large.
    pub fn insert(&mut self, row: Row) {
        let bytes = row_bytes(&row);
        if self.rows.insert(row) {
            self.bytes += bytes;
            self.resize(self.bytes_max);
        }
    }

    /// Removes a row if it is in memory.
    pub fn remove(&mut self, row: &Row) {
        if self.rows.remove(row) {
            self.bytes -= row_bytes(row);
        }
    }

    /// Sets the limit, and evicts the rows that are due last until the set fits. The set always stays more than half
    /// full, because dropping below that would trigger an immediate reload.
    pub fn resize(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        while self.bytes > bytes_max
            && self
                .rows
                .last()
                .is_some_and(|row| self.bytes - row_bytes(row) > bytes_max / 2)
            && let Some(row) = self.rows.pop_last()
        {
            self.bytes -= row_bytes(&row);
            self.evictions += 1;
            self.mark_evicted(row);
        }
    }

    /// Adds the rows and eviction positions of `other`.
    pub fn merge(&mut self, other: Self) {
        for row in other.rows {
            self.insert(row);
        }
        for row in other.evicted.into_values() {
            self.mark_evicted(row);
        }
    }

    /// Returns whether any row of the slot has been evicted.
    pub fn has_evicted_in(&self, slot: Slot) -> bool {
        self.evicted.contains_key(&slot)
    }

    /// Returns whether evicted rows should be reloaded: there is space for them, or they are due before all held rows.
    pub fn needs_reload(&self) -> bool {
        let is_next = |due| self.rows.first().is_none_or(|(first, _)| due < *first);
        self.evicted_due
            .is_some_and(|due| self.bytes <= self.bytes_max / 2 || is_next(due))
    }

    /// Takes the first evicted row of each slot. The caller must reload from there.
    pub fn take_evicted(&mut self) -> BTreeMap<Slot, Row> {
        self.evicted_due = None;
        std::mem::take(&mut self.evicted)
    }

    /// Returns whether rows have been evicted, and not been reloaded yet.
    pub fn has_evicted(&self) -> bool {
        self.evicted_due.is_some()
    }

    /// Moves a namespace's rows to a new set. The evicted rows may belong to either set, so both sets must reload them.
    pub fn split_off(&mut self, namespace_id: &str) -> Self {
        let rows: BTreeSet<Row> = self
            .rows
            .extract_if(.., |row| row.1.namespace_id() == namespace_id)
            .collect();
        let bytes = rows.iter().map(row_bytes).sum();
        self.bytes -= bytes;
        Self {
            rows,
            bytes,
            evicted: self.evicted.clone(),
            evictions: 0,
            ..*self
        }
    }

    /// Records that the row's slot must be read again, from that row on.
    pub fn mark_evicted(&mut self, row: Row) {
        self.evicted_due = Some(self.evicted_due.map_or(row.0, |due| due.min(row.0)));
        let slot = row.1.slot();
        if self.evicted.get(&slot).is_none_or(|first| row < *first) {
            self.evicted.insert(slot, row);
        }
    }
}

fn row_bytes((_, entity): &Row) -> usize {
    ROW_BYTES + entity.namespace_id().len() + entity.workflow_id().len()
}
