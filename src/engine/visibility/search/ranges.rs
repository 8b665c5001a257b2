//! Converts *accesses* into ranges of storage keys, and derives a run's sort position from its index row. A *cover* is
//! a list of accesses, each of which names index rows that `executor.rs` scans in every slot. A cover is *in order* if
//! it reads the index of the attribute that the results are sorted by.
//!
//! # Contract
//! A sort key consists of the values of the `ORDER BY` attributes, followed by the close time, start time and run id in
//! the encoding of index keys. Its first value is the *lead*, which is empty in the default order.
//!
//! A range is trimmed to the query's [`Bounds`] and to what earlier pages have not returned. Where possible, it is
//! scanned in the requested order, so that the scan can stop at the end of the page.

use std::cmp::Reverse;

use bristlecone_proto::node::VisibilityQuery;
use bristlecone_proto::temporal::api::enums::v1::{IndexedValueType as Kind, WorkflowExecutionStatus as Status};
use bristlecone_query::{
    ALL_TIMES, Access, Bounds, CLOSED_STATUSES, Filter, IndexProbe, OPEN_STATUSES, Sort, Times, Unserved, Value,
    index_value, is_of_tasks, overlap,
};
use bristlecone_storage::state::keys::{self, Attribute, Double, Id, IndexValue, Key, OPEN, Part, Slot, Text};
use bristlecone_storage::state::{Direction, KeyRange};
use bytes::Bytes;

use super::waiting;
use crate::visibility::index;

/// The close times of closed runs.
const CLOSED: Times = (i64::MIN, OPEN.0 - 1);

/// The ranges of one query.
pub(super) struct Ranges<'a> {
    namespace_id: &'a str,
    /// The first `ORDER BY` key. A count has none.
    first: Option<&'a Sort>,
    has_further_keys: bool,
    after: &'a [u8],
    bounds: Bounds,
    pub unserved: &'a Unserved,
    /// That of the cover which is being scanned.
    pub strategy: Strategy,
}

/// How the scan of a cover makes use of the requested order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Strategy {
    /// The cover is from [`Filter::accesses_in_order`].
    InOrder,
    /// The rows of each value are scanned in the requested order if the index has it. For an order by time, that takes
    /// one range for the open runs and one for the closed runs.
    EachValue,
    /// For an order by time, all rows of a value are read as one range. If they are few, that saves a seek in each slot.
    WholeValues,
}

/// One range to scan.
pub(super) struct Rows {
    pub range: KeyRange,
    pub walk: Walk,
    pub lead: Lead,
}

/// How the rows of a range are sorted, which determines when a scan can stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Walk {
    Unsorted,
    /// Forward, by sort key.
    InOrder,
    /// By lead, with ties in any order.
    ByLead(Direction),
    /// Forward by close time, in the order of descending start times. A run started before it closed, so a row's close
    /// time bounds the start times of all later rows.
    ByLatestStart,
    /// From the last value to the first. A value with many rows is scanned forward; see [`Ranges::of_last_value`].
    ValuesDescending,
}

/// Where a row's lead comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Lead {
    /// Only the run's visibility record has the lead.
    Unknown,
    Fixed(Vec<u8>),
    Start,
    Close,
    Value,
    RunId,
}

/// The position of a run in the order, as far as its row shows it.
pub(super) struct Place {
    /// The sort key, or a prefix of it, which may be empty.
    pub key: Vec<u8>,
    /// Whether `key` is certainly the whole sort key of the run.
    pub is_exact: bool,
    pub is_on_earlier_page: bool,
    /// No later row of the range has a sort key below this. `None` if the range is unsorted.
    pub floor: Option<Vec<u8>>,
}

/// The rows of one value in an index.
#[derive(Clone, Copy)]
struct Indexed<'k> {
    slot: Slot,
    attribute: &'k Attribute<'k>,
    value: &'k IndexValue<'k>,
}

impl Walk {
    pub fn direction(self) -> Direction {
        match self {
            Self::Unsorted | Self::InOrder | Self::ByLatestStart => Direction::Forward,
            Self::ByLead(direction) => direction,
            Self::ValuesDescending => Direction::Reverse,
        }
    }
}

impl Rows {
    fn unsorted(range: KeyRange) -> Self {
        Self {
            range,
            walk: Walk::Unsorted,
            lead: Lead::Unknown,
        }
    }
}

