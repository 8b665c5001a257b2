//! Copy-on-write containers for an entity's state. A step works on a clone of its entity, so these make the clone cheap
//! and record what the step changes.
//!
//! # Contract
//! A [`Rows`] map has two layers: the *settled* rows, which all clones share, and an overlay of changes. The overlay
//! therefore lists exactly the rows that a step must write. Once the step is accepted, [`Rows::settle`] merges the
//! overlay into the settled rows. This copies nothing if no other clone is alive.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;

/// An ordered map that is cheap to clone and tracks its changes.
#[derive(Debug, Clone)]
pub struct Rows<K, V> {
    settled: Arc<BTreeMap<K, Arc<V>>>,
    /// The overlay. `None` is a tombstone for a removed row.
    changed: BTreeMap<K, Option<Arc<V>>>,
    len: usize,
}

impl<K: Ord + Clone, V> Default for Rows<K, V> {
    fn default() -> Self {
        Self {
            settled: Arc::default(),
            changed: BTreeMap::new(),
            len: 0,
        }
    }
}

impl<K: Ord + Clone, V: Clone> Rows<K, V> {
    /// Returns the row with this key.
    pub fn get(&self, key: &K) -> Option<&V> {
        match self.changed.get(key) {
            Some(changed) => changed.as_deref(),
            None => self.settled.get(key).map(|row| &**row),
        }
    }

    /// Returns whether a row with this key exists.
    pub fn contains(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Inserts or replaces a row.
    pub fn put(&mut self, key: K, row: V) {
        if !self.contains(&key) {
            self.len += 1;
        }
        self.changed.insert(key, Some(Arc::new(row)));
    }

    /// Returns a mutable reference to the row with this key, and marks the row as changed.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        if !self.changed.contains_key(key) {
            let row = self.settled.get(key)?.clone();
            self.changed.insert(key.clone(), Some(row));
        }
        self.changed.get_mut(key)?.as_mut().map(Arc::make_mut)
    }

    /// Removes and returns the row with this key.
    pub fn remove(&mut self, key: &K) -> Option<Arc<V>> {
        let removed = match self.changed.get(key) {
            Some(changed) => changed.clone(),
            None => self.settled.get(key).cloned(),
        }?;
        self.len -= 1;
        // Leave a tombstone only for a settled row, because iteration has to skip every tombstone. For example, a step
        // can add many events to a run's event buffer and remove them again, and a tombstone for each would make the
        // step take quadratic time.
        if self.settled.contains_key(key) {
            self.changed.insert(key.clone(), None);
        } else {
            self.changed.remove(key);
        }
        Some(removed)
    }

    /// Iterates over all rows in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        Merge {
            settled: self.settled.range::<K, _>(..).peekable(),
            changed: self.changed.range::<K, _>(..).peekable(),
        }
    }

    /// Iterates in key order over the rows from `first` on.
    pub fn iter_from(&self, first: K) -> impl Iterator<Item = (&K, &V)> {
        Merge {
            settled: self.settled.range(first.clone()..).peekable(),
            changed: self.changed.range(first..).peekable(),
        }
    }

    /// Iterates over the changed rows as `(key, old value, new value)`.
    pub fn changes(&self) -> impl Iterator<Item = (&K, Option<&V>, Option<&V>)> {
        self.changed.iter().filter_map(|(key, now)| {
            let before = self.settled.get(key).map(|row| &**row);
            (before.is_some() || now.is_some()).then_some((key, before, now.as_deref()))
        })
    }

    /// Iterates over the changed rows as `(key, new value)`, sharing each value. `None` means that the row is deleted.
    pub fn writes(&self) -> impl Iterator<Item = (&K, Option<Arc<V>>)> {
        let stored = |key: &K| self.settled.contains_key(key);
        let changed = self
            .changed
            .iter()
            .filter(move |(key, now)| now.is_some() || stored(key));
        changed.map(|(key, now)| (key, now.clone()))
    }

    /// Returns whether there are changes that have not been settled.
    pub fn is_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Merges the changes into the settled rows.
    pub fn settle(&mut self) {
        if self.changed.is_empty() {
            return;
        }
        let settled = Arc::make_mut(&mut self.settled);
        for (key, row) in core::mem::take(&mut self.changed) {
            match row {
                Some(row) => settled.insert(key, row),
                None => settled.remove(&key),
            };
        }
    }

    /// Adds a row that was read from storage. It does not count as a change.
    pub fn load(&mut self, key: K, row: impl Into<Arc<V>>) {
        if Arc::make_mut(&mut self.settled).insert(key, row.into()).is_none() {
            self.len += 1;
        }
    }
}

/// A copy-on-write value: clones share it until one of them is modified.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Shared<T>(Arc<T>);

impl<T> Shared<T> {
    /// Returns a shared pointer to the current value.
    pub fn share(&self) -> Arc<T> {
        Arc::clone(&self.0)
    }
}

impl<T> From<Arc<T>> for Shared<T> {
    fn from(value: Arc<T>) -> Self {
        Self(value)
    }
}

impl<T> From<T> for Shared<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> core::ops::Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> core::ops::DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

/// Iterates over the settled rows with the overlay applied.
struct Merge<'a, K, V> {
    settled: core::iter::Peekable<alloc::collections::btree_map::Range<'a, K, Arc<V>>>,
    changed: core::iter::Peekable<alloc::collections::btree_map::Range<'a, K, Option<Arc<V>>>>,
}

impl<'a, K: Ord, V> Iterator for Merge<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let take_changed = match (self.settled.peek(), self.changed.peek()) {
                (None, None) => return None,
                (Some(_), None) => false,
                (None, Some(_)) => true,
                (Some((settled, _)), Some((changed, _))) => match settled.cmp(changed) {
                    core::cmp::Ordering::Less => false,
                    core::cmp::Ordering::Greater => true,
                    core::cmp::Ordering::Equal => {
                        self.settled.next();
                        true
                    }
                },
            };
            if !take_changed {
                return self.settled.next().map(|(key, row)| (key, &**row));
            }
            if let Some((key, Some(row))) = self.changed.next() {
                return Some((key, row));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Rows;
    use alloc::vec::Vec;

    #[test]
    fn changes_to_a_clone_do_not_affect_the_original() {
        let mut rows = Rows::default();
        for id in 1..=4 {
            rows.load(id, id * 10);
        }
        let mut copy = rows.clone();
        copy.remove(&2);
        copy.put(5, 50);
        *copy.get_mut(&3).expect("row 3 was loaded") = 31;
        assert_eq!(
            copy.iter().map(|(k, v)| (*k, *v)).collect::<Vec<_>>(),
            [(1, 10), (3, 31), (4, 40), (5, 50)]
        );
        assert_eq!(copy.len(), 4);
        assert_eq!(rows.iter().count(), 4);
        assert_eq!(rows.get(&3), Some(&30));
        let changes: Vec<_> = copy.changes().map(|(k, b, n)| (*k, b.copied(), n.copied())).collect();
        assert_eq!(
            changes,
            [(2, Some(20), None), (3, Some(30), Some(31)), (5, None, Some(50))]
        );
        copy.settle();
        assert!(!copy.is_changed());
        assert_eq!(copy.get(&2), None);
        assert_eq!(rows.get(&2), Some(&20));
    }

    #[test]
    fn inserting_then_removing_a_row_leaves_no_change() {
        let mut rows: Rows<i64, i64> = Rows::default();
        rows.put(1, 1);
        rows.remove(&1);
        assert_eq!(rows.changes().count(), 0);
        assert!(!rows.is_changed(), "no tombstone should remain");
        assert!(rows.is_empty());
    }
}
