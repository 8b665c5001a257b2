//! Finds the matches of a filter in one slot, for a list, a count or a batch job.
//!
//! # Contract
//! The executor scans the ranges of a [cover](super::choose) for *candidates*. It collects them in *chunks*, and
//! [intersects](super::intersect) each chunk with the indexes of the filter's other tests. A count then adds the
//! matches to their groups, and a list keeps their sort keys. A run's record is read only if its index rows leave open
//! whether it matches, how it sorts, or which group it is in.
//!
//! A list skips the candidates that cannot be on its page, and leaves a sorted range at the first such row. It may also
//! limit the cost of each sorted range. If that limit is reached, the page ends early at a *horizon*: the sort key up
//! to which the page contains every match. Joins have a limit of their own, because one join can cost as much for a few
//! candidates as for the whole slot. A horizon after those few would make every round repeat it.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bristlecone_base::memory::{Charge, Tenant};
use bristlecone_proto::node::{VisibilityQuery, list_page};
use bristlecone_proto::record::Visibility;
use bristlecone_proto::{Message, Priority};
use bristlecone_query::Filter;
use bristlecone_storage::state::keys::{self, Id, Key, Slot};
use bristlecone_storage::state::{Cursor, KeyRange, Read};

use super::choose::Prepared;
use super::counts::{Counts, Grouping};
use super::intersect::IndexFilter;
use super::join::{Candidate, Joiner};
use super::meter::{Meter, RECORD_COST, SEEK_COST};
use super::page::{Page, page_bytes};
use super::ranges::{Lead, Place, Ranges, Rows, Walk, append_default_key, may_repeat};
use super::waiting::{Routing, Waiting};
use super::{SearchError, visit};
use crate::visibility::index::order_of;

/// The limits on the number of candidates in a chunk. A list begins with small chunks, because the first matches tell
/// it where to stop.
const CHUNK_ROWS_MIN: usize = 16;
const CHUNK_ROWS_MAX: usize = 8_192;
/// The limit on the bytes of a chunk's keys, which can be long.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The memory for each run in [`Executor::seen`], and how many runs are charged at a time.
const SEEN_RUN_BYTES: usize = 64;
const SEEN_RUNS_PER_CHARGE: usize = 4_096;
/// Once there is a horizon, a range may cost this many times as much to reach it. The tolerance allows for slots that
/// have more rows by chance.
const HORIZON_TOLERANCE: u64 = 4;
/// A backward scan turns around after this many rows with the same value, to read those in their own order.
const TIES_MAX: usize = 16;
/// Each join of a count may read this many rows, however few candidates it has. That is a slot's whole index for four
/// million runs. A count needs no record for its result, and records would displace the indexes from the block cache.
const FREE_ROWS_OF_COUNT: u64 = 4_096;
/// The same for a list. It reads records for its result anyway, so this only lets one candidate be looked up under each
/// of a few values.
const FREE_ROWS_OF_LIST: u64 = 512;

/// The state of a search while it reads one snapshot of the store.
pub(super) struct Executor<'a, 's> {
    store: &'a dyn Read,
    pub filter: &'a Filter,
    pub query: &'a VisibilityQuery,
    pub filter_by_index: &'a mut IndexFilter,
    pub meter: &'a mut Meter<'s>,
    pub ranges: Ranges<'a>,
    /// What a list has found.
    pub page: Page,
    /// What a count has found.
    pub counts: Counts,
    grouping: Grouping,
    waiting: Waiting<'a>,
    /// The limit on the cost of each sorted range, or 0.
    range_cost_max: u64,
    /// Set if the filter cannot match schedules and standalone executions, whose index rows have a
    /// [mark](crate::visibility::index::mark).
    skips_marked: bool,
    /// The candidates of the current slot so far, if the cover can have a run twice.
    seen: Option<BTreeSet<Id<'static>>>,
    /// The memory of `seen`. One workflow id can put millions of runs into a slot.
    seen_charge: Option<Charge>,
    chunk: Vec<Waiter>,
    chunk_bytes: usize,
    /// The number of candidates at which the chunk is decided.
    chunk_rows: usize,
    /// The part of the meter's cost that joins have caused.
    join_cost: u64,
    /// Reads other indexes while a range of the cover is being scanned.
    join_cursor: Option<Box<dyn Cursor + 'a>>,
}

