//! Tests runs against a filter without reading their visibility records, for `search.rs`. A *test* is one comparison in
//! the filter. A run is *undecided* while its index rows leave open whether it matches.
//!
//! # Contract
//! The key of an index row contains the run's id, its start and close times, and one attribute value. This is enough to
//! evaluate some of the filter's comparisons. A count can evaluate most other comparisons by *intersection*: it reads
//! the index of the compared attribute, to find the slot's runs that pass. It does so only when that is cheaper than
//! reading the records of the undecided runs.
//!
//! The result is either "unknown", or the same as if the filter had been evaluated on the run's record.

use std::ops::ControlFlow;

use bristlecone_proto::temporal::api::enums::v1::{IndexedValueType as Kind, WorkflowExecutionStatus as Status};
use bristlecone_query as query;
use bristlecone_query::{
    Access, CLOSED_STATUSES, Check, Condition, Filter, IndexProbe, OPEN_STATUSES, Value, WAITING_FOR, all_true,
    any_true,
};
use bristlecone_storage::state::keys::{Attribute, Id, IndexValue, Key, OPEN, Slot};
use bristlecone_storage::state::{Cursor, Direction};

use super::meter::{Meter, RECORD_COST, SEEK_COST};
use super::ranges::Ranges;
use super::{SearchError, visit};
use crate::visibility::index;

/// A test of a longer list of values is not intersected, because it would take a seek for each.
const VALUES_MAX: usize = 64;

/// A filter, prepared for index rows.
pub(super) struct KeyFilter<'a> {
    root: Node<'a>,
    tests: Tests<'a>,
    /// Set when the filter cannot match schedules or standalone activities, whose index rows are marked (see
    /// [`index::mark`]).
    skips_marked: bool,
    /// The cost of reading the records of this slot's undecided runs.
    undecided_cost: u64,
    /// The value of `undecided_cost` at the last intersection.
    tried_at: u64,
}

