//! Reads one table of a shard in pages, so that a new leader can serve requests while it rebuilds its state.
//!
//! # Contract
//! Every row that exists throughout a scan is visited exactly once. A row that is written or deleted during the scan
//! may or may not be visited, so the caller must learn of such changes in another way. Rows that are loaded together,
//! such as the outbox rows of one entity, have the same *owner* (`keys::owner`). The rows of one owner are visited in
//! order, and within one page.
//!
//! Adjacent rows form *groups*, such as the tasks of one queue in one slot. A scan first visits the *head* of every
//! group, which is its first few rows, and then takes turns among the remaining *tails*. So the time until a group is
//! found depends on the number of groups, and not on the length of the others.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use bristlecone_runtime::planted;
use bristlecone_storage::state::{Direction, Error, KeyRange, Read, keys};
use bytes::Bytes;

/// Number of rows in a head, and in one turn of a tail.
const HEAD_ROWS: usize = 8;
const TURN_ROWS: usize = 64;
/// Maximum number of postponed tails. Further groups are read whole.
const TAILS_MAX: usize = 8_192;
/// The cost of a seek and of a new group, in rows. A large row counts once more for every `ROW_BYTES`.
const SEEK_COST: usize = 2;
const GROUP_COST: usize = 3;
const ROW_BYTES: usize = 1_024;

/// Returns the first key after the group of a key, or `None` if the key cannot be parsed.
pub type GroupEnd = fn(&[u8]) -> Option<Bytes>;

/// The part of a table that has yet to be read.
#[derive(Debug)]
pub struct TableScan {
    heads: VecDeque<KeyRange>,
    tails: VecDeque<KeyRange>,
    group_end: GroupEnd,
    page_rows: usize,
    /// The cost that the current page may still incur, in rows.
    budget: usize,
}

impl TableScan {
    /// Creates a scan of `ranges` whose pages cost about as much as `page_rows` small rows.
    pub fn new(ranges: impl Iterator<Item = KeyRange>, group_end: GroupEnd, page_rows: usize) -> Self {
        Self {
            heads: ranges.collect(),
            tails: VecDeque::new(),
            group_end,
            page_rows,
            budget: 0,
        }
    }

    /// Returns whether all rows have been visited.
    pub fn is_finished(&self) -> bool {
        self.heads.is_empty() && self.tails.is_empty()
    }

    /// Calls `visit` with the key and value of each row of the next page. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the store cannot be read. The scan must then be dropped.
    pub fn read_page(
        &mut self,
        store: &(impl Read + ?Sized),
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), Error> {
        self.budget = self.page_rows;
        while self.budget > 0 && !self.is_finished() {
            if let Some(range) = self.heads.pop_front() {
                self.read_heads(store, range, &mut visit)?;
            } else if let Some(tail) = self.tails.pop_front() {
                let rest = self.read_range(store, &tail, TURN_ROWS, &mut visit)?;
                // The group of a key that cannot be parsed ends at that key, but the tail continues after it. So keep
                // the tail's own end.
                self.tails.extend(rest.map(|rest| KeyRange::new(rest.start, tail.end)));
            }
            self.budget = self.budget.saturating_sub(SEEK_COST);
        }
        Ok(())
    }

    /// Reads `range` up to its first tail, and postpones that tail.
    fn read_heads(
        &mut self,
        store: &(impl Read + ?Sized),
        range: KeyRange,
        visit: &mut impl FnMut(&[u8], &[u8]),
    ) -> Result<(), Error> {
        let rows_max = if self.tails.len() < TAILS_MAX {
            HEAD_ROWS
        } else {
            usize::MAX
        };
        let Some(rest) = self.read_range(store, &range, rows_max, visit)? else {
            return Ok(());
        };
        let is_tail = self.budget > 0;
        let others = KeyRange::new(if is_tail { rest.end.clone() } else { rest.start.clone() }, range.end);
        if !others.is_empty() {
            self.heads.push_front(others);
        }
        if is_tail && !planted!(BacklogTailForgotten) {
            self.tails.push_back(rest);
        }
        Ok(())
    }

