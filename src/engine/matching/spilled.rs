//! Keeps fairness keys that are at their concurrency limit from blocking the other keys of a queue.
//!
//! A shard keeps the waiting tasks of only a few hundred keys in memory, and the broker can choose only among those
//! tasks. When a shard reports that it is *crowded*, meaning that more keys are waiting, the broker asks it to *spill*
//! the flows of keys at their limit: to drop them from memory (`shard/backlog/level/spill.rs`). A *flow* is the tasks
//! that share a fairness key, priority and version. The broker *recalls* a flow when its key is below the limit again.
//! This module is the broker's record of the spilled flows.
//!
//! # Contract
//! While all keys stay at their limits, no messages are sent and no rows are read.
//!
//! The shards own this state, and include it in their reports of running tasks. A *recount*, in which a shard reports
//! everything again (`limiter.rs`), therefore restores it after a lost report, a change of leader or broker, a split,
//! or a recall that a shard did not confirm. Requests to spill and recall are idempotent.
//!
//! A key's tasks are not dispatched until all shards have confirmed its recall, because any shard may have the key's
//! oldest task.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::node::{FlowKey, OfferedTask, SpillRequest, SpilledFlow};
use tokio::time::Instant;

/// Most keys whose recall is in flight.
const RECALLS_MAX: usize = 256;
/// A shard that has not confirmed a recall within this time is recounted, and the other shards go on without it.
const RECALL_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time, a request to spill that was lost or declined may be repeated.
const SPILL_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Size of a key's entry with a name of maximum length, and of each of its flows.
const KEY_BYTES: usize = 160;
const FLOW_BYTES: usize = size_of::<Entry>() + 16;

/// The spilled flows of one limited queue, in all shards.
#[derive(Debug, Default)]
pub(super) struct SpilledFlows {
    /// By fairness key. No entry is empty.
    by_key: BTreeMap<Arc<str>, Vec<Entry>>,
    len: usize,
    /// The keys that may be below their limit again, in the order in which that happened. `is_freed` has the same keys
    /// as a set.
    freed: VecDeque<Arc<str>>,
    is_freed: BTreeSet<Arc<str>>,
    /// The keys whose recall is in flight, with its deadline.
    recalls: BTreeMap<Arc<str>, Instant>,
    /// The unanswered requests to spill, by fairness key, and when they are forgotten.
    asked: BTreeMap<String, Vec<Flow>>,
    asked_until: Option<Instant>,
    /// The requests to send, by shard.
    requests: BTreeMap<u64, SpillRequest>,
}

/// Identifies one of the flows of a fairness key.
#[derive(Debug, PartialEq, Eq)]
struct Flow {
    group_id: u64,
    /// The deployment version in the keys of the tasks' rows (`src/machine/versioning.rs`).
    key_version: Box<str>,
    priority: u32,
    /// Whether the tasks' workflows are inside the deployment's ramp.
    is_ramped: bool,
}

#[derive(Debug)]
struct Entry {
    flow: Flow,
    tasks: u32,
    is_recalled: bool,
}

impl SpilledFlows {
    /// Returns the estimated memory use in bytes.
    pub fn bytes(&self) -> usize {
        (self.by_key.len() + self.asked.len()) * KEY_BYTES + self.len * FLOW_BYTES
    }

    /// Returns the fairness key, the key version and the approximate number of tasks of each flow.
    pub fn tasks(&self) -> impl Iterator<Item = (&str, &str, u32)> {
        let flows = self
            .by_key
            .iter()
            .flat_map(|(key, entries)| entries.iter().map(move |entry| (key, entry)));
        flows.map(|(key, entry)| (&**key, &*entry.flow.key_version, entry.tasks))
    }

    /// Returns whether a key's tasks must wait for a recall.
    pub fn awaits_recall(&self, key: &str) -> bool {
        self.recalls.contains_key(key) || self.is_freed.contains(key)
    }

    /// Asks a shard to spill the flow of a task, unless it has been asked already.
    pub fn spill(&mut self, group_id: u64, task: &OfferedTask, now: Instant) {
        let key_version = task.key_version.as_str().into();
        let flow = Flow {
            group_id,
            key_version,
            priority: task.priority,
            is_ramped: task.is_ramped,
        };
        let key = &task.fairness_key;
        if self.recalls.contains_key(key.as_str()) || self.asked.get(key).is_some_and(|asked| asked.contains(&flow)) {
            return;
        }
        self.requests
            .entry(group_id)
            .or_default()
            .spill
            .push(flow.with_key(key));
        self.asked.entry(key.clone()).or_default().push(flow);
        self.asked_until.get_or_insert(now + SPILL_RETRY_PAUSE);
    }

