//! The query planner, which finds index ranges that contain every match of a condition.
//!
//! [`crate::Filter::plans`] calls it, and the search chooses among the results. A *plan* is a list of index ranges, and
//! a *probe* is one lookup in an index.
//!
//! # Contract
//! | attribute | rows scanned |
//! | --- | --- |
//! | RunId | the visibility record itself |
//! | ExecutionStatus, also negated | the index of each status that can match; all open runs for Running |
//! | StartTime | open runs, and those of each closed status, by start time |
//! | CloseTime | closed runs, by close time |
//! | ExecutionTime, RootWorkflowId, RootRunId | its own index, plus the rows for StartTime, WorkflowId or RunId |
//! | any other | by value, word (for Text), range or presence |
//!
//! An AND yields the plans of all its operands, the most promising first. An OR yields one plan, the union of the first
//! plan of each operand. A NOT yields a plan only if it rules out a status. If the NOTs within an AND rule out workflow
//! types or task queues, they also yield a plan that scans all other types or queues.

use std::collections::BTreeSet;

use bristlecone_proto::temporal::api::enums::v1::{IndexedValueType as Kind, WorkflowExecutionStatus as Status};

use super::attribute::{Attribute, SYSTEM, WAITING_FOR};
use super::bounds::{
    ALL_TIMES, Bounds, CLOSED_STATUSES, OPEN_STATUSES, SET_AT_CLOSE, Times, passing_times, statuses_of,
};
use super::resolve::{Check, Condition, Order};
use super::value::Value;

/// The version of the index rows that this binary writes. Raise it when you add an index, and list the index in
/// [`index_version_of`]. An upgraded cluster keeps its lower version until it has built the index for all existing
/// runs.
pub const INDEX_VERSION: u32 = 1;
/// The oldest version of the index rows that this binary can search. Plans assume that all of its indexes are complete.
pub const INDEX_VERSION_MIN: u32 = 1;
/// Maximum number of excluded values that a plan skips over. Each costs a seek in every slot.
const EXCLUDED_VALUES_MAX: usize = 16;

/// The durations, in seconds, at which [`by_duration`] divides short runs from long ones.
const SHORT_RUN_SECONDS: [i64; 4] = [5, 120, 3_600, 86_400];

/// One range of visibility rows to scan.
#[derive(Debug, Clone, PartialEq)]
pub enum Access {
    /// The record of the run with this id.
    Run(String),
    /// The records of all runs, by run id.
    Runs,
    /// Rows of one attribute's index.
    Index {
        /// The attribute's canonical name.
        name: String,
        /// The values to look up.
        probe: IndexProbe,
    },
    /// Runs that closed within these times.
    Closed(Times),
    /// Runs that started within these times, and have this closed status, or are open if it is `None`.
    Started(Option<Status>, Times),
}

impl Access {
    /// The plan that scans all runs.
    pub const ALL: [Self; 2] = [Self::Started(None, ALL_TIMES), Self::Closed(ALL_TIMES)];

    /// Estimates how many runs the range contains, as a rank. A lower rank means fewer runs.
    fn breadth(&self) -> u8 {
        match self {
            Self::Run(_) => 0,
            Self::Index {
                name,
                probe: IndexProbe::Is(_) | IndexProbe::Word(_),
            } => match name.as_str() {
                "WorkflowId" | "ParentWorkflowId" | "ParentRunId" | "RootWorkflowId" | "RootRunId" => 1,
                "WorkflowType" | "TaskQueue" => 3,
                "ExecutionStatus" => 5,
                _ => 2,
            },
            Self::Index {
                probe: IndexProbe::Except(_),
                ..
            } => 6,
            Self::Index { .. } => 4,
            Self::Runs | Self::Closed(_) | Self::Started(..) => 5,
        }
    }
}

/// A lookup in one attribute's index.
#[derive(Debug, Clone, PartialEq)]
pub enum IndexProbe {
    /// Exactly this value.
    Is(Value),
    /// One word of a Text value.
    Word(String),
    /// A range of words of Text values.
    Words {
        /// The first word of the range.
        first: String,
        /// The range ends after all words with this prefix.
        last: String,
    },
    /// Keywords with this prefix.
    StartsWith(String),
    /// An inclusive range of values of one type. A bound of `None` leaves that side open.
    Between(Kind, Option<Value>, Option<Value>),
    /// All keywords but these, which are sorted.
    Except(Vec<String>),
    /// Any value.
    Present,
    /// The runs that have several values, although the attribute's type is not a list.
    Several,
}

/// The lookup budget for each word of a Text comparison. The more words a query has, the fewer lookups each one gets.
#[derive(Debug, Clone, Copy)]
pub(super) struct WordLookups {
    /// Number of leading letters that get separate lookups. A single range covers the rest of the word.
    pub letters: usize,
}

