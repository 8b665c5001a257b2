//! Narrows a search of the archive. It derives from the query which close times and workflow ids a matching run can
//! have, so that the search can skip all other objects.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bristlecone_proto::time::UnixNanos;
use bristlecone_query::{Check, Condition, Order, Value};

/// Inclusive bounds on a time, in nanoseconds. A query can name times that do not fit in 64 bits.
type Bounds = (i128, i128);
const UNBOUNDED: Bounds = (i128::MIN, i128::MAX);

/// Returns a range that contains the close time of every match. It may be empty.
pub(super) fn close_times(condition: Option<&Condition>) -> RangeInclusive<UnixNanos> {
    /// The latest close time that is searched. It is far enough below `i64::MAX` that adding a minute, an hour or a day
    /// cannot overflow.
    const TIME_MAX: i128 = 9_000_000_000_000_000_000;
    let (oldest, newest) = condition.map_or(UNBOUNDED, bounds);
    oldest.clamp(0, TIME_MAX + 1) as i64..=newest.clamp(-1, TIME_MAX) as i64
}

/// Returns a set that contains the workflow id of every match, or `None` if a match can have any id.
pub(super) fn workflow_ids(condition: &Condition) -> Option<BTreeSet<&str>> {
    match condition {
        Condition::And(all) => all.iter().filter_map(workflow_ids).min_by_key(BTreeSet::len),
        Condition::Or(any) => {
            let sets: Option<Vec<_>> = any.iter().map(workflow_ids).collect();
            Some(sets?.into_iter().flatten().collect())
        }
        Condition::Test(attribute, Check::Equal(value)) if attribute.name == "WorkflowId" => {
            Some([text(value)?].into())
        }
        Condition::Test(attribute, Check::In(values)) if attribute.name == "WorkflowId" => {
            values.iter().map(text).collect()
        }
        Condition::Not(_) | Condition::Test(..) => None,
    }
}

fn bounds(condition: &Condition) -> Bounds {
    match condition {
        Condition::And(all) => all
            .iter()
            .map(bounds)
            .fold(UNBOUNDED, |a, b| (a.0.max(b.0), a.1.min(b.1))),
        Condition::Or(any) => any
            .iter()
            .map(bounds)
            .reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
            .unwrap_or(UNBOUNDED),
        Condition::Test(attribute, check) => match (attribute.name.as_str(), bounds_of_check(check)) {
            ("CloseTime", Some(close)) => close,
            // A run closes after it starts, but it may close any time later. So a start time gives only a lower bound.
            ("StartTime", Some((oldest, _))) => (oldest, i128::MAX),
            _ => UNBOUNDED,
        },
        Condition::Not(_) => UNBOUNDED,
    }
}

fn bounds_of_check(check: &Check) -> Option<Bounds> {
    Some(match check {
        Check::Equal(at) => (time(at)?, time(at)?),
        Check::Order(Order::Less | Order::LessEqual, bound) => (i128::MIN, time(bound)?),
        Check::Order(Order::Greater | Order::GreaterEqual, bound) => (time(bound)?, i128::MAX),
        Check::Between(from, to) => (time(from)?, time(to)?),
        Check::In(sorted) => (time(sorted.first()?)?, time(sorted.last()?)?),
        Check::Matches(_) | Check::StartsWith(_) | Check::Present => return None,
    })
}

fn time(value: &Value) -> Option<i128> {
    if let Value::Time(nanos) = value {
        Some(*nanos)
    } else {
        None
    }
}

fn text(value: &Value) -> Option<&str> {
    if let Value::Text(text) = value {
        Some(text)
    } else {
        None
    }
}
