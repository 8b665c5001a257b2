//! A namespace's workflow rules: creating and deleting them, and compiling them for the state machine.
//!
//! These are the rules of Temporal's `CreateWorkflowRule`, which pause matching activities. The meta group's leader
//! calls [`create`] and [`delete`] (`decide.rs`). Every node calls [`read`] when it decodes a namespace (`view.rs`).
//!
//! # Contract
//! A rule within the size limits is stored as given, even if its condition is invalid. An invalid rule never applies.
//! Conditions use the visibility query language, except for `IN`, `NOT`, `IS` and functions. The function `field` lists
//! the fields that they can refer to.

use std::collections::BTreeMap;

use bristlecone_machine::activity::rules::{Compare, Condition, Field, Predicate, Rule};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::{CreateRule, DeleteRule};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::rules::v1::workflow_rule_action::Variant;
use bristlecone_proto::temporal::api::rules::v1::workflow_rule_spec::Trigger;
use bristlecone_proto::time::{nanos, timestamp};
use bristlecone_proto::{Message, Required, over_limit, record};
use bristlecone_query::{Expr, Literal, Operator, Query, Test, parse_datetime};
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::BatchBuilder;

use super::decide::{known_namespace, put_next_version};
use super::view::MetaView;

/// Largest encoded size of one rule. All rules of a namespace are stored in one row.
const RULE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of comparisons in one rule. A step may evaluate every rule for thousands of activities.
const COMPARISONS_MAX: usize = 500;

/// Adds a rule and returns the updated namespace. A retry with the same request id changes nothing.
///
/// # Errors
/// - `NOT_FOUND`: the namespace does not exist.
/// - `INVALID_ARGUMENT`: the rule id is empty or taken, the rule is too large, or the namespace has too many rules.
pub fn create(
    view: &MetaView,
    rows: &mut BatchBuilder,
    create: CreateRule,
    now: UnixNanos,
) -> Result<record::Namespace, Rejection> {
    let mut namespace = known_namespace(view, &create.namespace_id)?;
    let mut created = create.rule.required("CreateRule.rule")?;
    let rule = created.rule.get_or_insert_default();
    rule.create_time = Some(timestamp(now));
    let id = rule.spec.as_ref().map_or_default(|spec| spec.id.clone());
    if id.is_empty() {
        return Err(reply::invalid_argument("Workflow Rule ID is not set."));
    }
    check_size(&created)?;
    let rules = &mut namespace.workflow_rules;
    let known = rules.get(&id);
    if known.is_some_and(|known| !created.request_id.is_empty() && known.request_id == created.request_id) {
        return Ok(namespace);
    }
    let limit = usize::try_from(create.rules_max).unwrap_or(usize::MAX);
    if rules.len() >= limit {
        remove_first_expired(rules, now);
    }
    check_count(rules.len() + 1, limit)?;
    if rules.contains_key(&id) {
        return Err(reply::invalid_argument("Workflow Rule with this ID already exists."));
    }
    rules.insert(id, created);
    Ok(put_next_version(rows, namespace))
}

/// Checks the length of a rule, and the number of its comparisons.
///
/// # Errors
/// `INVALID_ARGUMENT` if the rule is too large.
pub fn check_size(rule: &record::WorkflowRule) -> Result<(), Rejection> {
    if rule.encoded_len() > RULE_BYTES_MAX {
        let text = format!("Workflow Rule is longer than {RULE_BYTES_MAX} bytes.");
        return Err(reply::invalid_argument(text));
    }
    let count = |rule: Rule| {
        rule.workflow
            .iter()
            .chain([&rule.activity])
            .map(Condition::comparisons)
            .sum()
    };
    if read(rule).map_or(0, count) > COMPARISONS_MAX {
        return Err(reply::invalid_argument(format!(
            "Workflow Rule has more than {COMPARISONS_MAX} comparisons."
        )));
    }
    Ok(())
}

/// Checks that a namespace may have `count` rules.
///
/// # Errors
/// `INVALID_ARGUMENT` if that exceeds `limit`.
pub fn check_count(count: usize, limit: usize) -> Result<(), Rejection> {
    if count > limit {
        return Err(reply::invalid_argument(over_limit(
            "frontend.maxWorkflowRulesPerNamespace",
            format!("Workflow Rule limit exceeded. Max: {limit}"),
        )));
    }
    Ok(())
}

/// Deletes a rule and returns the updated namespace.
///
/// # Errors
/// Fails if the namespace or the rule does not exist.
pub fn delete(view: &MetaView, rows: &mut BatchBuilder, delete: &DeleteRule) -> Result<record::Namespace, Rejection> {
    let mut namespace = known_namespace(view, &delete.namespace_id)?;
    namespace.workflow_rules.remove(&delete.rule_id).ok_or_else(not_found)?;
    Ok(put_next_version(rows, namespace))
}

