//! Chooses the index ranges that a search scans for candidates, by measuring the alternatives on a few slots.
//!
//! A *cover* is a set of ranges that contains every match. An AND is covered by any of its operands' covers, and an OR
//! by the union of theirs.
//!
//! # Contract
//! Runs are assigned to slots by hash, so a few slots are a fair sample. The *size* of each test is the cost of scanning
//! its ranges there, and the sizes determine the smallest cover. A count uses that cover. A list can stop early if its
//! ranges are sorted in the requested order, so it also tries the sorted covers on the sample, with a smaller page.
//!
//! All of this is limited by a budget, which grows until some cover fits into it. So choosing costs a bounded multiple
//! of what the best cover costs on the sample.

use std::ops::{ControlFlow, Range};

use bristlecone_query::{Access, Term};
use bristlecone_storage::state::keys::Slot;
use bristlecone_storage::state::{Cursor, Direction};

use super::executor::Executor;
use super::lookup::Lookup;
use super::meter::{Meter, RECORD_COST, SEEK_COST};
use super::page::Page;
use super::ranges::{Ranges, Strategy};
use super::{SearchError, visit};

/// One slot of this many is sampled, but at least one and at most [`SAMPLED_SLOTS_MAX`].
const SLOTS_PER_SAMPLE: usize = 32;
const SAMPLED_SLOTS_MAX: usize = 4;
/// The budgets for each sampled slot, in index rows.
const BUDGETS: [u64; 5] = [256, 1_024, 4_096, 16_384, 65_536];
/// The budget grows no further once choosing has cost this much, which takes a filter with many large tests.
const CHOOSING_COST_MAX: u64 = 500_000;
/// A trial lists this many times the sample's share of the page, because the first slots of a search fill the page with
/// rows that later slots displace.
const TRIAL_PAGE_FACTOR: usize = 4;
/// With a smaller page, a sorted cover could win by a few lucky matches, and then scan everything for the others.
const TRIAL_ROWS_MIN: usize = 8;
/// The size of a test that has exceeded the budget.
const LARGE: u64 = u64::MAX;

/// Ranges that together contain every match.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Cover {
    pub accesses: Vec<Access>,
    pub strategy: Strategy,
}

/// A cover that is ready to be scanned in many slots.
#[derive(Debug)]
pub(super) struct Prepared {
    pub cover: Cover,
    pub lookup: Lookup,
}

impl Executor<'_, '_> {
    /// Returns the cheapest cover, and puts the most selective operands of each AND first.
    pub(super) fn choose(&mut self, slots: &Range<Slot>, cursor: &mut dyn Cursor) -> Result<Prepared, SearchError> {
        let count = (slots.len() / SLOTS_PER_SAMPLE).clamp(1, SAMPLED_SLOTS_MAX);
        let step = (slots.len() / count).max(1);
        let sample: Vec<Slot> = slots.clone().step_by(step).take(count).collect();

        let cover = if self.query.count_only {
            self.choose_for_count(&sample, cursor)?
        } else {
            let page_size = self.query.page_size as usize;
            let share = (TRIAL_PAGE_FACTOR * page_size * count).div_ceil(slots.len().max(1));
            let page_rows = share.min(page_size).max(TRIAL_ROWS_MIN);
            self.choose_for_list(&sample, page_rows, cursor)?
        };
        Ok(self.prepare(cover.unwrap_or_else(Cover::of_all_runs)))
    }

    pub(super) fn prepare(&mut self, cover: Cover) -> Prepared {
        self.ranges.strategy = cover.strategy;
        let lookup = Lookup::new(&self.ranges, &self.query.namespace_id, &cover.accesses);
        Prepared { cover, lookup }
    }

    /// Returns the smallest cover, or `None` if the filter has no cover.
    fn choose_for_count(&mut self, sample: &[Slot], cursor: &mut dyn Cursor) -> Result<Option<Cover>, SearchError> {
        let began = self.meter.cost;
        let mut sizes = vec![LARGE; self.filter_by_index.tests.accesses().len()];
        for budget in BUDGETS.map(|budget| budget * sample.len() as u64) {
            let knows_smallest = self.measure(&mut sizes, sample, budget, cursor)?;
            if knows_smallest || self.meter.cost - began > CHOOSING_COST_MAX {
                break;
            }
        }
        Ok(self.smallest_cover(&sizes, &|_| true))
    }

