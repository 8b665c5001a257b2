//! A calendar of a schedule's spec: which civil times it names, whatever the time zone.

use bristlecone_proto::temporal::api::schedule::v1::{Range, StructuredCalendarSpec};
use jiff::civil::{Date, DateTime};

/// Years that calendars know; later ones never match.
pub(super) const YEARS: core::ops::RangeInclusive<i32> = 2000..=2100;

/// Days of the months, in leap years.
const MONTHS: [u32; 12] = [31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];

/// A bit for each value that matches.
#[derive(Debug, Clone)]
pub(super) struct Calendar {
    pub times: Times,
    day: u64,
    month: u64,
    weekday: u64,
    /// From the first year that calendars know on; `None`: every year.
    years: Option<u128>,
}

/// Times of a day: all combinations of these.
#[derive(Debug, Clone, Copy)]
pub(super) struct Times {
    pub hour: u64,
    pub minute: u64,
    pub second: u64,
}

/// How far a bounded search in one calendar came.
#[derive(Debug, Clone, Copy)]
pub(super) enum Probe {
    Match(DateTime),
    /// It ran out of looks: nothing before this time matches.
    NotBefore(DateTime),
}

impl Calendar {
    pub fn new(spec: &StructuredCalendarSpec) -> Self {
        Self {
            times: Times { hour: bits(&spec.hour, 23), minute: bits(&spec.minute, 59), second: bits(&spec.second, 59) },
            day: bits(&spec.day_of_month, 31),
            month: bits(&spec.month, 12),
            weekday: bits(&spec.day_of_week, 6),
            years: (!spec.year.is_empty()).then(|| years(&spec.year)),
        }
    }

    /// Whether there is such a day, and a time on it.
    pub fn can_match(&self) -> bool {
        let days = |(month, days): (i8, u32)| has(self.month, month) && self.day & ((2 << days) - 1) != 0;
        let is_there = (1..).zip(MONTHS).any(days);
        is_there && ![self.times.hour, self.times.minute, self.times.second, self.weekday].contains(&0)
    }

    pub fn matches(&self, at: DateTime) -> bool {
        self.has_date(at.date()) && self.times.has(at)
    }

    pub fn has_date(&self, date: Date) -> bool {
        self.has_year(date.year()) && has(self.month, date.month()) && self.has_day(date)
    }

    /// Whether all of its years are before this one.
    pub fn ends_before(&self, year: i16) -> bool {
        self.years.is_some() && self.year_after(year.saturating_sub(1)).is_none()
    }

    /// Looks for the first match from `from` on and before `end`; `None` when there is none. Each day, month or year
    /// that it skips takes one of `looks`, and it skips at least one.
    pub fn next(&self, from: DateTime, end: DateTime, looks: &mut usize) -> Option<Probe> {
        let mut at = from;
        while at < end {
            if *looks == 0 && at > from {
                return Some(Probe::NotBefore(at));
            }
            *looks = looks.saturating_sub(1);
            let date = at.date();
            let later = if !self.has_year(date.year()) {
                Date::new(self.year_after(date.year())?, 1, 1).ok()?
            } else if !has(self.month, date.month()) {
                date.last_of_month().tomorrow().ok()?
            } else if !self.has_day(date) {
                date.tomorrow().ok()?
            } else if let Some(found) = self.times.from(at) {
                return (found < end).then_some(Probe::Match(found));
            } else {
                date.tomorrow().ok()?
            };
            at = later.at(0, 0, 0, 0);
        }
        None
    }

    fn has_day(&self, date: Date) -> bool {
        has(self.day, date.day()) && has(self.weekday, date.weekday().to_sunday_zero_offset())
    }

    fn has_year(&self, year: i16) -> bool {
        let Some(years) = self.years else { return true };
        let since = u32::try_from(i32::from(year) - YEARS.start()).ok();
        since.and_then(|since| years.checked_shr(since)).is_some_and(|years| years & 1 == 1)
    }

    fn year_after(&self, year: i16) -> Option<i16> {
        let skipped = u32::try_from(i32::from(year) + 1 - YEARS.start()).unwrap_or(0);
        let later = self.years?.checked_shr(skipped).filter(|later| *later != 0)?;
        i16::try_from(YEARS.start() + i32::try_from(skipped + later.trailing_zeros()).ok()?).ok()
    }
}

impl Times {
    pub fn has(&self, at: DateTime) -> bool {
        has(self.hour, at.hour()) && has(self.minute, at.minute()) && has(self.second, at.second())
    }

    /// The first of these times from `at` on, on the same day.
    fn from(&self, at: DateTime) -> Option<DateTime> {
        let (hour, minute, second) = (at.hour(), at.minute(), at.second());
        let on = |hour: i8, minute: i8, second: i8| at.date().at(hour, minute, second, 0);
        if has(self.hour, hour) {
            if has(self.minute, minute)
                && let Some(second) = lowest(self.second, second)
            {
                return Some(on(hour, minute, second));
            }
            if let Some(minute) = lowest(self.minute, minute + 1) {
                return Some(on(hour, minute, lowest(self.second, 0)?));
            }
        }
        Some(on(lowest(self.hour, hour + 1)?, lowest(self.minute, 0)?, lowest(self.second, 0)?))
    }
}

pub(super) fn has(bits: u64, value: i8) -> bool {
    u32::try_from(value).is_ok_and(|value| bits >> value & 1 == 1)
}

/// The lowest value from `from` on.
fn lowest(bits: u64, from: i8) -> Option<i8> {
    let rest = bits >> u32::try_from(from).ok()?;
    if rest == 0 {
        return None;
    }
    Some(from + i8::try_from(rest.trailing_zeros()).ok()?)
}

fn bits(ranges: &[Range], max: i32) -> u64 {
    ranges.iter().flat_map(|range| values(range, 0, max)).fold(0, |bits, value| bits | 1 << value)
}

fn years(ranges: &[Range]) -> u128 {
    let values = ranges.iter().flat_map(|range| values(range, *YEARS.start(), *YEARS.end()));
    values.fold(0, |bits, year| bits | u32::try_from(year - YEARS.start()).map_or(0, |known| 1 << known))
}

/// Values of a range within what its field can have: excluded calendars come unchecked.
fn values(range: &Range, min: i32, max: i32) -> impl Iterator<Item = i32> + use<> {
    let end = range.end.max(range.start).min(max);
    let (start, step) = (range.start.max(0), range.step.max(1));
    // Jump to the first value from `min` on: a range of years may start at 0.
    let first = if start < min { min.saturating_add((start - min).rem_euclid(step)) } else { start };
    (first..=end).step_by(usize::try_from(step).unwrap_or(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    #[test]
    fn year_ranges_are_not_counted_up_from_year_zero() {
        let years = |start, end, step| values(&Range { start, end, step }, 2000, 2100).collect::<Vec<_>>();
        assert_eq!(years(0, i32::MAX, 0).len(), 101);
        assert_eq!(years(3, 2020, 7), [2005, 2012, 2019]);
        assert_eq!(years(-5, 2001, 1_000), [2000]);
        assert!(years(1, 3_000, i32::MAX).is_empty());
        assert_eq!(years(2030, 0, 0), [2030]);
    }
}
