//! Executes a list or count query on one shard, in slices, for `routing/visibility/serve.rs`. A *plan* is a set of key
//! ranges that together contain every match. *Cost* is measured in index rows visited (`search/meter.rs`). A run's
//! *record* is the row that holds its visibility data.
//!
//! # Contract
//! A query usually has several possible plans ([`Filter::plans`]). Each plan is tried on a few slots with a
//! proportionally smaller page, and the cheapest plan is used. Runs are assigned to slots by hash, so the sample is
//! representative. A record is read only if the index rows leave open whether its run matches, or if it may be on the
//! page. A count that filters only on status, type and namespace division is served from the counters.
//!
//! A *slice* is one uninterrupted part of the search. It reads whole slots from one snapshot of the store, so a run
//! that changes during the search is found exactly once. At most one page of records is held in memory.
//!
//! A list may limit the cost of scanning each sorted range. If that limit is reached, the page ends early at a
//! *horizon*: the sort key up to which the page contains every match.

mod counts;
mod key_filter;
mod lookup;
mod meter;
mod page;
mod ranges;
mod scan;
#[cfg(test)]
mod tests;
mod waiting;

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bristlecone_proto::Message;
use bristlecone_proto::node::{ListPage, VisibilityQuery};
use bristlecone_proto::record::Visibility;
use bristlecone_query::{Access, Filter, GroupBy, IndexProbe};
use bristlecone_storage::state::keys::{self, Id, Key, Slot};
use bristlecone_storage::state::{Cursor, Direction, Error, KeyRange, Read};

use self::counts::Counts;
pub use self::counts::add_to_group;
use self::key_filter::KeyFilter;
use self::lookup::Lookup;
pub use self::meter::{Limit, Slice};
use self::meter::{Meter, RECORD_COST, SEEK_COST};
use self::page::Page;
pub use self::page::{page_bytes, rows_in_page};
use self::ranges::{Lead, Ranges, Rows, Walk, append_default_key, may_repeat};
use self::waiting::Waiting;
pub use self::waiting::{matches_run, queue_of_value, waiting_value};
use super::index::order_of;
use crate::metadata::MetaView;

/// Number of slots on which plans are tried.
const SAMPLED_SLOTS: usize = 4;
/// Cost budget for trying a plan. It is quadrupled, for up to [`BUDGETS`] rounds, until some plan fits.
const FIRST_BUDGET: u64 = 1_024;
const BUDGETS: u32 = 4;
/// Once there is a horizon, a range may cost this many times as much to reach it. The tolerance allows for slots that
/// have more rows by chance.
const HORIZON_TOLERANCE: u64 = 4;
/// Maximum number of index rows that a count buffers before it reads other indexes or records to see if they match.
const UNDECIDED_MAX: usize = 4_096;

/// Why a slice of a search failed.
#[derive(Debug, thiserror::Error)]
pub enum SearchError {
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] Error),
    /// The slice has reached its hard limit.
    #[error("one slice of the search reached its limit of cost or time")]
    TooLong,
    /// The caller no longer waits for the result.
    #[error("the search was canceled")]
    Canceled,
    /// A plan that is only being tried costs more than another. It never leaves this module.
    #[error("the plan exceeded its budget")]
    OverBudget,
}

/// A query's progress through the slots of one shard.
#[derive(Debug)]
pub struct ShardSearch {
    filter: Filter,
    list: VisibilityQuery,
    slots: Range<Slot>,
    /// The first slot that has not been searched.
    next: Slot,
    cost: u64,
    plan: Option<(Plan, Lookup)>,
    found: Found,
    /// The response to a batch job's scan (`search/scan.rs`), which has only one slice.
    scanned: Option<ListPage>,
    routing: Option<Arc<MetaView>>,
}

#[derive(Debug, Clone, PartialEq)]
struct Plan {
    accesses: Vec<Access>,
    /// Whether it is from [`Filter::plan_in_order`].
    is_in_order: bool,
}

#[derive(Debug, Default)]
struct Found {
    page: Page,
    counts: Counts,
}

