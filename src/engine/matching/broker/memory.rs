//! Keeps the brokers within their account of the memory budget.
//!
//! `Queues` reserves memory here before it adds a poll or an offer. Each addition reserves an upper bound, and when
//! those add up to enough, all queues are *measured* again (see [`CacheShare`]). A queue is *held* if the broker has
//! state for it.
//!
//! # Contract
//! When the brokers exceed their limit, the least recently used queues of the namespace that uses the most memory are
//! evicted. A queue with a waiting poll or a claim in flight is not evicted, but keeps only its most urgent tasks. In
//! both cases, the queue's next poll makes the broker request the dropped tasks from the shards again.
//!
//! For a while after an eviction, an offer without new tasks does not recreate any queue of that namespace. Shards
//! periodically confirm all their offers, so queues that do not fit would otherwise keep evicting each other.
//!
//! The limiter of a concurrency limit is never evicted. Its memory is charged to its queue, so other queues of the same
//! namespace are evicted instead. When deciding whether to evict, limiters count for at most half of the account,
//! because otherwise no memory would be left for the tasks of their queues.
//!
//! Waiting polls are not counted here, because they are charged on the node that their worker called.

use std::collections::BTreeSet;

use bristlecone_base::memory::{CacheShare, victims};
use bristlecone_proto::Message;
use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::{Offer, OfferedTask, PollRegister, QueueKey};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Brokers, Offered, Pool, Queue, Throughput};

/// Size of a queue's entry, doubled because the table may be half empty, plus the first nodes of the queue's B-trees.
const QUEUE_BYTES: usize = 2 * size_of::<(QueueKey, Mutex<Queue>)>() + 1_024;
/// Overhead of a priority or a fairness key, which is mostly the first node of its tree.
const BRANCH_BYTES: usize = 1_024;
/// Size of a shard's backlog report.
const REPORT_BYTES: usize = 512;
/// Size of a task without its strings: its box, its tree entry, and a second copy of its run id.
const TASK_BYTES: usize = size_of::<Offered>() + 256;
/// Size of the rate limiter for a fairness key of maximum length.
const KEY_RATE_BYTES: usize = 192;
/// Tasks that a polled queue keeps when it has to shrink.
const TASKS_KEPT: usize = 32;

impl Brokers {
    /// Creates brokers that stay within `share`.
    pub fn new(share: CacheShare) -> Self {
        Self {
            share: Mutex::new(share),
            ..Self::default()
        }
    }

    /// Reserves memory for a poll, if its queue is held and no measurement is due. Returns whether it did.
    pub fn has_room_for_poll(&self, register: &PollRegister) -> bool {
        let (Some(key), Some(poll)) = (&register.queue, &register.poll) else {
            return true;
        };
        self.try_reserve(key, poll_bytes(key, poll))
    }

    /// Reserves memory for a poll, and creates its queue if that is possible, by evicting others if necessary.
    pub fn make_room_for_poll(&mut self, register: &PollRegister, now: Instant) {
        let (Some(key), Some(poll)) = (&register.queue, &register.poll) else {
            return;
        };
        self.reserve(poll_bytes(key, poll), now);
        self.evict_for(key, now);
        self.queue(key, now);
    }

    /// Reserves memory for an offer, if its queue is held and no measurement is due. Returns whether it did.
    pub fn has_room_for_offer(&self, offer: &Offer) -> bool {
        offer
            .queue
            .as_ref()
            .is_none_or(|key| self.try_reserve(key, offer_bytes(key, offer)))
    }

    /// Reserves memory for an offer, and creates its queue if there is capacity for it.
    pub fn make_room_for_offer(&mut self, offer: &Offer, now: Instant) {
        let Some(key) = &offer.queue else { return };
        if is_repeated(offer) && self.would_displace_others(key, now) {
            return self.capacity.drop_offer(now);
        }
        self.reserve(offer_bytes(key, offer), now);
        if self.queue(key, now).is_none() {
            self.capacity.drop_offer(now);
        }
    }

    /// Records that a shard has evicted queues of these namespaces, and now offers their tasks only on request. Returns
    /// the queues with waiting polls, whose offers the caller must request now. For any other queue, the offers are
    /// requested at its next poll.
    pub fn note_evicted(&mut self, namespace_ids: &[String], now: Instant) -> Vec<QueueKey> {
        self.capacity.note_overflow(now);
        let namespace_ids = BTreeSet::from_iter(namespace_ids);
        let mut polled = Vec::new();
        for (key, queue) in self
            .queues
            .iter_mut()
            .filter(|(key, _)| namespace_ids.contains(&key.namespace_id))
        {
            let queue = queue.get_mut();
            if queue.has_polls() {
                polled.push(key.clone());
            } else {
                queue.is_missing_offers = true;
            }
        }
        polled
    }

    fn try_reserve(&self, key: &QueueKey, bytes: usize) -> bool {
        if !self.queues.contains_key(key) {
            return false;
        }
        let mut share = self.share.lock();
        let is_due = share.is_due();
        share.grow(bytes);
        !is_due
    }

    /// Records that at most `bytes` are about to be added. If a measurement is due, first calls `trim`.
    fn reserve(&mut self, bytes: usize, now: Instant) {
        if self.share.get_mut().is_due() {
            self.trim(now);
        }
        self.share.get_mut().grow(bytes);
    }