impl<'a> Ranges<'a> {
    pub fn new(filter: &'a Filter, list: &'a VisibilityQuery) -> Self {
        Self {
            namespace_id: &list.namespace_id,
            first: if list.count_only { None } else { filter.order_by.first() },
            has_further_keys: filter.order_by.len() > 1,
            after: &list.after,
            bounds: Bounds::of(filter.condition.as_ref()),
            unserved: &filter.unserved,
            strategy: Strategy::EachValue,
        }
    }

    /// Returns the ranges that `access` must scan in a slot for the current page. None is empty.
    pub fn of(&self, slot: Slot, access: &Access) -> Vec<Rows> {
        let all = Indexed {
            slot,
            attribute: &Attribute::All,
            value: &IndexValue::Absent,
        };
        let mut ranges = match access {
            Access::Run(run_id) => {
                let key = Key::Visibility {
                    namespace: Id::new(self.namespace_id),
                    run: Id::new(run_id),
                };
                vec![Rows::unsorted(KeyRange::one(key.encode(slot)))]
            }
            Access::Runs(prefix) => self.of_records(slot, prefix),
            Access::Open(started) => {
                let running = index_value(Value::Status(Status::Running));
                let value = self.is_sorted_by("ExecutionStatus").then_some(&running);
                self.of_value(&all, self.lead_of_value(value), Some(*started), None)
            }
            Access::Closed(closed) => self.of_value(&all, self.lead_of_value(None), None, Some(*closed)),
            Access::Index { name, probe } if is_of_tasks(name) => {
                let rows = waiting::task_rows(slot, self.namespace_id, name, probe, self.unserved);
                rows.map(Rows::unsorted).into_iter().collect()
            }
            Access::Index { name, probe } => self.of_probe(slot, &index::attribute(name), probe),
        };
        ranges.retain(|rows| !rows.range.is_empty());
        ranges
    }

    /// Returns whether every range of `accesses` is scanned in the requested order.
    pub fn are_sorted(&self, accesses: &[Access]) -> bool {
        let mut ranges = accesses.iter().flat_map(|access| self.of(0, access));
        ranges.all(|rows| !matches!(rows.walk, Walk::Unsorted | Walk::ByLatestStart))
    }

    /// Returns the first key of the value that the index row `last` has, and those of the value's rows that earlier
    /// pages have not returned.
    pub fn of_last_value(&self, last: &[u8]) -> Option<(Bytes, Rows)> {
        let Ok((slot, Key::Index { attribute, value, .. })) = Key::parse(last) else {
            return None;
        };
        let all = keys::index_of(slot, self.namespace_id, &attribute, &value);
        let lead = self.key_of(Some(&value));
        let first = all.start.clone();
        let range = if is_exact(&value) {
            self.rest(&first, &lead, all)
        } else {
            all
        };
        Some((
            first,
            Rows {
                range,
                walk: Walk::InOrder,
                lead: Lead::Value,
            },
        ))
    }

    /// Returns what a row of `rows` tells about the position of its run.
    pub fn place(&self, rows: &Rows, row: &Key<'_>) -> Place {
        let time = |value| self.key_of(Some(&IndexValue::Datetime { value }));
        let (mut key, is_whole_lead) = match (&rows.lead, row) {
            (Lead::Fixed(lead), _) => (lead.clone(), true),
            (Lead::Start, Key::Index { start, .. }) => (time(start.0), true),
            (Lead::Close, Key::Index { close: OPEN, .. }) => (self.key_of(None), true),
            (Lead::Close, Key::Index { close, .. }) => (time(close.0), true),
            (Lead::Value, Key::Index { value, .. }) => (self.key_of(Some(value)), is_exact(value)),
            (Lead::RunId, Key::Visibility { run, .. }) => (
                self.key_of(Some(&IndexValue::Keyword {
                    value: run.to_string().into(),
                })),
                true,
            ),
            _ => (Vec::new(), false),
        };
        let lead_len = key.len();
        let mut is_whole = false;
        if let Key::Index { close, start, run, .. } = row
            && is_whole_lead
            && !self.has_further_keys
        {
            append_default_key(*close, *start, run, &mut key);
            is_whole = true;
        }
        let floor = match (rows.walk, row) {
            (Walk::InOrder, _) => Some(key.clone()),
            (Walk::ByLead(_) | Walk::ValuesDescending, _) => key.get(..lead_len).map(<[u8]>::to_vec),
            (Walk::ByLatestStart, Key::Index { close, .. }) => Some(time(close.0)),
            (Walk::Unsorted | Walk::ByLatestStart, _) => None,
        };
        let is_on_earlier_page = key.as_slice() <= self.after && (is_whole || !self.after.starts_with(&key));
        Place {
            key,
            is_exact: is_whole && self.shows_lead(row),
            is_on_earlier_page,
            floor,
        }
    }