impl Plan {
    /// Returns the plans of a query, the most promising first. The last plan works for any filter.
    fn all(filter: &Filter, list: &VisibilityQuery) -> Vec<Self> {
        let in_order = if list.count_only {
            None
        } else {
            filter.plan_in_order(list.index_version)
        };
        let plan = |is_in_order| move |accesses| Self { accesses, is_in_order };
        let mut indexed = filter.plans(list.index_version);
        if !list.count_only {
            indexed.extend(filter.plans_by_duration());
        }
        if let Some(in_order) = &in_order {
            // Drop each plan that has all the ranges of `in_order`, because the same ranges cost less in the requested
            // order. Ignore the range of runs with several values in this comparison, because few runs are in it.
            let is_several = |access: &Access| {
                matches!(
                    access,
                    Access::Index {
                        probe: IndexProbe::Several,
                        ..
                    }
                )
            };
            indexed.retain(|plan| {
                !in_order
                    .iter()
                    .all(|access| is_several(access) || plan.contains(access))
            });
        }
        let indexed = indexed.into_iter().map(plan(false));
        indexed
            .chain([in_order.map_or_else(|| plan(false)(Access::ALL.into()), plan(true))])
            .collect()
    }
}

impl ShardSearch {
    /// Begins a search of `slots` for one page of the runs that match `filter`, or for their count.
    pub fn new(filter: Filter, list: VisibilityQuery, slots: Range<Slot>) -> Self {
        let found = Found {
            page: Page::new(list.page_size),
            ..Found::default()
        };
        Self {
            filter,
            list,
            next: slots.start,
            cost: 0,
            slots,
            plan: None,
            found,
            scanned: None,
            routing: None,
        }
    }

    /// Sets the metadata that decides which version a waiting task goes to.
    pub fn with_routing(self, meta: Arc<MetaView>) -> Self {
        Self {
            routing: Some(meta),
            ..self
        }
    }

    /// Returns the slots that are left to search.
    pub fn rest(&self) -> Range<Slot> {
        self.next..self.slots.end
    }

    /// Returns the cost of its slices so far, in index rows.
    pub fn cost(&self) -> u64 {
        self.cost
    }

    /// Returns the cost of all its slots, if the others cost as much as those that it has searched.
    pub fn expected_cost(&self) -> u64 {
        self.cost.saturating_mul(self.slots.len() as u64) / u64::from(self.next - self.slots.start).max(1)
    }

    /// Gives up the slots from `end` on, which must not have been searched.
    pub fn end_at(&mut self, end: Slot) {
        self.slots.end = end.clamp(self.next, self.slots.end);
    }

    /// Estimates the search's memory in bytes, excluding the filter and its plans.
    pub fn memory_bytes(&self) -> usize {
        self.found.page.memory_bytes()
    }

    /// Searches at least one further slot, and returns the cost. `rows` must be a snapshot, which does not change.
    ///
    /// # Errors
    /// See [`SearchError`]. The search cannot continue afterwards.
    pub fn run(&mut self, rows: &dyn Read, slice: &Slice) -> Result<u64, SearchError> {
        let filter = &self.filter;
        let list = &self.list;
        let mut meter = Meter::new(slice);
        if let Some(scan) = &list.scan {
            self.scanned = Some(scan::scan(
                rows,
                self.rest(),
                (filter, list),
                self.routing.as_deref(),
                scan,
                &mut meter,
            )?);
            self.next = self.slots.end;
            return Ok(meter.cost);
        }
        let mut cursor = rows.cursor(&keys::slot_range(self.next, self.slots.end))?;
        let from_counters = list.count_only && filter.is_countable_from_counters();
        let is_planned = !(from_counters || list.count_only && filter.is_count_of_all_stuck());
        let mut search = Search::new(rows, filter, list, self.routing.as_deref(), &mut meter);
        if is_planned && self.plan.is_none() {
            self.plan = Some(search.choose(&self.slots, &mut *cursor)?);
        }
        search.found = std::mem::take(&mut self.found);
        for slot in self.rest() {
            let counts = &mut search.found.counts;
            let place = (slot, list.namespace_id.as_str());
            match &self.plan {
                Some((plan, lookup)) => search.slot(slot, plan, lookup, &mut *cursor)?,
                None if from_counters => counts.add_counters((&mut *cursor, search.meter), place, filter)?,
                None => counts.add_stuck((&mut *cursor, search.meter), place)?,
            }
            self.next = slot + 1;
            if search.meter.is_slice_over() {
                break;
            }
        }
        self.found = search.into_found();
        self.cost += meter.cost;
        Ok(meter.cost)
    }

    /// Returns the response, which names the slots that were searched.
    pub fn into_page(self) -> ListPage {
        let page = match self.scanned {
            Some(page) => page,
            None if self.list.count_only => self.found.counts.into_message(&self.filter),
            None => self.found.page.into_message(),
        };
        ListPage {
            slots: Some(crate::metadata::slots::to_message(&(self.slots.start..self.next))),
            ..page
        }
    }
}