    /// Measures all queues, and evicts any excess over the limit.
    pub(super) fn trim(&mut self, now: Instant) {
        let mut bytes = self.bytes();
        let mut evictions = 0;
        let share = self.share.get_mut();
        let exempt = self.limiters.bytes().saturating_sub(share.limit() / 2);
        if let Some(excess) = share.excess(bytes - exempt) {
            let entries = self.queues.iter_mut().map(|(key, queue)| {
                let queue = queue.get_mut();
                let bytes = queue.weight.unwrap_or_default() + self.limiters.bytes_of(key);
                (key.namespace_id.as_str(), (queue.is_in_use(), queue.used), bytes, key)
            });
            for key in victims(entries, excess) {
                self.shrink(&key, now);
                evictions += 1;
            }
            self.capacity.note_overflow(now);
            self.queues.shrink_to(self.queues.len() * 3 / 2);
            bytes = self.bytes();
        }
        self.share.get_mut().settle(bytes, evictions);
    }

    /// Returns the estimated memory use of all queues, in bytes. Only those that have changed are measured.
    pub(super) fn bytes(&mut self) -> usize {
        let weigh = |(key, queue): (&QueueKey, &mut Mutex<Queue>)| {
            let queue = queue.get_mut();
            let bytes = queue.weight.unwrap_or_else(|| queue.bytes(key));
            *queue.weight.insert(bytes)
        };
        self.limiters.bytes() + self.queues.iter_mut().map(weigh).sum::<usize>()
    }

    /// Evicts a queue, or only truncates it if it is in use.
    fn shrink(&mut self, key: &QueueKey, now: Instant) {
        let Some(queue) = self
            .queues
            .get_mut(key)
            .map(Mutex::get_mut)
            .filter(|queue| queue.is_in_use())
        else {
            return self.displace(key, now);
        };
        for pool in queue.pools.values_mut() {
            queue.is_missing_offers |= pool.tasks.truncate(TASKS_KEPT);
        }
        // Live pollers are listed again by their next registration.
        queue.pollers = Default::default();
        queue.weight = None;
    }
}

impl Queue {
    fn is_in_use(&self) -> bool {
        self.has_polls() || !self.claimed_tasks.is_empty()
    }

    pub(super) fn bytes(&self, key: &QueueKey) -> usize {
        queue_bytes(key)
            + self
                .pools
                .iter()
                .map(|(version, pool)| pool_bytes(version, pool))
                .sum::<usize>()
            + self.pollers.values().map(|(_, poll)| poller_bytes(poll)).sum::<usize>()
            + self.backlogs.len() * REPORT_BYTES
            + self
                .throughput
                .keys()
                .map(|(version, _)| version.len() + size_of::<Throughput>())
                .sum::<usize>()
            + self.key_rates.len() * KEY_RATE_BYTES
    }
}

/// Returns whether an offer reports a backlog to which no task was added, as the periodic ones do. An offer of sticky
/// tasks never counts as repeated, so that it is not dropped: only the broker can find out that their worker is gone.
fn is_repeated(offer: &Offer) -> bool {
    let pinned = offer.version_backlogs.iter().filter_map(|level| level.backlog.as_ref());
    offer.backlog.values().chain(pinned).map(|level| level.added).max() == Some(0)
        && !offer.tasks.iter().any(|task| task.sticky)
}

/// Returns an upper bound on the bytes that an offer adds.
fn offer_bytes(key: &QueueKey, offer: &Offer) -> usize {
    let tasks: usize = offer.tasks.iter().map(|task| BRANCH_BYTES + task_bytes(task)).sum();
    let levels = (offer.backlog.len() + offer.version_backlogs.len()).max(1);
    queue_bytes(key) + size_of::<Pool>() + REPORT_BYTES + levels * (BRANCH_BYTES + size_of::<Throughput>()) + tasks
}

/// Returns an upper bound on the bytes that a registration adds.
fn poll_bytes(key: &QueueKey, poll: &Poll) -> usize {
    queue_bytes(key) + size_of::<Pool>() + poller_bytes(poll)
}

fn queue_bytes(key: &QueueKey) -> usize {
    QUEUE_BYTES + key.namespace_id.len() + key.name.len()
}

fn pool_bytes(version: &str, pool: &Pool) -> usize {
    let tasks: usize = pool.tasks.values().map(|offered| task_bytes(&offered.task)).sum();
    size_of::<Pool>() + version.len() + pool.tasks.branches() * BRANCH_BYTES + tasks
}

fn task_bytes(task: &OfferedTask) -> usize {
    let entity = task
        .entity
        .as_ref()
        .map_or(0, |entity| entity.namespace_id.len() + entity.encoded_id.len());
    TASK_BYTES
        + entity
        + task.run_id.len()
        + task.fairness_key.len()
        + task.target_version.len()
        + task.key_version.len()
}

/// Estimates the size of a poller entry. A hash table allocates at least four entries.
fn poller_bytes(poll: &Poll) -> usize {
    4 * size_of::<Poll>() + poll.identity.len() + poll.encoded_len()
}
