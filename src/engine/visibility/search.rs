//! Executes a list or count query on one shard.
//!
//! # Contract
//! A query usually has several possible plans ([`Filter::plans`]). Each plan is tried on a few slots with a
//! proportionally smaller page, and the cheapest plan is used. Runs are assigned to slots by hash, so the sample is
//! representative. For every candidate run that the plan finds, the record is read and tested against the full filter.
//!
//! A response reflects a single point in time, and at most one page of records is held in memory. A count that filters
//! only on status, type and division is served from the counters, and one of all stuck workflows from the index.

mod lookup;
mod scan;
#[cfg(test)]
mod tests;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use bristlecone_base::memory::weigh_encoded;
use bristlecone_proto::Message;
use bristlecone_proto::node::{ListPage, VisibilityQuery, list_page};
use bristlecone_proto::record::Visibility;
use bristlecone_proto::temporal::api::common::v1::{Payload, SearchAttributes};
use bristlecone_proto::temporal::api::enums::v1::{IndexedValueType as Kind, WorkflowExecutionStatus as Status};
use bristlecone_query as query;
use bristlecone_query::{
    Access, Filter, GroupBy, NAMESPACE_DIVISION, Probe, STUCK, Value, WAITING_FOR, decode_payload, index_value,
};
use bristlecone_storage::state::keys::{self, Attribute, Id, IndexValue, Key, OPEN, Part, Slot, Text};
use bristlecone_storage::state::{Cursor, Direction, Error, KeyRange, Read};
use bytes::Bytes;

use self::lookup::Lookup;
use self::waiting::Waiting;
use super::index::order_of;

/// Number of ranges and rows visited between two deadline checks.
const ROWS_PER_DEADLINE_CHECK: u32 = 256;
/// Maximum size of a page, as measured by [`page_bytes`]. A single larger row gets a page to itself. Clients accept
/// 4 MiB by default, and a response duplicates some fields of each row.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// How many times larger a decoded page may be than [`PAGE_BYTES_MAX`].
const PAGE_MEMORY_FACTOR: usize = 4;
/// Number of slots on which plans are tried.
const SAMPLED_SLOTS: usize = 4;
/// Cost budget for trying a plan. It is quadrupled, for up to [`BUDGETS`] rounds, until some plan fits.
const FIRST_BUDGET: u64 = 256;
const BUDGETS: u32 = 5;
/// Costs of a seek and of a record read, where visiting an index row costs 1.
const SEEK_COST: u64 = 8;
const RECORD_COST: u64 = 8;
/// Maximum number of groups in a count.
const GROUPS_MAX: usize = 1_000;

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub enum SearchError {
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] Error),
    /// The query exceeded its time limit.
    #[error("the query timed out; filter on an indexed attribute")]
    TooLong,
}

/// Returns one page of the runs in `slots` that match `filter`, or their count if `list.count_only` is set. `rows` must
/// be a view, which does not change.
///
/// # Errors
/// - [`SearchError::TooLong`] if the query takes longer than `time_max`.
/// - [`SearchError::Store`] if the store cannot be read.
pub fn search(
    rows: &dyn Read,
    slots: Range<Slot>,
    filter: &Filter,
    list: &VisibilityQuery,
    time_max: Duration,
) -> Result<ListPage, SearchError> {
    if let Some(scan) = &list.scan {
        return scan::scan(rows, slots, filter, list, scan, time_max);
    }
    if list.count_only && filter.is_countable_from_counters() {
        return Ok(count_by_counters(rows, slots, filter, &list.namespace_id)?);
    }
    let deadline = Instant::now() + time_max;
    if list.count_only && filter.is_count_of_all_stuck() {
        return count_stuck(rows, slots, &list.namespace_id, deadline);
    }
    let plan = choose(rows, &slots, filter, list, deadline)?;
    let page_size = usize::try_from(list.page_size).unwrap_or(usize::MAX);
    let mut search = Search::new(rows, filter, list, page_size, deadline);
    search.slots(slots.clone(), &slots, &plan)?;
    let row = |(key, (run, _))| list_page::Row { sort_key: Bytes::from(key), visibility: Some(run) };
    search.page.rows = search.best.into_iter().map(row).collect();
    search.page.is_truncated = search.cut.is_some();
    Ok(search.page)
}

