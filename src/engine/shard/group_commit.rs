//! Decides how long a small batch waits for more requests, so that they share the fixed cost of a commit.
//!
//! Without this module, a shard would commit as soon as it could. Under a moderate load, nearly every request would get
//! its own commit, and the commits would use all available CPU time. A short pause between commits frees that time. All
//! shards of a node pause until the same instant, the end of the current *window*, so their entries share syncs, socket
//! writes and wake-ups. A *change* is a request that writes. A *slot* here is one of a worker's task slots, and not a
//! hash slot.
//!
//! # Contract
//! A batch waits only if both of these hold, so an idle node and a single caller get no added latency:
//! - CPU time is scarce (`platform::cpu_pressure`). The window grows with the pressure, and a longer window in turn
//!   lowers the pressure.
//! - Changes arrive while the node is *busy*, which means that another change waits or is in flight in any of its
//!   shards. The window grows with their rate, up to [`WINDOW_FULL`]. It must not follow the size of batches, because
//!   their size depends on the window: small batches would stay small.
//!
//! Three things make a window longer, but never longer than [`WINDOW_MAX`]:
//! - Each shard pays for its own entry, so the window is stretched if many changes are spread over many shards.
//! - Among many callers, some can wait while the others keep the CPU busy. There are at least as many callers as the
//!   node has recently had changes in flight at the same time.
//! - While tasks wait for polls, a prompt commit gains nothing. The exception is a worker with no free task slots,
//!   which cannot poll until its completions are committed. The window is therefore limited by the number of slots.
//!   Workers have at least as many slots as they have taken tasks between two commits.
//!
//! The last two rules count callers and slots, and take effect at a low rate of changes, so they also work on a slow
//! machine.
//!
//! A shard whose commits take longer than a window does not pause. A pause only delays decisions, and is no different
//! from a slow commit.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::input::{Lane, Properties};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::mailbox::{Body, ReplyTo};
use super::ready::ReadyQueue;

/// The length of a window at the highest pressure, if one shard has all the changes and no task waits.
const WINDOW_FULL: Duration = Duration::from_millis(10);
/// The longest window.
const WINDOW_MAX: Duration = Duration::from_millis(25);
/// A call that this node forwards waits for up to this share of a window, to share a socket write with other calls.
/// Together with its leader's window, it waits for at most 30 ms.
const LINGER_SHARE: f64 = 0.2;
/// The timer cannot measure a shorter pause.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The changes per busy second over which the window grows from nothing to [`WINDOW_FULL`].
const CHANGE_RATES: Range<f64> = 100.0..280.0;
/// The changes per busy second over which callers and a backlog go from having no effect to their full one.
const CONCURRENT_RATES: Range<f64> = 20.0..60.0;
/// Only the callers and worker slots beyond these numbers may be waiting at the end of a window.
const CALLERS_FEW: f64 = 4.0;
const SLOTS_FEW: f64 = 2.0;
/// A backlog lengthens a window only until this many tasks start in it. Each takes one of its worker's slots until its
/// completion is committed, and larger batches save little more.
const STARTS_ENOUGH: f64 = 3.5;
/// A backlog allows a window of this share of the time that its tasks wait.
const TASK_WAIT_SHARE: f64 = 0.25;
/// To stretch a window to N times [`WINDOW_FULL`], the node needs N batches in flight, and N times this many changes in
/// them.
const CHANGES_PER_STRETCH: f64 = 4.0;
/// The weight of the latest commit or task in the moving averages.
const LATEST_WEIGHT: f64 = 0.125;
/// The time over which a rate is averaged.
const RATE_PERIOD: Duration = Duration::from_millis(250);
/// The time in which a peak falls to about a third.
const PEAK_PERIOD: Duration = Duration::from_secs(4);
/// Limits on a rate, a peak and a task's wait, so that a burst is soon forgotten.
const RATE_MAX: f64 = 450.0;
const PEAK_MAX: usize = 10;
const TASK_WAIT_MAX: Duration = Duration::from_millis(150);
/// After this time without a change, earlier changes no longer count.
const IDLE_TIME: Duration = Duration::from_millis(100);
/// With this many messages, the fixed cost of a commit hardly matters.
const MESSAGES_ENOUGH: usize = 64;

/// The recent commits of a node's shards. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct GroupCommit(Arc<Mutex<State>>);