enum Node<'a> {
    And(Vec<Self>),
    Or(Vec<Self>),
    Not(Box<Self>),
    Start(&'a Check),
    Close(&'a Check),
    RunId(&'a Check),
    /// The statuses that pass.
    Status(Vec<Status>),
    /// An index into [`Tests::all`].
    Indexed(usize),
    Unknown,
}

struct Tests<'a> {
    all: Vec<Test<'a>>,
    /// The statuses that have index rows, each with its name and its test. Completed has no test, because it is usually
    /// the most common, and follows from the others.
    statuses: Vec<(Status, String, Option<usize>)>,
    index_version: u32,
}

/// A test of an attribute that has an index.
struct Test<'a> {
    attribute: Attribute<'a>,
    kind: Kind,
    check: &'a Check,
    /// The ranges that have all passing values. `None` if they cannot be read.
    plan: Option<Vec<Access>>,
    /// The last value that was tested, and the outcome.
    last: Option<(IndexValue<'static>, Option<bool>)>,
    runs: Runs,
}

/// The runs of the current slot that pass a test.
enum Runs {
    /// They have not been read, and no run has needed them, or they cannot be read.
    Unread,
    /// They have not been read, but would have decided a run, so the next intersection tries to read them.
    Wanted,
    /// Sorted. A run is marked `true` if only its record can tell whether it passes.
    Read(Vec<(Id<'static>, bool)>),
}

impl<'a> KeyFilter<'a> {
    pub fn new(filter: &'a Filter, index_version: u32) -> Self {
        let mut tests = Tests {
            all: Vec::new(),
            statuses: Vec::new(),
            index_version,
        };
        for status in CLOSED_STATUSES.into_iter().chain([Status::Paused]) {
            let probes = Some(vec![IndexProbe::Is(Value::Status(status))]);
            let mut add = || tests.add("ExecutionStatus", Kind::Keyword, &Check::Present, probes.clone());
            let test = (status != Status::Completed).then(&mut add);
            tests.statuses.push((status, query::status_name(status), test));
        }
        let root = filter
            .condition
            .as_ref()
            .map_or(Node::And(Vec::new()), |condition| tests.compile(condition));
        Self {
            root,
            tests,
            skips_marked: filter.excludes_divisions(),
            undecided_cost: 0,
            tried_at: 0,
        }
    }

    /// Forgets the runs of the previous slot.
    pub fn begin_slot(&mut self) {
        self.tests.all.iter_mut().for_each(|test| test.runs = Runs::Unread);
        self.undecided_cost = 0;
        self.tried_at = 0;
    }

    /// Returns whether the run of an index row matches, or `None` if that is not known yet. `mark` is the row's value.
    pub fn matches(&mut self, row: &Key<'_>, mark: &[u8]) -> Option<bool> {
        if self.skips_marked && !mark.is_empty() {
            Some(false)
        } else {
            self.tests.decide(&self.root, row)
        }
    }

    /// Returns the status of the run of an index row, if that is known.
    pub fn status(&mut self, row: &Key<'_>) -> Option<Status> {
        self.tests.status(row)
    }

    /// Reads the indexes that would have decided these `undecided` runs, as far as that costs less than their records.
    pub fn intersect(
        &mut self,
        (cursor, meter): (&mut dyn Cursor, &mut Meter<'_>),
        (slot, ranges): (Slot, &Ranges<'_>),
        undecided: usize,
    ) -> Result<(), SearchError> {
        self.undecided_cost += undecided as u64 * RECORD_COST;
        // Try again only when the cost of the records has doubled, and spend at most half of that cost. All failed
        // attempts together then stay cheaper than reading the records.
        if self.undecided_cost < 2 * self.tried_at {
            return Ok(());
        }
        self.tried_at = self.undecided_cost;
        let mut wanted: Vec<_> = self
            .tests
            .all
            .iter_mut()
            .filter(|test| matches!(test.runs, Runs::Wanted))
            .collect();
        let mut left = self.undecided_cost / 2;
        while let Some(test) = wanted.pop() {
            let began = meter.cost;
            let share = left / (wanted.len() as u64 + 1);
            test.read((cursor, meter), (slot, ranges), share, self.skips_marked)?;
            left = left.saturating_sub(meter.cost - began);
        }
        Ok(())
    }
}

impl<'a> Tests<'a> {
    fn compile(&mut self, condition: &'a Condition) -> Node<'a> {
        let (attribute, check) = match condition {
            Condition::And(all) => return Node::And(all.iter().map(|part| self.compile(part)).collect()),
            Condition::Or(any) => return Node::Or(any.iter().map(|part| self.compile(part)).collect()),
            Condition::Not(inner) => return Node::Not(Box::new(self.compile(inner))),
            Condition::Test(attribute, check) => (attribute, check),
        };
        let mut indexed = |check: &'a Check| {
            let is_short = !matches!(check, Check::In(values) if values.len() > VALUES_MAX);
            let probes = if is_short {
                attribute.probes(check, self.index_version)
            } else {
                None
            };
            Node::Indexed(self.add(&attribute.name, attribute.kind, check, probes))
        };
        match attribute.name.as_str() {
            "StartTime" => Node::Start(check),
            "CloseTime" => Node::Close(check),
            "RunId" => Node::RunId(check),
            "ExecutionStatus" => {
                let all = OPEN_STATUSES.into_iter().chain(CLOSED_STATUSES);
                Node::Status(all.filter(|status| check.passes(&Value::Status(*status))).collect())
            }
            "ExecutionTime" => {
                let is_start = Node::Not(Box::new(indexed(&Check::Present)));
                Node::Or(vec![indexed(check), Node::And(vec![Node::Start(check), is_start])])
            }
            "RootWorkflowId" | "RootRunId" | WAITING_FOR => Node::Unknown,
            _ if attribute.kind == Kind::Text => Node::Unknown,
            _ => indexed(check),
        }
    }

    fn add(&mut self, name: &'a str, kind: Kind, check: &'a Check, probes: Option<Vec<IndexProbe>>) -> usize {
        let access = |probe| Access::Index {
            name: name.to_owned(),
            probe,
        };
        let plan = probes.map(|probes| probes.into_iter().map(access).collect());
        self.all.push(Test {
            attribute: index::attribute(name),
            kind,
            check,
            plan,
            last: None,
            runs: Runs::Unread,
        });
        self.all.len() - 1
    }

    fn decide(&mut self, node: &Node<'_>, row: &Key<'_>) -> Option<bool> {
        let Key::Index {
            attribute,
            close,
            start,
            run,
            ..
        } = row
        else {
            return None;
        };
        // These rows belong to closed runs, but do not contain the close time.
        let has_close = *attribute != Attribute::StatusByStart;
        let is_open = has_close && *close == OPEN;
        match node {
            Node::And(all) => all_true(all.iter().map(|part| self.decide(part, row))),
            Node::Or(any) => any_true(any.iter().map(|part| self.decide(part, row))),
            Node::Not(inner) => self.decide(inner, row).map(|matches| !matches),
            Node::Start(check) => Some(check.passes(&Value::Time(start.0.into()))),
            Node::Close(check) => has_close.then(|| !is_open && check.passes(&Value::Time(close.0.into()))),
            Node::RunId(check) => Some(check.passes(&Value::Text(run.to_string()))),
            Node::Status(passing) => {
                let possible: &[Status] = if is_open { &OPEN_STATUSES } else { &CLOSED_STATUSES };
                match possible.iter().filter(|status| passing.contains(status)).count() {
                    0 => Some(false),
                    count if count == possible.len() => Some(true),
                    _ => self.status(row).map(|status| passing.contains(&status)),
                }
            }
            Node::Indexed(at) => self.all.get_mut(*at)?.decide(row),
            Node::Unknown => None,
        }
    }

    fn status(&mut self, row: &Key<'_>) -> Option<Status> {
        let Key::Index {
            attribute,
            value,
            close,
            run,
            ..
        } = row
        else {
            return None;
        };
        if let (Attribute::ExecutionStatus | Attribute::StatusByStart, IndexValue::Keyword { value }) =
            (attribute, value)
        {
            return self
                .statuses
                .iter()
                .find(|(_, name, _)| name == value)
                .map(|(status, ..)| *status);
        }
        let is_open = *close == OPEN;
        let mut usual = Some(if is_open { Status::Running } else { Status::Completed });
        for (status, _, test) in self
            .statuses
            .iter()
            .filter(|(status, ..)| (*status == Status::Paused) == is_open)
        {
            match test.and_then(|at| self.all.get_mut(at)).map(|test| test.contains(run)) {
                Some(Some(true)) => return Some(*status),
                Some(None) => usual = None,
                Some(Some(false)) | None => {}
            }
        }
        usual
    }
}

impl Test<'_> {
    fn decide(&mut self, row: &Key<'_>) -> Option<bool> {
        let Key::Index {
            attribute, value, run, ..
        } = row
        else {
            return None;
        };
        if *attribute == self.attribute {
            match self.passes(value) {
                Some(true) => return Some(true),
                // A system attribute has only this one value, so the test fails. A custom search attribute may have
                // another value that passes.
                Some(false) if !matches!(attribute, Attribute::Named { .. }) => return Some(false),
                Some(false) | None => {}
            }
        }
        self.contains(run)
    }

    /// Returns whether a value passes, or `None` if the index does not have it exactly, or has it with another type.
    fn passes(&mut self, value: &IndexValue<'_>) -> Option<bool> {
        if let Some((_, passes)) = self.last.as_ref().filter(|(last, _)| last == value) {
            return *passes;
        }
        let is_named = matches!(self.attribute, Attribute::Named { .. });
        let typed = match (self.kind, value) {
            // A system attribute that is empty counts as not set.
            (Kind::Keyword | Kind::KeywordList, IndexValue::Keyword { value }) if is_named || !value.is_empty() => {
                Some(Value::Text(value.to_string()))
            }
            (Kind::Int, IndexValue::Int { value }) => Some(Value::Int(*value)),
            (Kind::Double, IndexValue::Double { value }) => Some(Value::Double(value.0)),
            (Kind::Bool, IndexValue::Bool { value }) => Some(Value::Bool(*value)),
            (Kind::Datetime, IndexValue::Datetime { value }) if !matches!(*value, i64::MIN | i64::MAX) => {
                Some(Value::Time((*value).into()))
            }
            _ => None,
        };
        let passes = typed.map(|value| self.check.passes(&value));
        self.last = Some((value.clone().into_owned(), passes));
        passes
    }

    fn contains(&mut self, run: &Id<'_>) -> Option<bool> {
        let Runs::Read(runs) = &self.runs else {
            self.runs = if self.plan.is_some() {
                Runs::Wanted
            } else {
                Runs::Unread
            };
            return None;
        };
        match runs.get(runs.partition_point(|(other, _)| other < run)) {
            Some((found, needs_record)) if found == run => (!needs_record).then_some(true),
            Some(_) | None => Some(false),
        }
    }

    /// Reads the runs that pass, unless that costs more than `budget`.
    fn read(
        &mut self,
        (cursor, meter): (&mut dyn Cursor, &mut Meter<'_>),
        (slot, ranges): (Slot, &Ranges<'_>),
        budget: u64,
        skips_marked: bool,
    ) -> Result<(), SearchError> {
        let all: Vec<_> = self
            .plan
            .iter()
            .flatten()
            .flat_map(|access| ranges.of(slot, access))
            .collect();
        let mut runs = Vec::new();
        let end = meter.cost + budget;
        if all.len() as u64 * SEEK_COST > budget {
            return Ok(());
        }
        for rows in all {
            meter.spend(SEEK_COST)?;
            visit(cursor, &rows.range, Direction::Forward, &mut |key, mark| {
                meter.spend(1)?;
                if let Ok((_, Key::Index { value, run, .. })) = Key::parse(key)
                    && (mark.is_empty() || !skips_marked)
                    && let passes @ (Some(true) | None) = self.passes(&value)
                {
                    runs.push((run.into_owned(), passes.is_none()));
                }
                Ok(if meter.cost > end {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                })
            })?;
            if meter.cost > end {
                return Ok(());
            }
        }
        runs.sort_unstable();
        self.runs = Runs::Read(runs);
        Ok(())
    }
}
