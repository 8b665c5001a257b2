//! The tasks that wait in this shard, by queue, and which of them are offered to brokers.
//!
//! ```text
//! level.rs   the tasks of one priority, by fairness key       read.rs   from rows to tasks
//! evict.rs   staying within the memory budget
//! ```
//!
//! # Contract
//! Mirrors the task rows: of each priority and fairness key the oldest tasks are held, the others are only counted,
//! and read when room comes. A task is offered until its row goes or it is taken by a soft start;
//! [`Backlog::give_back`] undoes that. Nothing is offered while a more urgent task of its queue is not.
//!
//! Offering everything again is paced, so that a shard with very many queues does not flood the connections to the
//! brokers. Namespaces take turns, and new tasks never wait for it.

mod evict;
mod level;
mod read;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::context::{UnixNanos, timestamp};
use bristlecone_machine::entity::row::TaskKey;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::{Offer, OfferedTask, QueueKey};
use bristlecone_proto::record;
use tokio::time::Instant;

use super::rows::task_kind;
use crate::matching::OFFERED_IN_ALL_MAX;
use crate::memory::CacheShare;
use evict::Evicted;
use level::Level;
pub use read::Refill;

// Brokers size their queues for 16 full priority levels per shard.
const _: () = assert!(OFFERED_IN_ALL_MAX == 16 * level::OFFERED_MAX);
/// Queues, and their tasks, that are offered again at a time, and the pause before the next ones.
const REOFFER_QUEUES: usize = 256;
const REOFFER_TASKS: usize = 4_096;
const REOFFER_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub struct Backlog {
    queues: HashMap<QueueKey, Queue>,
    /// Queues that have changed since [`Backlog::take_work`].
    changed: Vec<QueueKey>,
    /// Tasks in workers' hands whose rows are still there, by run and event: their namespaces, and where they stand.
    taken: HashMap<(Arc<str>, i64), (String, TaskKey)>,
    /// Queues that the current round has yet to offer again; the last is next.
    round: Vec<QueueKey>,
    /// Whether another round has to follow the current one.
    another_round: bool,
    /// When the round goes on; `None` when there is none.
    round_at: Option<Instant>,
    share: CacheShare,
    evicted: Evicted,
    /// Whether a round has begun since [`Backlog::take_announcement`].
    announces: bool,
    /// Counts uses of queues.
    uses: u64,
    /// Refills that have not come back.
    reads: usize,
}

#[derive(Debug, Default)]
struct Queue {
    /// By priority: the most urgent first.
    levels: BTreeMap<u8, Box<Level>>,
    /// Whether it is among [`Backlog::changed`].
    is_changed: bool,
    /// It may have rows that no level knows of, because it was evicted.
    is_partial: bool,
    awaits_reload: bool,
    /// [`Backlog::uses`] at its last use.
    used: u64,
}

/// A task's place among those of its priority: its age, and what it is for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct TaskPosition {
    scheduled: UnixNanos,
    run_id: Arc<str>,
    event: i64,
}

impl Backlog {
    /// A task row was written or removed.
    pub fn on_row(&mut self, namespace_id: &str, key: &TaskKey, task: Option<record::Task>) {
        let position = TaskPosition::of(key);
        if let Some((namespace_id, taken)) = self.taken.remove(&(Arc::clone(&position.run_id), position.event))
            && taken != *key
        {
            // The task has moved, or was claimed by an outdated offer.
            self.level_of(&namespace_id, &taken).forget(&TaskPosition::of(&taken));
        }
        self.share.grow(task.as_ref().map_or(0, level::added_bytes));
        let level = self.level_of(namespace_id, key);
        match task {
            Some(task) => level.put(position, task),
            None => level.remove(&position),
        }
    }

    /// A speculative workflow task came or went. It has no row to be read from: it is held however many wait.
    pub fn on_speculative(&mut self, namespace_id: &str, key: &TaskKey, task: Option<record::Task>) {
        match task {
            Some(task) => self.level_of(namespace_id, key).put_without_row(TaskPosition::of(key), task),
            None => self.on_row(namespace_id, key, None),
        }
    }