    /// Returns the cover that lists a page of `page_rows` from the sample at the lowest cost, or `None` if the filter
    /// has no cover.
    fn choose_for_list(
        &mut self,
        sample: &[Slot],
        page_rows: usize,
        cursor: &mut dyn Cursor,
    ) -> Result<Option<Cover>, SearchError> {
        let began = self.meter.cost;
        let mut sizes = vec![LARGE; self.filter_by_index.tests.accesses().len()];
        let by_duration = self.covers_by_duration();
        let mut covers = Vec::new();
        let mut knows_smallest = false;
        for budget in BUDGETS.map(|budget| budget * sample.len() as u64) {
            if !knows_smallest {
                knows_smallest = self.measure(&mut sizes, sample, budget, cursor)?;
                covers = self.covers_for_list(&sizes);
            }
            if knows_smallest && covers.len() == 1 && by_duration.is_empty() {
                break;
            }

            let mut cheapest = self.try_covers(&covers, sample, page_rows, budget, cursor)?;
            // These are variants of one plan, so they share one budget. Otherwise their trials could cost more than the
            // search.
            let shared = cheapest.map_or(budget, |(_, cost)| cost) / by_duration.len().max(1) as u64;
            cheapest = self
                .try_covers(&by_duration, sample, page_rows, shared, cursor)?
                .or(cheapest);
            if let Some((cover, _)) = cheapest {
                return Ok(Some(cover.clone()));
            }
            if self.meter.cost - began > CHOOSING_COST_MAX {
                break;
            }
        }
        // The first cover is sorted, if any is. It can stop early, and so can at least return a short page.
        Ok(covers.into_iter().next())
    }

    /// Returns the covers that are worth trying for a list, the sorted ones first. `sizes` has the size of each test.
    pub(super) fn covers_for_list(&mut self, sizes: &[u64]) -> Vec<Cover> {
        self.ranges.strategy = Strategy::EachValue;
        let in_order = self.filter.accesses_in_order(self.query.index_version);
        let smallest = self.smallest_cover(sizes, &|_| true);
        let alternatives = [
            self.smallest_cover(sizes, &|ranges| self.ranges.are_sorted(ranges)),
            in_order.map(|accesses| Cover {
                accesses,
                strategy: Strategy::InOrder,
            }),
            smallest.clone(),
        ];

        let mut covers = Vec::new();
        for cover in alternatives.into_iter().flatten() {
            if !covers.contains(&cover) {
                covers.push(cover);
            }
        }
        if self.ranges.is_sorted_by_time()
            && let Some(Cover { accesses, .. }) = smallest
        {
            covers.push(Cover {
                accesses,
                strategy: Strategy::WholeValues,
            });
        }
        covers
    }

    /// Returns the covers that let a list of old runs skip the newer ones.
    pub(super) fn covers_by_duration(&self) -> Vec<Cover> {
        let accesses = self.filter.accesses_by_duration();
        accesses.into_iter().map(Cover::unordered).collect()
    }

    /// Returns the smallest cover that consists of tests whose ranges are usable, or `None` if there is none.
    pub(super) fn smallest_cover(&self, sizes: &[u64], is_usable: &dyn Fn(&[Access]) -> bool) -> Option<Cover> {
        let accesses = self.filter_by_index.tests.accesses();
        let size_of = |test: usize| {
            let ranges = (*accesses.get(test)?)?;
            is_usable(ranges).then_some(*sizes.get(test)?)
        };
        let (_, tests) = smallest(&self.filter_by_index.root, &size_of)?;
        let ranges = tests.into_iter().filter_map(|test| *accesses.get(test)?).flatten();
        Some(Cover::unordered(ranges.cloned().collect()))
    }

    /// Measures the tests that are still [`LARGE`], each up to `budget`, and sorts the operands by the new sizes.
    /// Returns whether some cover fits into the budget, in which case the smallest one is known.
    fn measure(
        &mut self,
        sizes: &mut [u64],
        sample: &[Slot],
        budget: u64,
        cursor: &mut dyn Cursor,
    ) -> Result<bool, SearchError> {
        // The seeks of separate ranges would make a rare value look larger than a range of many values.
        self.ranges.strategy = Strategy::WholeValues;
        let needs_records = self.filter_by_index.tests.need_records();
        for (size, accesses) in sizes.iter_mut().zip(self.filter_by_index.tests.accesses()) {
            let (LARGE, Some(accesses)) = (*size, accesses) else {
                continue;
            };
            let lookup = Lookup::new(&self.ranges, &self.query.namespace_id, accesses);
            let began = self.meter.cost;
            self.meter.budget_end = began + budget;
            let scanned = sample.iter().try_for_each(|slot| {
                scan_keys(
                    *slot,
                    accesses,
                    &lookup,
                    &self.ranges,
                    needs_records,
                    cursor,
                    self.meter,
                )
            });
            if self.meter.end_trial(scanned)? {
                *size = self.meter.cost - began;
            }
        }

        sort_operands(&mut self.filter_by_index.root, sizes);
        Ok(cover_size(&self.filter_by_index.root, sizes) <= budget)
    }

