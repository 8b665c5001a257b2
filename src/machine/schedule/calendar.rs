//! Matches civil times (local dates and wall-clock times) against one calendar of a schedule spec, independently of the
//! time zone. `spec.rs` calls it, and converts between civil times and instants.
//!
//! A *probe* is the unit in which a search counts its work.

use bristlecone_proto::temporal::api::schedule::v1::{Range, StructuredCalendarSpec};
use jiff::civil::{Date, DateTime};

/// The years that calendars support. Later years never match.
pub(super) const YEARS: core::ops::RangeInclusive<i32> = 2000..=2100;

/// The number of days in each month of a leap year.
const MONTHS: [u32; 12] = [31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];

/// A compiled calendar. Each field is a bit set of the values that match.
#[derive(Debug, Clone)]
pub(super) struct Calendar {
    pub times: Times,
    day: u64,
    month: u64,
    weekday: u64,
    /// Bit 0 is the first year of [`YEARS`]. `None` matches every year.
    years: Option<u128>,
}

/// A set of times of day: every combination of the hours, minutes and seconds in these bit sets.
#[derive(Debug, Clone, Copy)]
pub(super) struct Times {
    pub hour: u64,
    pub minute: u64,
    pub second: u64,
}

/// The result of a bounded scan of one calendar.
#[derive(Debug, Clone, Copy)]
pub(super) enum Scan {
    Match(DateTime),
    /// The scan exhausted its budget. Nothing before this time matches.
    NotBefore(DateTime),
}

impl Calendar {
    pub fn new(spec: &StructuredCalendarSpec) -> Self {
        Self {
            times: Times {
                hour: bits(&spec.hour, 23),
                minute: bits(&spec.minute, 59),
                second: bits(&spec.second, 59),
            },
            day: bits(&spec.day_of_month, 31),
            month: bits(&spec.month, 12),
            weekday: bits(&spec.day_of_week, 6),
            years: (!spec.year.is_empty()).then(|| years(&spec.year)),
        }
    }

    /// Returns `false` if the calendar can never match, because a field is empty or none of its dates exists.
    pub fn can_match(&self) -> bool {
        // The mask has the bits up to the month's last day.
        let days = |(month, days): (i8, u32)| has(self.month, month) && self.day & ((2 << days) - 1) != 0;
        let has_valid_date = (1..).zip(MONTHS).any(days);
        has_valid_date && ![self.times.hour, self.times.minute, self.times.second, self.weekday].contains(&0)
    }

    pub fn matches(&self, at: DateTime) -> bool {
        self.has_date(at.date()) && self.times.has(at)
    }

    pub fn has_date(&self, date: Date) -> bool {
        self.has_year(date.year()) && has(self.month, date.month()) && self.has_day(date)
    }

    /// Returns whether all of the calendar's years are before `year`.
    pub fn ends_before(&self, year: i16) -> bool {
        self.years.is_some() && self.year_after(year.saturating_sub(1)).is_none()
    }

    /// Scans `from..end` for the first match, and returns `None` if there is none. Each skipped day, month or year
    /// costs one probe. The scan advances at least once, even with no budget.
    pub fn next(&self, from: DateTime, end: DateTime, probes: &mut usize) -> Option<Scan> {
        let mut at = from;
        while at < end {
            if *probes == 0 && at > from {
                return Some(Scan::NotBefore(at));
            }
            *probes = probes.saturating_sub(1);
            let date = at.date();
            let later = if !self.has_year(date.year()) {
                Date::new(self.year_after(date.year())?, 1, 1).ok()?
            } else if !has(self.month, date.month()) {
                date.last_of_month().tomorrow().ok()?
            } else if !self.has_day(date) {
                date.tomorrow().ok()?
            } else if let Some(found) = self.times.from(at) {
                return (found < end).then_some(Scan::Match(found));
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
        since
            .and_then(|since| years.checked_shr(since))
            .is_some_and(|years| years & 1 == 1)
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

    /// Returns the first matching time at or after `at` on the same day.
    fn from(&self, at: DateTime) -> Option<DateTime> {
        let hour = at.hour();
        let minute = at.minute();
        let second = at.second();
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
        Some(on(
            lowest(self.hour, hour + 1)?,
            lowest(self.minute, 0)?,
            lowest(self.second, 0)?,
        ))
    }
}

pub(super) fn has(bits: u64, value: i8) -> bool {
    u32::try_from(value).is_ok_and(|value| bits >> value & 1 == 1)
}

/// Returns the lowest value in `bits` that is at least `from`.
fn lowest(bits: u64, from: i8) -> Option<i8> {
    let rest = bits >> u32::try_from(from).ok()?;
    if rest == 0 {
        return None;
    }
    Some(from + i8::try_from(rest.trailing_zeros()).ok()?)
}

fn bits(ranges: &[Range], max: i32) -> u64 {
    ranges
        .iter()
        .flat_map(|range| values(range, 0, max))
        .fold(0, |bits, value| bits | 1 << value)
}

fn years(ranges: &[Range]) -> u128 {
    let values = ranges
        .iter()
        .flat_map(|range| values(range, *YEARS.start(), *YEARS.end()));
    values.fold(0, |bits, year| {
        bits | u32::try_from(year - YEARS.start()).map_or(0, |known| 1 << known)
    })
}

/// Returns the values of `range` that lie in `min..=max`. Exclusion calendars are not validated, so their ranges may
/// exceed those bounds.
fn values(range: &Range, min: i32, max: i32) -> impl Iterator<Item = i32> + use<> {
    let end = range.end.max(range.start).min(max);
    let start = range.start.max(0);
    let step = range.step.max(1);
    // Jump to the first value that is at least `min`, because a range of years may start at 0.
    let first = if start < min {
        min.saturating_add((start - min).rem_euclid(step))
    } else {
        start
    };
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
