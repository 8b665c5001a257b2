//! Maps the entry indexes of one group to their locations on disk, using eight bytes per entry.
//!
//! A *segment* is a part of the log that fills one file. GC *relocates* entries: it copies them from the oldest segment
//! to the newest. *Replay* rebuilds the index when the log is opened.
//!
//! # Contract
//! In this module, a *run* is a sequence of consecutive entries in the same segment. Runs are sorted by index and do
//! not overlap. Gaps exist only during replay, because a relocated entry appears in the log after its successors.

use std::collections::VecDeque;
use std::ops::Range;

use super::group::{Location, Span};

#[derive(Debug, Default)]
pub(super) struct Index {
    runs: VecDeque<Run>,
}

#[derive(Debug)]
struct Run {
    first: u64,
    segment: u64,
    spans: VecDeque<Span>,
    /// The total length of `spans`.
    bytes: u64,
}

impl Run {
    fn end(&self) -> u64 {
        self.first + self.spans.len() as u64
    }

    fn push_back(&mut self, span: Span) {
        self.spans.push_back(span);
        self.bytes += u64::from(span.len);
    }

    fn pop_back(&mut self) -> Option<Span> {
        self.spans.pop_back().inspect(|span| self.bytes -= u64::from(span.len))
    }

    fn pop_front(&mut self) -> Option<Span> {
        let span = self.spans.pop_front()?;
        self.first += 1;
        self.bytes -= u64::from(span.len);
        Some(span)
    }

    fn get(&self, index: u64) -> Option<Location> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.spans.get(at).map(|span| Location {
            segment: self.segment,
            span: *span,
        })
    }
}

impl Index {
    /// Returns the range from the first to the last index, or `None` if there are no entries.
    pub(super) fn bounds(&self) -> Option<Range<u64>> {
        Some(self.runs.front()?.first..self.runs.back()?.end())
    }

    /// Returns the first missing index within [`Index::bounds`].
    pub(super) fn gap(&self) -> Option<u64> {
        let pairs = self.runs.iter().zip(self.runs.iter().skip(1));
        pairs
            .filter(|(run, next)| run.end() != next.first)
            .map(|(run, _)| run.end())
            .next()
    }

    pub(super) fn get(&self, index: u64) -> Option<Location> {
        self.runs.get(self.at_or_before(index)?)?.get(index)
    }

    /// Returns the total length of the entries after `index`. It visits the entries of at most one run.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        let of_run = |run: &Run| match index.checked_sub(run.first).and_then(|last| usize::try_from(last).ok()) {
            Some(last) => total_len(run.spans.range(last + 1..)),
            None => run.bytes,
        };
        self.runs
            .iter()
            .rev()
            .take_while(|run| run.end() > index)
            .map(of_run)
            .sum()
    }

    /// Appends an entry after all others.
    pub(super) fn push(&mut self, index: u64, location: Location) {
        match self.runs.back_mut() {
            Some(run) if run.segment == location.segment && run.end() == index => run.push_back(location.span),
            _ => self.runs.push_back(Run::one(index, location)),
        }
    }

    /// Relocates an entry or fills a gap. Returns the previous location, if any.
    pub(super) fn set(&mut self, index: u64, location: Location) -> Option<Location> {
        let Some(at) = self.at_or_before(index) else {
            self.runs.push_front(Run::one(index, location));
            return None;
        };

        let run = self.runs.get_mut(at).expect("at_or_before returns a valid position");
        let old = run.get(index);
        let mut next = at + 1;
        if old.is_some() {
            let inside = usize::try_from(index - run.first).expect("the offset is less than the run's length");
            if inside == 0 {
                // Segment GC relocates entries in order, so this case is common and avoids copying the run.
                run.pop_front();
                if run.spans.is_empty() {
                    self.runs.remove(at);
                }
                next = at;
            } else {
                let segment = run.segment;
                let later = run.spans.split_off(inside + 1);
                let bytes = total_len(later.iter());
                run.bytes -= bytes;
                run.pop_back();
                if !later.is_empty() {
                    self.runs.insert(
                        next,
                        Run {
                            first: index + 1,
                            segment,
                            spans: later,
                            bytes,
                        },
                    );
                }
            }
        }

        match next.checked_sub(1).and_then(|before| self.runs.get_mut(before)) {
            Some(run) if run.segment == location.segment && run.end() == index => run.push_back(location.span),
            _ => self.runs.insert(next, Run::one(index, location)),
        }
        old
    }

    /// Removes all entries up to and including `up_to`.
    pub(super) fn remove_up_to(&mut self, up_to: u64, on_removed: &mut dyn FnMut(Location)) {
        while let Some(run) = self.runs.front_mut().filter(|run| run.first <= up_to) {
            let segment = run.segment;
            while run.first <= up_to {
                let Some(span) = run.pop_front() else { break };
                on_removed(Location { segment, span });
            }
            if !run.spans.is_empty() {
                run.spans.shrink_to(run.spans.len() * 2);
                break;
            }
            self.runs.pop_front();
        }
    }

    /// Removes all entries at or after `from`.
    pub(super) fn remove_from(&mut self, from: u64, on_removed: &mut dyn FnMut(Location)) {
        while let Some(run) = self.runs.back_mut().filter(|run| run.end() > from) {
            let segment = run.segment;
            while run.end() > from {
                let Some(span) = run.pop_back() else { break };
                on_removed(Location { segment, span });
            }
            if !run.spans.is_empty() {
                break;
            }
            self.runs.pop_back();
        }
    }

    /// Returns all indexes with their locations, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, Location)> {
        self.runs.iter().flat_map(|run| {
            let locations = run.spans.iter().map(|span| Location {
                segment: run.segment,
                span: *span,
            });
            (run.first..).zip(locations)
        })
    }

    /// Returns the entries that are stored in `segment`, in order.
    pub(super) fn in_segment(&self, segment: u64) -> impl Iterator<Item = (u64, Location)> {
        self.runs
            .iter()
            .filter(move |run| run.segment == segment)
            .flat_map(|run| {
                let locations = run.spans.iter().map(|span| Location {
                    segment: run.segment,
                    span: *span,
                });
                (run.first..).zip(locations)
            })
    }

    fn at_or_before(&self, index: u64) -> Option<usize> {
        self.runs.partition_point(|run| run.first <= index).checked_sub(1)
    }
}