/// One shard's part in its node's [`GroupCommit`], for one epoch.
#[derive(Debug)]
pub(super) struct ShardCommits {
    node: GroupCommit,
    /// Whether a change of this shard waits or is in flight.
    is_busy: bool,
    /// The changes of the batch in flight.
    changes: usize,
    /// When the latest commit began.
    began_at: Option<Instant>,
    commit_time: Duration,
}

#[derive(Debug, Default)]
struct State {
    busy_shards: usize,
    /// Whether the node has committed no change since it became busy. The first change after an idle period does not
    /// count as concurrent.
    awaits_first_change: bool,
    /// The latest instant at which the node is known to have been busy.
    busy_at: Option<Instant>,
    /// The number of batches in flight that have changes, and the total number of their changes.
    batches: usize,
    changes: usize,
    /// The tasks that have started since a commit ended.
    starts: usize,
    averages: Averages,
    /// The end of the current window, or of the last one.
    window_end: Option<Instant>,
}

#[derive(Debug, Default)]
struct Averages {
    /// The changes that arrive while the node is busy.
    changes: Rate,
    /// The tasks that start while the node is busy.
    starts: Rate,
    /// Lower bounds on the number of callers, and on the number of the workers' task slots.
    callers: Peak,
    slots: Peak,
    /// The window that the wait of started tasks allows, as a share of [`WINDOW_MAX`].
    backlog: f64,
    /// The length that is added to the window, as a multiple of its unstretched length.
    extension: f64,
    /// The CPU pressure on the threads that commit.
    pressure: f64,
}

/// Events per second of observed time, as an exponential moving average.
#[derive(Debug, Default)]
struct Rate(f64);

/// The highest of recent counts, which decays with the observed time.
#[derive(Debug, Default)]
struct Peak(f64);

impl GroupCommit {
    /// Returns for how long a call that this node forwards may wait to share a write. Its leader has a similar load, so
    /// the call would most likely wait there anyway.
    pub(crate) fn linger(&self, now: Instant) -> Duration {
        let mut state = self.0.lock();
        state.advance(now);
        Some(state.averages.window().mul_f64(LINGER_SHARE))
            .filter(|time| *time >= PAUSE_MIN)
            .unwrap_or_default()
    }
}

impl ShardCommits {
    pub fn new(node: GroupCommit) -> Self {
        Self {
            node,
            is_busy: false,
            changes: 0,
            began_at: None,
            commit_time: Duration::ZERO,
        }
    }

    /// Returns how long the previous commit took.
    pub fn commit_time(&self) -> Duration {
        self.commit_time
    }

    /// Notes whether a change waits in this shard. Call this only while no batch is in flight.
    pub fn set_busy(&mut self, is_busy: bool, now: Instant) {
        if std::mem::replace(&mut self.is_busy, is_busy) != is_busy {
            let mut state = self.node.0.lock();
            state.advance(now);
            state.busy_at = Some(now);
            state.awaits_first_change |= state.busy_shards == 0;
            state.busy_shards = if is_busy {
                state.busy_shards + 1
            } else {
                state.busy_shards - 1
            };
        }
    }

    /// Returns until when a small batch waits, or `None` if it does not.
    pub fn pause_until(&self, now: Instant) -> Option<Instant> {
        let mut state = self.node.0.lock();
        state.advance(now);
        let window = state.averages.window();
        if window < PAUSE_MIN.max(self.commit_time) {
            return None;
        }
        let end = match state.window_end {
            Some(end) if now < end => return Some(end),
            // The other shards have just begun to commit. Join them, unless this shard is already one of them.
            Some(end) if now < end + PAUSE_MIN && self.began_at.is_none_or(|at| at < end) => return None,
            Some(end) if now + PAUSE_MIN <= end + window => end + window,
            _ => now,
        };
        state.window_end = Some(end);
        (now < end).then_some(end)
    }

    /// Notes that a poll has got a task, which had waited for `waited`.
    pub fn task_started(&self, waited: Duration) {
        let State {
            averages,
            starts,
            busy_shards,
            ..
        } = &mut *self.node.0.lock();
        let allowed = waited.min(TASK_WAIT_MAX).div_duration_f64(WINDOW_MAX) * TASK_WAIT_SHARE;
        averages.backlog += (allowed - averages.backlog) * LATEST_WEIGHT;
        averages.starts.add(usize::from(*busy_shards > 0));
        *starts += 1;
        averages.slots.add(*starts);
    }

