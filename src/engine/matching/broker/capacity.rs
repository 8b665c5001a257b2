//! Limits the number of task queues on a broker.
//!
//! The brokers call this module whenever a poll or an offer names a queue that they do not *hold*, meaning that they
//! have no state for it. `memory.rs` limits the queues' size, and *displaces* (removes) queues to free memory.
//!
//! # Contract
//! | At the limit, for a new queue | Result |
//! |---|---|
//! | An offer arrives | It is dropped. The shard keeps the tasks, and offers them again at the queue's first poll |
//! | A poll arrives | Queues without polls are evicted. If there are none, the poll is rejected |
//!
//! The limit therefore never loses or delays a backlog. Every namespace has a reserve of queues that other namespaces
//! cannot use up. Start queues are exempt from the limit.

use std::collections::HashMap;
use std::time::Duration;

use bristlecone_proto::node::{QueueKey, TaskKind};
use metrics::counter;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::{Brokers, IDLE_RETENTION, Queue, config_of};

/// Most queues that each eviction removes. An eviction scans all queues, so it must be rare.
const EVICTION_BATCH: usize = 2_048;
/// Pause before a namespace is scanned again after an eviction that found less than a full batch.
const EVICTION_PAUSE: Duration = Duration::from_millis(250);
/// After a namespace loses a queue to the memory limit, offers without new tasks recreate none of its queues for this
/// long.
const DISPLACED_TIME: Duration = Duration::from_secs(60);

/// The limits on the number of queues, and the current counts.
#[derive(Debug)]
pub(super) struct Capacity {
    /// Most queues on this node.
    pub node_max: usize,
    /// Most queues of one namespace on this node.
    pub namespace_max: usize,
    /// Queues that a namespace may have even when the node is full.
    pub namespace_reserve: usize,
    /// The namespaces that have queues, by id.
    namespaces: HashMap<String, Usage>,
    /// When offers were last dropped or evicted.
    overflowed: Option<Instant>,
}

#[derive(Debug, Default)]
struct Usage {
    queues: usize,
    /// The namespace is not scanned for evictable queues before this time.
    evict_after: Option<Instant>,
    /// When one of the namespace's queues was last removed to free memory.
    displaced_at: Option<Instant>,
}

impl Default for Capacity {
    fn default() -> Self {
        Self {
            node_max: 100_000,
            namespace_max: 50_000,
            namespace_reserve: 100,
            namespaces: HashMap::new(),
            overflowed: None,
        }
    }
}

impl Capacity {
    fn queues_of(&self, namespace_id: &str) -> usize {
        self.namespaces.get(namespace_id).map_or(0, |usage| usage.queues)
    }

    /// Records that shards may have tasks for queues that this broker does not hold.
    pub fn note_overflow(&mut self, now: Instant) {
        self.overflowed = Some(now);
    }

    /// Records that an offer was dropped because the broker had reached its limit.
    pub fn drop_offer(&mut self, now: Instant) {
        self.overflowed = Some(now);
        counter!("task_queue_offers_not_held").increment(1);
    }
}