impl WordLookups {
    pub fn of(condition: Option<&Condition>) -> Self {
        const LETTERS_TOTAL: usize = 4_096;
        let count = |_: &str, check: &Check| {
            if let Check::Matches(query) = check {
                query.token_count()
            } else {
                0
            }
        };
        let words = condition.map_or(0, |condition| super::memory::sum(condition, &count));
        Self {
            letters: (LETTERS_TOTAL / words.max(1)).clamp(4, 24),
        }
    }

    /// Returns the maximum number of lookups for one word. Each letter needs up to three, and the rest of the word
    /// needs one.
    pub fn per_word(self) -> usize {
        3 * self.letters + 1
    }
}

/// Finds plans, each a union of index ranges that contains every match.
pub(super) struct Planner {
    pub words: WordLookups,
    /// The version up to which the indexes are complete.
    pub index_version: u32,
}

impl Planner {
    /// Returns the alternative plans for `condition`.
    pub fn plans(&self, condition: &Condition) -> Vec<Vec<Access>> {
        match condition {
            Condition::And(all) => {
                let others = all.iter().filter(|part| !part.mentions_only(&["ExecutionStatus"]));
                let mut plans: Vec<_> = others.flat_map(|part| self.plans(part)).collect();
                let by_status = self.by_status(condition).filter(|plan| !plans.contains(plan));
                plans.extend(by_status);
                plans.extend(self.by_exclusion(all, "WorkflowType"));
                if condition.excludes_divisions() {
                    plans.extend(self.by_exclusion(all, "TaskQueue"));
                }
                plans.sort_by_cached_key(|plan| plan.iter().map(Access::breadth).max());
                plans
            }
            Condition::Or(any) => {
                let parts: Option<Vec<_>> = any.iter().map(|part| self.plans(part).into_iter().next()).collect();
                parts
                    .map(|parts| parts.into_iter().flatten().collect())
                    .into_iter()
                    .collect()
            }
            Condition::Test(attribute, Check::Matches(query)) => {
                let access = |probe| Access::Index {
                    name: attribute.name.clone(),
                    probe,
                };
                vec![query.probes(self.words.letters).into_iter().map(access).collect()]
            }
            Condition::Test(attribute, check) if attribute.name != "ExecutionStatus" => {
                self.test(attribute, check).into_iter().collect()
            }
            Condition::Not(_) | Condition::Test(..) => self.by_status(condition).into_iter().collect(),
        }
    }

    /// Returns a plan for the order of `attribute`. See [`Filter::plan_in_order`](super::Filter::plan_in_order).
    pub fn in_order(&self, condition: Option<&Condition>, attribute: &Attribute) -> Option<Vec<Access>> {
        let name = attribute.name.as_str();
        let is_system = SYSTEM.iter().any(|(known, _)| *known == name);
        match name {
            "CloseTime" | WAITING_FOR => return None,
            "StartTime" => return Some(by_start(ALL_TIMES)),
            "ExecutionStatus" => return Some(statuses_of(condition).into_iter().map(of_status).collect()),
            _ => {}
        }

        // A run with a list of values sorts by the first value, but may pass the check with another. So the check
        // cannot narrow the scan of a list attribute.
        let may_narrow = is_system || attribute.kind != Kind::KeywordList;
        let check = condition.and_then(|condition| required_check(condition, name));
        let narrowing = check.filter(|check| may_narrow && **check != Check::Present);
        if let Some(mut plan) = narrowing.and_then(|check| self.test(attribute, check)) {
            plan.extend((!is_system).then(|| Access::Index {
                name: name.to_owned(),
                probe: IndexProbe::Several,
            }));
            return Some(plan);
        }

        let mut plan = self.test(attribute, &Check::Present)?;
        for access in &mut plan {
            if let Access::Index { probe, .. } = access {
                *probe = IndexProbe::Between(attribute.kind, None, None);
            }
        }

        let is_always_set = [
            "WorkflowId",
            "RunId",
            "WorkflowType",
            "ExecutionTime",
            "RootWorkflowId",
            "RootRunId",
        ];
        let has_queue = name == "TaskQueue" && condition.is_some_and(Condition::excludes_divisions);
        if check.is_none() && !is_always_set.contains(&name) && !has_queue {
            plan.extend(
                Access::ALL
                    .into_iter()
                    // Every closed run has these attributes, so only the first range, of the open runs, is needed.
                    .take(if SET_AT_CLOSE.contains(&name) { 1 } else { 2 }),
            );
        }
        Some(plan)
    }