/// Adds to the count of a group. Only the first 1,000 groups by name are kept, so their counts stay exact however the
/// counts of shards are merged.
pub fn add_to_group(page: &mut ListPage, name: &str, runs: i64) {
    if let Some(count) = page.groups.get_mut(name) {
        *count += runs;
        return;
    }
    page.groups.insert(name.to_owned(), runs);
    if page.groups.len() > GROUPS_MAX {
        page.groups.pop_last();
    }
}

/// Returns how many of the leading rows fit into a page, given the size of each. Always at least one.
pub fn rows_in_page<T>(rows: &[T], bytes: impl Fn(&T) -> usize) -> usize {
    let mut total = 0;
    let fitting = rows.iter().take_while(|row| {
        total += bytes(row);
        total <= PAGE_BYTES_MAX
    });
    fitting.count().max(1)
}

/// Returns the bytes that a row counts towards the page limit. This is its encoded length, or more if the record has
/// so many elements that it is much larger when decoded.
pub fn page_bytes(sort_key: &[u8], record: &[u8]) -> usize {
    sort_key.len() + record.len().max(weigh_encoded::<Visibility>(record) / PAGE_MEMORY_FACTOR)
}

/// The requested sort order, classified by what an index row reveals about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    /// The default order, which is also the order of index rows.
    Default,
    StartTime {
        descending: bool,
    },
    /// The position can only be determined from the record.
    Other,
}

fn order(filter: &Filter) -> Order {
    match filter.order_by.as_slice() {
        [] => Order::Default,
        [sort] if sort.attribute.name == "StartTime" => Order::StartTime { descending: sort.descending },
        _ => Order::Other,
    }
}

struct Search<'a> {
    store: &'a dyn Read,
    filter: &'a Filter,
    list: &'a VisibilityQuery,
    order: Order,
    rows_max: usize,
    /// Where the previous page ended. In the default order, index rows before this position can be skipped.
    from: Option<Position>,
    /// The best rows found so far, by sort key, each with its size in bytes.
    best: BTreeMap<Vec<u8>, (Visibility, usize)>,
    best_bytes: usize,
    /// The first row dropped because of the byte limit. The page ends before it.
    cut: Option<(Vec<u8>, Visibility)>,
    page: ListPage,
    deadline: Instant,
    visited: u32,
    cost: u64,
    /// The search stops early once `cost` reaches this value.
    cost_max: u64,
    /// Set when estimating the cost of a count. Each record then adds to the cost without being read.
    rows_only: bool,
    /// Set when the filter cannot match schedules or standalone activities, whose index rows are marked (see
    /// `index::mark`).
    skips_marked: bool,
    waiting: Waiting,
}

/// The close and start times, in Unix nanoseconds, that position a run in the default order.
#[derive(Debug, Clone, Copy)]
struct Position {
    close: i64,
    start: i64,
}

impl<'a> Search<'a> {
    fn new(
        store: &'a dyn Read,
        filter: &'a Filter,
        list: &'a VisibilityQuery,
        rows_max: usize,
        deadline: Instant,
    ) -> Self {
        let order = order(filter);
        Self {
            store,
            filter,
            list,
            order,
            rows_max,
            from: position(filter, order, &list.after),
            best: BTreeMap::new(),
            best_bytes: 0,
            cut: None,
            page: ListPage::default(),
            deadline,
            visited: 0,
            cost: 0,
            cost_max: u64::MAX,
            rows_only: false,
            skips_marked: filter.excludes_divisions(),
            waiting: Waiting::new(filter),
        }
    }

    /// Searches `slots`, a subset of the shard's slots `all`.
    fn slots(
        &mut self,
        slots: impl Iterator<Item = Slot>,
        all: &Range<Slot>,
        plan: &[Access],
    ) -> Result<(), SearchError> {
        let store = self.store;
        let mut cursor = store.cursor(&keys::slot_range(all.start, all.end))?;
        let lookup = Lookup::new(self, plan);
        for slot in slots {
            let plan = lookup.in_slot(self, slot, &mut *cursor)?;
            self.slot(slot, &plan, &mut *cursor)?;
            if self.cost >= self.cost_max {
                break;
            }
        }
        Ok(())
    }

