//! Decides how long a small batch waits for more requests, so that they share the fixed cost of a commit.
//!
//! A shard commits as soon as it can. Under a moderate load nearly every request then gets its own commit, and the
//! commits use up all the CPU time there is. A pause between them gives that time back.
//!
//! # Contract
//! A batch waits only if both of these hold, so an idle node and a single caller get no added latency:
//! - CPU time is scarce (`process::cpu_pressure`). The pause grows with the pressure, which it lowers in turn.
//! - Recent batches had several changes. The pause grows with their size too, because a few callers that each wait for
//!   their reply have nothing to add to a batch.
//!
//! The pause counts from the start of the previous commit, so a disk that is slower than [`INTERVAL_MAX`] causes none.
//! It only delays decisions, and is no different from a slow commit.

use std::time::Duration;

use tokio::time::Instant;

use super::mailbox::{Body, ReplyTo};
use super::ready::ReadyQueue;

/// The time between the starts of two commits at the highest pressure.
const INTERVAL_MAX: Duration = Duration::from_millis(10);
/// The timer cannot measure a shorter pause.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The mean number of changes in a batch from which on the pause has its full length.
const CHANGES_FULL: f64 = 3.0;
/// The weight of the latest batch in that mean.
const LATEST_WEIGHT: f64 = 0.125;
/// After this time without a commit, the sizes of earlier batches no longer count.
const IDLE_TIME: Duration = Duration::from_millis(100);
/// With this many messages, the fixed cost of a commit hardly matters.
const MESSAGES_ENOUGH: usize = 64;

/// The recent commits of a shard.
#[derive(Debug, Default)]
pub struct GroupCommit {
    began_at: Option<Instant>,
    /// The moving average of the number of changes that a batch had beyond its first.
    shared: f64,
}

impl GroupCommit {
    /// Notes the start of a commit with `changes` steps that write.
    pub fn began(&mut self, changes: usize, now: Instant) {
        if self.began_at.replace(now).is_some_and(|at| now > at + IDLE_TIME) {
            self.shared = 0.0;
        }
        // The limit keeps one burst from delaying a single caller for long.
        let shared = (changes.saturating_sub(1) as f64).min(2.0 * CHANGES_FULL);
        self.shared += (shared - self.shared) * LATEST_WEIGHT;
    }

    /// Returns until when the next batch may wait, or `None` if it must not. `pressure` returns a number from 0 to 1.
    pub fn pause_until(&self, pressure: impl FnOnce() -> f64, now: Instant) -> Option<Instant> {
        let interval = INTERVAL_MAX.mul_f64((self.shared / (CHANGES_FULL - 1.0)).min(1.0));
        let began_at = self.began_at.filter(|at| *at + interval >= now + PAUSE_MIN)?;
        Some(began_at + interval.mul_f64(pressure())).filter(|until| *until >= now + PAUSE_MIN)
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

    /// Returns the pause in whole milliseconds, `elapsed` after the last of many batches with these sizes began.
    fn pause(sizes: &[usize], pressure: f64, elapsed: u64) -> Option<u128> {
        let (mut commits, began) = (GroupCommit::default(), Instant::now());
        for changes in sizes.iter().cycle().take(100) {
            commits.began(*changes, began);
        }
        let now = began + Duration::from_millis(elapsed);
        commits.pause_until(|| pressure, now).map(|until| (until - now).as_millis())
    }

    #[test]
    fn the_pause_grows_with_the_pressure_and_the_size_of_batches() {
        assert_eq!(pause(&[], 1.0, 0), None, "the first commit");
        assert_eq!(pause(&[1], 1.0, 0), None, "a single caller");
        assert_eq!(pause(&[1, 2, 1, 1], 1.0, 1), None, "callers that rarely meet");
        assert_eq!(pause(&[2], 1.0, 1), Some(3));
        assert_eq!(pause(&[20], 0.0, 1), None, "spare CPU time");
        assert_eq!(pause(&[20], 0.5, 1), Some(4));
        assert_eq!(pause(&[20], 1.0, 1), Some(9));
        assert_eq!(pause(&[20], 1.0, 10), None, "a slow disk");
        assert_eq!(pause(&[[1_000; 70].as_slice(), &[1; 30]].concat(), 1.0, 0), None, "the other callers have left");
    }

    #[test]
    fn an_idle_shard_forgets_its_last_burst() {
        let (mut commits, burst) = (GroupCommit::default(), Instant::now());
        commits.began(100, burst);
        let later = burst + 2 * IDLE_TIME;
        commits.began(1, later);
        assert_eq!(commits.pause_until(|| 1.0, later), None);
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