    /// Notes the start of a commit with `changes` steps that write. `pressure` returns a number from 0 to 1. Returns
    /// whether small batches are being delayed.
    pub fn begin(&mut self, changes: usize, pressure: impl FnOnce() -> f64, now: Instant) -> bool {
        self.set_busy(changes > 0, now);
        self.changes = changes;
        self.began_at = Some(now);
        let mut state = self.node.0.lock();
        state.advance(now);
        if changes > 0 {
            state.add_batch(changes);
        }
        let averages = &mut state.averages;
        if averages.window_max() >= PAUSE_MIN {
            averages.pressure += (pressure() - averages.pressure) * LATEST_WEIGHT;
        }
        averages.window() >= PAUSE_MIN
    }

    /// Notes the end of the commit, and whether another change waits. Call this before any reply is sent, or a single
    /// caller's next change could count as concurrent.
    pub fn end(&mut self, is_busy: bool, now: Instant) {
        self.commit_time = self.began_at.map_or(Duration::ZERO, |at| now - at);
        if self.changes > 0 {
            let mut state = self.node.0.lock();
            state.starts = 0;
            state.batches -= 1;
            state.changes -= std::mem::take(&mut self.changes);
        }
        self.set_busy(is_busy, now);
    }
}

impl Drop for ShardCommits {
    fn drop(&mut self) {
        self.end(false, Instant::now());
    }
}

impl State {
    /// Accounts for the time up to `now`. Shards read the clock before they lock, so `now` may be slightly in the past.
    fn advance(&mut self, now: Instant) {
        let passed = self
            .busy_at
            .map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        if self.busy_shards > 0 {
            self.averages.observe(passed);
            self.busy_at = self.busy_at.max(Some(now));
        } else if passed > IDLE_TIME {
            self.averages = Averages::default();
        }
    }

    fn add_batch(&mut self, changes: usize) {
        self.batches += 1;
        self.changes += changes;
        let concurrent = changes - usize::from(std::mem::take(&mut self.awaits_first_change));
        self.averages.changes.add(concurrent);
        self.averages.callers.add(self.changes);
        let stretch = (self.batches as f64).min(self.changes as f64 / CHANGES_PER_STRETCH);
        let extension = stretch.clamp(1.0, WINDOW_MAX.div_duration_f64(WINDOW_FULL)) - 1.0;
        self.averages.extension += (extension - self.averages.extension) * LATEST_WEIGHT;
    }
}

impl Averages {
    fn observe(&mut self, time: Duration) {
        let [of_rates, of_peaks] = [RATE_PERIOD, PEAK_PERIOD].map(|period| (-time.div_duration_f64(period)).exp());
        self.changes.0 *= of_rates;
        self.starts.0 *= of_rates;
        self.callers.0 *= of_peaks;
        self.slots.0 *= of_peaks;
    }

    fn window(&self) -> Duration {
        self.window_max().mul_f64(self.pressure)
    }

    /// Returns the length of a window at the highest pressure.
    fn window_max(&self) -> Duration {
        let usual = WINDOW_FULL.mul_f64(self.changes.share_of(&CHANGE_RATES) * (1.0 + self.extension));
        let for_callers = self.changes.time_for(self.callers.spare(CALLERS_FEW)).max(self.backlog);
        let starts = self.slots.spare(SLOTS_FEW).min(STARTS_ENOUGH * (1.0 + self.extension));
        // Workers whose tasks hardly wait are not short of slots. So the smaller the backlog, the less the slots limit
        // the window.
        let for_workers = self.starts.time_for(starts) + (1.0 - self.backlog).max(0.0);
        let longer = for_callers.min(for_workers).min(1.0) * self.changes.share_of(&CONCURRENT_RATES);
        usual.max(WINDOW_MAX.mul_f64(longer))
    }
}

impl Peak {
    fn add(&mut self, count: usize) {
        self.0 = self.0.max(count.min(PEAK_MAX) as f64);
    }

    /// Returns how many of the callers or slots may wait for the end of a window, if a `few` of them must always stay
    /// active.
    fn spare(&self, few: f64) -> f64 {
        (self.0 - few).max(0.0)
    }
}

impl Rate {
    fn add(&mut self, events: usize) {
        self.0 = (self.0 + events as f64 / RATE_PERIOD.as_secs_f64()).min(RATE_MAX);
    }