    /// Applies a shard's report on one flow.
    pub fn on_report(&mut self, group_id: u64, report: SpilledFlow) {
        let Some(flow_key) = report.flow else { return };
        let FlowKey {
            fairness_key,
            key_version,
            priority,
            is_ramped,
        } = flow_key;
        let flow = Flow {
            group_id,
            key_version: key_version.into(),
            priority,
            is_ramped,
        };
        if let Some(asked) = self.asked.get_mut(&fairness_key) {
            asked.retain(|asked| *asked != flow);
        }
        let (key, mut entries) = self
            .by_key
            .remove_entry(fairness_key.as_str())
            .unwrap_or_else(|| (fairness_key.into(), Vec::new()));
        self.len -= entries.len();
        let known = entries
            .iter()
            .position(|entry| entry.flow == flow)
            .map(|index| entries.swap_remove(index));
        let is_new = known.is_none() && report.tasks.is_some();
        if let Some(tasks) = report.tasks {
            entries.reserve_exact(1);
            entries.push(Entry {
                flow,
                tasks,
                is_recalled: known.is_some_and(|known| known.is_recalled),
            });
        }
        self.put(Arc::clone(&key), entries);
        // The key may have fallen below its limit while the request to spill was on its way, so check it for a recall.
        if is_new {
            self.on_freed(&key);
        }
    }

    /// Forgets the flows of a shard, which reports them again after its recount.
    pub fn forget_shard(&mut self, group_id: u64) {
        self.len = 0;
        self.asked.clear();
        for (key, mut entries) in std::mem::take(&mut self.by_key) {
            entries.retain(|entry| entry.flow.group_id != group_id);
            self.put(key, entries);
        }
    }

    /// Records that a key may be below its limit again.
    pub fn on_freed(&mut self, key: &str) {
        if let Some((key, _)) = self.by_key.get_key_value(key)
            && self.is_freed.insert(Arc::clone(key))
        {
            self.freed.push_back(Arc::clone(key));
        }
    }

    /// Records that any key may be below its limit again.
    pub fn on_all_freed(&mut self) {
        self.freed.extend(
            self.by_key
                .keys()
                .filter(|key| self.is_freed.insert(Arc::clone(key)))
                .cloned(),
        );
    }

    /// Recalls the flows whose keys are below their limit again. `is_at_limit` is given a flow's key version and
    /// fairness key.
    pub fn recall(&mut self, is_at_limit: impl Fn(&str, &str) -> bool, now: Instant) {
        while self.recalls.len() < RECALLS_MAX
            && let Some(key) = self.freed.pop_front()
        {
            self.is_freed.remove(&key);
            let entries = self.by_key.get_mut(&key).into_iter().flatten();
            for entry in entries.filter(|entry| !entry.is_recalled && !is_at_limit(&entry.flow.key_version, &key)) {
                entry.is_recalled = true;
                self.requests
                    .entry(entry.flow.group_id)
                    .or_default()
                    .recall
                    .push(entry.flow.with_key(&key));
                self.recalls.insert(Arc::clone(&key), now + RECALL_TIMEOUT);
            }
        }
    }

    /// Returns the requests to send, without their queue.
    pub fn take_requests(&mut self) -> impl Iterator<Item = SpillRequest> + use<> {
        std::mem::take(&mut self.requests)
            .into_iter()
            .map(|(group_id, request)| SpillRequest { group_id, ..request })
    }

    /// Forgets the requests to spill if they are old, and returns whether it did.
    pub fn expire_spill_requests(&mut self, now: Instant) -> bool {
        self.asked_until
            .take_if(|until| *until <= now)
            .inspect(|_| self.asked.clear())
            .is_some()
    }

    /// Returns the shards that have not confirmed a recall in time.
    pub fn late_shards(&self, now: Instant) -> BTreeSet<u64> {
        let late = self.recalls.iter().filter(|(_, deadline)| **deadline <= now);
        let entries = late.filter_map(|(key, _)| self.by_key.get(key)).flatten();
        entries
            .filter(|entry| entry.is_recalled)
            .map(|entry| entry.flow.group_id)
            .collect()
    }

    fn put(&mut self, key: Arc<str>, entries: Vec<Entry>) {
        if !entries.iter().any(|entry| entry.is_recalled) {
            self.recalls.remove(&key);
        }
        self.len += entries.len();
        if !entries.is_empty() {
            self.by_key.insert(key, entries);
        }
    }
}

impl Flow {
    fn with_key(&self, fairness_key: &str) -> FlowKey {
        let fairness_key = fairness_key.to_owned();
        let key_version = self.key_version.to_string();
        FlowKey {
            fairness_key,
            key_version,
            priority: self.priority,
            is_ramped: self.is_ramped,
        }
    }
}
