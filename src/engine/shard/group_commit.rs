//! Decides how long a small batch waits for more requests, so that they share the fixed cost of a commit.
//!
//! A shard commits as soon as it can. Under a moderate load nearly every request then gets its own commit, and the
//! commits use up all the CPU time there is. A pause between them gives that time back. All shards of a node pause
//! until the same instant, the end of the current *window*, so their entries share syncs, socket writes and wake-ups.
//!
//! # Contract
//! A batch waits only if both of these hold, so an idle node and a single caller get no added latency:
//! - CPU time is scarce (`process::cpu_pressure`). The window grows with the pressure, which it lowers in turn.
//! - The node has recently had several changes in flight at once, in any of its shards. The window grows with their
//!   number too, because a few callers that each wait for their reply have nothing to add to a batch.
//!
//! Each shard still pays for its own entry. So if many changes are spread over many shards, the window is up to
//! [`STRETCH_MAX`] times as long.
//!
//! A shard whose commits take longer than a window does not pause. A pause only delays decisions, and is no different
//! from a slow commit.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::mailbox::{Body, ReplyTo};
use super::ready::ReadyQueue;

/// The length of a window at the highest pressure, if one shard has all the changes.
const WINDOW_FULL: Duration = Duration::from_millis(10);
/// The timer cannot measure a shorter pause.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The mean number of changes in flight from which on the window has its full length.
const CHANGES_FULL: f64 = 3.0;
/// The window is stretched by the number of batches in flight, up to this factor.
const STRETCH_MAX: f64 = 3.0;
/// The changes in flight that each multiple of the window requires.
const CHANGES_PER_STRETCH: f64 = 4.0;
/// The weight of the latest commit in the moving averages.
const LATEST_WEIGHT: f64 = 0.125;
/// After this time without a commit, earlier commits no longer count.
const IDLE_TIME: Duration = Duration::from_millis(100);
/// With this many messages, the fixed cost of a commit hardly matters.
const MESSAGES_ENOUGH: usize = 64;

/// The recent commits of a node's shards. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct GroupCommit(Arc<Mutex<State>>);

/// A commit, which is in flight until this is dropped.
#[derive(Debug)]
pub(super) struct InFlight {
    /// Whether small batches were being delayed when it began.
    pub is_saving_cpu: bool,
    of: GroupCommit,
    changes: usize,
}

#[derive(Debug, Default)]
struct State {
    /// The batches in flight, and their changes.
    batches: usize,
    changes: usize,
    /// When the latest commit began.
    began_at: Option<Instant>,
    averages: Averages,
    /// The end of the current window, or of the last one.
    window_end: Option<Instant>,
}

/// Moving averages over the starts of commits.
#[derive(Debug, Default)]
struct Averages {
    /// The number of changes in flight beyond the first.
    shared: f64,
    /// By how many times its own length the window is extended.
    extension: f64,
    /// The CPU pressure on the threads that commit.
    pressure: f64,
}

impl GroupCommit {
    /// Notes the start of a commit with `changes` steps that write. `pressure` returns a number from 0 to 1.
    pub(super) fn begin(&self, changes: usize, pressure: impl FnOnce() -> f64, now: Instant) -> InFlight {
        let mut state = self.0.lock();
        if state.is_idle(now) {
            state.averages = Averages::default();
        }
        state.began_at = Some(now);
        state.batches += 1;
        state.changes += changes;
        // The limits keep one burst from delaying a single caller for long.
        let shared = (state.changes.saturating_sub(1) as f64).min(2.0 * CHANGES_FULL);
        let stretch = (state.batches as f64).min(state.changes as f64 / CHANGES_PER_STRETCH).clamp(1.0, STRETCH_MAX);
        let averages = &mut state.averages;
        averages.shared += (shared - averages.shared) * LATEST_WEIGHT;
        averages.extension += (stretch - 1.0 - averages.extension) * LATEST_WEIGHT;
        if averages.window_max() >= PAUSE_MIN {
            averages.pressure += (pressure() - averages.pressure) * LATEST_WEIGHT;
        }
        InFlight { is_saving_cpu: averages.window() >= PAUSE_MIN, of: self.clone(), changes }
    }

    /// Returns until when a small batch waits, or `None` if it does not. Its shard's last commit took `commit_time`.
    pub(super) fn pause_until(&self, commit_time: Duration, now: Instant) -> Option<Instant> {
        let mut state = self.0.lock();
        let window = state.averages.window();
        if state.is_idle(now) || window < PAUSE_MIN.max(commit_time) {
            return None;
        }
        let end = match state.window_end {
            // Just after the end, the other shards are committing, and this batch joins them.
            Some(end) if now < end + PAUSE_MIN => end,
            Some(end) if now + PAUSE_MIN <= end + window => end + window,
            _ => now,
        };
        state.window_end = Some(end);
        (now < end).then_some(end)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut state = self.of.0.lock();
        state.batches -= 1;
        state.changes -= self.changes;
    }
}