    /// Returns whether the lead that an index row stands for is certainly the lead of its run. A cover in order can also
    /// have a run under other leads, for example among all runs, where it counts as having no value.
    fn shows_lead(&self, row: &Key<'_>) -> bool {
        let Some(sort) = self.first else { return true };
        let name = sort.attribute.name.as_str();
        match row {
            _ if name == "StartTime" || name == "CloseTime" => true,
            // A list sorts by its first value only. A run that has several values of another attribute is found first
            // in the range of such runs, and is not a candidate again.
            _ if sort.attribute.kind == Kind::KeywordList => false,
            // A system attribute that is empty counts as not set.
            Key::Index {
                value: IndexValue::Keyword { value },
                ..
            } if value.is_empty() => false,
            Key::Index { attribute, .. } => *attribute == index::attribute(name),
            _ => false,
        }
    }

    /// Returns whether the results are sorted by the start time or the close time.
    pub fn is_sorted_by_time(&self) -> bool {
        self.is_sorted_by("StartTime") || self.is_sorted_by("CloseTime")
    }

    fn is_in_order(&self) -> bool {
        self.strategy == Strategy::InOrder
    }

    fn is_sorted_by(&self, name: &str) -> bool {
        self.first.is_some_and(|sort| sort.attribute.name == name)
    }

    fn is_descending(&self) -> bool {
        self.first.is_some_and(|sort| sort.descending)
    }

    fn key_of(&self, value: Option<&IndexValue<'_>>) -> Vec<u8> {
        self.first.map_or_default(|sort| sort.key_of(value))
    }

    /// Returns the lead of rows that stand for `value` in a cover in order.
    fn lead_of_value(&self, value: Option<&IndexValue<'_>>) -> Lead {
        match self.first.map(|sort| sort.attribute.name.as_str()) {
            None => Lead::Fixed(Vec::new()),
            Some("StartTime") => Lead::Start,
            Some("CloseTime") => Lead::Close,
            Some("ExecutionTime") if self.is_in_order() && value.is_none() => Lead::Start,
            Some(_) if self.is_in_order() && value.is_none_or(is_exact) => Lead::Fixed(self.key_of(value)),
            Some(_) => Lead::Unknown,
        }
    }

    /// Returns the ranges of one value, for the open runs that started and the closed runs that closed at these times.
    fn of_value(&self, of: &Indexed<'_>, lead: Lead, open: Option<Times>, closed: Option<Times>) -> Vec<Rows> {
        let Indexed { slot, attribute, value } = *of;
        let namespace_id = self.namespace_id;
        let open = match open {
            Some(times) if self.bounds.allows(&OPEN_STATUSES) => Some(overlap(times, self.bounds.start)),
            _ => None,
        };
        let closed = match closed {
            Some(times) if self.bounds.allows(&CLOSED_STATUSES) => {
                Some(overlap(overlap(times, self.bounds.close), CLOSED))
            }
            _ => None,
        };

        let started = |(from, to)| keys::index_started(slot, namespace_id, attribute, value, from, to);
        let ended = |(from, to)| keys::index_closed(slot, namespace_id, attribute, value, from, to);
        let with_lead = |lead: &Lead, range: KeyRange| match lead {
            Lead::Fixed(fixed) => {
                let range = self.rest(
                    &keys::index_of(slot, namespace_id, attribute, value).start,
                    fixed,
                    range,
                );
                Rows {
                    range,
                    walk: Walk::InOrder,
                    lead: lead.clone(),
                }
            }
            _ => Rows {
                range,
                walk: Walk::Unsorted,
                lead: lead.clone(),
            },
        };
        let walk = if self.is_descending() {
            Walk::InOrder
        } else {
            Walk::ByLead(Direction::Reverse)
        };
        let by_time = |range| Rows {
            range,
            walk,
            lead: lead.clone(),
        };
        let follows_order = self.strategy != Strategy::WholeValues;
        let parts = match (&lead, open, closed) {
            (Lead::Start, ..) if follows_order => {
                let walk = if self.is_descending() {
                    Walk::ByLatestStart
                } else {
                    Walk::Unsorted
                };
                let closed = closed.map(|times| Rows {
                    range: ended(times),
                    walk,
                    lead: Lead::Start,
                });
                [open.map(|times| by_time(started(self.times_left(times)))), closed]
            }
            (Lead::Close, ..) if follows_order => {
                let open = open.map(|times| with_lead(&Lead::Fixed(self.key_of(None)), started(times)));
                [closed.map(|times| by_time(ended(self.times_left(times)))), open]
            }
            // One seek serves both the open and the closed runs, because no rows lie between the two ranges.
            (_, Some(open), Some(closed)) if open.0 == i64::MIN && closed.1 == CLOSED.1 && closed.0 <= closed.1 => [
                Some(with_lead(&lead, KeyRange::new(started(open).start, ended(closed).end))),
                None,
            ],
            _ => [open.map(started), closed.map(ended)].map(|range| Some(with_lead(&lead, range?))),
        };
        parts.into_iter().flatten().collect()
    }

