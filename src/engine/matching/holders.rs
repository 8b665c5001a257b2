//! Counts the runs that hold the permits of a namespace's workflow limits, and decides whether another may begin.
//!
//! The start queue's limiter (`limiter.rs`) keeps these counts at the broker. A *lane* is the waiting runs that have
//! the same workflow type and depth.
//!
//! # Contract
//! Up to four limits apply to a run: the limit on all workflow types and the limit on its own type, each both in total
//! and for its fairness key. One limiter serves all of them, so a run gets either all of its permits or none.
//!
//! A parent may wait for its children, so a child that waited for an ancestor's permit could deadlock. The broker does
//! not know which runs are related, only each run's *depth*, which is its number of ancestors. So a permit holder that
//! has started children is not counted against any deeper run. As a result, the deepest waiting run waits only for runs
//! that do not depend on a waiting run.
//!
//! Workflow limits reuse the tickets and reports of activity limits (`limiter.rs`). In place of a fairness key, these
//! carry the run's *class*: its type, its fairness key and, if it is a parent, its depth.

use std::collections::BTreeMap;

use bristlecone_machine::start_queue::{self, ALL_TYPES, Lane};
use bristlecone_proto::node::{KeyStatus, Throttle};
use bristlecone_proto::record::{ConcurrencyLimit, Permit};
use bristlecone_runtime::planted;

use super::RUNNING_MAX;

/// The rank of a run that has started no children. A parent's rank is its depth.
const CHILDLESS: u32 = u32::MAX;

/// The holders of one namespace's permits.
#[derive(Debug, Default)]
pub(super) struct Holders {
    /// By the keys of `ConcurrencyLimit::workflow_types`. No entry is empty.
    by_type: BTreeMap<String, Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    total: Ranks,
    /// No entry is empty.
    by_key: BTreeMap<String, Ranks>,
}

/// Numbers of holders by rank (see [`CHILDLESS`]). A rank without holders has no entry.
#[derive(Debug, Default)]
struct Ranks(BTreeMap<u32, u32>);

/// Returns the name under which a permit is counted. Peers parse it, so a change of this function is a format change.
pub fn counted_as(permit: &Permit) -> String {
    if permit.task_queue == start_queue::QUEUE {
        class(
            permit.parent_at_depth.unwrap_or(CHILDLESS),
            &permit.workflow_type,
            &permit.fairness_key,
        )
    } else {
        permit.fairness_key.clone()
    }
}

/// Returns the class of a run that is being dequeued.
pub(super) fn class_of_ticket(lane: Lane<'_>, fairness_key: &str) -> String {
    class(CHILDLESS, lane.workflow_type, fairness_key)
}

/// Returns the fairness key of a class.
pub(super) fn key_of_class(class: &str) -> &str {
    parse(class).map_or(class, |(.., key)| key)
}

