//! How many queues a broker holds, and what happens beyond that.
//!
//! # Contract
//! | no room for | what happens |
//! |---|---|
//! | an offer | it is not held; the tasks stay in their shard, which offers them again when the queue is first polled |
//! | a poll | queues without polls are evicted; if there are none, the poll is rejected |
//!
//! So a backlog is never lost or delayed for lack of room. Every namespace has a reserve of queues that others cannot
//! use up.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher;
use std::time::Duration;

use bristlecone_proto::node::QueueKey;
use metrics::counter;
use tokio::time::Instant;

use super::{Brokers, MEMORY, Queue, config_of};

/// Queues that one eviction removes; it reads all queues, so it must be rare.
const EVICTED_AT_ONCE: usize = 2_048;
/// Pause before a namespace is searched again after an eviction that found fewer.
const EVICTION_PAUSE: Duration = Duration::from_millis(250);
/// Expired queues that are remembered.
const EXPIRED_MAX: usize = 100_000;

#[derive(Debug)]
pub(super) struct Capacity {
    /// Queues of one node, of one namespace on it, and those that a namespace may have even when the node is full.
    pub node_max: usize,
    pub namespace_max: usize,
    pub namespace_reserve: usize,
    /// By namespace id; only those with queues.
    namespaces: HashMap<String, Usage>,
    /// When offers were last dropped or evicted.
    overflowed: Option<Instant>,
    /// Hashes of queues that were forgotten because they were not used.
    expired: HashSet<u64>,
}

#[derive(Debug, Default)]
struct Usage {
    queues: usize,
    evict_after: Option<Instant>,
}

impl Default for Capacity {
    fn default() -> Self {
        Self {
            node_max: 100_000,
            namespace_max: 50_000,
            namespace_reserve: 100,
            namespaces: HashMap::new(),
            overflowed: None,
            expired: HashSet::new(),
        }
    }
}

impl Capacity {
    fn queues_of(&self, namespace_id: &str) -> usize {
        self.namespaces.get(namespace_id).map_or(0, |usage| usage.queues)
    }

    /// Notes that shards may have tasks for queues that are not held.
    pub fn note_overflow(&mut self, now: Instant) {
        self.overflowed = Some(now);
    }

    /// Notes that an offer found no room.
    pub fn drop_offer(&mut self, now: Instant) {
        self.overflowed = Some(now);
        counter!("task_queue_offers_not_held").increment(1);
    }
}

impl Brokers {
    /// The queue, which is created if there is room.
    pub(super) fn queue(&mut self, key: &QueueKey, now: Instant) -> Option<&mut Queue> {
        if !self.queues.contains_key(key) {
            if !self.has_room(&key.namespace_id) {
                return None;
            }
            let mut queue = Queue::new(now);
            // A new sticky queue's worker may be about to poll it. One that expired has lost its worker, unless queues
            // have just moved here.
            let since = *self.since.get_or_insert(now);
            if self.capacity.expired.remove(&self.queues.hasher().hash_one(key)) {
                queue.last_poll = since;
            }
            queue.lacks_offers = self.capacity.overflowed.is_some_and(|at| now.duration_since(at) < MEMORY);
            queue.configure(config_of(&self.configs, key), now);
            self.queues.insert(key.clone(), queue);
            self.capacity.namespaces.entry(key.namespace_id.clone()).or_default().queues += 1;
        }
        self.queues.get_mut(key)
    }

    /// Evicts the least recently used queues without polls, if a poll of this queue needs the room. They are taken from
    /// its own namespace if that is at its limit, else from the one with the most queues.
    pub(super) fn make_room(&mut self, key: &QueueKey, now: Instant) {
        if self.queues.contains_key(key) || self.has_room(&key.namespace_id) {
            return;
        }
        let is_at_limit = self.capacity.queues_of(&key.namespace_id) >= self.capacity.namespace_max;
        let candidates = self.capacity.namespaces.iter_mut().filter(|(id, _)| !is_at_limit || **id == key.namespace_id);
        let candidates = candidates.filter(|(_, usage)| usage.evict_after.is_none_or(|at| at <= now));
        let Some((namespace_id, usage)) = candidates.max_by_key(|(_, usage)| usage.queues) else { return };
        let unpolled = |(key, queue): &(&QueueKey, &Queue)| {
            key.namespace_id == *namespace_id && queue.polls.is_empty() && queue.claimed_tasks.is_empty()
        };
        let mut unpolled: Vec<_> = self.queues.iter().filter(unpolled).map(|(key, queue)| (queue.used, key)).collect();
        if unpolled.len() > EVICTED_AT_ONCE {
            unpolled.select_nth_unstable_by_key(EVICTED_AT_ONCE, |(used, _)| *used);
        } else {
            usage.evict_after = Some(now + EVICTION_PAUSE);
        }
        let evicted: Vec<QueueKey> = unpolled.into_iter().take(EVICTED_AT_ONCE).map(|(_, key)| key.clone()).collect();
        counter!("task_queue_evictions").increment(evicted.len() as u64);
        self.capacity.overflowed = Some(now);
        for key in evicted {
            self.remove(&key);
        }
    }

    /// Removes a queue that has not been used for long.
    pub(super) fn remove_expired(&mut self, key: &QueueKey) {
        self.remove(key);
        if self.capacity.expired.len() >= EXPIRED_MAX {
            self.capacity.expired.clear();
        }
        self.capacity.expired.insert(self.queues.hasher().hash_one(key));
    }

    pub(super) fn remove(&mut self, key: &QueueKey) {
        if self.queues.remove(key).is_some()
            && let Some(usage) = self.capacity.namespaces.get_mut(&key.namespace_id)
        {
            usage.queues -= 1;
            if usage.queues == 0 {
                self.capacity.namespaces.remove(&key.namespace_id);
            }
        }
    }

    fn has_room(&self, namespace_id: &str) -> bool {
        let (capacity, queues) = (&self.capacity, self.capacity.queues_of(namespace_id));
        queues < capacity.namespace_reserve
            || (queues < capacity.namespace_max && self.queues.len() < capacity.node_max)
    }
}
