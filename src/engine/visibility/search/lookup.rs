//! Narrows a plan with many index ranges to those that have rows in a slot. A *plan* is a list of *accesses*, each of
//! which stands for some key ranges that `search.rs` scans in every slot.
//!
//! # Contract
//! Without narrowing, a query that lists 8,000 values would take 8,000 seeks in each of 1,024 slots. With the ranges
//! sorted, one seek skips every range that ends before the next stored row. A slot therefore costs at most one seek per
//! distinct value stored in it. A long list of workflow ids is narrowed without any seeks, because an id determines its
//! slot.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bristlecone_query::{Access, IndexProbe, Value};
use bristlecone_storage::state::keys::{self, Slot};
use bristlecone_storage::state::{Cursor, Direction, KeyRange};

use super::SearchError;
use super::meter::{Meter, SEEK_COST};
use super::ranges::Ranges;

/// Plans up to this length are not narrowed, because narrowing costs an extra seek for each non-empty range.
const SHORT_PLAN: usize = 8;
/// Longer lists of workflow ids are grouped by slot.
const SHORT_ID_LIST: usize = 64;

/// The ranges of a plan, prepared for use in many slots.
#[derive(Debug)]
pub(super) struct Lookup {
    /// Sorted by start.
    ranges: Vec<Span>,
    /// For each slot, the plan positions of the workflow ids that hash to it.
    ids: BTreeMap<Slot, Vec<usize>>,
}

/// A key range without its slot.
#[derive(Debug)]
struct Span {
    start: Vec<u8>,
    end: Vec<u8>,
    /// Index of the range with the greatest end, among this range and the earlier ones.
    farthest: usize,
    /// Position in the plan.
    access: usize,
}

impl Lookup {
    /// Sorts the key ranges of `plan`, and groups a long list of workflow ids by slot. A short plan is left as it is.
    pub(super) fn new(ranges: &Ranges<'_>, namespace_id: &str, plan: &[Access]) -> Self {
        let mut lookup = Self {
            ranges: Vec::new(),
            ids: BTreeMap::new(),
        };
        if plan.len() <= SHORT_PLAN {
            return lookup;
        }
        let groups_ids = plan.iter().filter_map(workflow_id).count() > SHORT_ID_LIST;
        for (at, access) in plan.iter().enumerate() {
            if groups_ids && let Some(id) = workflow_id(access) {
                lookup.ids.entry(keys::slot_of(namespace_id, id)).or_default().push(at);
                continue;
            }
            // Any slot will do, because the slot is removed from the keys.
            for rows in ranges.of(0, access) {
                let start = without_slot(&rows.range.start);
                let end = without_slot(&rows.range.end);
                lookup.ranges.push(Span {
                    start,
                    end,
                    farthest: 0,
                    access: at,
                });
            }
        }
        lookup.ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        let mut farthest = (0, Vec::new());
        for (at, span) in lookup.ranges.iter_mut().enumerate() {
            if span.end > farthest.1 {
                farthest = (at, span.end.clone());
            }
            span.farthest = farthest.0;
        }
        lookup
    }

    /// Returns the accesses of the plan that may have rows in this slot.
    pub(super) fn in_slot<'a>(
        &self,
        plan: &'a [Access],
        slot: Slot,
        (cursor, meter): (&mut dyn Cursor, &mut Meter<'_>),
    ) -> Result<Cow<'a, [Access]>, SearchError> {
        if plan.len() <= SHORT_PLAN {
            return Ok(Cow::Borrowed(plan));
        }
        let in_slot = |key: &[u8]| [&slot.to_be_bytes()[..], key].concat();
        let mut present = self.ids.get(&slot).cloned().unwrap_or_default();
        let mut rest = self.ranges.as_slice();
        while let (Some(first), Some(last)) = (rest.first(), rest.last()) {
            meter.spend(SEEK_COST)?;
            let mut found = None;
            let range = KeyRange::new(in_slot(&first.start), in_slot(self.reach(last)));
            cursor.scan(&range, Direction::Forward, &mut |key, _| {
                found = Some(without_slot(key));
                ControlFlow::Break(())
            })?;
            let Some(found) = found else { break };
            // There is no row between the first start and `found`, so a range that starts at or before `found` either
            // contains it or is empty.
            let (started, later) = rest.split_at(rest.partition_point(|span| span.start <= found).max(1));
            let empty = started.partition_point(|span| self.reach(span) <= found.as_slice());
            present.extend(
                started
                    .iter()
                    .skip(empty)
                    .filter(|span| span.end > found)
                    .map(|span| span.access),
            );
            rest = later;
        }
        present.sort_unstable();
        present.dedup();
        Ok(present.into_iter().filter_map(|at| plan.get(at).cloned()).collect())
    }

    /// Returns the greatest end among this range and the earlier ones.
    fn reach(&self, span: &Span) -> &[u8] {
        self.ranges
            .get(span.farthest)
            .map_or(&[], |farthest| farthest.end.as_slice())
    }
}

fn workflow_id(access: &Access) -> Option<&str> {
    match access {
        Access::Index {
            name,
            probe: IndexProbe::Is(Value::Text(id)),
        } if name == "WorkflowId" => Some(id),
        _ => None,
    }
}

fn without_slot(key: &[u8]) -> Vec<u8> {
    key.get(size_of::<Slot>()..).unwrap_or_default().to_vec()
}
