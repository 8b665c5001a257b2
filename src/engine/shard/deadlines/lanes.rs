//! Keeps a namespace with many overdue timers from delaying the timers of other namespaces.
//!
//! # Contract
//! A *lane* is a set of upcoming (*near*) deadline rows that is loaded, evicted and fired independently. All namespaces
//! begin in one shared lane. When that lane falls behind, the namespace that has the most of its earliest rows is moved
//! to a separate lane until it has caught up.

use std::collections::BTreeMap;
use std::iter::once;

use bristlecone_runtime::UnixNanos;

use super::WAKES_MAX;
use super::near::{Near, Row};

/// Maximum number of namespaces that have their own lane. Loading a lane has to scan past the rows of all other lanes.
const NAMESPACES_MAX: usize = 7;
/// A lane is late once its first row is overdue by this many nanoseconds.
const LATENESS_MAX: i64 = 500_000_000;

/// The near rows of a shard.
#[derive(Debug)]
pub(super) struct Lanes {
    shared: Near,
    /// The other lanes, and their namespace ids in the same order.
    own: Vec<Near>,
    namespaces: Vec<String>,
}

impl Lanes {
    pub fn new(bytes_max: usize) -> Self {
        Self {
            shared: Near::new(bytes_max),
            own: Vec::new(),
            namespaces: Vec::new(),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Near> {
        once(&self.shared).chain(&self.own)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Near> {
        once(&mut self.shared).chain(&mut self.own)
    }

    /// Returns the ids of the namespaces that have their own lane.
    pub fn namespaces(&self) -> &[String] {
        &self.namespaces
    }

    pub fn insert(&mut self, row: Row) {
        self.lane_mut(&row).insert(row);
    }

    pub fn remove(&mut self, row: &Row) {
        self.lane_mut(row).remove(row);
    }

    pub fn bytes(&self) -> usize {
        self.iter().map(|lane| lane.bytes).sum()
    }

    /// Returns the number of evictions since the last call.
    pub fn take_evictions(&mut self) -> u64 {
        self.iter_mut().map(|lane| std::mem::take(&mut lane.evictions)).sum()
    }

    pub fn needs_reload(&self) -> bool {
        self.iter().any(Near::needs_reload)
    }

    /// Gives each lane an equal part of `bytes_max`.
    pub fn resize(&mut self, bytes_max: usize) {
        let each = bytes_max / (1 + self.own.len());
        self.iter_mut().for_each(|lane| lane.resize(each));
    }

    /// Ends a lane that has caught up, and begins one if the shared lane is late. No scan may be in flight.
    pub fn regroup(&mut self, now: UnixNanos) {
        let is_late = |lane: &Near| {
            lane.rows()
                .first()
                .is_some_and(|(due, _)| *due < now.saturating_sub(LATENESS_MAX))
        };
        if let Some(at) = self.own.iter().position(|lane| !is_late(lane) && !lane.has_evicted()) {
            self.namespaces.remove(at);
            self.shared.merge(self.own.remove(at));
        }
        let has_many = self.shared.has_evicted() || self.shared.rows().len() > WAKES_MAX;
        if !has_many || self.own.len() == NAMESPACES_MAX || !is_late(&self.shared) {
            return;
        }
        let mut counts = BTreeMap::<&str, usize>::new();
        for (_, entity) in self
            .shared
            .rows()
            .iter()
            .take(WAKES_MAX)
            .take_while(|(due, _)| *due <= now)
        {
            *counts.entry(entity.namespace_id()).or_default() += 1;
        }
        // A namespace needs at least an eighth of the earliest rows to get a lane. If no namespace has that many, the
        // rows are late for another reason, or belong to too many namespaces.
        let count_min = self.shared.rows().len().min(WAKES_MAX) / (NAMESPACES_MAX + 1);
        let candidates = counts.into_iter().filter(|(_, count)| *count >= count_min);
        if let Some((busiest, _)) = candidates.max_by_key(|(_, count)| *count) {
            let busiest = busiest.to_owned();
            self.own.push(self.shared.split_off(&busiest));
            self.namespaces.push(busiest);
        }
    }

    fn lane_mut(&mut self, (_, entity): &Row) -> &mut Near {
        let own = lane_of(&self.namespaces, entity.namespace_id()).checked_sub(1);
        own.and_then(|at| self.own.get_mut(at)).unwrap_or(&mut self.shared)
    }
}

/// Returns the position of a namespace's lane, given the `namespaces` that have their own lane. The shared lane is at
/// position 0.
pub(super) fn lane_of(namespaces: &[String], namespace_id: &str) -> usize {
    namespaces
        .iter()
        .position(|id| id == namespace_id)
        .map_or(0, |at| at + 1)
}