/// One slice of a search.
struct Search<'a, 's> {
    store: &'a dyn Read,
    filter: &'a Filter,
    list: &'a VisibilityQuery,
    meter: &'a mut Meter<'s>,
    ranges: Ranges<'a>,
    keys: KeyFilter<'a>,
    waiting: Waiting<'a>,
    found: Found,
    /// Set while plans are tried. A count then reads no records, and a list has no horizon.
    is_sample: bool,
    /// The runs of the current slot that have been tested, if the plan can find a run twice.
    seen: Option<BTreeSet<Id<'static>>>,
    /// Index rows of the current slot that a count could not decide yet.
    undecided: Vec<Box<[u8]>>,
    /// Reads other indexes while a plan's range is being scanned.
    second_cursor: Option<Box<dyn Cursor + 'a>>,
}

type Flow = Result<ControlFlow<()>, SearchError>;

impl<'a, 's> Search<'a, 's> {
    fn new(
        store: &'a dyn Read,
        filter: &'a Filter,
        list: &'a VisibilityQuery,
        routing: Option<&'a MetaView>,
        meter: &'a mut Meter<'s>,
    ) -> Self {
        Self {
            store,
            filter,
            list,
            meter,
            ranges: Ranges::new(filter, list),
            keys: KeyFilter::new(filter, list.index_version),
            waiting: Waiting::new(filter, routing),
            found: Found::default(),
            is_sample: false,
            seen: None,
            undecided: Vec::new(),
            second_cursor: None,
        }
    }

    fn into_found(self) -> Found {
        self.found
    }

    /// Returns the cheapest plan, estimated by running each on a sample of the slots.
    fn choose(&mut self, slots: &Range<Slot>, cursor: &mut dyn Cursor) -> Result<(Plan, Lookup), SearchError> {
        let mut plans: Vec<_> = Plan::all(self.filter, self.list)
            .into_iter()
            .map(|plan| self.prepare(plan))
            .collect();
        self.is_sample = true;
        let cheapest = if plans.len() > 1 {
            self.find_cheapest(&plans, slots, cursor)
        } else {
            Ok(Some(0))
        };
        self.is_sample = false;
        self.meter.budget_end = u64::MAX;
        // If every plan exceeded its budget, prefer a sorted plan: it can stop early, and so can at least return a
        // short page.
        let sorted = || {
            plans
                .iter()
                .position(|(plan, _)| !self.list.count_only && self.is_sorted(plan))
        };
        let chosen = cheapest?.or_else(sorted).unwrap_or(0);
        Ok(plans.swap_remove(chosen))
    }

    fn prepare(&mut self, plan: Plan) -> (Plan, Lookup) {
        self.ranges.is_in_order = plan.is_in_order;
        let lookup = Lookup::new(&self.ranges, &self.list.namespace_id, &plan.accesses);
        (plan, lookup)
    }

    fn is_sorted(&mut self, plan: &Plan) -> bool {
        self.ranges.is_in_order = plan.is_in_order;
        let mut ranges = plan.accesses.iter().flat_map(|access| self.ranges.of(0, access));
        plan.is_in_order || ranges.all(|rows| !matches!(rows.walk, Walk::Unsorted | Walk::ByLatestStart))
    }

    fn find_cheapest(
        &mut self,
        plans: &[(Plan, Lookup)],
        slots: &Range<Slot>,
        cursor: &mut dyn Cursor,
    ) -> Result<Option<usize>, SearchError> {
        let sampled = || {
            slots
                .clone()
                .step_by((slots.len() / SAMPLED_SLOTS).max(1))
                .take(SAMPLED_SLOTS)
        };
        let rows = (self.list.page_size as usize)
            .saturating_mul(sampled().count())
            .div_ceil(slots.len().max(1));
        for budget in (0..BUDGETS).map(|times| FIRST_BUDGET << (2 * times)) {
            // Abandon a plan as soon as it costs as much as the best one so far.
            let mut least = budget;
            let mut best = None;
            for (at, (plan, lookup)) in plans.iter().enumerate() {
                let began = self.meter.cost;
                self.meter.budget_end = began + least;
                self.found.page = Page::new(u32::try_from(rows.max(1)).unwrap_or(u32::MAX));
                match sampled().try_for_each(|slot| self.slot(slot, plan, lookup, cursor)) {
                    Ok(()) if self.meter.cost - began < least => {
                        least = self.meter.cost - began;
                        best = Some(at);
                    }
                    Ok(()) | Err(SearchError::OverBudget) => {}
                    Err(error) => return Err(error),
                }
            }
            if best.is_some() {
                return Ok(best);
            }
        }
        Ok(None)
    }