    fn of_probe(&self, slot: Slot, attribute: &Attribute<'_>, probe: &IndexProbe) -> Vec<Rows> {
        let namespace_id = self.namespace_id;
        if let Some(value) = probed_value(probe) {
            let lead = match probe {
                IndexProbe::Is(_) => self.lead_of_value(Some(&value)),
                IndexProbe::Several if self.is_in_order() => Lead::Unknown,
                _ => self.lead_of_value(None),
            };
            let indexed = Indexed {
                slot,
                attribute,
                value: &value,
            };
            return self.of_value(&indexed, lead, Some(ALL_TIMES), Some(ALL_TIMES));
        }

        let mut ranges = probed_rows(slot, namespace_id, attribute, probe);
        if *attribute == Attribute::StartTime {
            // This index has only closed runs.
            if !self.bounds.allows(&CLOSED_STATUSES) {
                return Vec::new();
            }
            let (from, to) = self.bounds.start;
            let [from, to] = [from, to].map(|value| IndexValue::Datetime { value });
            let allowed = keys::index_between(slot, namespace_id, attribute, &from, &to);
            ranges = ranges.iter().map(|range| range.within(&allowed)).collect();
        }

        let ranges = ranges.into_iter();
        if self.is_in_order() {
            let of = |value: &IndexValue<'_>| keys::index_of(slot, namespace_id, attribute, value);
            ranges.filter_map(|range| self.by_value(range, of)).collect()
        } else {
            ranges.map(|range| self.across_values(range)).collect()
        }
    }

    /// Scans a range of values of an attribute that the results are not sorted by.
    fn across_values(&self, range: KeyRange) -> Rows {
        match self.lead_of_value(None) {
            // The row's position is known, but says nothing about the next row.
            lead @ (Lead::Fixed(_) | Lead::Start | Lead::Close) => Rows {
                range,
                walk: Walk::Unsorted,
                lead,
            },
            Lead::Unknown | Lead::Value | Lead::RunId => Rows::unsorted(range),
        }
    }