    /// Returns a plan that scans only the statuses that can match, or `None` if every status can match.
    fn by_status(&self, condition: &Condition) -> Option<Vec<Access>> {
        let statuses = statuses_of(Some(condition));
        let (open, closed): (Vec<Status>, Vec<Status>) =
            statuses.iter().partition(|status| OPEN_STATUSES.contains(status));
        let mut plan = match open.as_slice() {
            [] => Vec::new(),
            [Status::Paused] => vec![of_status(Status::Paused)],
            _ => vec![Access::Started(None, ALL_TIMES)],
        };
        if closed == CLOSED_STATUSES {
            plan.push(Access::Closed(ALL_TIMES));
        } else {
            plan.extend(closed.into_iter().map(of_status));
        }
        (plan != Access::ALL).then_some(plan)
    }

    /// Returns a plan that scans the index of `name`, except for the values that the conditions in `all` rule out. The
    /// caller must ensure that every match has a value for `name`.
    fn by_exclusion(&self, all: &[Condition], name: &str) -> Option<Vec<Access>> {
        let excluded = |part: &Condition| {
            let Condition::Not(inner) = part else { return None };
            let Condition::Test(attribute, check) = &**inner else {
                return None;
            };
            if attribute.name == name { texts(check) } else { None }
        };
        let values: BTreeSet<String> = all
            .iter()
            .filter_map(excluded)
            .flatten()
            .take(EXCLUDED_VALUES_MAX)
            .collect();

        let is_usable = !values.is_empty() && index_version_of(name)? <= self.index_version;
        is_usable.then(|| {
            vec![Access::Index {
                name: name.to_owned(),
                probe: IndexProbe::Except(Vec::from_iter(values)),
            }]
        })
    }

    fn test(&self, attribute: &Attribute, check: &Check) -> Option<Vec<Access>> {
        let own = || {
            let probes = attribute.probes(check, self.index_version)?;
            Some(
                probes
                    .into_iter()
                    .map(|probe| Access::Index {
                        name: attribute.name.clone(),
                        probe,
                    })
                    .collect(),
            )
        };
        // Some attributes usually equal another attribute, and are indexed only where they differ. Scan both.
        let with = |other: &str| {
            let other = Attribute {
                name: other.to_owned(),
                kind: attribute.kind,
            };
            Some([own()?, self.test(&other, check)?].concat())
        };

        match attribute.name.as_str() {
            "RunId" if *check == Check::Present => Some(vec![Access::Runs]),
            "RunId" => Some(texts(check)?.into_iter().map(Access::Run).collect()),
            "StartTime" => Some(by_start(passing_times(check)?)),
            "CloseTime" => Some(vec![Access::Closed(passing_times(check)?)]),
            "ExecutionTime" => with("StartTime"),
            "RootWorkflowId" => with("WorkflowId"),
            "RootRunId" => with("RunId"),
            _ => own(),
        }
    }
}

impl Attribute {
    /// Returns the lookups in the attribute's own index that find all values which pass `check`. Returns `None` if the
    /// index cannot serve the check, or is newer than `index_version`.
    pub fn probes(&self, check: &Check, index_version: u32) -> Option<Vec<IndexProbe>> {
        if index_version_of(&self.name)? > index_version {
            return None;
        }
        probes(self.kind, check)
    }
}

/// Returns the index version that added the attribute's own index, or `None` if the attribute has no such index.
pub fn index_version_of(name: &str) -> Option<u32> {
    match name {
        "RunId" | "StartTime" | "CloseTime" | "ExecutionStatus" => None,
        _ => Some(INDEX_VERSION_MIN),
    }
}

/// Appends the lookups of all tests of the attribute `name`.
pub(super) fn probes_of(condition: &Condition, name: &str, found: &mut Vec<IndexProbe>) {
    match condition {
        Condition::And(parts) | Condition::Or(parts) => parts.iter().for_each(|part| probes_of(part, name, found)),
        Condition::Not(inner) => probes_of(inner, name, found),
        Condition::Test(attribute, check) if attribute.name == name => {
            found.extend(probes(attribute.kind, check).unwrap_or_default());
        }
        Condition::Test(..) => {}
    }
}