/// Returns the rejection for an unknown rule id.
pub fn not_found() -> Rejection {
    reply::invalid_argument("Workflow Rule with this ID not Found.")
}

/// Removes the rule that expired first, if any has expired.
fn remove_first_expired(rules: &mut BTreeMap<String, record::WorkflowRule>, now: UnixNanos) {
    let expired = rules
        .iter()
        .filter_map(|(id, rule)| Some((expires(rule).filter(|at| *at < now)?, id.clone())));
    if let Some((_, id)) = expired.min() {
        rules.remove(&id);
    }
}

/// Returns when a rule expires, if it does.
pub(super) fn expires(rule: &record::WorkflowRule) -> Option<UnixNanos> {
    rule.rule.as_ref()?.spec.as_ref()?.expiration_time.as_ref().map(nanos)
}

/// Compiles a stored rule for the state machine. Returns `None` if the record has no spec.
pub fn read(stored: &record::WorkflowRule) -> Option<Rule> {
    let rule = stored.rule.as_ref()?;
    let spec = rule.spec.as_ref()?;
    let activity = match &spec.trigger {
        Some(Trigger::ActivityStart(start)) => condition(&start.predicate, Subject::Activity),
        None => Condition::Invalid,
    };
    Some(Rule {
        id: spec.id.clone(),
        identity: rule.created_by_identity.clone(),
        description: rule.description.clone(),
        expires: expires(stored),
        pauses: spec
            .actions
            .iter()
            .any(|action| matches!(action.variant, Some(Variant::ActivityPause(_)))),
        workflow: (!spec.visibility_query.is_empty()).then(|| condition(&spec.visibility_query, Subject::Workflow)),
        activity,
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject {
    Workflow,
    Activity,
}

fn condition(text: &str, subject: Subject) -> Condition {
    match Query::parse_predicate(text).map(|query| query.condition) {
        Ok(Some(condition)) => expression(&condition, subject),
        Ok(None) | Err(_) => Condition::Invalid,
    }
}

fn expression(expression: &Expr, subject: Subject) -> Condition {
    let each = |parts: &[Expr]| parts.iter().map(|part| self::expression(part, subject)).collect();
    match expression {
        Expr::And(all) => Condition::And(each(all)),
        Expr::Or(any) => Condition::Or(each(any)),
        Expr::Not(_) => Condition::Invalid,
        Expr::Test(test) => comparison(test, subject).unwrap_or(Condition::Invalid),
    }
}

/// Resolves a case-sensitive field name. Accepts the names from both the API's documentation and Temporal's server.
fn field(name: &str, subject: Subject) -> Option<Field> {
    Some(match (subject, name) {
        (Subject::Workflow, "WorkflowId") => Field::WorkflowId,
        (Subject::Workflow, "WorkflowType") => Field::WorkflowType,
        (Subject::Workflow, "ExecutionStatus") => Field::ExecutionStatus,
        (Subject::Workflow, "StartTime") => Field::StartTime,
        (Subject::Activity, "ActivityId") => Field::ActivityId,
        (Subject::Activity, "ActivityType") => Field::ActivityType,
        (Subject::Activity, "ActivityState" | "ActivityStatus") => Field::ActivityState,
        (Subject::Activity, "Attempts" | "ActivityAttempt") => Field::Attempts,
        (Subject::Activity, "BackoffInterval") => Field::BackoffInterval,
        (Subject::Activity, "TaskQueue") => Field::TaskQueue,
        (Subject::Activity, "StartedTime") => Field::StartedTime,
        _ => return None,
    })
}

fn comparison(test: &Test, subject: Subject) -> Option<Condition> {
    let field = field(&test.name, subject)?;
    let compare = match test.operator {
        Operator::Equal => Compare::Equal,
        Operator::NotEqual => Compare::NotEqual,
        Operator::Less => Compare::Less,
        Operator::LessEqual => Compare::LessEqual,
        Operator::Greater => Compare::Greater,
        Operator::GreaterEqual => Compare::GreaterEqual,
        Operator::StartsWith => Compare::StartsWith,
        Operator::NotStartsWith => Compare::NotStartsWith,
        Operator::Between | Operator::NotBetween => return between(field, test),
        Operator::In
        | Operator::NotIn
        | Operator::Like
        | Operator::NotLike
        | Operator::IsNull
        | Operator::IsNotNull => return None,
    };
    let [literal] = test.literals.as_slice() else {
        return None;
    };
    let prefix = matches!(compare, Compare::StartsWith | Compare::NotStartsWith);
    let equality = matches!(compare, Compare::Equal | Compare::NotEqual);
    let is = match field {
        Field::StartTime | Field::StartedTime if !prefix => Predicate::Number(compare, time(literal)?),
        Field::Attempts | Field::BackoffInterval if !prefix => Predicate::Number(compare, integer(literal)?),
        Field::ExecutionStatus if equality => Predicate::Text(compare, text(literal)?),
        Field::WorkflowId
        | Field::WorkflowType
        | Field::ActivityId
        | Field::ActivityType
        | Field::ActivityState
        | Field::TaskQueue
            if prefix || equality =>
        {
            Predicate::Text(compare, text(literal)?)
        }
        _ => return None,
    };
    Some(Condition::Test(field, is))
}

/// Compiles `BETWEEN`, which is supported only for times.
fn between(field: Field, test: &Test) -> Option<Condition> {
    let [from, to] = test.literals.as_slice() else {
        return None;
    };
    let is = Predicate::Between {
        from: time(from)?,
        to: time(to)?,
        not: test.operator == Operator::NotBetween,
    };
    matches!(field, Field::StartTime | Field::StartedTime).then_some(Condition::Test(field, is))
}

/// Parses a time literal, given as RFC 3339 text or as nanoseconds.
fn time(literal: &Literal) -> Option<i64> {
    match literal {
        Literal::Text(text) => parse_datetime(text),
        Literal::Int(nanos) => Some(*nanos),
        Literal::Float(_) | Literal::Bool(_) | Literal::Now(_) => None,
    }
}

fn integer(literal: &Literal) -> Option<i64> {
    match literal {
        Literal::Int(int) => Some(*int),
        Literal::Text(_) | Literal::Float(_) | Literal::Bool(_) | Literal::Now(_) => None,
    }
}

/// Returns a string literal. Comparing with the empty string is invalid.
fn text(literal: &Literal) -> Option<String> {
    match literal {
        Literal::Text(text) if !text.is_empty() => Some(text.clone()),
        Literal::Text(_) | Literal::Int(_) | Literal::Float(_) | Literal::Bool(_) | Literal::Now(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::temporal::api::rules::v1::workflow_rule_action::ActionActivityPause;
    use bristlecone_proto::temporal::api::rules::v1::workflow_rule_spec::ActivityStartingTrigger;
    use bristlecone_proto::temporal::api::rules::v1::{WorkflowRule, WorkflowRuleAction, WorkflowRuleSpec};
    use bristlecone_storage::state::keys::{Id, Key, META_SLOT};

    use super::*;
    use crate::put_row::PutRow;

    const SECOND: i64 = 1_000_000_000;

    fn rule(id: &str, predicate: &str, expires: Option<i64>) -> record::WorkflowRule {
        let spec = WorkflowRuleSpec {
            id: id.into(),
            trigger: Some(Trigger::ActivityStart(ActivityStartingTrigger {
                predicate: predicate.into(),
            })),
            actions: vec![WorkflowRuleAction {
                variant: Some(Variant::ActivityPause(ActionActivityPause {})),
            }],
            expiration_time: expires.map(timestamp),
            ..WorkflowRuleSpec::default()
        };
        let rule = WorkflowRule {
            spec: Some(spec),
            description: "why".into(),
            ..WorkflowRule::default()
        };
        record::WorkflowRule {
            rule: Some(rule),
            request_id: format!("request-{id}"),
        }
    }

    fn view(rules: &[record::WorkflowRule]) -> MetaView {
        let id = |rule: &record::WorkflowRule| rule.rule.as_ref().and_then(|r| Some(r.spec.as_ref()?.id.clone()));
        let namespace = record::Namespace {
            id: "1".into(),
            name: "shop".into(),
            workflow_rules: rules
                .iter()
                .map(|rule| (id(rule).expect("a rule"), rule.clone()))
                .collect(),
            ..record::Namespace::default()
        };
        let mut rows = BatchBuilder::new();
        rows.put_row(
            META_SLOT,
            &Key::Namespace {
                namespace: Id::new("1"),
            },
            &namespace,
        );
        MetaView::default()
            .after(1, &rows.finish().expect("small"))
            .expect("a namespace")
    }

    /// Creates a rule. Returns the resulting rule ids and the number of rows written.
    fn create_in(view: &MetaView, rule: record::WorkflowRule, now: i64) -> Result<(Vec<String>, usize), String> {
        let requested = CreateRule {
            namespace_id: "1".into(),
            rule: Some(rule),
            rules_max: 2,
        };
        let mut rows = BatchBuilder::new();
        match create(view, &mut rows, requested, now) {
            Ok(namespace) => Ok((namespace.workflow_rules.into_keys().collect(), rows.len())),
            Err(rejection) => Err(rejection.message),
        }
    }

    #[test]
    fn the_limit_counts_only_unexpired_rules() {
        let rules = [
            rule("a", "Attempts > 1", None),
            rule("b", "Attempts > 1", Some(5 * SECOND)),
        ];
        let create = |id: &str, now: i64| create_in(&view(&rules), rule(id, "Attempts > 1", None), now);
        assert_eq!(
            create("c", 5 * SECOND),
            Err("Workflow Rule limit exceeded. Max: 2".into())
        );
        assert_eq!(create("c", 6 * SECOND), Ok((vec!["a".into(), "c".into()], 1)));
        assert_eq!(create("", 0), Err("Workflow Rule ID is not set.".into()));
        let one = view(&rules[..1]);
        let other = record::WorkflowRule {
            request_id: "other".into(),
            ..rule("a", "Attempts > 2", None)
        };
        assert_eq!(
            create_in(&one, other, 0),
            Err("Workflow Rule with this ID already exists.".into())
        );
        assert_eq!(
            create_in(&one, rule("a", "Attempts > 1", None), 0),
            Ok((vec!["a".into()], 0))
        );
        let long = rule("long", &"x".repeat(RULE_BYTES_MAX), None);
        assert!(create_in(&one, long, 0).is_err_and(|text| text.contains("65536")));
        let many = rule("many", &["Attempts > 1"; 501].join(" OR "), None);
        assert!(create_in(&one, many, 0).is_err_and(|text| text.contains("500 comparisons")));
    }

    #[test]
    fn deletes_a_rule() {
        let rules = view(&[rule("a", "Attempts > 1", None)]);
        let delete = |id: &str| {
            let wanted = DeleteRule {
                namespace_id: "1".into(),
                rule_id: id.into(),
            };
            delete(&rules, &mut BatchBuilder::new(), &wanted)
        };
        assert_eq!(
            delete("a").map(|namespace| (namespace.workflow_rules.len(), namespace.version)),
            Ok((0, 1))
        );
        assert_eq!(delete("b"), Err(not_found()));
    }

    #[test]
    fn compiles_conditions() {
        use Condition::{And, Invalid, Or, Test};
        let number = |field, compare, number| Test(field, Predicate::Number(compare, number));
        let text = |field, compare, text: &str| Test(field, Predicate::Text(compare, text.into()));
        let of_activity = |text: &str| condition(text, Subject::Activity);
        assert_eq!(
            of_activity("ActivityType = 'Pay' AND (Attempts >= 3 OR TaskQueue starts_with \"slow\")"),
            And(vec![
                text(Field::ActivityType, Compare::Equal, "Pay"),
                Or(vec![
                    number(Field::Attempts, Compare::GreaterEqual, 3),
                    text(Field::TaskQueue, Compare::StartsWith, "slow"),
                ]),
            ])
        );
        assert_eq!(
            of_activity("StartedTime not between '1970-01-01T00:00:01Z' and 2000000000"),
            Test(
                Field::StartedTime,
                Predicate::Between {
                    from: SECOND,
                    to: 2 * SECOND,
                    not: true
                }
            )
        );
        assert_eq!(
            condition("ExecutionStatus != 'Paused'", Subject::Workflow),
            text(Field::ExecutionStatus, Compare::NotEqual, "Paused")
        );
        assert_eq!(
            of_activity("ActivityAttempt < 2 and Foo = 1"),
            And(vec![number(Field::Attempts, Compare::Less, 2), Invalid])
        );
        for senseless in [
            "",
            "  ",
            "nonsense",
            "where Attempts > 1",
            "NOT Attempts > 1",
            "Attempts > '1'",
            "Attempts starts_with 1",
            "Attempts > 1 limit 2",
            "ActivityType = ''",
            "ActivityType > 'a'",
            "ActivityType in ('a')",
            "activityType = 'a'",
            "WorkflowId = 'a'",
            "TaskQueue between 'a' and 'b'",
            "BackoffInterval is null",
        ] {
            assert_eq!(of_activity(senseless), Invalid, "{senseless}");
        }
    }

    #[test]
    fn a_rule_without_a_trigger_never_applies() {
        let mut stored = rule("a", "Attempts > 1", None);
        assert!(read(&stored).is_some_and(|rule| rule.pauses && rule.workflow.is_none()));
        if let Some(spec) = stored.rule.as_mut().and_then(|rule| rule.spec.as_mut()) {
            spec.trigger = None;
            spec.actions.clear();
            spec.visibility_query = "x".into();
        }
        let read = read(&stored).expect("the rule has a spec");
        assert_eq!(
            (read.activity, read.workflow, read.pauses),
            (Condition::Invalid, Some(Condition::Invalid), false)
        );
    }
}
