//! Applies concurrency limits to the brokers' queues. Each limited queue on this node has a *limiter*, which counts its
//! running tasks and decides whether another may start. `matching::limiter` describes the protocol.
//!
//! `matching/limits.rs` calls these methods. A *ballot* orders competing limiters, like a Raft term. In a *recount*, a
//! shard reports all its permits again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bristlecone_machine::start_queue::key_max;
use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{CountPermits, LimitStatus, PermitReport, QueueKey, Throttle};
use bristlecone_proto::record::{Ballot, ConcurrencyLimit};
use bristlecone_runtime::UnixNanos;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::{Brokers, Match};
use crate::matching::limiter::{COUNT_BYTES, LimitedQueue, Limiter};
use crate::metadata::concurrency::ConcurrencyLimits;

/// The concurrency limits of all queues, and the limiters of this node's queues.
#[derive(Debug, Default)]
pub(super) struct Limiters {
    limits: ConcurrencyLimits,
    by_queue: BTreeMap<LimitedQueue, Mutex<Limiter>>,
    /// The highest ballot term that any limiter on this node has had. A new limiter gets a higher term, because a
    /// ballot must not be used twice.
    term: u64,
}

/// The result of [`Brokers::maintain_limiters`].
#[derive(Debug, Default)]
pub struct LimiterWork {
    /// The matches that changed limits allow.
    pub matches: Vec<Match>,
    /// The requests to send to all members.
    pub requests: Vec<CountPermits>,
    /// When the next request is due.
    pub request_at: Option<Instant>,
    /// The queues whose limit was removed. Shards must offer them again, because a limiter may drop offers.
    pub released: Vec<QueueKey>,
}

impl Limiters {
    /// Returns whether a queue has a limit.
    pub fn is_limited(&self, key: &QueueKey) -> bool {
        self.limits.of_queue(key).is_some()
    }

    /// Locks a queue's limiter. A limited queue has none unless this node considers itself the broker.
    pub fn lock(&self, key: &QueueKey) -> Option<MutexGuard<'_, Limiter>> {
        self.limits.of_queue(key)?;
        self.by_queue.get(&LimitedQueue::of(key)).map(Mutex::lock)
    }

    /// Returns the estimated memory use of all limiters, in bytes.
    pub fn bytes(&self) -> usize {
        self.by_queue.values().map(|limiter| limiter.lock().bytes()).sum()
    }

    /// Returns the estimated memory use of a queue's limiter in bytes, or 0 if it has none.
    pub fn bytes_of(&self, key: &QueueKey) -> usize {
        self.lock(key).map_or(0, |limiter| limiter.bytes())
    }
}

impl Brokers {
    /// Applies `limits`, and keeps limiters for exactly the queues in `mine`. A new limiter covers the shards `groups`,
    /// and has at least the given ballot.
    pub fn maintain_limiters(
        &mut self,
        limits: &ConcurrencyLimits,
        mine: Vec<LimitedQueue>,
        groups: &[u64],
        ballot: Ballot,
        now: Instant,
    ) -> LimiterWork {
        let mut work = LimiterWork::default();
        let mut changed = Vec::new();
        self.limiters.limits = limits.clone();
        let before = std::mem::take(&mut self.limiters.by_queue).into_iter();
        let mut before: BTreeMap<_, _> = before.map(|(queue, limiter)| (queue, limiter.into_inner())).collect();
        self.limiters.term = before.values().map(Limiter::term).fold(self.limiters.term, u64::max);
        let ballot = Ballot {
            term: ballot.term.max(self.limiters.term.saturating_add(1)),
            ..ballot
        };
        for queue in mine {
            let Some(limit) = limits.get(&queue.namespace_id, &queue.name) else {
                continue;
            };
            let known = before.remove(&queue);
            if known
                .as_ref()
                .is_some_and(|limiter| limiter.limit().version != limit.version)
            {
                changed.push(queue.key());
            }
            let kept = known.and_then(|mut limiter| limiter.update(limit, groups).then_some(limiter));
            let mut limiter = kept.unwrap_or_else(|| Limiter::new(Arc::clone(limit), ballot, groups, now));
            if limiter.expire_spill_requests(now) {
                changed.push(queue.key());
            }
            self.recall_flows(&queue.key(), &mut limiter, now);
            work.requests.extend(limiter.take_request(&queue, now));
            work.request_at = work.request_at.into_iter().chain(limiter.next_request()).min();
            self.limiters.by_queue.insert(queue, Mutex::new(limiter));
        }
        work.released = before
            .keys()
            .map(LimitedQueue::key)
            .filter(|key| !self.limiters.is_limited(key))
            .collect();
        work.matches = changed
            .iter()
            .chain(&work.released)
            .flat_map(|key| self.matches(key, now))
            .collect();
        work
    }