    fn slot(&mut self, slot: Slot, plan: &Plan, lookup: &Lookup, cursor: &mut dyn Cursor) -> Result<(), SearchError> {
        let accesses = lookup.in_slot(&plan.accesses, slot, (cursor, self.meter))?;
        self.ranges.is_in_order = plan.is_in_order;
        self.seen = may_repeat(&accesses).then(BTreeSet::new);
        self.keys.begin_slot();
        for access in accesses.iter() {
            for rows in self.ranges.of(slot, access) {
                match (&rows.lead, rows.walk) {
                    (Lead::Fixed(lead), _) if self.found.page.excludes(lead) => {}
                    (_, Walk::ValuesDescending) => self.values_descending(slot, rows.range, cursor)?,
                    _ => self.range(slot, &rows, self.meter.cost, cursor)?,
                }
            }
        }
        self.count_undecided(slot)
    }

    fn values_descending(
        &mut self,
        slot: Slot,
        mut range: KeyRange,
        cursor: &mut dyn Cursor,
    ) -> Result<(), SearchError> {
        let began = self.meter.cost;
        loop {
            self.meter.spend(SEEK_COST)?;
            let mut last = None;
            cursor.scan(&range, Direction::Reverse, &mut |key, _| {
                last = self.ranges.of_last_value(key);
                ControlFlow::Break(())
            })?;
            let Some((first, _, rows)) = last.filter(|(_, lead, _)| !self.found.page.excludes(lead)) else {
                return Ok(());
            };
            self.range(slot, &rows, began, cursor)?;
            range.end = first.max(range.start.clone());
        }
    }

    /// Scans a range. The cost since `began` counts towards its limit.
    fn range(&mut self, slot: Slot, rows: &Rows, began: u64, cursor: &mut dyn Cursor) -> Result<(), SearchError> {
        self.meter.spend(SEEK_COST)?;
        visit(cursor, &rows.range, rows.walk.direction(), &mut |key, value| {
            self.meter.spend(1)?;
            let Ok((_, row)) = Key::parse(key) else {
                return Ok(ControlFlow::Continue(()));
            };
            if self.list.count_only {
                self.count_row(slot, (key, &row), value).map(ControlFlow::Continue)
            } else {
                self.list_row(slot, (rows, began), &row, value)
            }
        })
    }

    fn list_row(&mut self, slot: Slot, (rows, began): (&Rows, u64), row: &Key<'_>, value: &[u8]) -> Flow {
        let place = self.ranges.place(rows, row);
        if place
            .floor
            .as_ref()
            .is_some_and(|floor| self.found.page.excludes(floor))
        {
            return Ok(ControlFlow::Break(()));
        }
        let is_placed = !place.is_on_earlier_page && !self.found.page.excludes(&place.key);
        if is_placed && self.matches_key(row, value) != Some(false) && self.is_new(row) {
            self.test_record(slot, row, value)?;
        }
        let tolerance = if self.found.page.has_horizon() {
            HORIZON_TOLERANCE
        } else {
            1
        };
        let cost_max = self.list.range_cost_max.saturating_mul(tolerance);
        let is_spent = !self.is_sample && cost_max > 0 && self.meter.cost - began >= cost_max;
        match place.floor.filter(|floor| is_spent && **floor > *self.list.after) {
            Some(floor) => self.found.page.set_horizon(floor),
            None => return Ok(ControlFlow::Continue(())),
        }
        Ok(ControlFlow::Break(()))
    }