/// Returns plans that skip most runs which closed after the latest start time in `bounds`.
///
/// Consider a matching run that closed more than `2 * short` after that time. Either it executed for longer than
/// `short`, and the index of ExecutionDuration finds it. Or its execution was delayed until more than `short` after
/// that time, and the index of ExecutionTime finds it. So the scan of closed runs can end at `2 * short`.
pub(super) fn by_duration(bounds: &Bounds) -> impl Iterator<Item = Vec<Access>> {
    let (_, latest) = bounds.start;
    // The range for Running contains all open runs, including the paused runs.
    let open = if bounds.allows(&[Status::Running]) {
        Status::Running
    } else {
        Status::Paused
    };
    SHORT_RUN_SECONDS.into_iter().filter_map(move |seconds| {
        let short = seconds * 1_000_000_000;
        let from = |name: &str, kind, value| Access::Index {
            name: name.into(),
            probe: range(kind, Some(value), None),
        };
        Some(vec![
            of_status(open),
            from("ExecutionDuration", Kind::Int, Value::Int(short)),
            from(
                "ExecutionTime",
                Kind::Datetime,
                Value::Time(latest.checked_add(short)?.into()),
            ),
            Access::Closed((i64::MIN, latest.checked_add(2 * short)?)),
        ])
    })
}

fn by_start(times: Times) -> Vec<Access> {
    [None]
        .into_iter()
        .chain(CLOSED_STATUSES.map(Some))
        .map(|status| Access::Started(status, times))
        .collect()
}

fn of_status(status: Status) -> Access {
    match status {
        Status::Running => Access::Started(None, ALL_TIMES),
        status => Access::Index {
            name: "ExecutionStatus".into(),
            probe: IndexProbe::Is(Value::Status(status)),
        },
    }
}

/// Returns a check of the attribute `name` that every match must pass. Prefers a check of the value to `IS NOT NULL`.
fn required_check<'a>(condition: &'a Condition, name: &str) -> Option<&'a Check> {
    match condition {
        Condition::And(all) => all
            .iter()
            .filter_map(|part| required_check(part, name))
            .min_by_key(|check| **check == Check::Present),
        Condition::Test(attribute, check) if attribute.name == name => Some(check),
        Condition::Or(_) | Condition::Not(_) | Condition::Test(..) => None,
    }
}

fn texts(check: &Check) -> Option<Vec<String>> {
    let text = |value: &Value| match value {
        Value::Text(text) => Some(text.clone()),
        _ => None,
    };
    match check {
        Check::Equal(value) => Some(vec![text(value)?]),
        Check::In(values) => values.iter().map(text).collect(),
        Check::Matches(_) | Check::Order(..) | Check::Between(..) | Check::StartsWith(_) | Check::Present => None,
    }
}

fn probes(kind: Kind, check: &Check) -> Option<Vec<IndexProbe>> {
    let between = |from: Option<&Value>, to: Option<&Value>| {
        // The index is unusable if either bound has no stored form.
        let known = |end: Option<&Value>| end.map_or(Some(None), |value| stored_form(kind, value).map(Some));
        Some(vec![range(kind, known(from)?, known(to)?)])
    };
    let equal = |value: &Value| match stored_form(kind, value)? {
        zero @ Value::Double(0.0) => Some(range(kind, Some(zero.clone()), Some(zero))),
        value => Some(IndexProbe::Is(value)),
    };

    match check {
        Check::Matches(_) => None,
        Check::Equal(value) => Some(vec![equal(value)?]),
        Check::In(values) => values.iter().map(equal).collect(),
        Check::Order(Order::Less | Order::LessEqual, value) => between(None, Some(value)),
        Check::Order(Order::Greater | Order::GreaterEqual, value) => between(Some(value), None),
        Check::Between(from, to) => between(Some(from), Some(to)),
        Check::StartsWith(prefix) => Some(vec![IndexProbe::StartsWith(prefix.clone())]),
        // A Text value without words has no index rows.
        Check::Present => (kind != Kind::Text).then(|| vec![IndexProbe::Present]),
    }
}

/// Returns a probe for an inclusive range. -0.0 equals 0.0, but has a separate index key that sorts just before the key
/// of 0.0. A bound of zero is therefore widened to include both keys.
fn range(kind: Kind, from: Option<Value>, to: Option<Value>) -> IndexProbe {
    let with_zero = |zero| {
        move |value| {
            if value == Value::Double(0.0) {
                Value::Double(zero)
            } else {
                value
            }
        }
    };
    IndexProbe::Between(kind, from.map(with_zero(-0.0)), to.map(with_zero(0.0)))
}

/// Converts a value to its stored form for an attribute of type `kind`. Returns `None` if it has no such form.
fn stored_form(kind: Kind, value: &Value) -> Option<Value> {
    match (kind, value) {
        (Kind::Keyword | Kind::KeywordList, Value::Text(_))
        | (Kind::Int, Value::Int(_))
        | (Kind::Double, Value::Double(_))
        | (Kind::Bool, Value::Bool(_))
        | (Kind::Datetime, Value::Time(_)) => Some(value.clone()),
        (Kind::Double, Value::Int(int)) => Some(Value::Double(*int as f64)),
        _ => None,
    }
}
