//! Decides how long a small batch waits for more requests, so that they share the fixed cost of a commit.
//!
//! A shard commits as soon as it can. Under a moderate load nearly every request then gets its own commit, and the
//! commits use up all the CPU time there is. A pause between them gives that time back.
//!
//! # Contract
//! A batch waits only if both of these hold, so an idle node and a single caller get no added latency:
//! - CPU time is scarce (`process::cpu_pressure`). The pause grows with the pressure, which it lowers in turn.
//! - A recent batch had several changes, which shows that there are other requests to wait for.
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
/// For how long a batch of several changes counts as recent.
const SHARED_RECENTLY: Duration = Duration::from_millis(100);
/// With this many messages, the fixed cost of a commit hardly matters.
const MESSAGES_ENOUGH: usize = 64;

/// The recent commits of a shard.
#[derive(Debug, Default)]
pub struct GroupCommit {
    began_at: Option<Instant>,
    /// When a commit of several changes last began.
    shared_at: Option<Instant>,
}

impl GroupCommit {
    /// Notes the start of a commit with `changes` steps that write.
    pub fn began(&mut self, changes: usize, now: Instant) {
        self.began_at = Some(now);
        if changes > 1 {
            self.shared_at = Some(now);
        }
    }

    /// Returns until when the next batch may wait, or `None` if it must not. `pressure` returns a number from 0 to 1.
    pub fn pause_until(&self, pressure: impl FnOnce() -> f64, now: Instant) -> Option<Instant> {
        self.shared_at.filter(|at| now < *at + SHARED_RECENTLY)?;
        Some(self.began_at? + INTERVAL_MAX.mul_f64(pressure())).filter(|until| *until >= now + PAUSE_MIN)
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

    #[test]
    fn a_batch_waits_only_under_pressure_and_after_a_shared_commit() {
        let (mut commits, start) = (GroupCommit::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        assert_eq!(commits.pause_until(|| 1.0, start), None, "the first commit");
        commits.began(1, start);
        assert_eq!(commits.pause_until(|| 1.0, at(1)), None, "a single caller");
        commits.began(2, at(2));
        assert_eq!(commits.pause_until(|| 0.0, at(3)), None, "spare CPU time");
        assert_eq!(commits.pause_until(|| 0.5, at(3)), Some(at(7)));
        assert_eq!(commits.pause_until(|| 1.0, at(3)), Some(at(12)));
        assert_eq!(commits.pause_until(|| 1.0, at(12)), None, "a slow disk");
        commits.began(1, at(50));
        assert_eq!(commits.pause_until(|| 1.0, at(51)), Some(at(60)));
        commits.began(1, at(110));
        assert_eq!(commits.pause_until(|| 1.0, at(111)), None, "the other callers have left");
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
