//! The clock of an in-memory development server, which jumps ahead for the SDKs' time-skipping test environments. A
//! test can *lock* the clock to stop it from jumping, and an *unlocking sleep* lifts one lock while it lasts.
//!
//! # Contract
//! The server has one shard, and this clock is that shard's time. Everything else keeps the wall clock: the skew check,
//! leases, certificates, credentials, the expiry of outbox deliveries and the deadlines of calls.
//!
//! The clock jumps to the next deadline of an entity, or to the end of a sleep if that is earlier, when:
//! - nothing is due, and no workflow task, query or message between entities is in flight, and
//! - there are at least as many unlocking sleeps as locks and activity attempts together. So an activity in an
//!   unlocking sleep does not keep the clock from jumping, whereas it does on Temporal's test server.
//!
//! A task that waits for a worker is in flight too, until it has been the only obstacle for [`UNPOLLED_AFTER`]. It then
//! counts as *unpolled*, the log names its workflow, and the clock no longer waits for it.
//!
//! The work in flight is derived from each entity's state after every step. It is not counted up and down, so a run
//! that ends with pending work cannot leave time locked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::Waits;
use bristlecone_machine::workflow::time_skipping::SKIP_TARGET_MAX;
use bristlecone_proto::node::TaskKind;
use bristlecone_runtime::{Clock, UnixNanos};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::EntityKey;

/// How long a task may wait for a worker while a test waits for the clock. A worker that is starting has this long to
/// send its first poll.
const UNPOLLED_AFTER: Duration = Duration::from_secs(5);
/// A task counts as unpolled only if, in addition, no worker has had a task for this long. A worker with one free slot
/// polls again within this time.
const QUIET_TIME: Duration = Duration::from_millis(500);

/// A clock that runs at the speed of the wall clock, and skips the periods in which nothing happens.
#[derive(Debug)]
pub struct TestClock {
    wall: Arc<dyn Clock>,
    /// The nanoseconds skipped so far.
    offset: watch::Sender<i64>,
    state: Mutex<State>,
    /// Tells the actor that a jump may have become possible.
    unblocked: Notify,
}

/// An unlock that no lock matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("Unbalanced lock and unlock calls: time skipping is not locked")]
pub struct Unbalanced;

#[derive(Debug, Default)]
struct State {
    /// Locks minus unlocks. Negative while a test waits for several results at once, because SDKs unlock for each.
    locks: i64,
    /// Whether any entity has ever waited for something.
    has_run: bool,
    /// The sleeps in progress, by end time and id, and whether each one unlocks. Each sleep belongs to a call that
    /// passed admission, which bounds their number.
    sleeps: BTreeMap<(UnixNanos, u64), bool>,
    next_sleep_id: u64,
    /// The entities that wait for something. This map needs no limit, because their rows are in memory too, and are
    /// larger.
    entities: BTreeMap<EntityKey, Tracked>,
    /// The totals and the deadlines of `entities`. The queued tasks do not include the unpolled ones.
    busy: usize,
    attempts: usize,
    queued_workflow_tasks: usize,
    queued_attempts: usize,
    deadlines: BTreeSet<(UnixNanos, EntityKey)>,
    /// When a lock was last lifted, and when a worker last had a task.
    unlocked_at: Option<Instant>,
    worked_at: Option<Instant>,
}

/// An entity that waits for something.
#[derive(Debug)]
struct Tracked {
    waits: Waits,
    /// When `waits.queued` last changed.
    queued_at: Instant,
    /// The queues among `waits.queued` that no worker polls.
    unpolled: BTreeSet<(TaskKind, String)>,
}

/// A sleep in progress. Dropping it ends the sleep, even if its call was canceled.
struct Sleep<'a> {
    clock: &'a TestClock,
    key: (UnixNanos, u64),
}