    fn slot(&mut self, slot: Slot, plan: &[Access], cursor: &mut dyn Cursor) -> Result<(), SearchError> {
        let ranges: Vec<Rows> = plan.iter().flat_map(|access| self.rows(slot, access)).collect();
        // A run can appear in several ranges, or several times in a range that spans multiple values.
        let mut seen = (plan.len() > 1 || ranges.iter().any(|rows| rows.sorted == Sorted::No)).then(BTreeSet::new);
        for rows in &ranges {
            if self.cost >= self.cost_max {
                break;
            }
            self.cost += SEEK_COST;
            // Check per range too: a query may list many values that have no rows.
            self.check_deadline()?;
            let mut failed = None;
            cursor.scan(&rows.range, rows.direction, &mut |key, value| match self.row(
                slot,
                key,
                value,
                rows.sorted,
                seen.as_mut(),
            ) {
                Ok(flow) if self.cost < self.cost_max => flow,
                Ok(_) => ControlFlow::Break(()),
                Err(error) => {
                    failed = Some(error);
                    ControlFlow::Break(())
                }
            })?;
            if let Some(error) = failed {
                return Err(error);
            }
        }
        Ok(())
    }

    fn row(
        &mut self,
        slot: Slot,
        key: &[u8],
        value: &[u8],
        sorted: Sorted,
        seen: Option<&mut BTreeSet<Id<'static>>>,
    ) -> Result<ControlFlow<()>, SearchError> {
        self.cost += 1;
        self.check_deadline()?;
        let next = ControlFlow::Continue(());
        let (place, run) = match Key::parse(key) {
            Ok((_, Key::Index { .. })) if self.skips_marked && !value.is_empty() => return Ok(next),
            Ok((
                _,
                Key::Index {
                    attribute: Attribute::WorkflowId,
                    value: IndexValue::Keyword { value },
                    close,
                    start,
                    run,
                    ..
                },
            )) if self.filter.is_ordered_by_workflow_id() => (self.place_by_id(&value, close.0, start.0, &run), run),
            Ok((_, Key::Index { start, run, .. })) if sorted == Sorted::Starts => (self.place_by_start(start.0), run),
            Ok((_, Key::Index { close, start, run, .. })) => (self.place(close.0, start.0, &run, sorted), run),
            Ok((_, Key::Task { run, .. })) => (Placement::Candidate, run),
            Ok((_, Key::Visibility { run, .. })) => {
                if seen.is_none_or(|seen| seen.insert(run.into_owned())) {
                    self.candidate(slot, value)?;
                }
                return Ok(next);
            }
            _ => return Ok(next),
        };
        if !self.list.count_only {
            match place {
                Placement::EarlierPage => return Ok(next),
                Placement::LaterPage { all_after: true } => return Ok(ControlFlow::Break(())),
                Placement::LaterPage { .. } => return Ok(next),
                Placement::Candidate => {}
            }
        }
        if seen.is_some_and(|seen| !seen.insert(run.clone().into_owned())) {
            return Ok(next);
        }
        if self.rows_only {
            self.cost += RECORD_COST;
            return Ok(next);
        }
        let record = Key::Visibility { namespace: Id::new(&self.list.namespace_id), run };
        if let Some(record) = self.store.get(&record.encode(slot))? {
            self.candidate(slot, &record)?;
        }
        Ok(next)
    }

    /// Places a row of a start time index relative to the current page. Ties in start time are broken by close time,
    /// which such a row may lack. A row with the same start time as a page boundary therefore remains a candidate.
    fn place_by_start(&self, start: i64) -> Placement {
        let key = sort_values_of_start(self.filter, start);
        let before = |other: &[u8]| key.as_slice() < other.get(..key.len()).unwrap_or(other);
        let after = |other: &[u8]| other.get(..key.len()).is_some_and(|other| key.as_slice() > other);
        if before(&self.list.after) {
            return Placement::EarlierPage;
        }
        match self.bound() {
            Some((worst, _)) if after(worst) => Placement::LaterPage { all_after: true },
            _ => Placement::Candidate,
        }
    }

    /// Places a row of the workflow id index, for a query ordered by workflow id.
    fn place_by_id(&self, workflow_id: &str, close: i64, start: i64, run: &Id<'_>) -> Placement {
        let mut key = self.filter.sort_values(&Visibility { workflow_id: workflow_id.into(), ..Visibility::default() });
        default_sort_key(close, start, run, &mut key);
        if key.as_slice() <= &self.list.after[..] {
            return Placement::EarlierPage;
        }
        match self.bound() {
            Some((worst, _)) if key > *worst => Placement::LaterPage { all_after: true },
            _ => Placement::Candidate,
        }
    }

