//! Keeps a backlog within its share of the memory budget.
//!
//! A level's *windows* limit how many of its tasks are in memory and on offer (`level.rs`). A *round* offers or
//! confirms every queue again (`backlog.rs`).
//!
//! # Contract
//! A backlog that exceeds its share first keeps fewer tasks of its long queues in memory (it *narrows* their windows),
//! then evicts the least recently used queues. Both measures apply to the namespace that uses the most memory. Eviction
//! happens only after new tasks have been offered, so a new task always reaches a waiting poll.
//!
//! Evicted queues are remembered only in a Bloom filter. Such a queue is reloaded when one of its tasks is claimed, or
//! when a broker subscribes to it, that is, requests its offers. Each round of offers announces the namespaces with
//! evicted queues ([`Backlog::take_announcement`]), and brokers then subscribe to the queues that have waiting polls. A
//! lost subscription therefore delays a queue by at most one round.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bristlecone_base::memory::victims;
use bristlecone_proto::node::{QueueKey, TaskKind};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::level::{Level, NARROWING};
use super::{Backlog, LevelKey, Queue};

/// Overhead of a queue's table entry and its tree of levels.
const QUEUE_BYTES: usize = 512;
/// Per namespace: the maximum number of concurrent reloads, and of queues waiting to be reloaded.
const RELOADING_MAX: usize = 2;
const RELOADS_WAITING_MAX: usize = 4_096;
/// Bounds on the size of the Bloom filter, which is otherwise 1/32 of the shard's share.
const FILTER_BYTES_MIN: usize = 64;
const FILTER_BYTES_MAX: usize = 4 << 20;

/// The queues evicted during this epoch.
#[derive(Debug, Default)]
pub(super) struct Evicted {
    /// A Bloom filter of (queue, level) pairs. Empty until the first eviction.
    filter: Vec<u8>,
    /// By namespace id.
    namespaces: BTreeMap<String, Namespace>,
}

#[derive(Debug, Default)]
struct Namespace {
    /// The levels that its evicted queues had.
    levels: BTreeSet<LevelKey>,
    waiting: VecDeque<QueueKey>,
    reloading: Vec<QueueKey>,
}

impl Evicted {
    /// Returns whether no queue has been evicted.
    pub fn is_empty(&self) -> bool {
        self.namespaces.is_empty()
    }

    /// Returns whether any queue of the namespace has been evicted.
    pub fn has_namespace(&self, namespace_id: &str) -> bool {
        self.namespaces.contains_key(namespace_id)
    }

    /// Returns the levels at which a queue may have evicted rows.
    pub fn levels<'a>(&'a self, key: &'a QueueKey) -> impl Iterator<Item = &'a LevelKey> + 'a {
        let is_set = |(byte, bit): (usize, u8)| self.filter.get(byte).is_some_and(|byte| byte & bit != 0);
        let of_namespace = self
            .namespaces
            .get(&key.namespace_id)
            .into_iter()
            .flat_map(|namespace| &namespace.levels);
        of_namespace.filter(move |level| self.bits(key, level).into_iter().all(is_set))
    }

    /// Returns whether the queue may have been evicted.
    pub fn may_contain(&self, key: &QueueKey) -> bool {
        self.levels(key).next().is_some()
    }

    fn insert(&mut self, key: &QueueKey, level: &LevelKey, share_bytes: usize) {
        if self.filter.is_empty() {
            self.filter = vec![0; (share_bytes / 32).clamp(FILTER_BYTES_MIN, FILTER_BYTES_MAX)];
        }
        self.namespaces
            .entry(key.namespace_id.clone())
            .or_default()
            .levels
            .insert(level.clone());
        for (byte, bit) in self.bits(key, level) {
            if let Some(byte) = self.filter.get_mut(byte) {
                *byte |= bit;
            }
        }
    }

    /// Returns the filter positions of a queue and level, each as a byte index and a mask.
    fn bits(&self, key: &QueueKey, level: &LevelKey) -> [(usize, u8); 2] {
        let seed = (u64::from(key.kind.cast_unsigned()) << 8) | u64::from(level.priority);
        let parts = [&key.namespace_id, &key.name, &level.version];
        let hash = parts
            .into_iter()
            .fold(seed, |seed, part| xxh3_64_with_seed(part.as_bytes(), seed));
        [hash as u32, (hash >> 32) as u32]
            .map(|half| ((half >> 3) as usize % self.filter.len().max(1), 1 << (half & 7)))
    }

    fn bytes(&self) -> usize {
        self.filter.len()
            + self
                .namespaces
                .values()
                .flat_map(|namespace| &namespace.waiting)
                .map(key_bytes)
                .sum::<usize>()
    }
}

impl Backlog {
    /// Records that a worker polls the queue, and schedules a reload if the queue was evicted.
    pub fn on_poll(&mut self, key: &QueueKey) {
        if !self.evicted.may_contain(key) {
            return;
        }
        let queue = self.queue(key.clone());
        if !queue.is_partial || queue.awaits_reload {
            return;
        }
        if let Some(namespace) = self.evicted.namespaces.get_mut(&key.namespace_id)
            && namespace.waiting.len() < RELOADS_WAITING_MAX
            && let Some(queue) = self.queues.get_mut(key)
        {
            queue.awaits_reload = true;
            namespace.waiting.push_back(key.clone());
        }
    }

