//! The query planner, which finds index ranges that contain every match of a condition.
//!
//! # Contract
//! | attribute | rows scanned |
//! | --- | --- |
//! | RunId | the visibility record itself |
//! | WorkflowId, WorkflowType, ParentWorkflowId, RootWorkflowId | by value, prefix or range |
//! | ExecutionStatus | the index of each closed status; all open runs for Running and Paused |
//! | CloseTime, or StartTime with a lower bound | all runs, from the latest back to that time |
//! | other search attributes | by value, word (for Text), range or presence |
//!
//! An AND yields the plans of all its operands. An OR yields one plan, the union of the first plan of each operand.
//! A NOT yields none.
//!
//! For `ORDER BY StartTime`, open runs and the runs of each closed status are scanned separately, each in that order.

use bristlecone_proto::temporal::api::enums::v1::{IndexedValueType as Kind, WorkflowExecutionStatus as Status};

use super::attribute::Attribute;
use super::evaluate::passes;
use super::resolve::{Check, Condition, Order};
use super::time::saturate;
use super::value::{self, Value};

/// One range of visibility rows to scan.
#[derive(Debug, Clone, PartialEq)]
pub enum Access {
    /// The record of the run with this id.
    Run(String),
    /// Rows of one attribute's index.
    Index {
        /// The attribute's canonical name.
        name: String,
        /// The values to look up.
        probe: Probe,
    },
    /// Open runs, from the most recently started back to `start_from`.
    Open {
        /// Earliest start time, in Unix nanoseconds.
        start_from: i64,
    },
    /// Runs that closed within a time range.
    Closed {
        /// Earliest close time, in Unix nanoseconds, inclusive.
        from: i64,
        /// Latest close time, in Unix nanoseconds, inclusive.
        to: i64,
    },
    /// Runs in one state that started within a time range, ordered by start time.
    Started {
        /// A closed status, or `None` for open runs.
        status: Option<Status>,
        /// Earliest start time, in Unix nanoseconds, inclusive.
        from: i64,
        /// Latest start time, in Unix nanoseconds, inclusive.
        to: i64,
        /// Whether the most recently started run comes first.
        descending: bool,
    },
}

/// A lookup in one attribute's index.
#[derive(Debug, Clone, PartialEq)]
pub enum Probe {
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
    /// Any value.
    Present,
}

/// The lookup budget for each word of a Text comparison. The more words a query has, the fewer lookups each one gets.
#[derive(Debug, Clone, Copy)]
pub(super) struct WordLookups {
    /// Number of leading letters that get separate lookups. A single range covers the rest of the word.
    pub letters: usize,
}

impl WordLookups {
    pub fn of(condition: &Condition) -> Self {
        const LETTERS_TOTAL: usize = 4_096;
        let count = |_: &str, check: &Check| if let Check::Matches(query) = check { query.token_count() } else { 0 };
        Self { letters: (LETTERS_TOTAL / super::memory::sum(condition, &count).max(1)).clamp(4, 24) }
    }

    /// Returns the maximum number of lookups for one word.
    pub fn per_word(self) -> usize {
        3 * self.letters + 1
    }
}

/// Returns the alternative plans for `condition`. Each plan is a union of index ranges that contains every match.
pub(super) fn plans(condition: &Condition, words: WordLookups) -> Vec<Vec<Access>> {
    let plans = |part| plans(part, words);
    match condition {
        Condition::And(all) => all.iter().flat_map(plans).collect(),
        Condition::Or(any) => {
            let parts: Option<Vec<Vec<Access>>> = any.iter().map(|part| plans(part).into_iter().next()).collect();
            parts.map(|parts| parts.into_iter().flatten().collect()).into_iter().collect()
        }
        Condition::Not(_) => Vec::new(),
        Condition::Test(attribute, Check::Matches(query)) => {
            let access = |probe| Access::Index { name: attribute.name.clone(), probe };
            vec![query.probes(words.letters).into_iter().map(access).collect()]
        }
        Condition::Test(attribute, check) => test(attribute, check).into_iter().collect(),
    }
}