/// A candidate in a chunk.
struct Waiter {
    row: Box<[u8]>,
    /// For a list, as much of its sort key as the row shows.
    sort_key: Vec<u8>,
    is_whole_sort_key: bool,
}

impl<'a, 's> Executor<'a, 's> {
    pub fn new(
        store: &'a dyn Read,
        filter: &'a Filter,
        query: &'a VisibilityQuery,
        filter_by_index: &'a mut IndexFilter,
        routing: Option<&'a Routing>,
        meter: &'a mut Meter<'s>,
    ) -> Self {
        Self {
            store,
            filter,
            query,
            filter_by_index,
            meter,
            ranges: Ranges::new(filter, query),
            page: Page::default(),
            counts: Counts::default(),
            grouping: Grouping::new(filter, &query.namespace_id),
            waiting: Waiting::new(filter, &query.namespace_id, routing),
            range_cost_max: 0,
            skips_marked: filter.excludes_divisions(),
            seen: None,
            seen_charge: routing.map(|routing| routing.account.charge(Tenant::of(&query.namespace_id), 0)),
            chunk: Vec::new(),
            chunk_bytes: 0,
            chunk_rows: CHUNK_ROWS_MAX,
            join_cost: 0,
            join_cursor: None,
        }
    }

    /// Makes a list collect its matches in `page`. `range_cost_max` limits the cost of each sorted range, unless it is 0.
    pub fn begin_page(&mut self, page: Page, range_cost_max: u64) {
        self.page = page;
        self.range_cost_max = range_cost_max;
        self.chunk_rows = CHUNK_ROWS_MIN;
        if !self.query.before.is_empty() {
            self.page.end_before(self.query.before.clone());
        }
    }

    /// Adds the matches in `slot` to the page or the counts.
    pub fn search_slot(&mut self, slot: Slot, cover: &Prepared, cursor: &mut dyn Cursor) -> Result<(), SearchError> {
        let Prepared { cover, lookup } = cover;
        let accesses = lookup.in_slot(&cover.accesses, slot, cursor, self.meter)?;
        self.ranges.strategy = cover.strategy;
        self.seen = may_repeat(&accesses).then(BTreeSet::new);
        self.chunk.clear();
        self.chunk_bytes = 0;

        for access in accesses.iter() {
            for rows in self.ranges.of(slot, access) {
                match (&rows.lead, rows.walk) {
                    (Lead::Fixed(lead), _) if self.page.excludes(lead) => {}
                    (_, Walk::ValuesDescending) => self.scan_values_descending(slot, rows, cursor)?,
                    _ => {
                        self.scan_range(slot, &rows, self.cost_without_joins(), cursor)?;
                    }
                }
            }
        }
        self.decide_chunk(slot)
    }

