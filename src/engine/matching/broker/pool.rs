//! A *pool* holds the waiting polls and the offered tasks of one deployment version, within a task queue at its broker.
//!
//! # Contract
//! A task is matched only with a poll in its own pool, so a version without workers delays no other version. The shard
//! chooses each task's version, and a later offer of the same task can move the task to another pool. Unversioned
//! workers have the pool with the empty name. A sticky queue has only that pool, because it belongs to a single worker.

use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::OfferedTask;
use bristlecone_proto::temporal::api::enums::v1::TaskQueueKind;
use tokio::time::Instant;

use super::poll_queue::PollQueue;
use super::{Offered, Queue, RECENT_POLL_WINDOW, REPORT_RETENTION, TaskOrder};
use crate::matching::fair::FairScheduler;
use crate::matching::scaling::PollerScaler;

/// The waiting polls and tasks of one version.
#[derive(Debug)]
pub(super) struct Pool {
    pub polls: PollQueue,
    pub tasks: FairScheduler<TaskOrder, Offered>,
    pub scaling: PollerScaler,
    /// When a task was last offered for this version.
    pub offered_at: Instant,
    pub last_poll: Option<Instant>,
}

impl Pool {
    /// Returns whether a worker of this version has polled recently, and so is likely to poll again.
    pub fn is_polled(&self, now: Instant) -> bool {
        self.last_poll
            .is_some_and(|at| now.duration_since(at) < RECENT_POLL_WINDOW)
    }
}

impl Queue {
    /// Returns the pool of a version, creating it if needed.
    pub(super) fn pool(&mut self, version: &str, now: Instant) -> &mut Pool {
        self.pools.entry(version.to_owned()).or_insert_with(|| {
            Box::new(Pool {
                polls: PollQueue::default(),
                tasks: FairScheduler::default(),
                scaling: PollerScaler::new(now),
                offered_at: now,
                last_poll: None,
            })
        })
    }

    /// Returns whether a poll of any version is waiting.
    pub(super) fn has_polls(&self) -> bool {
        self.pools.values().any(|pool| !pool.polls.is_empty())
    }

    /// Returns whether a task of any version is waiting, either here or in a shard that has dropped it from memory
    /// (`matching/spilled.rs`).
    pub(super) fn has_tasks(&self) -> bool {
        self.pools.values().any(|pool| !pool.tasks.is_empty())
            || self.backlogs.values().any(|backlog| backlog.has_spilled_flows)
    }

    /// Returns the version to match next, apart from the `excluded` ones. Of those with both a task and a poll, it is
    /// the one whose poll has waited longest, so that the versions take turns under a limit that they share.
    pub(super) fn next_version(&self, excluded: &[String]) -> Option<String> {
        let with_tasks = self
            .pools
            .iter()
            .filter(|(version, pool)| !pool.tasks.is_empty() && !excluded.contains(version));
        let ready = with_tasks.filter_map(|(version, pool)| Some((pool.polls.first()?.since, version)));
        ready.min().map(|(_, version)| version.clone())
    }

    /// Removes the earlier offers of a task that named another version.
    pub(super) fn drop_other_offers(&mut self, order: &TaskOrder, task: &OfferedTask) {
        for (_, pool) in self
            .pools
            .iter_mut()
            .filter(|(version, _)| version.as_str() != of_task(task))
        {
            pool.tasks.remove(task.priority, &task.fairness_key, order);
        }
    }

    /// Removes expired polls, outdated tasks and unused pools.
    pub(super) fn expire_pools(&mut self, now: Instant) {
        for pool in self.pools.values_mut() {
            pool.polls.expire(now);
            // Shards confirm their offers periodically. If none has done so recently, the held tasks are outdated.
            if self.backlogs.is_empty() || now.duration_since(pool.offered_at) >= REPORT_RETENTION {
                // A shard with very many queues may just be slow to confirm its offer, so request the offers again at
                // the next poll.
                self.is_missing_offers |= !pool.tasks.take().is_empty();
            }
        }
        self.pools
            .retain(|_, pool| !pool.polls.is_empty() || !pool.tasks.is_empty() || pool.is_polled(now));
        self.throughput.retain(|(version, _), throughput| {
            version.is_empty() || throughput.added.recent(now) + throughput.dispatched.recent(now) > 0
        });
    }
}

/// Returns the name of a poll's pool.
pub(super) fn of_poll(poll: &Poll) -> &str {
    let is_sticky = poll
        .queue
        .as_ref()
        .is_some_and(|queue| queue.kind() == TaskQueueKind::Sticky);
    if is_sticky { "" } else { &poll.worker_version }
}

/// Returns the name of a task's pool.
pub(super) fn of_task(task: &OfferedTask) -> &str {
    if task.sticky { "" } else { &task.target_version }
}