impl TestClock {
    /// Creates a clock that shows the time of `wall`, with one lock if `is_locked`.
    pub fn new(wall: Arc<dyn Clock>, is_locked: bool) -> Self {
        let state = State {
            locks: is_locked.into(),
            ..State::default()
        };
        Self {
            wall,
            offset: watch::Sender::new(0),
            state: Mutex::new(state),
            unblocked: Notify::new(),
        }
    }

    /// Returns the wall clock's time plus the time skipped so far.
    pub fn now(&self) -> UnixNanos {
        self.wall.wall().saturating_add(*self.offset.borrow())
    }

    /// Adds a lock.
    pub fn lock(&self) {
        self.state.lock().locks += 1;
    }

    /// Removes a lock.
    ///
    /// # Errors
    /// There is no lock, and no workflow has run whose result the caller could be waiting for.
    pub fn unlock(&self) -> Result<(), Unbalanced> {
        let mut state = self.state.lock();
        state.check_unlock()?;
        state.locks -= 1;
        state.unlocked_at = Some(Instant::now());
        self.unblocked.notify_one();
        Ok(())
    }

    /// Waits until the clock shows `end`. If `unlocks`, one lock is lifted until then.
    ///
    /// # Errors
    /// As [`TestClock::unlock`], if `unlocks`.
    pub async fn sleep_until(&self, end: UnixNanos, unlocks: bool) -> Result<(), Unbalanced> {
        let mut jumps = self.offset.subscribe();
        let _sleep = self.begin_sleep(end, unlocks)?;
        while let Ok(left @ 1..) = u64::try_from(end.saturating_sub(self.now())) {
            // A jump and a timeout both call for another look at the clock.
            drop(tokio::time::timeout(Duration::from_nanos(left), jumps.changed()).await);
        }
        Ok(())
    }

    /// Records what an entity is waiting for after a step.
    pub(super) fn track(&self, key: &EntityKey, waits: Waits) {
        let mut state = self.state.lock();
        let mut queued_at = Instant::now();
        let mut unpolled = BTreeSet::new();
        if let Some(before) = state.forget(key) {
            if before.waits.is_busy || before.waits.attempts > 0 {
                state.worked_at = Some(queued_at);
            }
            if before.waits.queued == waits.queued {
                queued_at = before.queued_at;
            }
            // A queue that has lost a task may have a worker now, so it no longer counts as unpolled.
            unpolled = before.unpolled;
            unpolled.retain(|queue| waits.queued.get(queue) >= before.waits.queued.get(queue));
        }
        if waits != Waits::default() {
            state.has_run = true;
            state.insert(
                key.clone(),
                Tracked {
                    waits,
                    queued_at,
                    unpolled,
                },
            );
        }
    }

    /// Returns the entities that wait for something.
    pub(super) fn tracked(&self) -> Vec<EntityKey> {
        self.state.lock().entities.keys().cloned().collect()
    }

    /// Jumps ahead if nothing holds time back, and returns whether it did. Every tracked step must be applied.
    pub(super) fn try_jump(&self) -> bool {
        let mut state = self.state.lock();
        state.pass_over_unpolled();
        let Some(target) = state
            .jump_target()
            .filter(|at| self.now() < *at && *at <= SKIP_TARGET_MAX)
        else {
            return false;
        };
        let offset = target.saturating_sub(self.wall.wall());
        self.offset.send_modify(|current| *current = offset.max(*current));
        true
    }

    /// Waits until [`TestClock::try_jump`] is worth calling again although no entity has changed.
    pub(super) async fn unblocked(&self) {
        if self.state.lock().waits_only_for_polls() {
            drop(tokio::time::timeout(QUIET_TIME, self.unblocked.notified()).await);
        } else {
            self.unblocked.notified().await;
        }
    }