/// Appends the lookups of all tests of the attribute `name`.
pub(super) fn probes_of(condition: &Condition, name: &str, probes: &mut Vec<Probe>) {
    match condition {
        Condition::And(parts) | Condition::Or(parts) => parts.iter().for_each(|part| probes_of(part, name, probes)),
        Condition::Not(inner) => probes_of(inner, name, probes),
        Condition::Test(attribute, check) if attribute.name == name => {
            for access in index_lookups(attribute, check).unwrap_or_default() {
                if let Access::Index { probe, .. } = access {
                    probes.push(probe);
                }
            }
        }
        Condition::Test(..) => {}
    }
}

/// Returns a plan with one range, ordered by start time, for each state that can match.
pub(super) fn by_start(condition: Option<&Condition>, descending: bool) -> Vec<Access> {
    let (from, to) = condition.map_or((i64::MIN, i64::MAX), start_time_range);
    let states =
        STATES.into_iter().filter(|state| condition.is_none_or(|condition| can_match_state(condition, *state)));
    states.map(|status| Access::Started { status, from, to, descending }).collect()
}

/// Returns a plan that scans all runs in order of workflow id.
pub(super) fn by_workflow_id() -> Vec<Access> {
    vec![Access::Index { name: "WorkflowId".into(), probe: Probe::Between(Kind::Keyword, None, None) }]
}

/// The states that runs are indexed by: open (`None`), or one of the closed statuses.
const STATES: [Option<Status>; 7] = [
    None,
    Some(Status::Completed),
    Some(Status::Failed),
    Some(Status::Canceled),
    Some(Status::Terminated),
    Some(Status::ContinuedAsNew),
    Some(Status::TimedOut),
];

/// Returns `false` if the condition's tests of `ExecutionStatus` rule out every run in `state`.
fn can_match_state(condition: &Condition, state: Option<Status>) -> bool {
    let named = |attribute: &Attribute, check: &Check| {
        (attribute.name == "ExecutionStatus").then(|| passing_statuses(check).any(|status| closed(status) == state))
    };
    match condition {
        Condition::And(all) => all.iter().all(|part| can_match_state(part, state)),
        Condition::Or(any) => any.iter().any(|part| can_match_state(part, state)),
        Condition::Not(inner) => match &**inner {
            // Open runs are never ruled out: `!= 'Running'` still matches paused ones.
            Condition::Test(attribute, check) => state.is_none() || named(attribute, check) != Some(true),
            _ => true,
        },
        Condition::Test(attribute, check) => named(attribute, check) != Some(false),
    }
}

/// Returns an inclusive range, in Unix nanoseconds, that contains the start time of every match.
fn start_time_range(condition: &Condition) -> (i64, i64) {
    match condition {
        Condition::And(all) => all
            .iter()
            .map(start_time_range)
            .fold((i64::MIN, i64::MAX), |(from, to), (later, earlier)| (from.max(later), to.min(earlier))),
        Condition::Test(attribute, check) if attribute.name == "StartTime" => {
            time_range(check).unwrap_or((i64::MIN, i64::MAX))
        }
        Condition::Or(_) | Condition::Not(_) | Condition::Test(..) => (i64::MIN, i64::MAX),
    }
}