    /// Scans a range of values in the requested order. `of` returns the rows of a value.
    fn by_value(&self, range: KeyRange, of: impl Fn(&IndexValue<'_>) -> KeyRange) -> Option<Rows> {
        let walk = if self.is_descending() {
            Walk::ValuesDescending
        } else {
            Walk::InOrder
        };
        if self.after.is_empty() {
            return Some(Rows {
                range,
                walk,
                lead: Lead::Value,
            });
        }
        // Runs without a value come last. So if the previous page ended at such a run, no row of this range is left.
        let shown = self.first?.value_in(self.after)?;
        let all = of(&shown);
        let rest = match &shown {
            _ if self.is_descending() => KeyRange::new(range.start.clone(), all.end.max(range.start.clone())),
            IndexValue::Double { value: Double(0.0) } => from(of(&IndexValue::Double { value: Double(-0.0) }), &range),
            value if is_exact(value) => from(self.rest(&all.start, &self.key_of(Some(value)), all.clone()), &range),
            _ => from(all, &range),
        };
        Some(Rows {
            range: range.within(&rest),
            walk,
            lead: Lead::Value,
        })
    }

    /// Returns the records of the runs whose ids are UUIDs that begin with `prefix`, and those of all runs with other
    /// ids, which are rare.
    fn of_records(&self, slot: Slot, prefix: &str) -> Vec<Rows> {
        let key = |run| {
            Key::Visibility {
                namespace: Id::new(self.namespace_id),
                run,
            }
            .encode(slot)
        };
        let mut ranges = Vec::new();
        if let Some((first, last)) = uuids_starting_with(prefix) {
            let mut uuids = KeyRange::new(key(first), KeyRange::one(key(last)).end);
            if self.is_in_order()
                && let Some(IndexValue::Keyword { value }) = self.first.and_then(|sort| sort.value_in(self.after))
                && let shown @ Id::Uuid(_) = Id::new(&value)
            {
                let shown = KeyRange::one(key(shown.into_owned()));
                if self.is_descending() {
                    uuids.end = shown.end.clamp(uuids.start.clone(), uuids.end);
                } else {
                    uuids.start = shown.start.clamp(uuids.start, uuids.end.clone());
                }
            }
            ranges.push(uuids);
        }
        let all = keys::visibility(slot, self.namespace_id);
        ranges.push(KeyRange::new(key(Id::Other("".into())), all.end));

        if !self.is_in_order() {
            return ranges.into_iter().map(Rows::unsorted).collect();
        }
        let walk = Walk::ByLead(if self.is_descending() {
            Direction::Reverse
        } else {
            Direction::Forward
        });
        let in_order = |range| Rows {
            range,
            walk,
            lead: Lead::RunId,
        };
        ranges.into_iter().map(in_order).collect()
    }

    /// Trims rows that share `lead` to those that earlier pages have not returned. Their keys continue after `prefix`
    /// as their sort keys do after the lead.
    fn rest(&self, prefix: &[u8], lead: &[u8], range: KeyRange) -> KeyRange {
        let start = match self.after.strip_prefix(lead) {
            Some(position) if !self.has_further_keys => Bytes::from([prefix, position].concat()),
            None if lead < self.after => range.end.clone(),
            Some(_) | None => return range,
        };
        KeyRange::new(start.clamp(range.start, range.end.clone()), range.end)
    }

    /// Trims times, which are the lead, to those that earlier pages have not passed.
    fn times_left(&self, times: Times) -> Times {
        match self.first.and_then(|sort| sort.value_in(self.after)) {
            Some(IndexValue::Datetime { value }) if self.is_descending() => overlap(times, (i64::MIN, value)),
            Some(IndexValue::Datetime { value }) => overlap(times, (value, i64::MAX)),
            // The previous page ended among the runs without a time, which come last. So return an empty range.
            None if !self.after.is_empty() => (0, -1),
            Some(_) | None => times,
        }
    }
}

/// Returns all rows that `probe` selects in the index of `attribute`, as sorted ranges.
pub(super) fn probed_rows(
    slot: Slot,
    namespace_id: &str,
    attribute: &Attribute<'_>,
    probe: &IndexProbe,
) -> Vec<KeyRange> {
    let of = |value: &IndexValue<'_>| keys::index_of(slot, namespace_id, attribute, value);
    match probe {
        IndexProbe::Is(_) | IndexProbe::Token(_) | IndexProbe::Several => probed_value(probe).iter().map(of).collect(),
        IndexProbe::StartsWith(start) => vec![keys::index_starting(slot, namespace_id, attribute, start)],
        IndexProbe::Except(values) => {
            let KeyRange { mut start, end } = keys::index(slot, namespace_id, attribute);
            let mut gaps = Vec::new();
            for value in values {
                let skipped = of(&IndexValue::Keyword {
                    value: Text::from(value),
                });
                gaps.push(KeyRange::new(start, skipped.start));
                start = skipped.end;
            }
            gaps.push(KeyRange::new(start, end));
            gaps
        }
        IndexProbe::Between(kind, from, to) => {
            let all = all_of_kind(slot, namespace_id, attribute, *kind);
            let start = from.clone().map_or(all.start, |from| of(&index_value(from)).start);
            let end = to.clone().map_or(all.end, |to| of(&index_value(to)).end);
            vec![KeyRange::new(start.clone(), end.max(start))]
        }
    }
}

/// Returns the first and the last UUID that begin with `prefix`, or `None` if no UUID does.
fn uuids_starting_with(prefix: &str) -> Option<(Id<'static>, Id<'static>)> {
    let complete = |uuid: &str| match Id::new(&[prefix, uuid.get(prefix.len()..)?].concat()) {
        Id::Uuid(bytes) => Some(Id::Uuid(bytes)),
        Id::Other(_) => None,
    };
    let first = complete("00000000-0000-0000-0000-000000000000")?;
    let last = complete("ffffffff-ffff-ffff-ffff-ffffffffffff")?;
    Some((first, last))
}

/// Returns the value that `probe` selects, or `None` if it selects a range of values.
fn probed_value(probe: &IndexProbe) -> Option<IndexValue<'_>> {
    match probe {
        IndexProbe::Is(value) => Some(index_value(value.clone())),
        IndexProbe::Token(token) => Some(IndexValue::Word {
            value: Text::from(token),
        }),
        IndexProbe::Several => Some(IndexValue::Absent),
        IndexProbe::StartsWith(_) | IndexProbe::Between(..) | IndexProbe::Except(_) => None,
    }
}