    fn begin_sleep(&self, end: UnixNanos, unlocks: bool) -> Result<Sleep<'_>, Unbalanced> {
        let mut state = self.state.lock();
        if unlocks {
            state.check_unlock()?;
            state.unlocked_at = Some(Instant::now());
        }
        let key = (end, state.next_sleep_id);
        state.next_sleep_id += 1;
        state.sleeps.insert(key, unlocks);
        self.unblocked.notify_one();
        Ok(Sleep { clock: self, key })
    }
}

impl State {
    fn check_unlock(&self) -> Result<(), Unbalanced> {
        if self.locks > 0 || self.has_run {
            Ok(())
        } else {
            Err(Unbalanced)
        }
    }

    fn jump_target(&self) -> Option<UnixNanos> {
        if self.queued_workflow_tasks > 0 || self.is_held(self.queued_attempts) {
            return None;
        }
        let sleep_end = self.sleeps.keys().next().map(|(end, _)| *end);
        self.deadlines
            .first()
            .map(|(at, _)| *at)
            .into_iter()
            .chain(sleep_end)
            .min()
    }

    /// Returns whether the locks and the running work hold time back, together with `more_attempts`.
    fn is_held(&self, more_attempts: usize) -> bool {
        let holds = usize::try_from(self.locks).unwrap_or(0) + self.attempts + more_attempts;
        self.busy > 0 || holds > self.sleeps.values().filter(|unlocks| **unlocks).count()
    }

    fn waits_only_for_polls(&self) -> bool {
        self.queued_workflow_tasks + self.queued_attempts > 0 && !self.is_held(0)
    }

    /// Marks the queues as unpolled whose tasks have been the only obstacle for long enough.
    fn pass_over_unpolled(&mut self) {
        let is_within = |at: Option<Instant>, time| at.is_some_and(|at| at.elapsed() < time);
        if !self.waits_only_for_polls()
            || is_within(self.unlocked_at, UNPOLLED_AFTER)
            || is_within(self.worked_at, QUIET_TIME)
        {
            return;
        }
        let is_overdue = |tracked: &Tracked| {
            tracked.unpolled.len() < tracked.waits.queued.len() && tracked.queued_at.elapsed() >= UNPOLLED_AFTER
        };
        let overdue: Vec<_> = self
            .entities
            .iter()
            .filter(|(_, tracked)| is_overdue(tracked))
            .map(|(key, _)| key.clone())
            .collect();
        for key in overdue {
            let Some(mut tracked) = self.forget(&key) else { continue };
            for queue in tracked.waits.queued.keys() {
                if tracked.unpolled.insert(queue.clone()) {
                    let workflow_id = key.workflow_id();
                    let (kind, task_queue) = queue;
                    tracing::warn!(
                        workflow_id,
                        task_queue,
                        ?kind,
                        "no worker takes this task; the test clock will skip time without waiting for it"
                    );
                }
            }
            self.insert(key, tracked);
        }
    }

    fn insert(&mut self, key: EntityKey, tracked: Tracked) {
        self.busy += usize::from(tracked.waits.is_busy);
        self.attempts += tracked.waits.attempts;
        self.queued_workflow_tasks += tracked.queued(TaskKind::Workflow);
        self.queued_attempts += tracked.queued(TaskKind::Activity);
        self.deadlines
            .extend(tracked.waits.deadline.map(|at| (at, key.clone())));
        self.entities.insert(key, tracked);
    }

    fn forget(&mut self, key: &EntityKey) -> Option<Tracked> {
        let tracked = self.entities.remove(key)?;
        self.busy -= usize::from(tracked.waits.is_busy);
        self.attempts -= tracked.waits.attempts;
        self.queued_workflow_tasks -= tracked.queued(TaskKind::Workflow);
        self.queued_attempts -= tracked.queued(TaskKind::Activity);
        if let Some(at) = tracked.waits.deadline {
            self.deadlines.remove(&(at, key.clone()));
        }
        Some(tracked)
    }
}