impl Brokers {
    /// Locks a queue for modification, if it is held.
    pub(super) fn lock(&self, key: &QueueKey) -> Option<MutexGuard<'_, Queue>> {
        let mut queue = self.queues.get(key)?.lock();
        queue.weight = None;
        Some(queue)
    }

    /// Returns the queue for modification, creating it if needed. Returns `None` if there is no capacity for it.
    pub(super) fn queue(&mut self, key: &QueueKey, now: Instant) -> Option<&mut Queue> {
        if !self.queues.contains_key(key) {
            // Only polls evict other queues, and nobody polls a start queue. So a start queue is created even beyond
            // the limit.
            if !self.has_capacity(&key.namespace_id) && key.kind() != TaskKind::StartQueue {
                return None;
            }
            let mut queue = Queue::new(now);
            queue.is_missing_offers = self
                .capacity
                .overflowed
                .is_some_and(|at| now.duration_since(at) < IDLE_RETENTION);
            queue.configure(config_of(&self.configs, key), now);
            self.queues.insert(key.clone(), Mutex::new(queue));
            self.capacity
                .namespaces
                .entry(key.namespace_id.clone())
                .or_default()
                .queues += 1;
        }
        let queue = self.queues.get_mut(key)?.get_mut();
        queue.weight = None;
        Some(queue)
    }

    /// Evicts the least recently used queues without polls, if there is no capacity for the queue `key`. They are taken
    /// from its own namespace if that is at its limit, and otherwise from the namespace with the most queues.
    pub(super) fn evict_for(&mut self, key: &QueueKey, now: Instant) {
        if self.queues.contains_key(key) || self.has_capacity(&key.namespace_id) {
            return;
        }
        let is_at_limit = self.capacity.queues_of(&key.namespace_id) >= self.capacity.namespace_max;
        let candidates = self
            .capacity
            .namespaces
            .iter_mut()
            .filter(|(id, _)| !is_at_limit || **id == key.namespace_id);
        let candidates = candidates.filter(|(_, usage)| usage.evict_after.is_none_or(|at| at <= now));
        let Some((namespace_id, usage)) = candidates.max_by_key(|(_, usage)| usage.queues) else {
            return;
        };
        let unpolled = |(key, queue): &(&QueueKey, &Queue)| {
            key.namespace_id == *namespace_id && !queue.has_polls() && queue.claimed_tasks.is_empty()
        };
        let queues = self.queues.iter_mut().map(|(key, queue)| (key, &*queue.get_mut()));
        let mut unpolled: Vec<_> = queues.filter(unpolled).map(|(key, queue)| (queue.used, key)).collect();
        if unpolled.len() > EVICTION_BATCH {
            unpolled.select_nth_unstable_by_key(EVICTION_BATCH, |(used, _)| *used);
        } else {
            usage.evict_after = Some(now + EVICTION_PAUSE);
        }
        let evicted: Vec<QueueKey> = unpolled
            .into_iter()
            .take(EVICTION_BATCH)
            .map(|(_, key)| key.clone())
            .collect();
        counter!("task_queue_evictions").increment(evicted.len() as u64);
        self.capacity.overflowed = Some(now);
        for key in evicted {
            self.remove(&key);
        }
    }

    /// Removes a queue, and updates the queue count of its namespace.
    pub(super) fn remove(&mut self, key: &QueueKey) {
        if self.queues.swap_remove(key).is_some()
            && let Some(usage) = self.capacity.namespaces.get_mut(&key.namespace_id)
        {
            usage.queues -= 1;
            if usage.queues == 0 {
                self.capacity.namespaces.remove(&key.namespace_id);
            }
        }
    }

    /// Returns whether creating the queue `key` would probably evict others: the queue is not held, its namespace has
    /// recently lost a queue to the memory limit, and memory is still short.
    pub(super) fn would_displace_others(&self, key: &QueueKey, now: Instant) -> bool {
        let share = self.share.lock();
        let displaced_at = self
            .capacity
            .namespaces
            .get(&key.namespace_id)
            .and_then(|usage| usage.displaced_at);
        displaced_at.is_some_and(|at| now.saturating_duration_since(at) < DISPLACED_TIME)
            // An eviction frees memory down to three quarters of the limit, so with two thirds, memory still counts as
            // short after it.
            && share.bytes() > share.limit() / 3 * 2
            && !self.queues.contains_key(key)
            && key.kind() != TaskKind::StartQueue
    }

    /// Removes a queue to free memory.
    pub(super) fn displace(&mut self, key: &QueueKey, now: Instant) {
        if let Some(usage) = self.capacity.namespaces.get_mut(&key.namespace_id) {
            usage.displaced_at = Some(now);
        }
        self.remove(key);
    }

    /// Returns when a queue of the namespace was last removed to free memory. The broker forgot that queue's pollers
    /// too.
    pub fn displaced_at(&self, namespace_id: &str) -> Option<Instant> {
        self.capacity.namespaces.get(namespace_id)?.displaced_at
    }

    fn has_capacity(&self, namespace_id: &str) -> bool {
        let capacity = &self.capacity;
        let queues = self.capacity.queues_of(namespace_id);
        queues < capacity.namespace_reserve
            || (queues < capacity.namespace_max && self.queues.len() < capacity.node_max)
    }
}
