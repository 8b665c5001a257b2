//! Filters of listings: the query language of list and count calls, parsed, resolved and evaluated.
//!
//! # Contract
//! [`Filter::parse`] takes what a user wrote, [`Filter::matches`] decides about one execution.
//! A filter prints as text that [`Filter::from_text`] reads back to the same filter on any node,
//! whatever that node knows of the namespace's search attributes: names in it carry their types.
//!
//! An attribute that an execution lacks matches no test; `!=`, `NOT IN` and the like are the opposite
//! of the positive test, so they include the executions without it.
//!
//! # Depends on
//! Message types, and how values stand in keys.
//!
//! # Used by
//! `src/frontend` (parses), `src/shard/search.rs` (chooses among [`Filter::plans`], evaluates),
//! `src/shard/visibility.rs` (writes what plans read).

mod attribute;
mod display;
mod evaluate;
mod lex;
mod plan;
mod resolve;
mod syntax;
#[cfg(test)]
mod tests;
mod text;
mod time;
mod value;
mod weigh;

use std::collections::BTreeMap;

use bristlecone_proto::record::Visibility;

pub use attribute::{Attribute, NAMESPACE_DIVISION, PREDEFINED, SYSTEM, is_reserved, type_of};
pub use evaluate::index_value;
pub use plan::{Access, Probe};
pub use resolve::{Check, Condition, Order, Sort};
pub use syntax::{Expr, Literal, Operator, OrderBy, Query, Test};
pub use text::{TextQuery, words};
pub use time::{parse_datetime, parse_duration};
pub use value::{Value, decode_payload, status_name};
pub use weigh::parsing_bytes;

/// What a list or count call asks for.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Filter {
    /// `None`: every execution.
    pub condition: Option<Condition>,
    /// Count by status instead of in all.
    pub group_by_status: bool,
    /// The order of a listing, before the order that it has anyway.
    pub order_by: Vec<Sort>,
}

/// Why a query is refused, in the words of the API.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// Not a sentence of the language. Positions are those that the API names: behind what cannot be read, in
    /// bytes, the statement counted in that a server with an SQL parser would make of the query. `help` says where that
    /// is in the query, and what could stand there.
    #[error("malformed SQL query: {reason} at position {position}{near}{help}")]
    Malformed { reason: &'static str, position: usize, near: String, help: String },
    #[error("operation is not supported: {0}")]
    NotSupported(String),
    /// The query exceeds one of the limits on its size.
    #[error("query is too large: the limit is {limit} {what}")]
    TooLarge { what: &'static str, limit: usize },
    #[error("invalid expression: {0}")]
    Invalid(String),
}

impl Filter {
    /// A user's query. `custom` holds the namespace's own search attributes, name to `IndexedValueType`.
    /// Executions of the server's own (a namespace division) are left out unless the query mentions them.
    pub fn parse(query: &str, custom: &BTreeMap<String, i32>) -> Result<Self, FilterError> {
        let query = Query::parse(query)?;
        resolve::resolve(&query, &attribute::Names::Namespace(custom))
    }

    /// A user's query for standalone activities, which have names of their own for some attributes.
    pub fn parse_for_activities(query: &str, custom: &BTreeMap<String, i32>) -> Result<Self, FilterError> {
        let query = Query::parse(query)?;
        resolve::resolve(&query, &attribute::Names::Activities(custom))
    }

    /// Executions that satisfy all the conditions, without the server's own.
    pub fn all_of(conditions: Vec<Condition>) -> Self {
        let condition = match conditions.len() {
            0 | 1 => conditions.into_iter().next(),
            _ => Some(Condition::And(conditions)),
        };
        Self { condition: Some(resolve::without_divisions(condition)), ..Self::default() }
    }

    /// This filter, restricted to executions whose system attribute `name` passes `check`.
    pub fn and(mut self, name: &str, check: Check) -> Self {
        let kind = type_of(name).unwrap_or_default();
        let test = Condition::Test(Attribute { name: name.to_owned(), kind }, check);
        self.condition = Some(match self.condition {
            Some(condition) => Condition::And(vec![test, condition]),
            None => test,
        });
        self
    }

    /// The text of a filter (its `Display`).
    pub fn from_text(text: &str) -> Result<Self, FilterError> {
        let query = Query::parse_printed(text)?;
        resolve::resolve(&query, &attribute::Names::Typed)
    }

    pub fn matches(&self, execution: &Visibility) -> bool {
        self.condition.as_ref().is_none_or(|condition| evaluate::matches(condition, execution))
    }

    /// Ways to find all that match, and perhaps more, without looking at everything. Each is a union of
    /// index ranges.
    pub fn plans(&self) -> Vec<Vec<Access>> {
        // Every plan is sampled, so a long AND must not offer one for each of its parts.
        const PLANS_MAX: usize = 64;
        let Some(condition) = self.condition.as_ref().filter(|_| self.plan_bytes() <= weigh::PLAN_BYTES_MAX) else {
            return Vec::new();
        };
        let mut plans = plan::plans(condition, plan::WordLookups::of(condition));
        plans.truncate(PLANS_MAX);
        plans
    }

    /// The way that meets what matches in the order that is asked for, when that is the order of start times or
    /// of ascending workflow ids.
    pub fn plan_in_order(&self) -> Option<Vec<Access>> {
        if self.is_ordered_by_workflow_id() {
            return Some(plan::by_workflow_id());
        }
        let [sort] = self.order_by.as_slice() else { return None };
        (sort.attribute.name == "StartTime").then(|| plan::by_start(self.condition.as_ref(), sort.descending))
    }

    /// Whether the only sort key is the workflow id, ascending: the order of that attribute's index.
    pub fn is_ordered_by_workflow_id(&self) -> bool {
        matches!(self.order_by.as_slice(), [sort] if sort.attribute.name == "WorkflowId" && !sort.descending)
    }

    /// Whether how many match follows from the counters alone, which know status, type and division.
    pub fn is_about_counters(&self) -> bool {
        const COUNTED: [&str; 3] = ["ExecutionStatus", "WorkflowType", NAMESPACE_DIVISION];
        self.condition.as_ref().is_none_or(|condition| condition.is_about(&COUNTED))
    }

    /// Whether nothing matches that stands in a division of the namespace.
    pub fn is_without_divisions(&self) -> bool {
        self.condition.as_ref().is_some_and(Condition::is_without_divisions)
    }

    /// The execution's place in the order that the filter asks for; nothing when it asks for none.
    pub fn sort_values(&self, execution: &Visibility) -> Vec<u8> {
        let mut key = Vec::new();
        evaluate::sort_values(&self.order_by, execution, &mut key);
        key
    }
}

impl Condition {
    fn is_without_divisions(&self) -> bool {
        match self {
            Self::And(all) => all.iter().any(Self::is_without_divisions),
            Self::Not(inner) => {
                matches!(&**inner, Self::Test(attribute, Check::Present) if attribute.name == NAMESPACE_DIVISION)
            }
            Self::Or(_) | Self::Test(..) => false,
        }
    }

    fn is_about(&self, names: &[&str]) -> bool {
        match self {
            Self::And(all) | Self::Or(all) => all.iter().all(|one| one.is_about(names)),
            Self::Not(inner) => inner.is_about(names),
            Self::Test(attribute, _) => names.contains(&attribute.name.as_str()),
        }
    }
}