    /// Reads until the page is full or a group exceeds `rows_max`. Returns the unread part of the group in which it
    /// stopped, or `None` at the end of the range.
    fn read_range(
        &mut self,
        store: &(impl Read + ?Sized),
        range: &KeyRange,
        rows_max: usize,
        visit: &mut impl FnMut(&[u8], &[u8]),
    ) -> Result<Option<KeyRange>, Error> {
        let mut group_end = Bytes::new();
        let mut rows = 0;
        let mut last_owner = None::<Vec<u8>>;
        let mut rest = None;
        store.scan(range, Direction::Forward, &mut |key, value| {
            if key >= &group_end[..] {
                group_end = (self.group_end)(key).unwrap_or_else(|| KeyRange::one(key.to_vec()).end);
                rows = 0;
            }
            let owner = keys::owner(key);
            if owner.is_none() || owner != last_owner.as_deref() {
                if self.budget == 0 || rows >= rows_max {
                    rest = Some(KeyRange::new(key.to_vec(), group_end.clone()));
                    return ControlFlow::Break(());
                }
                last_owner = owner.map(<[u8]>::to_vec);
            }
            let cost = 1 + (key.len() + value.len()) / ROW_BYTES + if rows == 0 { GROUP_COST } else { 0 };
            self.budget = self.budget.saturating_sub(cost);
            rows += 1;
            visit(key, value);
            ControlFlow::Continue(())
        })?;
        Ok(rest)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bristlecone_storage::state::keys::{Id, Key};
    use bristlecone_storage::state::{BatchBuilder, RocksOptions, RocksStore, StateStore};

    use super::*;
    use crate::shard::outbox::namespace_end;

    /// Stores three rows for each of `owners` entities in each (slot, namespace), and returns the keys of each page.
    fn pages(groups: &[(u16, &str, usize)], page_rows: usize) -> Vec<Vec<Vec<u8>>> {
        let store = RocksStore::in_memory(RocksOptions::small()).unwrap();
        let mut batch = BatchBuilder::new();
        for &(slot, namespace, owners) in groups {
            for (owner, sequence) in (0..owners).flat_map(|owner| (0..3).map(move |sequence| (owner, sequence))) {
                let key = Key::Outbox {
                    namespace: Id::new(namespace),
                    workflow: owner.to_string().into(),
                    sequence,
                };
                batch.put(&key.encode(slot), b"");
            }
        }
        store.write(&[batch.finish().unwrap()]).unwrap();
        let mut scan = TableScan::new((0..4).map(keys::outbox), namespace_end, page_rows);
        let mut pages = Vec::new();
        while !scan.is_finished() {
            let mut page = Vec::new();
            scan.read_page(&store, |key, _| page.push(key.to_vec())).unwrap();
            pages.push(page);
        }
        pages
    }

    #[test]
    fn every_row_is_visited_once_and_no_owner_is_split() {
        for page_rows in [1, 7, 50, 10_000] {
            let pages = pages(
                &[(0, "a", 100), (0, "b", 1), (0, "c", 3), (2, "a", 70), (3, "z", 4)],
                page_rows,
            );
            assert!(
                pages
                    .iter()
                    .all(|page| page.len() % 3 == 0 && page.len() < page_rows + 3)
            );
            let all = pages.concat();
            assert_eq!(
                (all.len(), BTreeSet::from_iter(&all).len()),
                (3 * 178, 3 * 178),
                "pages of {page_rows}"
            );
        }
    }

    #[test]
    fn a_tail_continues_after_keys_that_cannot_be_parsed() {
        let store = RocksStore::in_memory(RocksOptions::small()).unwrap();
        let mut batch = BatchBuilder::new();
        for owner in 100..300 {
            let key = Key::Outbox {
                namespace: Id::new("n"),
                workflow: owner.to_string().into(),
                sequence: 0,
            };
            batch.put(&key.encode(0), b"");
        }
        store.write(&[batch.finish().unwrap()]).unwrap();
        let mut scan = TableScan::new(std::iter::empty(), |_| None, 10);
        let mut rows = 0;
        scan.tails.push_back(keys::outbox(0));
        while !scan.is_finished() {
            scan.read_page(&store, |_, _| rows += 1).unwrap();
        }
        assert_eq!(rows, 200);
    }

    #[test]
    fn long_groups_do_not_delay_a_later_one() {
        let pages = pages(&[(0, "long", 2_000), (3, "long", 2_000), (3, "short", 1)], 100);
        assert!(
            pages[0]
                .iter()
                .any(|key| keys::outbox_of_namespace(3, "short").contains(key))
        );
    }
}