    /// Returns the ids of the namespaces with evicted queues, once per round. While a new leader finds many queues,
    /// this periodically includes their namespaces too. The ids must be sent to all brokers.
    pub fn take_announcement(&mut self) -> Vec<String> {
        let announces_all = std::mem::take(&mut self.announces_all);
        let mut ids = BTreeSet::<&String>::new();
        if std::mem::take(&mut self.announces) || announces_all {
            ids.extend(self.evicted.namespaces.keys());
        }
        if announces_all {
            ids.extend(self.queues.keys().map(|key| &key.namespace_id));
        }
        ids.into_iter().cloned().collect()
    }

    /// Starts waiting reloads, up to the limit per namespace.
    pub(super) fn begin_reloads(&mut self) {
        let mut begun = Vec::new();
        for namespace in self.evicted.namespaces.values_mut() {
            namespace
                .reloading
                .retain(|key| self.queues.get(key).is_some_and(Queue::is_reading));
            while namespace.reloading.len() < RELOADING_MAX
                && let Some(key) = namespace.waiting.pop_front()
            {
                if self.queues.get(&key).is_none_or(|queue| queue.is_partial) {
                    namespace.reloading.push(key.clone());
                    begun.push(key);
                }
            }
        }
        for key in begun {
            for level in self.evicted.levels(&key).cloned().collect::<Vec<_>>() {
                self.level(key.clone(), level).reload();
            }
            let queue = self.queue(key);
            queue.is_partial = false;
            queue.awaits_reload = false;
        }
    }

    /// Weighs the backlog, and shrinks it if it exceeds its share.
    pub(super) fn trim(&mut self) {
        let mut bytes = self.bytes();
        let mut evictions = 0;
        // The second pass evicts queues that the first has only narrowed.
        for _ in 0..2 {
            let Some(excess) = self.share.excess(bytes) else { break };
            let entries = self.queues.iter().map(|(key, queue)| {
                let bytes = queue.weight.unwrap_or_default();
                (
                    key.namespace_id.as_str(),
                    (!queue.is_worth_narrowing(), queue.used),
                    bytes,
                    key,
                )
            });
            for key in victims(entries, excess) {
                evictions += u64::from(self.shrink(&key));
            }
            self.queues.shrink_to_fit();
            bytes = self.bytes();
        }
        self.share.settle(bytes, evictions);
    }

    /// Restores a narrowed queue's full windows if the backlog would then still use less than half of its share. Widen
    /// one queue at a time, because its rows are charged only after they are read.
    pub(super) fn widen(&mut self, key: &QueueKey) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        if queue.levels.values().any(|level| level.is_narrow())
            && self.share.bytes() + NARROWING * queue.bytes(key) < self.share.limit() / 2
        {
            queue.levels.values_mut().for_each(|level| level.widen());
        }
    }

    /// Returns the estimated memory use of the backlog, in bytes. Only the queues that have changed are measured.
    pub(super) fn bytes(&mut self) -> usize {
        let weigh = |(key, queue): (&QueueKey, &mut Queue)| {
            let bytes = queue.weight.unwrap_or_else(|| queue.bytes(key));
            *queue.weight.insert(bytes)
        };
        self.evicted.bytes() + self.queues.iter_mut().map(weigh).sum::<usize>()
    }

    /// Narrows or evicts a queue. Returns `false` if it cannot be shrunk now.
    fn shrink(&mut self, key: &QueueKey) -> bool {
        // Rows that are being read have to be offered first, or a polled queue might never make progress.
        let Some(queue) = self.queues.get_mut(key).filter(|queue| !queue.is_reading()) else {
            return false;
        };
        queue.weight = None;
        // Narrow the queue instead of evicting it if that frees enough, or if no poll would reload it. Do the same if
        // it has tasks that were dropped from memory at a concurrency limit (spilled), because each reload would have
        // to scan past all of their rows again.
        if queue.is_worth_narrowing() || is_never_evicted(key) || queue.has_spilled_flows() {
            queue.levels.values_mut().for_each(|level| level.narrow());
            return true;
        }
        let share_bytes = self.share.equal_part();
        for (level_key, level) in &mut queue.levels {
            self.evicted.insert(key, level_key, share_bytes);
            level.evict();
        }
        queue.is_partial = true;
        queue.levels.retain(|_, level| !level.is_empty());
        if queue.levels.is_empty() {
            self.queues.remove(key);
        }
        true
    }
}

impl Queue {
    fn bytes(&self, key: &QueueKey) -> usize {
        queue_bytes(key) + self.levels.values().map(Box::as_ref).map(Level::bytes).sum::<usize>()
    }

    fn is_reading(&self) -> bool {
        self.levels.values().any(|level| level.is_reading())
    }

    fn is_worth_narrowing(&self) -> bool {
        self.levels.values().any(|level| level.is_worth_narrowing())
    }
}

/// Returns whether no poll would trigger the queue's reload. The server's own workers poll their queue only after an
/// offer, and nobody polls a start queue.
pub(super) fn is_never_evicted(key: &QueueKey) -> bool {
    key.name == bristlecone_machine::validate::INTERNAL_TASK_QUEUE || key.kind() == TaskKind::StartQueue
}

/// Returns the size of a queue without its levels. The key counts twice, because a round holds a copy.
pub(super) fn queue_bytes(key: &QueueKey) -> usize {
    QUEUE_BYTES + 2 * key_bytes(key)
}

fn key_bytes(key: &QueueKey) -> usize {
    size_of::<QueueKey>() + key.namespace_id.len() + key.name.len()
}