impl Holders {
    /// Returns counts without any holder.
    pub fn none() -> &'static Self {
        static NONE: Holders = Holders {
            by_type: BTreeMap::new(),
        };
        &NONE
    }

    /// Subtracts `old` from a class's counts and adds `new`, as when one shard's count for the class changes.
    pub fn replace(&mut self, class: &str, old: u32, new: u32) {
        let Some((rank, workflow_type, key)) = parse(class) else {
            return;
        };
        for name in types_of(workflow_type) {
            let counts = self.by_type.entry(name.to_owned()).or_default();
            counts.total.replace(rank, old, new);
            if counts.by_key.entry(key.to_owned()).or_default().replace(rank, old, new) {
                counts.by_key.remove(key);
            }
            if counts.by_key.is_empty() {
                self.by_type.remove(name);
            }
        }
    }

    /// Returns whether a limit stops every run of a lane, whatever its fairness key.
    pub fn is_full(&self, limits: &ConcurrencyLimit, lane: Lane<'_>) -> bool {
        let max = |name| limits.workflow_types.get(name)?.queue_max;
        types_of(lane.workflow_type).any(|name| max(name).is_some_and(|max| self.total(name, lane.depth) >= max))
    }

    /// Returns whether a run with this fairness key may begin, given that its lane is not full.
    pub fn allows(&self, limits: &ConcurrencyLimit, lane: Lane<'_>, key: &str) -> bool {
        let of_type = |name| limits.workflow_types.get(name);
        let mut covering = types_of(lane.workflow_type)
            .filter_map(of_type)
            .filter(|limit| start_queue::covers(limit, key));
        !self.is_at_key_limit(limits, lane, key)
            && covering.all(|limit| !limit.is_counting && self.total(ALL_TYPES, lane.depth) < RUNNING_MAX)
    }

    /// Returns whether a limit on their fairness key stops the runs of a lane that have this key.
    pub fn is_at_key_limit(&self, limits: &ConcurrencyLimit, lane: Lane<'_>, key: &str) -> bool {
        let max = |name| start_queue::key_max(limits.workflow_types.get(name)?, key);
        types_of(lane.workflow_type).any(|name| max(name).is_some_and(|max| self.of_key(name, key, lane.depth) >= max))
    }

    /// Returns the number of a type's holders that count against a run at `depth`. At depth 0, all of them do.
    pub fn total(&self, workflow_type: &str, depth: u32) -> u32 {
        self.by_type
            .get(workflow_type)
            .map_or(0, |counts| counts.total.against(depth))
    }

    /// Returns the fairness keys of a type's holders, each with their number.
    pub fn running(&self, workflow_type: &str) -> impl Iterator<Item = (&str, u32)> + use<'_> {
        let by_key = self
            .by_type
            .get(workflow_type)
            .into_iter()
            .flat_map(|counts| &counts.by_key);
        by_key.map(|(key, ranks)| (key.as_str(), ranks.against(0)))
    }

    /// Describes a fairness key under the limit of a type. The throttle reflects only the key's own limit.
    pub fn describe_key(&self, workflow_type: &str, limit: &ConcurrencyLimit, key: &str) -> KeyStatus {
        let running = self.of_key(workflow_type, key, 0);
        let max = start_queue::key_max(limit, key);
        let throttle = if max.is_some_and(|max| running >= max) {
            Throttle::Key
        } else {
            Throttle::None
        };
        KeyStatus {
            fairness_key: key.to_owned(),
            running: running.into(),
            waiting: 0,
            max,
            throttle: throttle.into(),
        }
    }

    fn of_key(&self, workflow_type: &str, key: &str, depth: u32) -> u32 {
        self.by_type
            .get(workflow_type)
            .and_then(|counts| counts.by_key.get(key))
            .map_or(0, |holders| holders.against(depth))
    }
}

impl Ranks {
    /// Returns the number of holders that count against a run at `depth`: all except the parents at a lesser depth.
    fn against(&self, depth: u32) -> u32 {
        let from = if planted!(ParentsKeepPermits) { 0 } else { depth };
        self.0.range(from..).map(|(_, count)| count).sum()
    }

    /// Subtracts `old` from a rank's count and adds `new`. Returns whether no holder is left at any rank.
    fn replace(&mut self, rank: u32, old: u32, new: u32) -> bool {
        let count = self
            .0
            .remove(&rank)
            .unwrap_or(0)
            .saturating_sub(old)
            .saturating_add(new);
        if count > 0 {
            self.0.insert(rank, count);
        }
        self.0.is_empty()
    }
}

/// Returns the keys of the limits that a run of this type counts towards.
fn types_of(workflow_type: &str) -> impl Iterator<Item = &str> {
    std::iter::once(ALL_TYPES).chain((workflow_type != ALL_TYPES).then_some(workflow_type))
}

/// Encodes a class. It includes the length of the workflow type, so that `parse` can tell where the key begins.
fn class(rank: u32, workflow_type: &str, key: &str) -> String {
    format!("{rank}/{}/{workflow_type}{key}", workflow_type.len())
}

fn parse(class: &str) -> Option<(u32, &str, &str)> {
    let (rank, rest) = class.split_once('/')?;
    let (type_bytes, names) = rest.split_once('/')?;
    let (workflow_type, key) = names.split_at_checked(type_bytes.parse().ok()?)?;
    Some((rank.parse().ok()?, workflow_type, key))
}
