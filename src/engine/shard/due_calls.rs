//! Tells the outbound job where a shard's pending calls are stored, and when they are due.
//!
//! A *call row* stands for a Nexus request or a completion callback that must be sent. The actor reports new rows here,
//! and the node's outbound job reads them from the store and makes the calls.
//!
//! # Contract
//! The calls are queued only in the store. For each destination, this module holds only a *floor* for each slot that
//! may have any: a time at or before the slot's earliest row that is not being attempted. So memory does not grow with
//! the number of calls, and an idle shard needs no scans.
//!
//! A namespace has floors for at most [`DESTINATIONS_MAX`] destinations. For further destinations, and for the rows of
//! earlier epochs, a slot is marked for a *search*, in which the job scans the slot to find its destinations.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bristlecone_machine::entity::calls;
use bristlecone_proto::entity::Reply;
use bristlecone_proto::entity::reply::Kind;
use bristlecone_runtime::UnixNanos;
use bristlecone_runtime::planted;
use bristlecone_storage::state::keys::Slot;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::clock::ShardTime;
use super::due_runs::Floors;

/// The most destinations of one namespace that have floors.
const DESTINATIONS_MAX: usize = 1_024;
/// When a destination is dropped because of [`DESTINATIONS_MAX`], its slots are searched after at least this many
/// nanoseconds.
const SEARCH_DELAY: i64 = 1_000_000_000;

/// A destination of one namespace's calls. It has its own queue, concurrency limit and circuit breaker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    /// The calling namespace.
    pub namespace_id: Arc<str>,
    /// The destination in the key of each call.
    pub name: Arc<str>,
}

/// Announces an epoch to the outbound job.
#[derive(Debug)]
pub struct CallEpoch {
    /// The shard's Raft group.
    pub group_id: u64,
    /// The epoch's calls.
    pub calls: Arc<DueCalls>,
    /// Closes when the epoch ends.
    pub ended: watch::Receiver<()>,
}

/// The pending calls of one shard during one epoch. Times are in the shard's time.
#[derive(Debug)]
pub struct DueCalls {
    state: Mutex<State>,
    queues_changed: Notify,
    searches_changed: Notify,
}

/// A call row that was written.
#[derive(Debug)]
pub struct NewCall {
    pub destination: Destination,
    pub slot: Slot,
    pub due: UnixNanos,
}

/// The destinations whose circuit breakers are open on this node, each with the time until which its breaker stays
/// open.
#[derive(Debug, Default)]
pub struct OpenCircuits(Mutex<BTreeMap<Destination, Instant>>);

/// Counts the calls of a shard that this node is attempting, including those of earlier epochs.
#[derive(Debug, Clone, Default)]
pub struct CallsInFlight(Arc<AtomicU64>);

/// Counts as one call until it is dropped.
#[derive(Debug)]
pub struct CallInFlight(Arc<AtomicU64>);

#[derive(Debug)]
struct State {
    clock: ShardTime,
    /// By namespace id and destination name.
    queues: BTreeMap<Arc<str>, BTreeMap<Arc<str>, Queue>>,
    /// Every queue, by [`Queue::turn`].
    turns: BTreeSet<(UnixNanos, Destination)>,
    /// When to search each slot that needs it.
    searches: Floors,
}

#[derive(Debug)]
struct Queue {
    /// Never empty.
    floors: Floors,
    /// The queue does not get a turn before this time, even if it has due rows.
    not_before: UnixNanos,
    /// When the queue is next served: its oldest floor, or `not_before` if that is later.
    turn: UnixNanos,
}

impl Destination {
    /// Creates a destination.
    pub fn new(namespace_id: &str, name: &str) -> Self {
        Self {
            namespace_id: namespace_id.into(),
            name: name.into(),
        }
    }
}

impl DueCalls {
    /// Creates the state of an epoch that begins at `began`, with all `slots` marked for a search.
    pub fn new(slots: Range<Slot>, began: UnixNanos) -> Self {
        let mut searches = Floors::default();
        if !planted!(CallsForgotten) {
            for slot in slots {
                searches.lower(slot, began);
            }
        }
        let state = State {
            clock: ShardTime::new(began),
            queues: BTreeMap::new(),
            turns: BTreeSet::new(),
            searches,
        };
        Self {
            state: Mutex::new(state),
            queues_changed: Notify::new(),
            searches_changed: Notify::new(),
        }
    }

    /// Estimates the shard's time.
    pub fn now(&self) -> UnixNanos {
        self.state.lock().now()
    }