impl Tracked {
    /// Counts the tasks of one kind that wait on queues which may have a worker.
    fn queued(&self, kind: TaskKind) -> usize {
        let counts = self
            .waits
            .queued
            .iter()
            .filter(|(queue, _)| queue.0 == kind && !self.unpolled.contains(*queue));
        counts.map(|(_, count)| count).sum()
    }
}

impl Drop for Sleep<'_> {
    fn drop(&mut self) {
        self.clock.state.lock().sleeps.remove(&self.key);
        self.clock.unblocked.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[derive(Debug)]
    struct Stopped;

    impl Clock for Stopped {
        fn wall(&self) -> UnixNanos {
            0
        }
    }

    const TIMER: Waits = Waits {
        is_busy: false,
        attempts: 0,
        queued: BTreeMap::new(),
        deadline: Some(100),
    };

    fn locked_with(waits: Waits) -> TestClock {
        let clock = TestClock::new(Arc::new(Stopped), true);
        clock.track(&EntityKey::new("n", "w"), waits);
        clock
    }

    #[test]
    fn jumps_to_the_next_deadline_only_when_unlocked_and_idle() {
        let clock = locked_with(TIMER);
        let other = EntityKey::new("n", "other");
        assert!(!clock.try_jump());
        // A second unlock must not make up for work in flight.
        assert_eq!([clock.unlock(), clock.unlock()], [Ok(()), Ok(())]);
        for waits in [Waits { is_busy: true, ..TIMER }, Waits { attempts: 1, ..TIMER }] {
            clock.track(&other, waits);
            assert!(!clock.try_jump());
        }
        clock.track(
            &other,
            Waits {
                deadline: Some(500),
                ..TIMER
            },
        );
        assert!(clock.try_jump());
        assert!(!clock.try_jump(), "the first timer has not fired yet");
        assert_eq!(clock.now(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_without_a_worker_holds_the_clock_only_for_a_while() {
        let queued = |tasks, deadline| Waits {
            queued: [((TaskKind::Activity, "q".into()), tasks)].into(),
            deadline,
            ..TIMER
        };
        let clock = locked_with(queued(2, Some(100)));
        let key = EntityKey::new("n", "w");
        tokio::time::advance(UNPOLLED_AFTER).await;
        assert_eq!(clock.unlock(), Ok(()));
        assert!(!clock.try_jump(), "the wait begins when the test needs the clock");
        tokio::time::advance(UNPOLLED_AFTER).await;
        assert!(clock.try_jump());
        clock.track(&key, queued(3, Some(200)));
        assert!(clock.try_jump(), "the queue is known to have no worker");
        clock.track(&key, queued(2, Some(300)));
        assert!(!clock.try_jump(), "a worker may have taken a task");
    }

    #[test]
    fn stays_put_without_a_deadline_in_range() {
        let clock = TestClock::new(Arc::new(Stopped), false);
        assert_eq!(clock.unlock(), Err(Unbalanced));
        assert!(!clock.try_jump());
        clock.track(
            &EntityKey::new("n", "w"),
            Waits {
                deadline: Some(SKIP_TARGET_MAX + 1),
                ..TIMER
            },
        );
        assert!(!clock.try_jump());
    }

    #[tokio::test(start_paused = true)]
    async fn a_sleep_lifts_one_hold_until_it_ends_or_is_canceled() {
        let clock = locked_with(Waits { attempts: 1, ..TIMER });
        let mut sleep = Box::pin(clock.sleep_until(40, true));
        assert_eq!((&mut sleep).now_or_never(), None);
        assert!(!clock.try_jump(), "the lock and the attempt are two holds");
        assert_eq!(clock.unlock(), Ok(()));
        assert!(clock.try_jump() && !clock.try_jump());
        assert_eq!((sleep.now_or_never(), clock.now()), (Some(Ok(())), 40));
        assert_eq!(clock.sleep_until(80, true).now_or_never(), None);
        assert!(!clock.try_jump());
    }
}