/// Appends the sort key of the default order: open runs first, then by latest close time, then latest start time.
pub(super) fn append_default_key(close: Reverse<i64>, start: Reverse<i64>, run: &Id<'_>, key: &mut Vec<u8>) {
    close.write(key);
    start.write(key);
    run.write(key);
}

/// Returns whether a run can be in more than one row of a cover.
pub(super) fn may_repeat(cover: &[Access]) -> bool {
    let bits = |statuses: &[Status]| statuses.iter().fold(0_u16, |bits, status| bits | 1 << *status as u16);
    let mut scanned = 0;
    cover.iter().any(|access| {
        let statuses = match access {
            Access::Open(_) => bits(&OPEN_STATUSES),
            Access::Closed(_) => bits(&CLOSED_STATUSES),
            Access::Index { name, .. } if name == "StartTime" => bits(&CLOSED_STATUSES),
            Access::Index {
                probe: IndexProbe::Is(Value::Status(status)),
                ..
            } => bits(&[*status]),
            Access::Index { name, probe } if is_of_tasks(name) || is_range_of_list(name, probe) => return true,
            Access::Run(_) | Access::Runs(_) | Access::Index { .. } => u16::MAX,
        };
        let before = scanned;
        scanned |= statuses;
        before & statuses != 0
    })
}

/// Returns whether `probe` spans values of an attribute that can have several.
fn is_range_of_list(name: &str, probe: &IndexProbe) -> bool {
    matches!(index::attribute(name), Attribute::Named { .. })
        && !matches!(probe, IndexProbe::Is(_) | IndexProbe::Token(_))
}

/// Returns whether the rows of `value` are in the order of their sort keys. They are not for -0.0, whose rows are
/// stored apart from those of 0.0, or for times outside the index's range, which are clamped.
fn is_exact(value: &IndexValue<'_>) -> bool {
    match value {
        IndexValue::Double { value } => *value != Double(-0.0),
        IndexValue::Datetime { value } => !matches!(*value, i64::MIN | i64::MAX),
        _ => true,
    }
}

/// Returns the keys from the start of `first` to the end of `range`.
fn from(first: KeyRange, range: &KeyRange) -> KeyRange {
    KeyRange::new(first.start.min(range.end.clone()), range.end.clone())
}

fn all_of_kind(slot: Slot, namespace_id: &str, attribute: &Attribute<'_>, kind: Kind) -> KeyRange {
    let (first, last) = match kind {
        Kind::Int => (IndexValue::Int { value: i64::MIN }, IndexValue::Int { value: i64::MAX }),
        Kind::Datetime => (
            IndexValue::Datetime { value: i64::MIN },
            IndexValue::Datetime { value: i64::MAX },
        ),
        Kind::Double => (
            index_value(Value::Double(f64::NEG_INFINITY)),
            index_value(Value::Double(f64::INFINITY)),
        ),
        Kind::Bool => (IndexValue::Bool { value: false }, IndexValue::Bool { value: true }),
        Kind::Keyword | Kind::KeywordList => return keys::index_starting(slot, namespace_id, attribute, ""),
        Kind::Text | Kind::Unspecified => return keys::index(slot, namespace_id, attribute),
    };
    keys::index_between(slot, namespace_id, attribute, &first, &last)
}