    /// Records the rows of a batch that has been applied. `now` is the actor's time, which corrects the estimate.
    pub(super) fn applied(&self, calls: Vec<NewCall>, now: UnixNanos) {
        self.state.lock().clock = ShardTime::new(now);
        for NewCall { destination, slot, due } in calls {
            self.add(&destination, slot, due);
        }
    }

    /// Moves the estimate to `now`, after the clock of a development server has jumped.
    pub(super) fn jumped(&self, now: UnixNanos) {
        self.state.lock().clock = ShardTime::new(now);
        self.queues_changed.notify_one();
        self.searches_changed.notify_one();
    }

    /// Records that a slot has rows for a destination from `floor` on.
    pub fn add(&self, destination: &Destination, slot: Slot, floor: UnixNanos) {
        self.change(destination, Floors::of(slot, floor), None);
    }

    /// Waits for the destination whose turn has come first, and takes its floors. The caller must return those that it
    /// does not use up with [`DueCalls::put_back`]. Cancel safe.
    pub async fn next_turn(&self) -> (Destination, Floors) {
        self.wait(&self.queues_changed, |state, now| match state.turns.first().cloned() {
            Some((turn, destination)) if turn <= now => {
                let floors = state.remove(&destination).map_or_default(|queue| queue.floors);
                Ok((destination, floors))
            }
            next => Err(next.map(|(turn, _)| turn)),
        })
        .await
    }

    /// Adds floors to a destination, whose next turn is not before `not_before`.
    pub fn put_back(&self, destination: &Destination, floors: Floors, not_before: UnixNanos) {
        self.change(destination, floors, Some(not_before));
    }

    /// Marks a slot for a search at `time`.
    pub fn search_at(&self, slot: Slot, time: UnixNanos) {
        self.state.lock().searches.lower(slot, time);
        self.searches_changed.notify_one();
    }

    /// Waits for slots whose search is due, and unmarks them. The caller must [`DueCalls::add`] what it finds.
    pub async fn next_search(&self) -> Vec<Slot> {
        self.wait(&self.searches_changed, |state, now| {
            let (due, later): (Vec<_>, Vec<_>) = state
                .searches
                .oldest_first()
                .into_iter()
                .partition(|(time, _)| *time <= now);
            if due.is_empty() {
                return Err(state.searches.oldest());
            }
            state.searches = Floors::default();
            for (time, slot) in later {
                state.searches.lower(slot, time);
            }
            Ok(due.into_iter().map(|(_, slot)| slot).collect())
        })
        .await
    }

    /// Waits until `take` succeeds. The error of `take` is the time at which to try again even if nothing has changed,
    /// or `None` to wait for a change.
    async fn wait<T>(
        &self,
        changed: &Notify,
        take: impl Fn(&mut State, UnixNanos) -> Result<T, Option<UnixNanos>>,
    ) -> T {
        loop {
            let (taken, now) = {
                let mut state = self.state.lock();
                let now = state.now();
                (take(&mut state, now), now)
            };
            match taken {
                Ok(taken) => return taken,
                Err(Some(time)) => {
                    let _ = timeout(Duration::from_nanos(time.abs_diff(now)), changed.notified()).await;
                }
                Err(None) => changed.notified().await,
            }
        }
    }

    fn change(&self, destination: &Destination, mut floors: Floors, mut not_before: Option<UnixNanos>) {
        let mut state = self.state.lock();
        if let Some(known) = state.remove(destination) {
            floors.merge(known.floors);
            not_before = not_before.or(Some(known.not_before));
        }
        let (Some(oldest), not_before) = (floors.oldest(), not_before.unwrap_or(UnixNanos::MIN)) else {
            return;
        };
        state.insert(
            destination,
            Queue {
                floors,
                not_before,
                turn: oldest.max(not_before),
            },
        );
        if state.evict_excess(&destination.namespace_id) {
            self.searches_changed.notify_one();
        }
        self.queues_changed.notify_one();
    }
}

impl State {
    fn now(&mut self) -> UnixNanos {
        // With the earliest possible wall time, the clock only advances at the monotonic rate.
        self.clock.read(UnixNanos::MIN)
    }

    fn insert(&mut self, destination: &Destination, queue: Queue) {
        self.turns.insert((queue.turn, destination.clone()));
        self.queues
            .entry(destination.namespace_id.clone())
            .or_default()
            .insert(destination.name.clone(), queue);
    }

    fn remove(&mut self, destination: &Destination) -> Option<Queue> {
        let of_namespace = self.queues.get_mut(&destination.namespace_id)?;
        let queue = of_namespace.remove(&destination.name)?;
        if of_namespace.is_empty() {
            self.queues.remove(&destination.namespace_id);
        }
        self.turns.remove(&(queue.turn, destination.clone()));
        Some(queue)
    }