    /// Returns the cover that lists a page of `page_rows` from the sample at the lowest cost, and that cost. Returns
    /// `None` if all exceed `budget`.
    fn try_covers<'c>(
        &mut self,
        covers: &'c [Cover],
        sample: &[Slot],
        page_rows: usize,
        budget: u64,
        cursor: &mut dyn Cursor,
    ) -> Result<Option<(&'c Cover, u64)>, SearchError> {
        // Abandon a cover as soon as it costs as much as the best one so far.
        let mut lowest = budget;
        let mut cheapest = None;
        for cover in covers {
            let prepared = self.prepare(cover.clone());
            let began = self.meter.cost;
            self.meter.budget_end = began + lowest;
            self.begin_page(Page::new(page_rows), 0);
            let listed = sample
                .iter()
                .try_for_each(|slot| self.search_slot(*slot, &prepared, cursor));
            if self.meter.end_trial(listed)? {
                lowest = self.meter.cost - began;
                cheapest = Some((cover, lowest));
            }
        }
        Ok(cheapest)
    }
}

impl Cover {
    fn unordered(accesses: Vec<Access>) -> Self {
        Self {
            accesses,
            strategy: Strategy::EachValue,
        }
    }

    fn of_all_runs() -> Self {
        Self::unordered(Access::ALL.into())
    }
}

/// Returns the size and the tests of the smallest cover of `term`, or `None` if it has none. `size_of` returns `None`
/// for a test whose ranges must not be used. Of covers with equal sizes, the first is returned.
fn smallest(term: &Term, size_of: &dyn Fn(usize) -> Option<u64>) -> Option<(u64, Vec<usize>)> {
    match term {
        Term::And(all) => all
            .iter()
            .filter_map(|operand| smallest(operand, size_of))
            .min_by_key(|(size, _)| *size),
        Term::Or(any) => {
            let mut total = 0_u64;
            let mut all_tests = Vec::new();
            for operand in any {
                let (size, tests) = smallest(operand, size_of)?;
                total = total.saturating_add(size);
                all_tests.extend(tests);
            }
            Some((total, all_tests))
        }
        Term::Not(_) => None,
        Term::Test(test) => Some((size_of(*test)?, vec![*test])),
    }
}

fn cover_size(term: &Term, sizes: &[u64]) -> u64 {
    let cover = smallest(term, &|test| sizes.get(test).copied());
    cover.map_or(LARGE, |(size, _)| size)
}

/// Sorts the operands of each AND by the sizes of their covers, so that the first joins reject the most candidates.
fn sort_operands(term: &mut Term, sizes: &[u64]) {
    match term {
        Term::And(all) => {
            for operand in all.iter_mut() {
                sort_operands(operand, sizes);
            }
            all.sort_by_cached_key(|operand| cover_size(operand, sizes));
        }
        Term::Or(any) => any.iter_mut().for_each(|operand| sort_operands(operand, sizes)),
        Term::Not(inner) => sort_operands(inner, sizes),
        Term::Test(_) => {}
    }
}

/// Visits the rows of `accesses` in a slot, only to charge them to `meter`. If the filter `needs_records`, each
/// row is charged as its run's record.
fn scan_keys(
    slot: Slot,
    accesses: &[Access],
    lookup: &Lookup,
    ranges: &Ranges<'_>,
    needs_records: bool,
    cursor: &mut dyn Cursor,
    meter: &mut Meter<'_>,
) -> Result<(), SearchError> {
    let accesses = lookup.in_slot(accesses, slot, cursor, meter)?;
    for access in accesses.iter() {
        let has_records = matches!(access, Access::Run(_) | Access::Runs(_));
        let row_cost = if needs_records || has_records { RECORD_COST } else { 1 };
        for rows in ranges.of(slot, access) {
            meter.spend(SEEK_COST)?;
            visit(cursor, &rows.range, Direction::Forward, &mut |_, _| {
                meter.spend(row_cost).map(ControlFlow::Continue)
            })?;
        }
    }
    Ok(())
}