impl Run {
    fn one(index: u64, location: Location) -> Self {
        Self {
            first: index,
            segment: location.segment,
            spans: VecDeque::from([location.span]),
            bytes: location.span.len.into(),
        }
    }
}

fn total_len<'a>(spans: impl Iterator<Item = &'a Span>) -> u64 {
    spans.map(|span| u64::from(span.len)).sum()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn location(segment: u64, at: u32) -> Location {
        Location {
            segment,
            span: Span { at, len: 1 },
        }
    }

    /// Compares random appends, relocations and removals with a `BTreeMap`.
    #[test]
    fn behaves_like_an_ordered_map() {
        let mut seed = 1u64;
        let mut random = move |end: u64| {
            seed = seed
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % end
        };
        let mut index = Index::default();
        let mut model = BTreeMap::new();
        for step in 0..20_000u32 {
            // Each step compares all entries, so start again before there are many.
            if step.is_multiple_of(1_000) {
                index = Index::default();
                model = BTreeMap::new();
            }
            let bounds = index.bounds();
            assert_eq!(
                bounds.clone().map(|bounds| bounds.end),
                model.keys().next_back().map(|last: &u64| last + 1)
            );
            let end = bounds.clone().map_or(10, |bounds| bounds.end);
            let start = bounds.map_or(10, |bounds| bounds.start);
            match random(12) {
                0 => {
                    let mut on_removed = Vec::new();
                    let up_to = start + random(4);
                    index.remove_up_to(up_to, &mut |location| on_removed.push(location));
                    assert_eq!(
                        on_removed,
                        model
                            .extract_if(..=up_to, |_, _| true)
                            .map(|(_, location)| location)
                            .collect::<Vec<_>>()
                    );
                }
                1 => {
                    let mut on_removed = Vec::new();
                    let from = end.saturating_sub(random(4));
                    index.remove_from(from, &mut |location| on_removed.push(location));
                    on_removed.reverse();
                    assert_eq!(on_removed, model.split_off(&from).into_values().collect::<Vec<_>>());
                }
                2..=5 if start < end => {
                    let at = start + random(end - start);
                    let to = location(random(4), step);
                    assert_eq!(index.set(at, to), model.insert(at, to));
                }
                _ => {
                    let to = location(random(2), step);
                    index.push(end, to);
                    model.insert(end, to);
                }
            }
            assert_eq!(index.gap(), None);
            assert!(index.iter().eq(model.iter().map(|(at, location)| (*at, *location))));
            let known = model.keys().nth(usize::try_from(random(8)).unwrap());
            assert_eq!(
                known.and_then(|at| index.get(*at)),
                known.and_then(|at| model.get(at)).copied()
            );
            assert_eq!(index.get(end + 9), None);
            let after = end.saturating_sub(random(12));
            assert_eq!(index.bytes_after(after), model.range(after + 1..).count() as u64);
        }
    }

    #[test]
    fn detects_and_fills_gaps() {
        let mut index = Index::default();
        index.push(5, location(2, 0));
        index.set(3, location(3, 0));
        assert_eq!((index.bounds(), index.gap()), (Some(3..6), Some(4)));
        index.set(4, location(3, 1));
        assert_eq!((index.gap(), index.get(4)), (None, Some(location(3, 1))));
        assert_eq!(
            index.in_segment(3).collect::<Vec<_>>(),
            [(3, location(3, 0)), (4, location(3, 1))]
        );
    }
}