    /// Once the page is full, returns the row that bounds it. No row that sorts after this one can be on the page.
    fn bound(&self) -> Option<(&Vec<u8>, &Visibility)> {
        let last = self.best.last_key_value().filter(|_| self.best.len() >= self.rows_max);
        last.map(|(key, (run, _))| (key, run)).or(self.cut.as_ref().map(|(key, run)| (key, run)))
    }

    /// Places an index row relative to the current page.
    fn place(&self, close: i64, start: i64, run: &Id<'_>, sorted: Sorted) -> Placement {
        let mut key = match self.order {
            Order::Default => Vec::with_capacity(64),
            Order::StartTime { .. } => sort_values_of_start(self.filter, start),
            Order::Other => return Placement::Candidate,
        };
        default_sort_key(close, start, run, &mut key);
        if key.as_slice() <= &self.list.after[..] {
            return Placement::EarlierPage;
        }
        let Some((worst, run)) = self.bound() else {
            return Placement::Candidate;
        };
        if key < *worst {
            return Placement::Candidate;
        }
        let all_after = match (sorted, self.order) {
            (Sorted::DefaultOrder | Sorted::Open, Order::Default) => true,
            (Sorted::Open, Order::StartTime { descending }) => descending,
            // A run that closed before the page's last run started must also have started before it.
            (Sorted::DefaultOrder, Order::StartTime { descending }) => descending && close < order_of(run).1.0,
            (Sorted::No | Sorted::Starts, _) | (_, Order::Other) => false,
        };
        Placement::LaterPage { all_after }
    }

    fn check_deadline(&mut self) -> Result<(), SearchError> {
        self.visited += 1;
        let is_late = self.visited.is_multiple_of(ROWS_PER_DEADLINE_CHECK) && Instant::now() > self.deadline;
        if is_late { Err(SearchError::TooLong) } else { Ok(()) }
    }

    fn candidate(&mut self, slot: Slot, record: &[u8]) -> Result<(), SearchError> {
        self.cost += RECORD_COST;
        // A large filter can take milliseconds for one record.
        if Instant::now() > self.deadline {
            return Err(SearchError::TooLong);
        }
        let decoded =
            Visibility::decode(record).map_err(|error| crate::loader::report_undecodable("visibility", &error));
        let Ok(mut run) = decoded else { return Ok(()) };
        self.waiting.annotate(&mut run, self.store, (slot, self.list.namespace_id.as_str()), self.deadline)?;
        if !self.filter.matches(&run) {
            return Ok(());
        }
        if self.list.count_only {
            match self.filter.group_by {
                Some(GroupBy::Stuck) => count_by_reason(&mut self.page, &run),
                Some(GroupBy::Status) | None => count(&mut self.page, run.status(), 1),
            }
            return Ok(());
        }
        let (close, start) = order_of(&run);
        let mut key = self.filter.sort_values(&run);
        let close_end = key.len() + size_of::<i64>();
        default_sort_key(close.0, start.0, &Id::new(&run.run_id), &mut key);
        // If the last run of the previous page has closed since, it sorts after its old key.
        let was_last = key.get(close_end..).is_some_and(|start_and_id| self.list.after.ends_with(start_and_id));
        if !was_last && key.as_slice() > &self.list.after[..] && self.bound().is_none_or(|(bound, _)| key < *bound) {
            let bytes = page_bytes(&key, record);
            self.keep(key, run, bytes);
        }
        Ok(())
    }

    /// Adds a row to the page, then drops rows from the end until the page is within its row and byte limits.
    fn keep(&mut self, key: Vec<u8>, run: Visibility, bytes: usize) {
        self.best_bytes += bytes;
        self.best_bytes -= self.best.insert(key, (run, bytes)).map_or(0, |(_, bytes)| bytes);
        loop {
            let is_too_long = self.best.len() > self.rows_max;
            if !is_too_long && (self.best_bytes <= PAGE_BYTES_MAX || self.best.len() == 1) {
                return;
            }
            let Some((key, (run, bytes))) = self.best.pop_last() else { return };
            self.best_bytes -= bytes;
            if !is_too_long {
                self.cut = Some((key, Visibility { memo: None, search_attributes: None, ..run }));
            }
        }
    }
}