    /// Puts `rows` on `page` with their records, as far as they fit. Returns `false` if one of them no longer matches.
    pub fn add_records<'r>(
        &mut self,
        slot: Slot,
        rows: impl Iterator<Item = &'r list_page::Row>,
        page: &mut Page,
    ) -> Result<bool, SearchError> {
        let mut all_match = true;
        for row in rows {
            if page.excludes(&row.sort_key) {
                continue;
            }
            let Some((record, bytes)) = self.read_match(slot, &Id::new(&row.run_id))? else {
                all_match = false;
                continue;
            };
            let row = list_page::Row {
                visibility: Some(record),
                ..row.clone()
            };
            page.keep(row, bytes);
        }
        Ok(all_match)
    }

    /// Returns the record of a run and its size on a page, if the run exists and matches the filter.
    pub fn read_match(&mut self, slot: Slot, run: &Id<'_>) -> Result<Option<(Visibility, usize)>, SearchError> {
        let key = Key::Visibility {
            namespace: Id::new(&self.query.namespace_id),
            run: run.clone(),
        };
        self.meter.spend_record()?;
        let Some(record) = self.store.get(&key.encode(slot))? else {
            return Ok(None);
        };
        let Some(run) = self.decode_match(slot, &record)? else {
            return Ok(None);
        };
        Ok(Some((run, page_bytes(&[], &record))))
    }

    /// Scans from the last value to the first. The rows of one value are in ascending order, so a value with many rows
    /// is scanned forward.
    fn scan_values_descending(
        &mut self,
        slot: Slot,
        mut rows: Rows,
        cursor: &mut dyn Cursor,
    ) -> Result<(), SearchError> {
        let began = self.cost_without_joins();
        while let Some(tied) = self.scan_range(slot, &rows, began, cursor)? {
            let Some((value_start, of_value)) = self.ranges.of_last_value(&tied) else {
                break;
            };
            // The backward scan has visited the rows after `tied`.
            let range = of_value
                .range
                .within(&KeyRange::new(value_start.clone(), KeyRange::one(tied).end));
            self.scan_range(slot, &Rows { range, ..of_value }, began, cursor)?;
            rows.range.end = value_start.max(rows.range.start.clone());
        }
        Ok(())
    }

    /// Scans a range. The cost since `began` counts towards its limit. If a scan of [`Walk::ValuesDescending`] meets too
    /// many rows with the same value, it stops and returns the first key that it has not used.
    fn scan_range(
        &mut self,
        slot: Slot,
        rows: &Rows,
        began: u64,
        cursor: &mut dyn Cursor,
    ) -> Result<Option<Vec<u8>>, SearchError> {
        let mut last_floor = None;
        let mut ties = 0;
        let mut tied = None;
        self.meter.spend(SEEK_COST)?;
        visit(cursor, &rows.range, rows.walk.direction(), &mut |key, value| {
            self.meter.spend(1)?;
            let Ok((_, row)) = Key::parse(key) else {
                return Ok(ControlFlow::Continue(()));
            };
            if self.query.count_only {
                return self.consider(slot, key, row, value, None).map(ControlFlow::Continue);
            }

            let mut place = self.ranges.place(rows, &row);
            let floor = place.floor.take();
            if floor.as_ref().is_some_and(|floor| self.page.excludes(floor)) {
                return Ok(ControlFlow::Break(()));
            }
            if rows.walk == Walk::ValuesDescending {
                ties = if floor == last_floor { ties + 1 } else { 0 };
                last_floor.clone_from(&floor);
                if ties >= TIES_MAX {
                    tied = Some(key.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
            }
            if !place.is_on_earlier_page && !self.page.excludes(&place.key) {
                self.consider(slot, key, row, value, Some(place))?;
            }
            Ok(self.end_at_horizon(floor.as_deref(), began))
        })?;
        Ok(tied)
    }

    /// Ends the page at `floor` if the range has used up its cost, and the page has made progress.
    fn end_at_horizon(&mut self, floor: Option<&[u8]>, began: u64) -> ControlFlow<()> {
        let tolerance = if self.page.has_horizon() { HORIZON_TOLERANCE } else { 1 };
        let cost_max = self.range_cost_max.saturating_mul(tolerance);
        let is_spent = cost_max > 0 && self.cost_without_joins() - began >= cost_max;
        match floor {
            Some(floor) if is_spent && *floor > *self.query.after => {
                self.page.set_horizon(floor.to_vec());
                ControlFlow::Break(())
            }
            Some(_) | None => ControlFlow::Continue(()),
        }
    }

    fn cost_without_joins(&self) -> u64 {
        self.meter.cost - self.join_cost
    }

    /// Takes the run of a row as a candidate. `key` is the encoded `row`, and `place` is set for a list.
    fn consider(
        &mut self,
        slot: Slot,
        key: &[u8],
        row: Key<'_>,
        value: &[u8],
        place: Option<Place>,
    ) -> Result<(), SearchError> {
        match &row {
            Key::Task { run, .. } if self.is_new(run)? => return self.add_by_record(slot, run),
            Key::Visibility { run, .. } if self.is_new(run)? => {
                self.meter.spend_record()?;
                if let Some(run) = self.decode_match(slot, value)? {
                    self.add_record(slot, &run);
                }
                return Ok(());
            }
            _ => {}
        }
        let Some(candidate) = Candidate::of(row) else {
            return Ok(());
        };
        let is_marked = self.skips_marked && !value.is_empty();
        if is_marked || self.filter_by_index.decide_by_row(&candidate, self.meter)? == Some(false) {
            return Ok(());
        }
        if !self.is_new(&candidate.position.2)? {
            return Ok(());
        }

        let (sort_key, is_whole_sort_key) = place.map_or((Vec::new(), false), |place| (place.key, place.is_exact));
        self.chunk_bytes += key.len() + sort_key.len();
        self.chunk.push(Waiter {
            row: key.into(),
            sort_key,
            is_whole_sort_key,
        });
        if self.chunk.len() < self.chunk_rows && self.chunk_bytes < CHUNK_BYTES_MAX {
            return Ok(());
        }

        // Scanning as many candidates as the joins have cost keeps their fixed cost from dominating.
        let before = self.join_cost;
        self.decide_chunk(slot)?;
        let join_rows = usize::try_from(self.join_cost - before).unwrap_or(usize::MAX);
        self.chunk_rows = join_rows.max(2 * self.chunk_rows).min(CHUNK_ROWS_MAX);
        Ok(())
    }

    /// Returns whether the run has not been a candidate yet, and notes that it has now.
    fn is_new(&mut self, run: &Id<'_>) -> Result<bool, SearchError> {
        let Some(seen) = &mut self.seen else {
            return Ok(true);
        };
        let is_new = seen.insert(run.clone().into_owned());
        if let Some(charge) = &mut self.seen_charge
            && seen.len().is_multiple_of(SEEN_RUNS_PER_CHARGE)
        {
            charge.try_resize(seen.len() * SEEN_RUN_BYTES, Priority::Normal)?;
        }
        Ok(is_new)
    }

    /// Adds the matches among the chunk's candidates to the page or the counts, and empties the chunk.
    fn decide_chunk(&mut self, slot: Slot) -> Result<(), SearchError> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::take(&mut self.chunk);
        self.chunk_bytes = 0;
        let mut parsed: Vec<(Candidate<'_>, &Waiter)> = chunk
            .iter()
            .filter_map(|waiter| Some((Candidate::of(Key::parse(&waiter.row).ok()?.1)?, waiter)))
            .collect();
        parsed.sort_by(|(one, _), (other, _)| one.position.cmp(&other.position));
        let candidates: Vec<_> = parsed.iter().map(|(candidate, _)| candidate).collect();

        let cursor = match &mut self.join_cursor {
            Some(cursor) => cursor,
            none => none.insert(self.store.cursor(&keys::slot_range(0, keys::SLOTS))?),
        };
        let before_joins = self.meter.cost;
        let mut joiner = Joiner {
            cursor: &mut **cursor,
            meter: self.meter,
            slot,
            namespace_id: &self.query.namespace_id,
            free_rows: if self.query.count_only {
                FREE_ROWS_OF_COUNT
            } else {
                FREE_ROWS_OF_LIST
            },
        };
        let joins_cost_max = match self.range_cost_max {
            0 => u64::MAX,
            limit => limit.saturating_mul(HORIZON_TOLERANCE),
        };
        let outcomes = self.filter_by_index.decide(&candidates, &mut joiner, joins_cost_max)?;
        self.join_cost += joiner.meter.cost - before_joins;

        if self.query.count_only {
            let with = |wanted: Option<bool>| -> Vec<&Candidate<'_>> {
                let decided = candidates.iter().zip(&outcomes);
                decided
                    .filter(|(_, outcome)| **outcome == wanted)
                    .map(|(candidate, _)| *candidate)
                    .collect()
            };
            let matches = with(Some(true));
            let mut need_records = with(None);
            if !self.grouping.count(&matches, &mut joiner, &mut self.counts)? {
                need_records.extend(matches);
            }
            return need_records
                .into_iter()
                .try_for_each(|candidate| self.add_by_record(slot, &candidate.position.2));
        }

        // In this order, the page fills up before the records of later candidates are read.
        let mut remaining: Vec<_> = parsed.iter().zip(outcomes).collect();
        remaining.retain(|(_, outcome)| *outcome != Some(false));
        remaining.sort_by(|((_, one), _), ((_, other), _)| one.sort_key.cmp(&other.sort_key));
        let began = self.cost_without_joins();
        for ((candidate, waiter), outcome) in remaining {
            let run = &candidate.position.2;
            if self.page.excludes(&waiter.sort_key) {
                break;
            }
            if outcome.is_some() && waiter.is_whole_sort_key {
                self.keep(slot, waiter.sort_key.clone(), run);
            } else if outcome.is_some() && self.meter.is_trial() {
                // Every shard runs trials, and they do not need the exact order.
                self.meter.spend(RECORD_COST)?;
                self.keep(slot, waiter.sort_key.clone(), run);
            } else {
                self.add_by_record(slot, run)?;
            }
            // Candidates with the same key may follow, so the next iteration decides whether to stop.
            _ = self.end_at_horizon(Some(&waiter.sort_key), began);
        }
        Ok(())
    }

    /// Reads the record of a run, and counts or lists the run if it matches.
    fn add_by_record(&mut self, slot: Slot, run: &Id<'_>) -> Result<(), SearchError> {
        if let Some((run, _)) = self.read_match(slot, run)? {
            self.add_record(slot, &run);
        }
        Ok(())
    }

    fn decode_match(&mut self, slot: Slot, record: &[u8]) -> Result<Option<Visibility>, SearchError> {
        let decoded =
            Visibility::decode(record).map_err(|error| crate::loader::report_undecodable("visibility", &error));
        let Ok(run) = decoded else { return Ok(None) };
        let waits = self.waiting.of_run(&run, self.store, slot, self.meter)?;
        Ok(self.filter.matches_waiting(&run, &waits).then_some(run))
    }

    fn add_record(&mut self, slot: Slot, run: &Visibility) {
        if self.query.count_only {
            self.counts.add_record(self.filter, run, 1);
            return;
        }
        let id = Id::new(&run.run_id);
        let (close, start) = order_of(run);
        let mut sort_key = self.filter.sort_values(run);
        append_default_key(close, start, &id, &mut sort_key);
        self.keep(slot, sort_key, &id);
    }

    /// Puts a match on the page, unless it belongs on another page.
    fn keep(&mut self, slot: Slot, sort_key: Vec<u8>, run: &Id<'_>) {
        // If the last run of the previous page has closed since, it now sorts after its old key. Recognize it by the
        // end of the key, which is its id, so that it is not returned twice.
        let mut id = Vec::new();
        keys::Part::write(run, &mut id);
        let after = &self.query.after;
        if after.ends_with(&id) || *sort_key <= **after || self.page.excludes(&sort_key) {
            return;
        }
        let row = list_page::Row {
            sort_key: sort_key.into(),
            slot: slot.into(),
            run_id: run.to_string(),
            visibility: None,
        };
        self.page.keep(row, 0);
    }
}
