//! Remembers the earliest close time in each visibility index, so that a retention sweep can start there instead of
//! scanning the RocksDB tombstones that earlier purges left.
//!
//! # Contract
//! The *floor* of a namespace's index is a time before which none of its runs in the shard has closed. A sweep that has
//! read the index in every slot finds the next floor. A run that is written meanwhile lowers all floors to its close
//! time. The floors are dropped from time to time, because a rebuild of the index may add rows below them.
//!
//! An expired run that cannot be purged keeps the floor from advancing. Sweeps then have to scan the later tombstones
//! until a compaction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::retention::OUTCOMES;
use bristlecone_runtime::UnixNanos;
use tokio::time::Instant;

use super::Policy;

/// Maximum number of namespaces that have floors. They are those that a sweep meets first. A large namespace has runs
/// in every slot, so it is usually among them.
const NAMESPACES_MAX: usize = 1_024;
/// How often all floors are dropped.
const LIFETIME: Duration = Duration::from_secs(3_600);

type Times = [UnixNanos; 1 + OUTCOMES.len()];

/// The floors of namespaces, by namespace id and by the number that the index has under the policy.
#[derive(Debug, Clone, Default)]
pub(super) struct Floors(BTreeMap<String, (Policy, Times)>);

/// Derives the floors of each sweep from the pages of the previous one.
#[derive(Debug)]
pub(super) struct FloorTracker {
    current: Arc<Floors>,
    /// The floors that the pages of the current sweep have found so far.
    found: Floors,
    /// The earliest close time that was written since the current sweep began.
    written: UnixNanos,
    expires: Instant,
}

impl Floors {
    /// Returns the floor of an index, or the earliest time if it is unknown.
    pub fn of(&self, namespace_id: &str, policy: &Policy, index: usize) -> UnixNanos {
        let known = self.0.get(namespace_id).filter(|(known, _)| known == policy);
        known
            .and_then(|(_, times)| times.get(index).copied())
            .unwrap_or(UnixNanos::MIN)
    }

    /// Records that an index may have runs that closed at `time`.
    pub fn note(&mut self, namespace_id: &str, policy: Policy, index: usize, time: UnixNanos) {
        let times = std::array::from_fn(|at| if at == index { time } else { UnixNanos::MAX });
        self.merge(namespace_id, policy, times);
    }

    fn merge(&mut self, namespace_id: &str, policy: Policy, times: Times) {
        let Some((known_policy, known)) = self.0.get_mut(namespace_id) else {
            self.0.insert(namespace_id.to_owned(), (policy, times));
            return;
        };
        for (known, time) in known.iter_mut().zip(times) {
            // If the namespace's retention settings (its policy) changed during the sweep, the sweep has read other
            // indexes in some slots. The floor is then unknown.
            *known = if *known_policy == policy {
                time.min(*known)
            } else {
                UnixNanos::MIN
            };
        }
    }
}

impl FloorTracker {
    pub fn new() -> Self {
        let expires = Instant::now() + LIFETIME;
        Self {
            current: Arc::default(),
            found: Floors::default(),
            written: UnixNanos::MAX,
            expires,
        }
    }

    /// Records that the store has a new run which closed at `time`.
    pub fn lower(&mut self, time: UnixNanos) {
        self.written = self.written.min(time);
    }

    /// Returns the floors for a sweep that begins now.
    pub fn begin_sweep(&mut self) -> Arc<Floors> {
        if Instant::now() >= self.expires {
            *self = Self::new();
        }
        let written = std::mem::replace(&mut self.written, UnixNanos::MAX);
        for time in Arc::make_mut(&mut self.current)
            .0
            .values_mut()
            .flat_map(|(_, times)| times)
        {
            *time = written.min(*time);
        }
        Arc::clone(&self.current)
    }

    /// Adds the floors that a page has found.
    pub fn add(&mut self, page: Floors) {
        for (namespace_id, (policy, times)) in page.0 {
            // A namespace that does not fit now never fits in this sweep, so every floor covers all slots.
            if self.found.0.len() < NAMESPACES_MAX || self.found.0.contains_key(&namespace_id) {
                self.found.merge(&namespace_id, policy, times);
            }
        }
    }

    /// Takes over the floors that the sweep has found, except for the namespaces that it has read only in part.
    pub fn end_sweep<'a>(&mut self, partly_read: impl Iterator<Item = &'a String>) {
        let mut found = std::mem::take(&mut self.found);
        for namespace_id in partly_read {
            found.0.remove(namespace_id);
            found.0.extend(
                self.current
                    .0
                    .get(namespace_id)
                    .map(|kept| (namespace_id.clone(), *kept)),
            );
        }
        self.current = Arc::new(found);
    }
}