    fn count_row(&mut self, slot: Slot, (key, row): (&[u8], &Key<'_>), value: &[u8]) -> Result<(), SearchError> {
        let is_indexed = matches!(row, Key::Index { .. });
        if self.is_sample {
            return self.meter.spend(if is_indexed { 0 } else { RECORD_COST });
        }
        let matches = self.matches_key(row, value);
        if matches == Some(false) || !self.is_new(row) || self.try_count(row, matches) {
            return Ok(());
        }
        if !is_indexed || self.filter.group_by == Some(GroupBy::Stuck) {
            return self.test_record(slot, row, value);
        }
        self.undecided.push(key.into());
        if self.undecided.len() < UNDECIDED_MAX {
            Ok(())
        } else {
            self.count_undecided(slot)
        }
    }

    /// Counts the run of an index row, if it is known to match and its group is known too.
    fn try_count(&mut self, row: &Key<'_>, matches: Option<bool>) -> bool {
        let (status, has_group) = match self.filter.group_by {
            Some(GroupBy::Status) => self
                .keys
                .status(row)
                .map_or((None, false), |status| (Some(status), true)),
            Some(GroupBy::Stuck) => (None, false),
            None => (None, true),
        };
        let is_counted = has_group && matches == Some(true);
        self.found.counts.add(status, is_counted.into());
        is_counted
    }

    fn count_undecided(&mut self, slot: Slot) -> Result<(), SearchError> {
        if self.undecided.is_empty() {
            return Ok(());
        }
        let undecided = std::mem::take(&mut self.undecided);
        let cursor = match &mut self.second_cursor {
            Some(cursor) => cursor,
            none => none.insert(self.store.cursor(&keys::slot_range(slot, keys::SLOTS))?),
        };
        self.keys
            .intersect((&mut **cursor, self.meter), (slot, &self.ranges), undecided.len())?;
        for (_, row) in undecided.iter().filter_map(|key| Key::parse(key).ok()) {
            let matches = self.keys.matches(&row, &[]);
            if matches != Some(false) && !self.try_count(&row, matches) {
                self.test_record(slot, &row, &[])?;
            }
        }
        Ok(())
    }

    fn matches_key(&mut self, row: &Key<'_>, value: &[u8]) -> Option<bool> {
        if matches!(row, Key::Index { .. }) {
            self.keys.matches(row, value)
        } else {
            None
        }
    }

    /// Returns whether the row's run has not been tested yet, and notes that it has now.
    fn is_new(&mut self, row: &Key<'_>) -> bool {
        let Some(run) = run_of(row) else { return false };
        self.seen
            .as_mut()
            .is_none_or(|seen| seen.insert(run.clone().into_owned()))
    }

    /// Tests the record of a row's run against the filter, and counts or keeps it if it matches.
    fn test_record(&mut self, slot: Slot, row: &Key<'_>, value: &[u8]) -> Result<(), SearchError> {
        self.meter.spend(RECORD_COST)?;
        let stored = match run_of(row) {
            Some(run) if !matches!(row, Key::Visibility { .. }) => {
                let key = Key::Visibility {
                    namespace: Id::new(&self.list.namespace_id),
                    run: run.clone(),
                };
                let Some(stored) = self.store.get(&key.encode(slot))? else {
                    return Ok(());
                };
                Some(stored)
            }
            _ => None,
        };
        let record = stored.as_deref().unwrap_or(value);
        let decoded =
            Visibility::decode(record).map_err(|error| crate::loader::report_undecodable("visibility", &error));
        let Ok(mut run) = decoded else { return Ok(()) };

        self.waiting.annotate(
            &mut run,
            self.store,
            (slot, self.list.namespace_id.as_str()),
            self.meter,
        )?;
        if !self.filter.matches(&run) {
            return Ok(());
        }
        if self.list.count_only {
            self.found.counts.add_record(self.filter, &run);
            return Ok(());
        }

        let (close, start) = order_of(&run);
        let mut key = self.filter.sort_values(&run);
        let close_end = key.len() + size_of::<i64>();
        append_default_key(close, start, &Id::new(&run.run_id), &mut key);
        // If the last run of the previous page has closed since, it now sorts after its old key. Recognize it by its
        // start time and id, so that it is not returned twice.
        let was_last = key
            .get(close_end..)
            .is_some_and(|start_and_id| self.list.after.ends_with(start_and_id));
        if !was_last && *key > *self.list.after && !self.found.page.excludes(&key) {
            let bytes = page_bytes(&key, record);
            self.waiting.hide_routes(&mut run);
            self.found.page.keep(key, run, bytes);
        }
        Ok(())
    }
}

fn run_of<'r, 'k>(row: &'r Key<'k>) -> Option<&'r Id<'k>> {
    match row {
        Key::Index { run, .. } | Key::Task { run, .. } | Key::Visibility { run, .. } => Some(run),
        _ => None,
    }
}

/// Like [`Cursor::scan`], for a visitor that can fail.
fn visit(
    cursor: &mut dyn Cursor,
    range: &KeyRange,
    direction: Direction,
    visitor: &mut dyn FnMut(&[u8], &[u8]) -> Flow,
) -> Result<(), SearchError> {
    let mut outcome = Ok(());
    cursor.scan(range, direction, &mut |key, value| {
        visitor(key, value).unwrap_or_else(|error| {
            outcome = Err(error);
            ControlFlow::Break(())
        })
    })?;
    outcome
}