    /// If the namespace has too many queues, drops the queue whose turn is last, and marks its slots for a search
    /// instead. Returns whether it dropped one.
    fn evict_excess(&mut self, namespace_id: &Arc<str>) -> bool {
        let excessive = self
            .queues
            .get(namespace_id)
            .filter(|queues| queues.len() > DESTINATIONS_MAX);
        let latest = excessive.and_then(|queues| queues.iter().max_by_key(|(_, queue)| queue.turn));
        let latest = latest.map(|(name, _)| Destination {
            namespace_id: namespace_id.clone(),
            name: name.clone(),
        });
        let Some(queue) = latest.and_then(|destination| self.remove(&destination)) else {
            return false;
        };
        let earliest = queue.not_before.max(self.now().saturating_add(SEARCH_DELAY));
        for (floor, slot) in queue.floors.oldest_first() {
            self.searches.lower(slot, floor.max(earliest));
        }
        true
    }
}

impl CallsInFlight {
    /// Counts another call.
    pub fn begin(&self) -> CallInFlight {
        self.0.fetch_add(1, Ordering::Relaxed);
        CallInFlight(Arc::clone(&self.0))
    }

    /// Returns the number of calls.
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for CallInFlight {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl OpenCircuits {
    /// Records that a destination's breaker has opened.
    pub fn open(&self, destination: &Destination, until: Instant) {
        let mut open = self.0.lock();
        let now = Instant::now();
        open.retain(|_, until| *until > now);
        open.insert(destination.clone(), until);
    }

    /// Returns the time until which a destination's breaker is open, or `None` if it is not.
    pub fn open_until(&self, destination: &Destination) -> Option<Instant> {
        self.0
            .lock()
            .get(destination)
            .copied()
            .filter(|until| *until > Instant::now())
    }

    /// Returns the names of up to `max` destinations of a namespace whose breakers are open.
    pub fn names(&self, namespace_id: &str, max: usize) -> Vec<String> {
        let open = self.0.lock();
        let now = Instant::now();
        let own = open
            .range(Destination::new(namespace_id, "")..)
            .take_while(|(destination, _)| &*destination.namespace_id == namespace_id);
        own.filter(|(_, until)| **until > now)
            .take(max)
            .map(|(destination, _)| destination.name.to_string())
            .collect()
    }

    /// Returns the number of open breakers.
    pub fn count(&self) -> usize {
        let now = Instant::now();
        self.0.lock().values().filter(|until| **until > now).count()
    }

    /// If `reply` describes a run, shows the run's calls to destinations with open breakers as blocked.
    pub(super) fn mark_blocked(&self, namespace_id: &str, reply: &mut Reply) {
        if matches!(
            reply.kind,
            Some(Kind::Describe(_) | Kind::DescribeStandalone(_) | Kind::DescribeNexus(_))
        ) {
            calls::mark_blocked(reply, |name| {
                self.open_until(&Destination::new(namespace_id, name)).is_some()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const SECOND: i64 = 1_000_000_000;

    fn destination(number: usize) -> Destination {
        Destination::new("n", &number.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn a_destination_with_a_backlog_takes_turns_with_the_others() {
        let calls = DueCalls::new(0..0, 10 * SECOND);
        calls.add(&destination(1), 3, SECOND);
        calls.add(&destination(2), 3, 2 * SECOND);
        calls.add(&destination(3), 3, 70 * SECOND);
        let (first, floors) = calls.next_turn().await;
        calls.put_back(&first, floors, calls.now());
        let order = [
            first,
            calls.next_turn().await.0,
            calls.next_turn().await.0,
            calls.next_turn().await.0,
        ];
        assert_eq!(order, [1, 2, 1, 3].map(destination));
        assert_eq!(calls.now() / SECOND, 70);
    }

    #[tokio::test(start_paused = true)]
    async fn destinations_that_do_not_fit_are_searched_for_when_they_are_due() {
        let calls = DueCalls::new(0..0, 0);
        for number in 0..2 * DESTINATIONS_MAX {
            calls.add(&destination(number), 5, 60 * SECOND);
        }
        assert_eq!(calls.state.lock().turns.len(), DESTINATIONS_MAX);
        let urgent = Destination::new("n", "urgent");
        calls.add(&urgent, 6, 0);
        assert_eq!(
            calls.next_turn().now_or_never().map(|(destination, _)| destination),
            Some(urgent)
        );
        assert_eq!((calls.next_search().await, calls.now() / SECOND), (vec![5], 60));
    }
}
