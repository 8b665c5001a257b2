//! Evaluates a namespace's workflow rules, which pause matching activities.
//!
//! # Contract
//! Each step receives the parsed [`Rule`]s in its context. They are evaluated before an attempt begins: when the
//! previous attempt fails, when the backoff ends, and when a worker claims the task. Rules do not affect started
//! attempts or standalone activities.
//!
//! Conditions are evaluated from left to right and short-circuit. If evaluation reaches a [`Condition::Invalid`], the
//! rule does not apply.

use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::record;
use bristlecone_proto::time::{self, SECOND, UnixNanos, nanos};

use crate::activity::is_started;
use crate::entity::Run;
use crate::entity::draft::Draft;

/// A parsed workflow rule.
#[derive(Debug, Clone, PartialEq)]
pub struct Rule {
    /// The rule's id, unique within the namespace.
    pub id: String,
    /// The identity of the rule's creator.
    pub identity: String,
    /// The creator's description of the rule.
    pub description: String,
    /// The time after which the rule no longer applies.
    pub expires: Option<UnixNanos>,
    /// Whether the rule has the pause action, which is the only action so far.
    pub pauses: bool,
    /// The condition on the workflow. `None` matches every workflow.
    pub workflow: Option<Condition>,
    /// The condition on the activity.
    pub activity: Condition,
}

/// A boolean expression over the fields of a workflow or an activity.
#[derive(Debug, Clone, PartialEq)]
pub enum Condition {
    /// True if all operands are true.
    And(Vec<Condition>),
    /// True if any operand is true.
    Or(Vec<Condition>),
    /// Tests one field.
    Test(Field, Predicate),
    /// An expression that cannot be evaluated, such as an unknown field or an operator that the field does not support.
    Invalid,
}

/// A field that a condition can test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    /// The workflow id.
    WorkflowId,
    /// The workflow type's name.
    WorkflowType,
    /// The run's status: `Running` or `Paused`.
    ExecutionStatus,
    /// The run's start time.
    StartTime,
    /// The activity id.
    ActivityId,
    /// The activity type's name.
    ActivityType,
    /// The activity's state: `Scheduled`, `Started` or `CancelRequested`.
    ActivityState,
    /// The current attempt number, starting at 1.
    Attempts,
    /// Seconds between the end of the previous attempt and this attempt's scheduled time. Unset on the first attempt.
    BackoffInterval,
    /// The activity's task queue.
    TaskQueue,
    /// The current attempt's start time, or 0 if it has not started.
    StartedTime,
}

/// A test of a field's value. Times are compared as numbers, in Unix nanoseconds.
#[derive(Debug, Clone, PartialEq)]
pub enum Predicate {
    /// Compares the value with a string.
    Text(Compare, String),
    /// Compares the value with a number.
    Number(Compare, i64),
    /// Tests whether the value is in a range.
    Between {
        /// The lower bound, inclusive.
        from: i64,
        /// The upper bound, inclusive.
        to: i64,
        /// Whether to negate the result.
        not: bool,
    },
}

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compare {
    /// `=`.
    Equal,
    /// `!=`.
    NotEqual,
    /// `<`, for numbers only.
    Less,
    /// `<=`, for numbers only.
    LessEqual,
    /// `>`, for numbers only.
    Greater,
    /// `>=`, for numbers only.
    GreaterEqual,
    /// `STARTS_WITH`, for strings only.
    StartsWith,
    /// `NOT STARTS_WITH`, for strings only.
    NotStartsWith,
}

/// The value of a field.
#[derive(Debug, Clone, PartialEq)]
enum Value<'a> {
    Text(&'a str),
    Number(i64),
    /// The field is unset, so every test of it is false.
    Missing,
}

/// Returns the id of the first rule that pauses the activity, if any.
pub(crate) fn matching_rule(draft: &Draft<'_>, run_id: &str, activity: &record::Activity) -> Option<String> {
    let rules = &draft.ctx().namespace.rules;
    if rules.is_empty() || activity.paused || draft.id().kind().is_standalone_activity() {
        return None;
    }
    let run = draft.run(run_id);
    let applies = |rule: &&Rule| {
        let current = rule.expires.is_none_or(|at| at >= draft.now());
        let is_true = |condition: &Condition| condition.evaluate(run, activity) == Some(true);
        rule.pauses && current && rule.workflow.as_ref().is_none_or(is_true) && is_true(&rule.activity)
    };
    rules.iter().find(applies).map(|rule| rule.id.clone())
}

/// Pauses an activity on behalf of a rule. The transition must have begun.
pub(crate) fn pause(draft: &mut Draft<'_>, run_id: &str, scheduled_event_id: i64, rule_id: String) {
    let now = time::timestamp(draft.now());
    let run = draft.run_mut(run_id);
    let Some(activity) = run.activities.get_mut(&scheduled_event_id) else {
        return;
    };
    if !is_started(activity) {
        activity.stamp = activity.stamp.wrapping_add(1);
    }
    activity.paused = true;
    activity.paused_time = Some(now);
    activity.paused_by_rule = rule_id;
    activity.offered = false;
}