/// Where an index row falls relative to the current page.
enum Placement {
    EarlierPage,
    /// May be on this page; its record must be read.
    Candidate,
    /// `all_after` means that all remaining rows of the index range are on later pages too.
    LaterPage {
        all_after: bool,
    },
}

fn count(page: &mut ListPage, status: Status, runs: i64) {
    page.count += runs;
    *page.groups.entry(query::status_name(status)).or_default() += runs;
}

fn count_by_reason(page: &mut ListPage, run: &Visibility) {
    page.count += 1;
    let reasons = run.search_attributes.as_ref().and_then(|attributes| attributes.indexed_fields.get(STUCK));
    for reason in reasons.map(|reasons| decode_payload(reasons, Kind::KeywordList)).unwrap_or_default() {
        if let Value::Text(reason) = reason {
            add_to_group(page, &reason, 1);
        }
    }
}

/// Counts the stuck workflows by reason, without reading their records. Internal workflows are never stuck.
fn count_stuck(
    store: &dyn Read,
    slots: Range<Slot>,
    namespace_id: &str,
    deadline: Instant,
) -> Result<ListPage, SearchError> {
    let mut page = ListPage::default();
    let mut cursor = store.cursor(&keys::slot_range(slots.start, slots.end))?;
    for slot in slots {
        let mut runs = BTreeSet::new();
        cursor.scan(&keys::index(slot, namespace_id, &attribute(STUCK)), Direction::Forward, &mut |key, mark| {
            if mark.is_empty()
                && let Ok((_, Key::Index { value: IndexValue::Keyword { value }, run, .. })) = Key::parse(key)
            {
                page.count += i64::from(runs.insert(run.into_owned()));
                add_to_group(&mut page, &value, 1);
            }
            ControlFlow::Continue(())
        })?;
        if Instant::now() > deadline {
            return Err(SearchError::TooLong);
        }
    }
    Ok(page)
}

/// Appends the sort key of the default order: open runs first, then by latest close time, then latest start time.
fn default_sort_key(close: i64, start: i64, run: &Id<'_>, key: &mut Vec<u8>) {
    key.extend_from_slice(&(!(close.cast_unsigned() ^ (1 << 63))).to_be_bytes());
    key.extend_from_slice(&(!(start.cast_unsigned() ^ (1 << 63))).to_be_bytes());
    run.write(key);
}

fn sort_values_of_start(filter: &Filter, start: i64) -> Vec<u8> {
    let start_time = Some(bristlecone_machine::time::timestamp(start));
    filter.sort_values(&Visibility { start_time, ..Visibility::default() })
}

/// Decodes the page token `after` into an index position, if the sort order has one.
fn position(filter: &Filter, order: Order, after: &[u8]) -> Option<Position> {
    let sort_values = match order {
        Order::Default => 0,
        Order::StartTime { .. } => sort_values_of_start(filter, 0).len(),
        Order::Other => return None,
    };
    let (close, rest) = after.get(sort_values..)?.split_first_chunk()?;
    let start = rest.first_chunk()?;
    let time = |bytes: &[u8; 8]| (!u64::from_be_bytes(*bytes) ^ (1 << 63)).cast_signed();
    Some(Position { close: time(close), start: time(start) })
}

/// Returns the cheapest plan, estimated by running each on a sample of the slots.
fn choose(
    store: &dyn Read,
    slots: &Range<Slot>,
    filter: &Filter,
    list: &VisibilityQuery,
    deadline: Instant,
) -> Result<Vec<Access>, SearchError> {
    let mut plans = filter.plans();
    if !list.count_only {
        plans.extend(filter.plan_in_order());
    }
    plans.push(vec![Access::Open { start_from: i64::MIN }, Access::Closed { from: i64::MIN, to: i64::MAX }]);
    let step = (slots.len() / SAMPLED_SLOTS).max(1);
    let sampled = || slots.clone().step_by(step).take(SAMPLED_SLOTS);
    let page = usize::try_from(list.page_size).unwrap_or(usize::MAX).saturating_mul(sampled().count());
    let cost = |plan: &[Access], budget: u64| {
        let mut search = Search::new(store, filter, list, page.div_ceil(slots.len().max(1)).max(1), deadline);
        search.cost_max = budget;
        search.rows_only = list.count_only;
        search.slots(sampled(), slots, plan).map(|()| search.cost)
    };
    for budget in (0..BUDGETS).map(|times| FIRST_BUDGET << (2 * times)) {
        // Abandon a plan as soon as it costs as much as the best one so far.
        let (mut least, mut best) = (budget, None);
        for (at, plan) in plans.iter().enumerate() {
            let cost = cost(plan, least)?;
            if cost < least {
                (least, best) = (cost, Some(at));
            }
        }
        if let Some(best) = best {
            return Ok(plans.swap_remove(best));
        }
    }
    Ok(plans.swap_remove(0))
}

