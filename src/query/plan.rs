//! Which index rows hold all that a condition can match.
//!
//! # Contract
//! | test | rows |
//! | --- | --- |
//! | RunId | the record itself |
//! | WorkflowId, WorkflowType, ParentWorkflowId, RootWorkflowId | of the value; of the prefix; between two |
//! | ExecutionStatus | of each closed status; open runs for Running and Paused |
//! | CloseTime, StartTime from a time on | all runs, from the latest down to that time |
//! | search attributes | of the value, of each word of a text, between two, or all that have it |
//!
//! An AND offers the ways of each of its parts, an OR one way of every part together, a NOT none. What is listed in the
//! order of start times can be found in that order, too: open runs, and those of each closed status, apart.
//!
//! # Used by
//! [`super::Filter::plans`].

use bristlecone_proto::temporal::api::enums::v1::{IndexedValueType as Kind, WorkflowExecutionStatus as Status};

use super::attribute::Attribute;
use super::evaluate::passes;
use super::resolve::{Check, Condition, Order};
use super::time::saturate;
use super::value::{self, Value};

/// Index rows of one attribute, or the record of one run.
#[derive(Debug, Clone, PartialEq)]
pub enum Access {
    Run(String),
    /// By the name that the filter has for the attribute.
    Index {
        name: String,
        probe: Probe,
    },
    /// All runs that are open, from the latest start down to `start_from` (Unix nanoseconds).
    Open {
        start_from: i64,
    },
    /// All runs that closed between the two times (Unix nanoseconds, inclusive).
    Closed {
        from: i64,
        to: i64,
    },
    /// All runs of a closed status, or all open ones, that started between the two times (Unix nanoseconds, inclusive),
    /// in the order of their starts.
    Started {
        status: Option<Status>,
        from: i64,
        to: i64,
        descending: bool,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub enum Probe {
    Is(Value),
    /// One word of a text.
    Word(String),
    /// The words from `first` up to all that begin with `last`.
    Words {
        first: String,
        last: String,
    },
    StartsWith(String),
    /// Inclusive; without an end on a side, all values of the attribute's type.
    Between(Kind, Option<Value>, Option<Value>),
    Present,
}

/// How exactly the words of Text comparisons are looked up: the more there are, the fewer lookups each one gets.
#[derive(Debug, Clone, Copy)]
pub(super) struct WordLookups {
    /// Leading letters of a word that have lookups of their own. One range covers the others.
    pub letters: usize,
}

impl WordLookups {
    pub fn of(condition: &Condition) -> Self {
        const LETTERS_IN_ALL: usize = 4_096;
        let count = |_: &str, check: &Check| if let Check::Matches(query) = check { query.token_count() } else { 0 };
        Self { letters: (LETTERS_IN_ALL / super::weigh::sum(condition, &count).max(1)).clamp(4, 24) }
    }

    /// The most lookups for one word.
    pub fn per_word(self) -> usize {
        3 * self.letters + 1
    }
}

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

/// All that can match in the order of start times.
pub(super) fn by_start(condition: Option<&Condition>, descending: bool) -> Vec<Access> {
    let (from, to) = condition.map_or((i64::MIN, i64::MAX), started);
    let states = STATES.into_iter().filter(|state| condition.is_none_or(|condition| may_be(condition, *state)));
    states.map(|status| Access::Started { status, from, to, descending }).collect()
}

/// All runs in the order of their workflow ids.
pub(super) fn by_workflow_id() -> Vec<Access> {
    vec![Access::Index { name: "WorkflowId".into(), probe: Probe::Between(Kind::Keyword, None, None) }]
}

/// Open (`None`), and the closed statuses.
const STATES: [Option<Status>; 7] = [
    None,
    Some(Status::Completed),
    Some(Status::Failed),
    Some(Status::Canceled),
    Some(Status::Terminated),
    Some(Status::ContinuedAsNew),
    Some(Status::TimedOut),
];

/// Whether the statuses that are tested leave room for runs in this state.
fn may_be(condition: &Condition, state: Option<Status>) -> bool {
    let named = |attribute: &Attribute, check: &Check| {
        (attribute.name == "ExecutionStatus").then(|| passing(check).any(|status| closed(status) == state))
    };
    match condition {
        Condition::And(all) => all.iter().all(|part| may_be(part, state)),
        Condition::Or(any) => any.iter().any(|part| may_be(part, state)),
        Condition::Not(inner) => match &**inner {
            // Who asks for none that run may mean those that are paused.
            Condition::Test(attribute, check) => state.is_none() || named(attribute, check) != Some(true),
            _ => true,
        },
        Condition::Test(attribute, check) => named(attribute, check) != Some(false),
    }
}

/// Between which times (Unix nanoseconds, inclusive) all that match have started.
fn started(condition: &Condition) -> (i64, i64) {
    match condition {
        Condition::And(all) => all
            .iter()
            .map(started)
            .fold((i64::MIN, i64::MAX), |(from, to), (later, earlier)| (from.max(later), to.min(earlier))),
        Condition::Test(attribute, check) if attribute.name == "StartTime" => {
            times(check).unwrap_or((i64::MIN, i64::MAX))
        }
        Condition::Or(_) | Condition::Not(_) | Condition::Test(..) => (i64::MIN, i64::MAX),
    }
}

fn test(attribute: &Attribute, check: &Check) -> Option<Vec<Access>> {
    let name = attribute.name.as_str();
    match name {
        "RunId" => texts(check)?.into_iter().map(|text| Some(Access::Run(text))).collect(),
        "RootWorkflowId" => {
            // A run that is its own root stands under its workflow id alone.
            let own = Attribute { name: "WorkflowId".into(), kind: Kind::Keyword };
            Some([searched(attribute, check)?, searched(&own, check)?].concat())
        }
        "WorkflowId" | "WorkflowType" | "ParentWorkflowId" => searched(attribute, check),
        "ExecutionStatus" => Some(statuses(check)),
        "CloseTime" => {
            let (from, to) = times(check)?;
            Some(vec![Access::Closed { from, to }])
        }
        // What started later closed later.
        "StartTime" => {
            let (from, _) = times(check).filter(|(from, _)| *from != i64::MIN)?;
            Some(vec![Access::Open { start_from: from }, Access::Closed { from, to: i64::MAX }])
        }
        "ExecutionTime" | "TaskQueue" | "ParentRunId" | "RootRunId" => None,
        "HistoryLength" | "ExecutionDuration" | "StateTransitionCount" | "HistorySizeBytes" => None,
        _ => searched(attribute, check),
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
    STATES.into_iter().filter(|state| passing(check).any(|status| closed(status) == *state)).map(access).collect()
}

/// The statuses that pass.
fn passing(check: &Check) -> impl Iterator<Item = Status> {
    value::statuses().filter(move |status| passes(&Value::Status(*status), check))
}

/// `None` for those of open runs.
fn closed(status: Status) -> Option<Status> {
    match status {
        Status::Unspecified | Status::Running | Status::Paused => None,
        status => Some(status),
    }
}

/// The times that pass, as an inclusive range.
fn times(check: &Check) -> Option<(i64, i64)> {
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

fn searched(attribute: &Attribute, check: &Check) -> Option<Vec<Access>> {
    let access = |probe| Access::Index { name: attribute.name.clone(), probe };
    let kind = attribute.kind;
    let between = |from: Option<&Value>, to: Option<&Value>| {
        // An end that cannot be found by the index makes it no way at all.
        let known = |end: Option<&Value>| end.map_or(Some(None), |value| stored(kind, value).map(Some));
        Some(vec![access(range(kind, known(from)?, known(to)?))])
    };
    let equal = |value: &Value| match stored(kind, value)? {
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
        // A text may be without words.
        Check::Present => (kind != Kind::Text).then(|| vec![access(Probe::Present)]),
    }
}

/// The values between two. -0.0 equals 0.0, but is stored under a key of its own just before it.
fn range(kind: Kind, from: Option<Value>, to: Option<Value>) -> Probe {
    let with_zero = |zero| move |value| if value == Value::Double(0.0) { Value::Double(zero) } else { value };
    Probe::Between(kind, from.map(with_zero(-0.0)), to.map(with_zero(0.0)))
}

/// The value as executions with this type of attribute store it; `None` when no stored value equals it exactly.
fn stored(kind: Kind, value: &Value) -> Option<Value> {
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
