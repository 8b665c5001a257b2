//! The rows of the recovered cluster: for each slot, the rows of one surviving node's store, with changes on top.
//! `cluster recover` builds them, and then writes them to a backup.
//!
//! # Contract
//! The stores are never written. Replayed log entries and corrections are kept in memory instead. A node flushes its
//! store whenever its log has grown by `flush_log_bytes`, which bounds what has to be replayed from each disk.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bristlecone_proto::Message;
use bristlecone_proto::backup::GroupPosition;
use bristlecone_proto::raft::{GroupState, LogId};
use bristlecone_storage::state::keys::{self, Slot};
use bristlecone_storage::state::{Batch, Cursor, Direction, Error, KeyRange, Op, Read, Result, StateStore, Visitor};
use bytes::Bytes;

/// Rows that are drawn from several stores. Only forward scans are supported.
#[derive(Debug, Default)]
pub(super) struct Overlay {
    /// A slot that is not listed is empty.
    stores: BTreeMap<Slot, Arc<dyn StateStore>>,
    /// `None` hides a stored row.
    changes: BTreeMap<Bytes, Option<Bytes>>,
}

impl Overlay {
    /// Returns the rows that `store` has in `slots`.
    pub fn of(store: &Arc<dyn StateStore>, slots: &[Slot]) -> Self {
        Self {
            stores: slots.iter().map(|slot| (*slot, Arc::clone(store))).collect(),
            changes: BTreeMap::new(),
        }
    }

    /// Adds the rows of `other`, which has different slots.
    pub fn merge(&mut self, other: Self) {
        self.stores.extend(other.stores);
        self.changes.extend(other.changes);
    }

    /// Applies the operations of `batch` that affect this overlay's slots.
    ///
    /// # Errors
    /// A store cannot be read, or a counter holds something other than a number.
    pub fn apply(&mut self, batch: &Batch) -> Result<()> {
        for op in batch {
            match op {
                Op::Put { key, value } => self.set(key, Some(Bytes::copy_from_slice(value))),
                Op::Delete { key } | Op::SingleDelete { key } => self.set(key, None),
                Op::DeleteRange { start, end } => self.clear(&KeyRange::new(batch.share(start), batch.share(end)))?,
                Op::Add { key, amount } => self.add(key, amount)?,
            }
        }
        Ok(())
    }

    /// Replaces or deletes one row, unless its slot is not part of this overlay.
    pub fn set(&mut self, key: &[u8], value: Option<Bytes>) {
        if self.stores.contains_key(&slot_of_key(key)) {
            self.changes.insert(Bytes::copy_from_slice(key), value);
        }
    }

    /// Adds the rows that hold a group's position, which belong to no slot.
    pub fn set_position(&mut self, position: GroupPosition) {
        let extent = position.extent.unwrap_or_default();
        let applied = Some(LogId {
            index: position.index,
            ..LogId::default()
        });
        let state = GroupState {
            applied,
            membership: None,
            cursor: position.cursor,
        };
        self.changes.insert(
            keys::group_state(extent.group_id).into(),
            Some(state.encode_to_vec().into()),
        );
        self.changes.insert(
            keys::group_extent(extent.group_id).into(),
            Some(extent.encode_to_vec().into()),
        );
    }

    fn clear(&mut self, range: &KeyRange) -> Result<()> {
        let mut found = Vec::new();
        self.scan(range, Direction::Forward, &mut |key, _| {
            found.push((Bytes::copy_from_slice(key), None));
            ControlFlow::Continue(())
        })?;
        self.changes.extend(found);
        Ok(())
    }

    fn add(&mut self, key: &[u8], amount: i64) -> Result<()> {
        let stored = self
            .get(key)?
            .map_or(Ok([0; 8]), |value| <[u8; 8]>::try_from(value.as_ref()));
        let stored = stored.map_err(|_| Error::Invalid("a counter does not hold a number".into()))?;
        self.set(
            key,
            Some(Bytes::copy_from_slice(
                &i64::from_le_bytes(stored).wrapping_add(amount).to_le_bytes(),
            )),
        );
        Ok(())
    }