impl State {
    fn is_idle(&self, now: Instant) -> bool {
        self.began_at.is_none_or(|at| now > at + IDLE_TIME)
    }
}

impl Averages {
    fn window(&self) -> Duration {
        self.window_max().mul_f64(self.pressure)
    }

    /// Returns the length of a window at the highest pressure.
    fn window_max(&self) -> Duration {
        WINDOW_FULL.mul_f64((self.shared / (CHANGES_FULL - 1.0)).min(1.0) * (1.0 + self.extension))
    }
}

/// Returns whether the ready messages make a small batch that can wait. A claim cannot, because it occupies one of a
/// worker's few polls.
pub fn can_wait(ready: &ReadyQueue) -> bool {
    (1..MESSAGES_ENOUGH).contains(&ready.len())
        && ready.deferred_len() == 0
        && !ready.iter().any(|message| matches!(message.body, Body::Input { respond: ReplyTo::Claim(_), .. }))
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::entity::{EntityId, Wake, input};

    use super::super::mailbox::ShardMessage;
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns a node on which `shards` shards have committed together many times, with batches of these sizes.
    fn node(shards: usize, sizes: &[usize], pressure: f64, now: Instant) -> GroupCommit {
        let commits = GroupCommit::default();
        for changes in sizes.iter().cycle().take(100) {
            let together: Vec<_> = (0..shards).map(|_| commits.begin(*changes, || pressure, now)).collect();
            drop(together);
        }
        commits
    }

    /// Returns the length of the node's windows, rounded to milliseconds.
    fn window(shards: usize, sizes: &[usize], pressure: f64) -> Option<u128> {
        let now = Instant::now();
        let commits = node(shards, sizes, pressure, now);
        assert_eq!(commits.pause_until(Duration::ZERO, now), None, "the first batch does not wait");
        commits.pause_until(Duration::ZERO, now + MS).map(|until| (until - now + MS / 2).as_millis())
    }

    #[test]
    fn the_window_grows_with_the_pressure_and_the_changes_in_flight() {
        assert_eq!(window(1, &[], 1.0), None, "the first commit");
        assert_eq!(window(1, &[1], 1.0), None, "a single caller");
        assert_eq!(window(1, &[1, 2, 1, 1], 1.0), None, "callers that rarely meet");
        assert_eq!(window(1, &[2], 1.0), Some(5));
        assert_eq!(window(1, &[20], 0.0), None, "spare CPU time");
        assert_eq!(window(1, &[20], 0.5), Some(5));
        assert_eq!(window(1, &[20], 1.0), Some(10));
        let burst = [[1_000; 70].as_slice(), &[1; 30]].concat();
        assert_eq!(window(1, &burst, 1.0), None, "the other callers have left");
    }

    #[test]
    fn the_changes_of_all_shards_count_and_many_of_them_stretch_the_window() {
        assert_eq!(window(5, &[1], 1.0), Some(11), "a few callers");
        assert!(window(8, &[4], 1.0).is_some_and(|window| (25..=30).contains(&window)));
        assert_eq!(window(8, &[4], 0.0), None, "spare CPU time");
    }

    #[test]
    fn all_shards_pause_until_the_same_instant_unless_their_commits_are_slow() {
        let now = Instant::now();
        let commits = node(1, &[20], 1.0, now);
        assert_eq!(commits.pause_until(MS, now), None);
        let end = commits.pause_until(MS, now + 2 * MS).expect("a pause");
        assert_eq!(commits.pause_until(MS, now + 7 * MS), Some(end));
        assert_eq!(commits.pause_until(10 * MS, now + 7 * MS), None, "a slow disk");
        assert_eq!(commits.pause_until(MS, end + MS / 2), None, "the others have only just begun");
        assert_eq!(commits.pause_until(MS, end + 2 * MS), Some(end + (end - now)));
    }

    #[test]
    fn an_idle_node_forgets_its_last_burst() {
        let burst = Instant::now();
        let (commits, later) = (node(8, &[100], 1.0, burst), burst + 2 * IDLE_TIME);
        assert!(!commits.begin(1, || 1.0, later).is_saving_cpu);
        assert_eq!([later, later + 2 * MS].map(|now| commits.pause_until(Duration::ZERO, now)), [None; 2]);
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