    /// Returns the time that this many events take, as a share of [`WINDOW_MAX`].
    fn time_for(&self, events: f64) -> f64 {
        events / (self.0 * WINDOW_MAX.as_secs_f64()).max(1.0)
    }

    /// Returns where the rate is within `rates`, from 0 to 1.
    fn share_of(&self, rates: &Range<f64>) -> f64 {
        ((self.0 - rates.start) / (rates.end - rates.start)).clamp(0.0, 1.0)
    }
}

/// Returns whether the ready messages make a small batch that can wait. A batch with a claim cannot wait, because it
/// occupies one of a worker's few polls.
pub fn can_wait(ready: &ReadyQueue) -> bool {
    (1..MESSAGES_ENOUGH).contains(&ready.len())
        && ready.deferred_len() == 0
        && !ready.iter().any(|message| {
            matches!(
                message.body,
                Body::Input {
                    respond: ReplyTo::Claim(_),
                    ..
                }
            )
        })
}

/// Returns whether a ready message is likely to write. A claim does not count, because even a single workflow's claim
/// arrives while the change that adds its task is in flight.
pub fn has_change(ready: &ReadyQueue) -> bool {
    ready.iter().any(|message| {
        matches!(&message.body, Body::Input { input, respond: ReplyTo::Caller(_) | ReplyTo::Discard }
            if Properties::of(input).lane != Lane::Reads)
    })
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::entity::{EntityId, Wake, input};

    use super::super::mailbox::ShardMessage;
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const LONG: Duration = Duration::from_secs(60);

    struct Node {
        shards: Vec<ShardCommits>,
        pressure: f64,
        now: Instant,
    }

    impl Node {
        fn new(shards: usize, pressure: f64) -> Self {
            let node = GroupCommit::default();
            let shards = (0..shards).map(|_| ShardCommits::new(node.clone())).collect();
            Self {
                shards,
                pressure,
                now: Instant::now(),
            }
        }

        /// All shards commit `changes` each, together and within half a millisecond.
        fn commit(&mut self, changes: usize, stays_busy: bool) {
            for shard in &mut self.shards {
                shard.begin(changes, || self.pressure, self.now);
            }
            self.now += MS / 2;
            for shard in &mut self.shards {
                shard.end(stays_busy, self.now);
            }
        }

        /// For three seconds the node is always busy, and commits once in each `period`.
        fn under_load(mut self, changes: usize, period: Duration) -> Self {
            for _ in 0..3_000 / period.as_millis() {
                self.now += period - MS / 2;
                self.commit(changes, true);
            }
            self
        }

        /// For three seconds, `tasks` that have `waited` start between two commits, which are `period` apart.
        fn with_tasks(mut self, waited: Duration, tasks: usize, period: Duration) -> Self {
            for _ in 0..3_000 / period.as_millis() {
                self.now += period - MS / 2;
                for _ in 0..tasks {
                    self.shards[0].task_started(waited);
                }
                self.commit(4, true);
            }
            self
        }

        /// Returns the length of a window, rounded to milliseconds.
        fn window(&self) -> u128 {
            (self.shards[0].node.0.lock().averages.window() + MS / 2).as_millis()
        }
    }

    #[test]
    fn the_window_grows_with_the_pressure_and_the_rate_whatever_the_size_of_batches() {
        let window = |pressure, changes, period| Node::new(1, pressure).under_load(changes, period * MS).window();
        assert_eq!([window(1.0, 1, 2), window(1.0, 5, 10)], [10, 10]);
        assert_eq!([window(1.0, 1, 5), window(1.0, 4, 20)], [6, 6]);
        assert_eq!(window(1.0, 1, 50), 0, "callers that rarely meet");
        assert_eq!([window(0.0, 20, 10), window(0.5, 4, 10)], [0, 5]);
    }

    #[test]
    fn a_single_caller_never_waits_even_beside_readers_and_with_a_backlog() {
        let mut node = Node::new(1, 1.0);
        for changes in [1, 0].repeat(500) {
            node.shards[0].task_started(1_000 * MS);
            assert_eq!(node.shards[0].pause_until(node.now), None);
            assert_eq!(node.shards[0].node.linger(node.now), Duration::ZERO);
            node.commit(changes, false);
        }
    }

    #[test]
    fn a_burst_is_forgotten_when_the_node_is_idle_or_one_caller_is_left() {
        let after_burst = || {
            let mut node = Node::new(1, 1.0).with_tasks(LONG, 4, 50 * MS).under_load(1_000, MS);
            node.commit(1, false);
            node
        };
        let idle = after_burst();
        assert_eq!(
            [200, 202].map(|later| idle.shards[0].pause_until(idle.now + later * MS)),
            [None; 2]
        );

        let mut node = after_burst();
        let end = node.now + 1_000 * MS;
        while node.now < end {
            node.shards[0].set_busy(true, node.now);
            node.now = node.shards[0].pause_until(node.now).unwrap_or(node.now);
            node.commit(1, false);
        }
        assert_eq!(node.window(), 0);
    }

    #[test]
    fn many_callers_lengthen_the_window_also_at_a_low_rate() {
        let window = |changes, period| Node::new(1, 1.0).under_load(changes, period * MS).window();
        assert_eq!([window(4, 50), window(8, 100)], [0, 25]);
        assert_eq!(window(100, 10), 13, "batches that are large enough");
    }

    #[test]
    fn a_backlog_lengthens_the_window_only_if_workers_have_spare_slots() {
        let window = |waited, tasks| Node::new(1, 1.0).with_tasks(waited, tasks, 50 * MS).window();
        assert_eq!(
            [0, 60, 100, 60_000].map(|waited| window(waited * MS, 4)),
            [0, 15, 25, 25]
        );
        assert_eq!(window(LONG, 2), 0, "a worker that waits for its completions");
        assert_eq!(window(LONG, 100), 9, "batches that are large enough");
        assert_eq!(
            Node::new(1, 1.0)
                .with_tasks(LONG, 4, 50 * MS)
                .with_tasks(LONG, 2, 50 * MS)
                .window(),
            0
        );
        assert_eq!(
            Node::new(1, 0.0).with_tasks(LONG, 4, 50 * MS).window(),
            0,
            "spare CPU time"
        );
    }

    #[test]
    fn many_changes_in_many_shards_stretch_the_window_up_to_its_limit() {
        assert_eq!(Node::new(4, 1.0).under_load(1, 10 * MS).window(), 10, "a few callers");
        assert!((21..=25).contains(&Node::new(8, 1.0).under_load(4, 10 * MS).window()));
        let node = Node::new(100, 1.0).under_load(10, 10 * MS);
        assert_eq!(node.window(), 25);
        assert!(
            (4 * MS..=5 * MS).contains(&node.shards[0].node.linger(node.now)),
            "30 ms in all"
        );
    }

    #[test]
    fn all_shards_pause_until_the_same_instant_and_commit_once_unless_their_commits_are_slow() {
        let Node { mut shards, now, .. } = Node::new(2, 1.0).under_load(2, 2 * MS);
        assert_eq!(shards[0].pause_until(now), None, "the first batch");
        let end = shards[0].pause_until(now + 2 * MS).expect("a pause");
        assert_eq!(shards[1].pause_until(now + 7 * MS), Some(end));
        shards[0].begin(1, || 1.0, end);
        shards[0].end(true, end + MS / 2);
        assert_eq!(
            shards[1].pause_until(end + MS / 2),
            None,
            "the other has only just begun"
        );
        assert!(
            shards[0]
                .pause_until(end + MS / 2)
                .is_some_and(|next| next > end + 9 * MS),
            "a second entry"
        );
        shards[1].begin(1, || 1.0, end + MS / 2);
        shards[1].end(true, end + 12 * MS);
        assert_eq!(shards[1].pause_until(end + 12 * MS), None, "a slow disk");
    }

    #[test]
    fn a_shard_whose_epoch_ends_leaves_nothing_in_flight() {
        let mut node = Node::new(2, 1.0);
        node.shards.pop().expect("a shard").begin(5, || 1.0, node.now);
        let state = node.shards[0].node.0.lock();
        assert_eq!((state.busy_shards, state.batches, state.changes), (0, 0, 0));
    }

    #[test]
    fn only_a_small_batch_waits() {
        let mut ready = ReadyQueue::default();
        for count in 0..=MESSAGES_ENOUGH {
            assert_eq!(can_wait(&ready), count > 0 && count < MESSAGES_ENOUGH);
            ready.push_back(ShardMessage::one_way(EntityId::default(), input::Kind::Wake(Wake {})));
        }
    }
}