    /// Applies a shard's report. Returns the new matches, and whether the limiter has a count request to send.
    pub fn on_permit_report(&self, mut report: PermitReport, now: Instant) -> (Vec<Match>, bool) {
        let Some(key) = report.queue.take() else {
            return (Vec::new(), false);
        };

        // The limiter stores each key's count twice: for the reporting shard, and in the sum for the queue.
        self.share
            .lock()
            .grow((2 * report.running.len() + report.spilled.len()) * COUNT_BYTES);

        // Keep the queue locked until the limiter knows which tasks were spilled. Otherwise, later tasks of the same
        // fairness key could be dispatched before them.
        let mut queue = self.lock(&key);
        if let Some(queue) = &mut queue {
            queue.drop_spilled(&report);
        }

        let Some(mut limiter) = self.limiters.lock(&key) else {
            return (Vec::new(), false);
        };
        let before = limiter.next_request();
        limiter.on_report(report, now);
        self.recall_flows(&key, &mut limiter, now);
        let has_new_request = limiter.next_request().is_some_and(|at| before != Some(at));
        drop((limiter, queue));
        (self.matches(&key, now), has_new_request)
    }

    /// Applies the outcome of the claim that carried a match's ticket. Returns whether that requires a recount.
    pub fn settle_ticket(&self, matched: &Match, outcome: Outcome) -> bool {
        let Some((mut limiter, ticket)) = self.limiters.lock(&matched.queue).zip(matched.ticket) else {
            return false;
        };
        match outcome {
            // The shard's report replaces the ticket with a count.
            Outcome::Started => {}
            Outcome::Stale | Outcome::Misrouted => limiter.refund(&ticket),
            Outcome::Retry | Outcome::Unspecified | Outcome::NoPermit | Outcome::NoPollers => {
                limiter.recount(matched.group_id);
            }
        }
        self.recall_flows(&matched.queue, &mut limiter, Instant::now());
        !limiter.trusts(matched.group_id)
    }

    /// Returns the queues that have a limiter.
    pub fn limited_queues(&self) -> Vec<QueueKey> {
        self.limiters.by_queue.keys().map(LimitedQueue::key).collect()
    }

    /// Describes a limited queue with the fairness keys in `named`, followed by up to `more` others: those at their
    /// limit first, then the busiest.
    pub fn describe_limit(
        &self,
        key: &QueueKey,
        named: &[String],
        more: usize,
        now: Instant,
        wall: UnixNanos,
    ) -> LimitStatus {
        let backlog = self
            .describe_version(key, None, now, wall)
            .stats
            .unwrap_or_default()
            .approximate_backlog_count;
        let mut status = LimitStatus {
            waiting: backlog.unsigned_abs(),
            ..LimitStatus::default()
        };
        let queue = self.queues.get(key).map(Mutex::lock);
        let Some(limiter) = self.limiters.lock(key) else {
            status.set_throttle(Throttle::Counting);
            return status;
        };
        status.running = limiter.used().into();
        status.set_throttle(limiter.queue_throttle());
        status.uncounted_shards = limiter.uncounted_shards();
        let tasks = || {
            let pools = queue.iter().flat_map(|queue| queue.pools.values());
            let spilled = limiter.spilled().tasks().map(|(name, _, tasks)| (name, tasks as usize));
            pools.flat_map(|pool| pool.tasks.keys()).chain(spilled)
        };
        status.keys_at_limit = keys_at_limit(limiter.limit(), limiter.running(), tasks().map(|(name, _)| name));
        if named.is_empty() && more == 0 {
            return status;
        }
        let mut waiting: BTreeMap<&str, usize> = limiter.keys().map(|name| (name, 0)).collect();
        tasks().for_each(|(name, tasks)| *waiting.entry(name).or_default() += tasks);
        let describe = |name: &str| limiter.describe_key(name, waiting.get(name).copied().unwrap_or(0));
        status.keys = named.iter().map(|name| describe(name)).collect();
        if more > 0 {
            let others = waiting.keys().filter(|name| !named.iter().any(|known| known == *name));
            let mut others: Vec<_> = others.map(|name| describe(name)).collect();
            others.sort_by_key(|key| Reverse((key.throttle() == Throttle::Key, key.waiting, key.running)));
            status.keys.extend(others.into_iter().take(more));
        }
        status
    }
}

/// Counts the fairness keys that are at their limit. `running` gives the number of permits of each key that has any.
/// `waiting` gives the keys of the waiting tasks, and may repeat keys.
///
/// A key without permits is at its limit only if that limit is 0. The gauges call this every second, so it collects
/// only those keys, and reads `waiting` only if the default limit is 0.
pub(super) fn keys_at_limit<'a>(
    limit: &'a ConcurrencyLimit,
    running: impl Iterator<Item = (&'a str, u32)>,
    waiting: impl Iterator<Item = &'a str>,
) -> u64 {
    let others = limit
        .key_max
        .keys()
        .map(String::as_str)
        .chain(waiting.take_while(|_| limit.key_default_max == Some(0)));
    let mut full = 0;
    let mut stopped = BTreeSet::new();
    for (key, count) in running.chain(others.map(|key| (key, 0))) {
        match key_max(limit, key) {
            Some(0) => {
                stopped.insert(key);
            }
            Some(max) if count >= max => full += 1,
            Some(_) | None => {}
        }
    }
    full + stopped.len() as u64
}

#[cfg(test)]
mod tests;