    /// Visits the rows of `store` in `range`, merged with the changes.
    fn scan_store(&self, store: &dyn StateStore, range: &KeyRange, visit: &mut Visitor<'_>) -> Result<ControlFlow<()>> {
        let mut changes = self.changes.range(range.start.clone()..range.end.clone()).peekable();
        let mut merge = |key: &[u8], value: &[u8]| {
            while let Some((changed, row)) = changes.next_if(|(changed, _)| changed.as_ref() <= key) {
                if let Some(row) = row {
                    visit(changed, row)?;
                }
                if changed.as_ref() == key {
                    return ControlFlow::Continue(());
                }
            }
            visit(key, value)
        };
        let mut flow = ControlFlow::Continue(());
        store.scan(range, Direction::Forward, &mut |key, value| {
            flow = merge(key, value);
            flow
        })?;
        if flow.is_break() {
            return Ok(flow);
        }
        Ok(changes.try_for_each(|(key, row)| row.as_ref().map_or(ControlFlow::Continue(()), |row| visit(key, row))))
    }
}

impl Read for Overlay {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        match (self.changes.get(key), self.stores.get(&slot_of_key(key))) {
            (Some(changed), _) => Ok(changed.clone()),
            (None, Some(store)) => store.get(key),
            (None, None) => Ok(None),
        }
    }

    fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>> {
        keys.iter().map(|key| self.get(key)).collect()
    }

    fn scan(&self, range: &KeyRange, direction: Direction, visit: &mut Visitor<'_>) -> Result<()> {
        if direction == Direction::Reverse {
            return Err(Error::Unsupported("reverse scans of recovered rows"));
        }
        for (slot, store) in self.stores.range(slot_of_key(&range.start)..) {
            let part = range.within(&keys::one_slot(*slot));
            if part.start >= range.end || self.scan_store(&**store, &part, visit)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    fn cursor(&self, _bounds: &KeyRange) -> Result<Box<dyn Cursor + '_>> {
        Err(Error::Unsupported("cursors over recovered rows"))
    }
}

fn slot_of_key(key: &[u8]) -> Slot {
    keys::slot_of_key(key).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use bristlecone_storage::state::{BatchBuilder, Limit, RocksOptions, RocksStore};

    use super::*;

    fn key(slot: u8, name: u8) -> [u8; 4] {
        [0, slot, 0x7F, name]
    }

    #[test]
    fn changes_read_as_if_they_had_been_written_to_the_store() {
        let mut stored = BatchBuilder::new();
        for (slot, name) in (0..3).flat_map(|slot| [2, 4, 6, 8].map(|name| (slot, name))) {
            stored.put(&key(slot, name), &7_i64.to_le_bytes());
        }
        let mut changes = BatchBuilder::new();
        for slot in 0..3 {
            changes.put(&key(slot, 1), b"before the first");
            changes.add(&key(slot, 2), -9);
            changes.put(&key(slot, 5), b"cleared");
            changes.delete_range(&KeyRange::new(key(slot, 3).to_vec(), key(slot, 7).to_vec()));
            changes.put(&key(slot, 6), b"put back");
            changes.delete(&key(slot, 8));
            changes.add(&key(slot, 9), 3);
        }
        let changes = changes.finish().unwrap();
        let store: Arc<dyn StateStore> = Arc::new(RocksStore::in_memory(RocksOptions::small()).unwrap());
        store.write(&[stored.finish().unwrap()]).unwrap();
        let mut overlay = Overlay::of(&store, &[0, 2]);
        overlay.apply(&changes).unwrap();
        let page = |rows: &dyn Read, count| {
            rows.page(
                &KeyRange::all(),
                Direction::Forward,
                Limit {
                    rows: count,
                    bytes: usize::MAX,
                },
            )
            .unwrap()
            .rows
        };
        let pages: Vec<_> = (1..=8).map(|count| page(&overlay, count)).collect();

        store.write(&[changes]).unwrap();
        let mut expected = page(&*store, usize::MAX);
        expected.retain(|(key, _)| slot_of_key(key) != 1);
        assert_eq!(pages.last(), Some(&expected));
        assert!(pages.iter().all(|page| expected.starts_with(page)));
    }
}