    /// A worker has the task. If its row stays for now and may have been evicted, `row` has to give its content.
    pub fn take(&mut self, namespace_id: &str, key: TaskKey, row: impl FnOnce() -> Option<record::Task>) {
        let position = TaskPosition::of(&key);
        let row = self.evicted.has_namespace(namespace_id).then(row).flatten();
        if self.level_of(namespace_id, &key).take(&position, row) {
            self.taken.insert((position.run_id, position.event), (namespace_id.to_string(), key));
        }
    }

    /// The worker does not have it after all.
    pub fn give_back(&mut self, run_id: &str, event: i64) {
        if let Some((namespace_id, key)) = self.taken.remove(&(run_id.into(), event)) {
            self.level_of(&namespace_id, &key).give_back(TaskPosition::of(&key));
        }
    }

    /// The chain did not start this task. If it is on offer still, and not another attempt of it or the same with other
    /// options, the rows say whether it waits.
    pub fn on_stale_claim(&mut self, namespace_id: &str, key: &TaskKey, attempt: i32, stamp: i32) {
        self.level_of(namespace_id, key).recheck(TaskPosition::of(key), attempt, stamp);
    }

    /// Brokers may have forgotten what they were offered: offers everything again, over as many calls of
    /// [`Backlog::take_work`] as it takes.
    pub fn reoffer(&mut self) {
        self.another_round = true;
        self.round_at.get_or_insert_with(Instant::now);
    }

    /// Offers one queue again with the next [`Backlog::take_work`]. Returns roughly how many tasks that is.
    pub fn reoffer_queue(&mut self, key: &QueueKey) -> usize {
        let Some(queue) = self.queues.get_mut(key) else { return 0 };
        if !std::mem::replace(&mut queue.is_changed, true) {
            self.changed.push(key.clone());
        }
        queue.levels.values_mut().for_each(|level| level.withdraw());
        queue.levels.values().map(|level| level.held().min(level::OFFERED_MAX)).sum()
    }

    /// When [`Backlog::take_work`] has more to offer again, even if nothing changes.
    pub fn next_reoffer(&self) -> Option<Instant> {
        self.round_at
    }

    fn continue_round(&mut self) {
        if self.round_at.is_none_or(|at| at > Instant::now()) {
            return;
        }
        if self.round.is_empty() && std::mem::take(&mut self.another_round) {
            self.round = self.keys_round_robin();
            self.announces = true;
            // Other shards may have grown, or this one may have drained.
            self.share.invalidate();
        }
        let (mut queues, mut tasks) = (0, 0);
        while queues < REOFFER_QUEUES
            && tasks < REOFFER_TASKS
            && let Some(key) = self.round.pop()
        {
            queues += 1;
            tasks += self.reoffer_queue(&key);
        }
        self.round_at = (self.another_round || !self.round.is_empty()).then(|| Instant::now() + REOFFER_PAUSE);
    }

    /// All queues, ordered so that popping gives every namespace's first, then every namespace's second, and so on.
    fn keys_round_robin(&self) -> Vec<QueueKey> {
        let mut counts: HashMap<&str, usize> = HashMap::new();
        let mut keys = Vec::with_capacity(self.queues.len());
        for key in self.queues.keys() {
            let count = counts.entry(&key.namespace_id).or_default();
            *count += 1;
            keys.push((*count, key));
        }
        keys.sort_by_key(|(round, _)| *round);
        keys.into_iter().rev().map(|(_, key)| key.clone()).collect()
    }