/// How the rows of an index range are sorted, which determines when a scan can stop early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sorted {
    /// Rows of a single value in the default order. Each run appears once.
    DefaultOrder,
    /// Like `DefaultOrder`, but with only open runs, so the latest start time comes first.
    Open,
    /// By start time, in the requested direction.
    Starts,
    No,
}

struct Rows {
    range: KeyRange,
    direction: Direction,
    sorted: Sorted,
}

impl Rows {
    fn forward(range: KeyRange, sorted: Sorted) -> Self {
        Self { range, direction: Direction::Forward, sorted }
    }
}

impl Search<'_> {
    /// Returns the index ranges that `access` must scan in a slot for the current page.
    fn rows(&self, slot: Slot, access: &Access) -> Vec<Rows> {
        let namespace_id = self.list.namespace_id.as_str();
        let all = (Attribute::All, IndexValue::Absent);
        match access {
            Access::Run(run_id) => {
                let key = Key::Visibility { namespace: Id::new(namespace_id), run: Id::new(run_id) }.encode(slot);
                vec![Rows::forward(KeyRange::one(key), Sorted::No)]
            }
            Access::Open { start_from } => {
                let range = keys::index_started(slot, namespace_id, &all.0, &all.1, *start_from, i64::MAX);
                vec![Rows::forward(self.rest(slot, &all, range), Sorted::Open)]
            }
            Access::Closed { from, to } => {
                let to = (*to).min(OPEN.0 - 1);
                let range = keys::index_closed(slot, namespace_id, &all.0, &all.1, *from, to);
                vec![Rows::forward(self.rest(slot, &all, range), Sorted::DefaultOrder)]
            }
            Access::Started { status, from, to, descending } => {
                let shown = self.from.map(|from| from.start);
                let (from, to, direction) = if *descending {
                    (*from, shown.map_or(*to, |shown| shown.min(*to)), Direction::Forward)
                } else {
                    (shown.map_or(*from, |shown| shown.max(*from)), *to, Direction::Reverse)
                };
                let (attribute, value) =
                    status.map_or(all, |status| (Attribute::StatusByStart, index_value(Value::Status(status))));
                let range = keys::index_started(slot, namespace_id, &attribute, &value, from, to);
                vec![Rows { range, direction, sorted: Sorted::Starts }]
            }
            Access::Index { name, probe } if name == WAITING_FOR => {
                let tasks = waiting::task_rows(slot, namespace_id, probe);
                tasks.map(|range| Rows::forward(range, Sorted::No)).into_iter().collect()
            }
            Access::Index { name, probe } => self.of_probe(slot, &attribute(name), probe),
        }
    }

    /// Trims a range in the default order to the part that earlier pages have not returned.
    fn rest(&self, slot: Slot, (attribute, value): &(Attribute<'_>, IndexValue<'_>), range: KeyRange) -> KeyRange {
        let namespace_id = self.list.namespace_id.as_str();
        match (self.from, self.order) {
            (Some(from), Order::Default) => {
                range.within(&keys::index_from(slot, namespace_id, attribute, value, from.close, from.start))
            }
            _ => range,
        }
    }

    fn of_probe(&self, slot: Slot, attribute: &Attribute<'_>, probe: &Probe) -> Vec<Rows> {
        let namespace_id = self.list.namespace_id.as_str();
        let of = |value: &IndexValue<'_>| keys::index_of(slot, namespace_id, attribute, value);
        let range = match probe {
            Probe::Is(value) => return self.of_value(slot, attribute, index_value(value.clone())),
            Probe::Word(word) => return self.of_value(slot, attribute, IndexValue::Word { value: Text::from(word) }),
            Probe::Words { first, last } => {
                let word = |value: &str| of(&IndexValue::Word { value: Text::from(value) });
                KeyRange::new(word(first).start, word(&format!("{last}{}", char::MAX)).end)
            }
            Probe::StartsWith(start) => keys::index_starting(slot, namespace_id, attribute, start),
            Probe::Present => keys::index(slot, namespace_id, attribute),
            Probe::Between(kind, from, to) => {
                let all = all_of_kind(slot, namespace_id, attribute, *kind);
                let start = from.clone().map_or(all.start, |from| of(&index_value(from)).start);
                let end = to.clone().map_or(all.end, |to| of(&index_value(to)).end);
                KeyRange::new(start.clone(), end.max(start))
            }
        };
        vec![Rows::forward(range, Sorted::No)]
    }

    /// Returns the ranges for one value. When sorting by start time, open and closed runs get separate ranges, so that
    /// each scan can stop early.
    fn of_value(&self, slot: Slot, attribute: &Attribute<'_>, value: IndexValue<'_>) -> Vec<Rows> {
        let namespace_id = self.list.namespace_id.as_str();
        if let Order::Default | Order::Other = self.order {
            let range = keys::index_of(slot, namespace_id, attribute, &value);
            let range = self.rest(slot, &(attribute.clone(), value), range);
            return vec![Rows::forward(range, Sorted::DefaultOrder)];
        }
        let closed = |from, to| keys::index_closed(slot, namespace_id, attribute, &value, from, to);
        vec![
            Rows::forward(closed(OPEN.0, OPEN.0), Sorted::Open),
            Rows::forward(closed(i64::MIN, OPEN.0 - 1), Sorted::DefaultOrder),
        ]
    }
}