/// Pauses the activity if a rule matches, and returns whether one did. The transition must have begun.
pub(crate) fn pause_if_matched(draft: &mut Draft<'_>, run_id: &str, scheduled_event_id: i64) -> bool {
    let Some(activity) = draft.run(run_id).activities.get(&scheduled_event_id) else {
        return false;
    };
    let Some(rule_id) = matching_rule(draft, run_id, activity) else {
        return false;
    };
    pause(draft, run_id, scheduled_event_id, rule_id);
    true
}

impl Condition {
    /// Returns the number of comparisons, as a measure of evaluation cost.
    pub fn comparisons(&self) -> usize {
        match self {
            Self::And(parts) | Self::Or(parts) => parts.iter().map(Self::comparisons).sum(),
            Self::Test(..) | Self::Invalid => 1,
        }
    }

    /// Evaluates the condition. Returns `None` if evaluation reaches an invalid expression.
    fn evaluate(&self, run: &Run, activity: &record::Activity) -> Option<bool> {
        match self {
            Self::And(all) => {
                for one in all {
                    if !one.evaluate(run, activity)? {
                        return Some(false);
                    }
                }
                Some(true)
            }
            Self::Or(any) => {
                for one in any {
                    if one.evaluate(run, activity)? {
                        return Some(true);
                    }
                }
                Some(false)
            }
            Self::Test(field, predicate) => predicate.evaluate(&field.value(run, activity)),
            Self::Invalid => None,
        }
    }
}

impl Field {
    fn value<'a>(self, run: &'a Run, activity: &'a record::Activity) -> Value<'a> {
        match self {
            Self::WorkflowId => Value::Text(&run.started.workflow_id),
            Self::WorkflowType => Value::Text(run.started.workflow_type.as_ref().map_or("", |t| &t.name)),
            // Only an open run has activities that are about to start.
            Self::ExecutionStatus => Value::Text(if run.is_paused() { "Paused" } else { "Running" }),
            Self::StartTime => Value::Number(run.start_time),
            Self::ActivityId => Value::Text(&activity.activity_id),
            Self::ActivityType => Value::Text(&activity.activity_type),
            Self::ActivityState => Value::Text(state(activity)),
            Self::Attempts => Value::Number(i64::from(activity.attempt)),
            Self::BackoffInterval => backoff_seconds(activity).map_or(Value::Missing, Value::Number),
            Self::TaskQueue => Value::Text(&activity.task_queue),
            Self::StartedTime => Value::Number(activity.started_time.as_ref().map_or(0, nanos)),
        }
    }
}

fn state(activity: &record::Activity) -> &'static str {
    match (is_started(activity), activity.cancel_requested) {
        (true, _) => "Started",
        (false, true) => "CancelRequested",
        (false, false) => "Scheduled",
    }
}

fn backoff_seconds(activity: &record::Activity) -> Option<i64> {
    let scheduled = activity.scheduled_time.as_ref()?;
    let ended = activity.last_attempt_complete_time.as_ref()?;
    (activity.attempt > 1).then(|| nanos(scheduled).saturating_sub(nanos(ended)) / SECOND)
}

impl Predicate {
    fn evaluate(&self, value: &Value<'_>) -> Option<bool> {
        let text = match value {
            Value::Missing => return Some(false),
            Value::Number(number) => {
                return match self {
                    Self::Number(compare, operand) => compare.numbers(*number, *operand),
                    Self::Between { from, to, not } => Some((from <= number && number <= to) != *not),
                    Self::Text(..) => None,
                };
            }
            Value::Text(text) => *text,
        };
        match self {
            Self::Text(compare, operand) => compare.texts(text, operand),
            Self::Number(..) | Self::Between { .. } => None,
        }
    }
}

impl Compare {
    fn texts(self, value: &str, operand: &str) -> Option<bool> {
        match self {
            Self::Equal => Some(value == operand),
            Self::NotEqual => Some(value != operand),
            Self::StartsWith => Some(value.starts_with(operand)),
            Self::NotStartsWith => Some(!value.starts_with(operand)),
            Self::Less | Self::LessEqual | Self::Greater | Self::GreaterEqual => None,
        }
    }

    fn numbers(self, value: i64, operand: i64) -> Option<bool> {
        match self {
            Self::Equal => Some(value == operand),
            Self::NotEqual => Some(value != operand),
            Self::Less => Some(value < operand),
            Self::LessEqual => Some(value <= operand),
            Self::Greater => Some(value > operand),
            Self::GreaterEqual => Some(value >= operand),
            Self::StartsWith | Self::NotStartsWith => None,
        }
    }
}
