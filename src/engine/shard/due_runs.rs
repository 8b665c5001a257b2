//! Tells the archiver where a shard's *due rows* are stored, and reports how many there are. A due row marks a closed
//! run that has yet to be archived.
//!
//! # Contract
//! The runs are queued only in the store. For each namespace, this module holds only the number of due rows and a
//! *floor* for each slot that may have any: a time at or before the slot's oldest due row. So memory does not grow with
//! the backlog, an idle shard needs no scans, and a scan skips the tombstones of rows that were already deleted.
//!
//! The actor reports its rows after their batch is applied, and the archiver reports those of earlier epochs. Between
//! [`DueRuns::take`] and [`DueRuns::put_back`], the archiver is responsible for the floors that it took.

use std::collections::BTreeMap;
use std::ops::Range;

use bristlecone_proto::node::ArchiveBacklog;
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::keys::Slot;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::clock::ShardTime;

/// The due runs of one shard during one epoch.
#[derive(Debug)]
pub struct DueRuns {
    /// The shard's Raft group.
    pub group_id: u64,
    /// The shard's slots.
    pub slots: Range<Slot>,
    /// The shard's time when the epoch began. Rows that became due earlier are from other epochs.
    pub began: UnixNanos,
    clock: Mutex<ShardTime>,
    state: Mutex<State>,
    new_queue: Notify,
    ended: watch::Sender<bool>,
}

/// For each of some slots, a time at or before its oldest due row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Floors(BTreeMap<Slot, UnixNanos>);

/// A due row that was written or deleted.
#[derive(Debug)]
pub struct DueChange {
    /// The run's namespace.
    pub namespace_id: String,
    /// The run's slot.
    pub slot: Slot,
    /// The time in the row's key.
    pub due: UnixNanos,
    /// Whether the row was written.
    pub is_due: bool,
}

#[derive(Debug, Default)]
struct State {
    /// By namespace id.
    queues: BTreeMap<String, Queue>,
    /// Whether the rows of earlier epochs have been reported.
    is_complete: bool,
}

#[derive(Debug, Default)]
struct Queue {
    /// The number of due rows. A deletion that races with the scan for the rows of earlier epochs makes this inexact,
    /// until the queue is next empty.
    runs: u64,
    floors: Floors,
    /// The oldest floor that the archiver has taken and not put back.
    oldest_taken: Option<UnixNanos>,
    error: String,
    is_claimed: bool,
}

impl DueRuns {
    /// Creates the empty state of an epoch that begins at the shard time `began`.
    pub fn new(group_id: u64, slots: Range<Slot>, began: UnixNanos) -> Self {
        let state = Mutex::default();
        let new_queue = Notify::new();
        let ended = watch::Sender::new(false);
        Self {
            group_id,
            slots,
            began,
            clock: Mutex::new(ShardTime::new(began)),
            state,
            new_queue,
            ended,
        }
    }

    /// Estimates the shard's time. Due times are in that time, which may be ahead of the wall clock.
    pub fn now(&self) -> UnixNanos {
        // With the earliest possible wall time, the clock only advances at the monotonic rate.
        self.clock.lock().read(UnixNanos::MIN)
    }

    /// Records the changes of a batch that has been applied.
    pub fn applied(&self, changes: Vec<DueChange>) {
        for DueChange {
            namespace_id,
            slot,
            due,
            is_due,
        } in changes
        {
            if is_due {
                self.clock.lock().read(due);
                self.add(namespace_id, slot, due, 1);
            } else if let Some(queue) = self.state.lock().queues.get_mut(&namespace_id) {
                queue.runs = queue.runs.saturating_sub(1);
            }
        }
    }

    /// Records that a slot has due rows from `floor` on, of which `runs` have not been counted yet.
    pub fn add(&self, namespace_id: String, slot: Slot, floor: UnixNanos, runs: u64) {
        let mut state = self.state.lock();
        let queue = state.queues.entry(namespace_id).or_default();
        queue.runs += runs;
        queue.floors.lower(slot, floor);
        if !queue.is_claimed {
            self.new_queue.notify_one();
        }
    }

    /// Records that all rows of earlier epochs have been added.
    pub fn set_complete(&self) {
        self.state.lock().is_complete = true;
    }

    /// Waits for namespaces that have due runs and that the archiver is not working on, and returns their ids. Each
    /// stays claimed until [`DueRuns::release`] succeeds. Cancel safe.
    pub async fn claim(&self) -> Vec<String> {
        self.new_queue.notified().await;
        let mut state = self.state.lock();
        let unclaimed = state.queues.iter_mut().filter(|(_, queue)| !queue.is_claimed);
        let claim = |(namespace_id, queue): (&String, &mut Queue)| {
            queue.is_claimed = true;
            namespace_id.clone()
        };
        unclaimed.map(claim).collect()
    }