    /// Takes what is to be offered now, and the rows that are to be read: each [`Refill`] has to come back to
    /// [`Backlog::refilled`]. Only while all rows that this was told of are applied.
    pub fn take_work(&mut self, group_id: u64) -> (Vec<Offer>, Vec<Refill>) {
        let (mut offers, mut refills) = (Vec::new(), Vec::new());
        self.continue_round();
        self.begin_reloads();
        for key in std::mem::take(&mut self.changed) {
            if self.reads + refills.len() == 0 {
                self.widen(&key);
            }
            let Some(queue) = self.queues.get_mut(&key) else { continue };
            queue.is_changed = false;
            queue.levels.retain(|_, level| !level.is_empty());
            if queue.levels.is_empty() {
                // A queue that was read back stays, or each of its next tasks would have it read again.
                if !queue.awaits_reload && (queue.is_partial || !self.evicted.may_contain(&key)) {
                    self.queues.remove(&key);
                }
                continue;
            }
            offers.extend(queue.offer(&key, group_id));
            for (priority, level) in &mut queue.levels {
                refills.extend(level.begin_reading().map(|flows| Refill {
                    queue: key.clone(),
                    priority: *priority,
                    flows,
                }));
            }
        }
        self.reads += refills.len();
        self.trim();
        (offers, refills)
    }

    /// Takes in what was read; if that failed, it is asked for again.
    pub fn refilled(&mut self, refill: Refill) {
        self.reads = self.reads.saturating_sub(1);
        let found = refill.flows.values().flat_map(|wanted| wanted.found.values());
        self.share.grow(found.map(level::added_bytes).sum());
        self.level(refill.queue, refill.priority).end_reading(refill.flows);
    }

    fn level_of(&mut self, namespace_id: &str, key: &TaskKey) -> &mut Level {
        let kind = task_kind(key.kind).into();
        self.level(QueueKey { namespace_id: namespace_id.to_string(), name: key.queue.clone(), kind }, key.priority)
    }

    /// A level that is about to change.
    fn level(&mut self, key: QueueKey, priority: u8) -> &mut Level {
        self.queue(key).levels.entry(priority).or_default()
    }

    /// A queue that is about to change.
    fn queue(&mut self, key: QueueKey) -> &mut Queue {
        if !self.queues.get(&key).is_some_and(|queue| queue.is_changed) {
            self.changed.push(key.clone());
        }
        let queue = self.queues.entry(key).or_insert_with_key(|key| {
            self.share.grow(evict::queue_bytes(key));
            Queue { is_partial: self.evicted.may_contain(key), ..Queue::default() }
        });
        self.uses += 1;
        (queue.is_changed, queue.used) = (true, self.uses);
        queue
    }
}

impl Queue {
    /// What the broker has to hear: tasks that there is room for, or only that more have come.
    fn offer(&mut self, key: &QueueKey, group_id: u64) -> Option<Offer> {
        let mut tasks = Vec::new();
        for (priority, level) in &mut self.levels {
            level.offer(|position, task| tasks.push(offered(&key.namespace_id, *priority, position, task)));
            if !level.is_all_offered() {
                break;
            }
        }
        if tasks.is_empty() && !self.levels.values().any(|level| level.has_grown()) {
            return None;
        }
        let backlog = self.levels.iter_mut().map(|(priority, level)| ((*priority).into(), level.report())).collect();
        Some(Offer { queue: Some(key.clone()), group_id, tasks, backlog })
    }
}

impl TaskPosition {
    /// Before all tasks.
    fn first() -> Self {
        Self { scheduled: UnixNanos::MIN, run_id: "".into(), event: 0 }
    }

    fn of(key: &TaskKey) -> Self {
        Self { scheduled: key.scheduled, run_id: key.run_id.as_str().into(), event: key.scheduled_event_id }
    }
}

fn offered(namespace_id: &str, priority: u8, position: &TaskPosition, task: &record::Task) -> OfferedTask {
    let (namespace_id, workflow_id) = (namespace_id.to_string(), task.workflow_id.clone());
    OfferedTask {
        entity: Some(EntityId { namespace_id, workflow_id, namespace: String::new() }),
        run_id: position.run_id.to_string(),
        scheduled_event_id: position.event,
        attempt: task.attempt,
        stamp: task.stamp,
        priority: priority.into(),
        scheduled_time: Some(timestamp(position.scheduled)),
        query_id: 0,
        sticky: task.sticky,
        fairness_key: task.fairness_key.clone(),
        fairness_weight: task.fairness_weight,
    }
}