fn attribute(name: &str) -> Attribute<'_> {
    match name {
        "WorkflowId" => Attribute::WorkflowId,
        "WorkflowType" => Attribute::WorkflowType,
        "ExecutionStatus" => Attribute::ExecutionStatus,
        "ParentWorkflowId" => Attribute::ParentWorkflowId,
        "RootWorkflowId" => Attribute::RootWorkflowId,
        name => Attribute::Named { name: Text::from(name) },
    }
}

fn all_of_kind(slot: Slot, namespace_id: &str, attribute: &Attribute<'_>, kind: Kind) -> KeyRange {
    let (first, last) = match kind {
        Kind::Int => (IndexValue::Int { value: i64::MIN }, IndexValue::Int { value: i64::MAX }),
        Kind::Datetime => (IndexValue::Datetime { value: i64::MIN }, IndexValue::Datetime { value: i64::MAX }),
        Kind::Double => (index_value(Value::Double(f64::NEG_INFINITY)), index_value(Value::Double(f64::INFINITY))),
        Kind::Bool => (IndexValue::Bool { value: false }, IndexValue::Bool { value: true }),
        Kind::Keyword | Kind::KeywordList => return keys::index_starting(slot, namespace_id, attribute, ""),
        Kind::Text | Kind::Unspecified => return keys::index(slot, namespace_id, attribute),
    };
    keys::index_between(slot, namespace_id, attribute, &first, &last)
}

fn count_by_counters(
    store: &dyn Read,
    slots: Range<Slot>,
    filter: &Filter,
    namespace_id: &str,
) -> Result<ListPage, Error> {
    let mut page = ListPage::default();
    let mut cursor = store.cursor(&keys::slot_range(slots.start, slots.end))?;
    for slot in slots {
        cursor.scan(&keys::run_counts(slot, namespace_id), Direction::Forward, &mut |key, value| {
            if let (Ok((_, Key::RunCount { division, status, workflow_type, .. })), Ok(runs)) =
                (Key::parse(key), value.try_into())
            {
                let runs = i64::from_le_bytes(runs);
                let run = counted(division, status, workflow_type);
                if runs != 0 && filter.matches(&run) {
                    count(&mut page, run.status(), runs);
                }
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(page)
}

/// Builds a partial record from a counter's key, so that the filter can be evaluated on it.
fn counted(division: Option<Text<'_>>, status: u8, workflow_type: Text<'_>) -> Visibility {
    let attribute = |division: Text<'_>| {
        let data = serde_json::Value::from(&*division).to_string();
        (NAMESPACE_DIVISION.to_owned(), Payload { data: data.into(), ..Payload::default() })
    };
    Visibility {
        workflow_type: workflow_type.into_owned(),
        status: status.into(),
        search_attributes: division
            .map(|division| SearchAttributes { indexed_fields: [attribute(division)].into_iter().collect() }),
        ..Visibility::default()
    }
}