    /// Forgets a namespace, unless it has floors. Returns whether it was forgotten.
    pub fn release(&self, namespace_id: &str) -> bool {
        let mut state = self.state.lock();
        let is_empty = state
            .queues
            .get(namespace_id)
            .is_none_or(|queue| queue.floors.oldest().is_none());
        if is_empty {
            state.queues.remove(namespace_id);
        }
        is_empty
    }

    /// Returns the number of a namespace's due runs.
    pub fn runs(&self, namespace_id: &str) -> u64 {
        self.state.lock().queues.get(namespace_id).map_or(0, |queue| queue.runs)
    }

    /// Returns a namespace's oldest floor, or `None` if it has no floors to take.
    pub fn oldest(&self, namespace_id: &str) -> Option<UnixNanos> {
        self.state.lock().queues.get(namespace_id)?.floors.oldest()
    }

    /// Takes all floors of a namespace.
    pub fn take(&self, namespace_id: &str) -> Floors {
        let mut state = self.state.lock();
        let Some(queue) = state.queues.get_mut(namespace_id) else {
            return Floors::default();
        };
        queue.oldest_taken = queue.oldest_taken.into_iter().chain(queue.floors.oldest()).min();
        std::mem::take(&mut queue.floors)
    }

    /// Takes back the floors of the slots that still have rows, except for `kept`, which the archiver puts back later.
    /// `error` says why archival is failing, and is empty if it is not.
    pub fn put_back(&self, namespace_id: &str, floors: Floors, kept: &Floors, error: &str) {
        if let Some(queue) = self.state.lock().queues.get_mut(namespace_id) {
            queue.floors.merge(floors);
            queue.oldest_taken = kept.oldest();
            error.clone_into(&mut queue.error);
        }
    }

    /// Returns the backlog of each namespace that has one, with the namespace's name left empty, and whether all rows
    /// have been counted.
    pub fn backlogs(&self, now: UnixNanos) -> (Vec<ArchiveBacklog>, bool) {
        let state = self.state.lock();
        let backlog = |(namespace_id, queue): (&String, &Queue)| {
            let oldest = queue.oldest_taken.into_iter().chain(queue.floors.oldest()).min()?;
            Some(ArchiveBacklog {
                namespace_id: namespace_id.clone(),
                namespace: String::new(),
                runs: queue.runs,
                oldest_age_ms: u64::try_from(now.saturating_sub(oldest) / 1_000_000).unwrap_or(0),
                error: queue.error.clone(),
            })
        };
        (state.queues.iter().filter_map(backlog).collect(), state.is_complete)
    }

    /// Records that the epoch has ended.
    pub fn end(&self) {
        self.ended.send_replace(true);
    }

    /// Waits until the epoch has ended.
    pub async fn ended(&self) {
        // The sender lives as long as `self`.
        drop(self.ended.subscribe().wait_for(|ended| *ended).await);
    }
}

impl Floors {
    /// Returns the floor of one slot.
    pub fn of(slot: Slot, floor: UnixNanos) -> Self {
        Self([(slot, floor)].into())
    }

    /// Makes the slot's floor at most `floor`.
    pub fn lower(&mut self, slot: Slot, floor: UnixNanos) {
        let known = self.0.entry(slot).or_insert(floor);
        *known = floor.min(*known);
    }

    /// Lowers each floor to that in `other`.
    pub fn merge(&mut self, other: Self) {
        for (slot, floor) in other.0 {
            self.lower(slot, floor);
        }
    }

    /// Returns the oldest floor, or `None` if there is none.
    pub fn oldest(&self) -> Option<UnixNanos> {
        self.0.values().copied().min()
    }

    /// Returns each floor with its slot, oldest first.
    pub fn oldest_first(&self) -> Vec<(UnixNanos, Slot)> {
        let mut floors: Vec<_> = self.0.iter().map(|(slot, floor)| (*floor, *slot)).collect();
        floors.sort_unstable();
        floors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_row_that_is_added_during_an_upload_is_not_forgotten() {
        let change = |slot, due, is_due| {
            vec![DueChange {
                namespace_id: "n".into(),
                slot,
                due,
                is_due,
            }]
        };
        let due_runs = DueRuns::new(2, 0..8, 0);
        due_runs.applied(change(3, 1_000_000, true));
        assert_eq!(due_runs.claim().await, ["n"]);
        assert_eq!(due_runs.take("n").oldest_first(), [(1_000_000, 3)]);
        due_runs.applied(change(3, 5_000_000, true));
        let summary = || {
            due_runs
                .backlogs(9_000_000)
                .0
                .first()
                .map(|backlog| (backlog.runs, backlog.oldest_age_ms))
        };
        assert_eq!(summary(), Some((2, 8)));

        due_runs.applied(change(3, 1_000_000, false));
        due_runs.put_back("n", Floors::default(), &Floors::default(), "");
        assert!(!due_runs.release("n"));
        assert_eq!(summary(), Some((1, 4)));
        assert_eq!(due_runs.take("n").oldest_first(), [(5_000_000, 3)]);
        assert!(due_runs.release("n"));
        assert_eq!(summary(), None);
    }
}