fn test(attribute: &Attribute, check: &Check) -> Option<Vec<Access>> {
    let name = attribute.name.as_str();
    match name {
        "RunId" => texts(check)?.into_iter().map(|text| Some(Access::Run(text))).collect(),
        "RootWorkflowId" => {
            // A run that is its own root is indexed only under its workflow id.
            let builtin = Attribute { name: "WorkflowId".into(), kind: Kind::Keyword };
            Some([index_lookups(attribute, check)?, index_lookups(&builtin, check)?].concat())
        }
        "WorkflowId" | "WorkflowType" | "ParentWorkflowId" => index_lookups(attribute, check),
        "ExecutionStatus" => Some(statuses(check)),
        "CloseTime" => {
            let (from, to) = time_range(check)?;
            Some(vec![Access::Closed { from, to }])
        }
        // A run that started after `from` is either still open, or it closed after `from`.
        "StartTime" => {
            let (from, _) = time_range(check).filter(|(from, _)| *from != i64::MIN)?;
            Some(vec![Access::Open { start_from: from }, Access::Closed { from, to: i64::MAX }])
        }
        "ExecutionTime" | "TaskQueue" | "ParentRunId" | "RootRunId" | "TemporalPriorityKey" => None,
        "HistoryLength" | "ExecutionDuration" | "StateTransitionCount" | "HistorySizeBytes" => None,
        _ => index_lookups(attribute, check),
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

fn statuses(check: &Check) -> Vec<Access> {
    let access = |status| match status {
        None => Access::Open { start_from: i64::MIN },
        Some(status) => Access::Index { name: "ExecutionStatus".into(), probe: Probe::Is(Value::Status(status)) },
    };
    STATES
        .into_iter()
        .filter(|state| passing_statuses(check).any(|status| closed(status) == *state))
        .map(access)
        .collect()
}

/// Returns the statuses that pass `check`.
fn passing_statuses(check: &Check) -> impl Iterator<Item = Status> {
    value::statuses().filter(move |status| passes(&Value::Status(*status), check))
}

/// Returns the status if it is a closed one, or `None` for the status of an open run.
fn closed(status: Status) -> Option<Status> {
    match status {
        Status::Unspecified | Status::Running | Status::Paused => None,
        status => Some(status),
    }
}

/// Returns an inclusive range that contains every time that passes `check`.
fn time_range(check: &Check) -> Option<(i64, i64)> {
    let time = |value: &Value| match value {
        Value::Time(nanos) => Some(saturate(*nanos)),
        _ => None,
    };
    Some(match check {
        Check::Equal(value) => (time(value)?, time(value)?),
        Check::Order(Order::Less | Order::LessEqual, value) => (i64::MIN, time(value)?),
        Check::Order(Order::Greater | Order::GreaterEqual, value) => (time(value)?, i64::MAX),
        Check::Between(from, to) => (time(from)?, time(to)?),
        Check::Present => (i64::MIN, i64::MAX),
        Check::Matches(_) | Check::In(_) | Check::StartsWith(_) => return None,
    })
}

fn index_lookups(attribute: &Attribute, check: &Check) -> Option<Vec<Access>> {
    let access = |probe| Access::Index { name: attribute.name.clone(), probe };
    let kind = attribute.kind;
    let between = |from: Option<&Value>, to: Option<&Value>| {
        // The index is unusable if either bound has no stored form.
        let known = |end: Option<&Value>| end.map_or(Some(None), |value| stored_form(kind, value).map(Some));
        Some(vec![access(range(kind, known(from)?, known(to)?))])
    };
    let equal = |value: &Value| match stored_form(kind, value)? {
        zero @ Value::Double(0.0) => Some(access(range(kind, Some(zero.clone()), Some(zero)))),
        value => Some(access(Probe::Is(value))),
    };
    match check {
        Check::Matches(_) => None,
        Check::Equal(value) => Some(vec![equal(value)?]),
        Check::In(values) => values.iter().map(equal).collect(),
        Check::Order(Order::Less | Order::LessEqual, value) => between(None, Some(value)),
        Check::Order(Order::Greater | Order::GreaterEqual, value) => between(Some(value), None),
        Check::Between(from, to) => between(Some(from), Some(to)),
        Check::StartsWith(prefix) => Some(vec![access(Probe::StartsWith(prefix.clone()))]),
        // A Text value without words has no index rows.
        Check::Present => (kind != Kind::Text).then(|| vec![access(Probe::Present)]),
    }
}

/// Returns a probe for an inclusive range. -0.0 equals 0.0, but has a separate index key that sorts just before the key
/// of 0.0. A bound of zero is therefore widened to include both keys.
fn range(kind: Kind, from: Option<Value>, to: Option<Value>) -> Probe {
    let with_zero = |zero| move |value| if value == Value::Double(0.0) { Value::Double(zero) } else { value };
    Probe::Between(kind, from.map(with_zero(-0.0)), to.map(with_zero(0.0)))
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
