//! The tasks that wait in this shard, by queue, and which of them are offered to brokers.
//!
//! ```text
//! level.rs   the tasks of one priority, by fairness key       read.rs   from rows to tasks
//! ```
//!
//! # Contract
//! Mirrors the task rows: of each priority and fairness key the oldest tasks are held, the others are only counted,
//! and read when room comes. A task is offered until its row goes or it is taken by a soft start;
//! [`Backlog::give_back`] undoes that. Nothing is offered while a more urgent task of its queue is not.

mod level;
mod read;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bristlecone_machine::row::TaskKey;
use bristlecone_machine::stamp::{UnixNanos, timestamp};
use bristlecone_proto::chain::ChainId;
use bristlecone_proto::node::{Offer, OfferedTask, QueueKey};
use bristlecone_proto::record;

use super::rows::task_kind;
use level::Level;
pub use read::Refill;

/// Tasks of one queue that a shard has on offer, unless there are dozens of priorities.
pub const OFFERED_IN_ALL_MAX: usize = 16 * level::OFFERED_MAX;

#[derive(Debug, Default)]
pub struct Backlog {
    queues: HashMap<QueueKey, Queue>,
    /// Queues that have changed since [`Backlog::pursue`].
    changed: Vec<QueueKey>,
    /// Tasks in workers' hands whose rows are still there, by run and event: their namespaces, and where they stand.
    taken: HashMap<(Arc<str>, i64), (String, TaskKey)>,
}

#[derive(Debug, Default)]
struct Queue {
    /// By priority: the most urgent first.
    levels: BTreeMap<u8, Level>,
    /// Whether it is among [`Backlog::changed`].
    is_changed: bool,
}

/// A task's place among those of its priority: its age, and what it is for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Place {
    scheduled: UnixNanos,
    run_id: Arc<str>,
    event: i64,
}

impl Backlog {
    /// A task row was written or removed.
    pub fn row(&mut self, namespace_id: &str, key: &TaskKey, task: Option<record::Task>) {
        let place = Place::of(key);
        self.taken.remove(&(Arc::clone(&place.run_id), place.event));
        let level = self.level_of(namespace_id, key);
        match task {
            Some(task) => level.put(place, task),
            None => level.remove(&place),
        }
    }

    /// A speculative workflow task came or went. It has no row to be read from: it is held however many wait.
    pub fn speculative(&mut self, namespace_id: &str, key: &TaskKey, task: Option<record::Task>) {
        match task {
            Some(task) => self.level_of(namespace_id, key).put_without_row(Place::of(key), task),
            None => self.row(namespace_id, key, None),
        }
    }

    /// A worker has the task, and its row stays for now.
    pub fn take(&mut self, namespace_id: &str, key: TaskKey) {
        let place = Place::of(&key);
        if self.level_of(namespace_id, &key).take(&place) {
            self.taken.insert((place.run_id, place.event), (namespace_id.to_string(), key));
        }
    }

    /// The worker does not have it after all.
    pub fn give_back(&mut self, run_id: &str, event: i64) {
        if let Some((namespace_id, key)) = self.taken.remove(&(run_id.into(), event)) {
            self.level_of(&namespace_id, &key).give_back(Place::of(&key));
        }
    }

    /// The chain did not start this task. If it is on offer still, and not another attempt of it or the same with other
    /// options, the rows say whether it waits.
    pub fn stale(&mut self, namespace_id: &str, key: &TaskKey, attempt: i32, stamp: i32) {
        self.level_of(namespace_id, key).doubt(Place::of(key), attempt, stamp);
    }

    /// Brokers may have forgotten what they were offered: offers everything again.
    pub fn reoffer(&mut self) {
        self.changed = self.queues.keys().cloned().collect();
        for queue in self.queues.values_mut() {
            queue.is_changed = true;
            queue.levels.values_mut().for_each(Level::withdraw);
        }
    }

    /// Takes what is to be offered now, and the rows that are to be read: each [`Refill`] has to come back to
    /// [`Backlog::refilled`]. Only while all rows that this was told of are applied.
    pub fn pursue(&mut self, group_id: u64) -> (Vec<Offer>, Vec<Refill>) {
        let (mut offers, mut refills) = (Vec::new(), Vec::new());
        for key in std::mem::take(&mut self.changed) {
            let Some(queue) = self.queues.get_mut(&key) else { continue };
            queue.is_changed = false;
            queue.levels.retain(|_, level| !level.is_empty());
            if queue.levels.is_empty() {
                self.queues.remove(&key);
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
        (offers, refills)
    }

    /// Takes in what was read; if that failed, it is asked for again.
    pub fn refilled(&mut self, refill: Refill) {
        self.level(refill.queue, refill.priority).end_reading(refill.flows);
    }

    fn level_of(&mut self, namespace_id: &str, key: &TaskKey) -> &mut Level {
        let kind = task_kind(key.kind).into();
        self.level(QueueKey { namespace_id: namespace_id.to_string(), name: key.queue.clone(), kind }, key.priority)
    }

    /// A level that is about to change.
    fn level(&mut self, key: QueueKey, priority: u8) -> &mut Level {
        if !self.queues.get(&key).is_some_and(|queue| queue.is_changed) {
            self.changed.push(key.clone());
        }
        let queue = self.queues.entry(key).or_default();
        queue.is_changed = true;
        queue.levels.entry(priority).or_default()
    }
}

impl Queue {
    /// What the broker has to hear: tasks that there is room for, or only that more have come.
    fn offer(&mut self, key: &QueueKey, group_id: u64) -> Option<Offer> {
        let mut tasks = Vec::new();
        for (priority, level) in &mut self.levels {
            level.offer(|place, task| tasks.push(offered(&key.namespace_id, *priority, place, task)));
            if !level.is_all_offered() {
                break;
            }
        }
        if tasks.is_empty() && !self.levels.values().any(Level::has_grown) {
            return None;
        }
        let backlog = self.levels.iter_mut().map(|(priority, level)| ((*priority).into(), level.report())).collect();
        Some(Offer { queue: Some(key.clone()), group_id, tasks, backlog })
    }
}

impl Place {
    fn of(key: &TaskKey) -> Self {
        Self { scheduled: key.scheduled, run_id: key.run_id.as_str().into(), event: key.scheduled_event_id }
    }
}

fn offered(namespace_id: &str, priority: u8, place: &Place, task: &record::Task) -> OfferedTask {
    let (namespace_id, workflow_id) = (namespace_id.to_string(), task.workflow_id.clone());
    OfferedTask {
        chain: Some(ChainId { namespace_id, workflow_id, namespace: String::new() }),
        run_id: place.run_id.to_string(),
        scheduled_event_id: place.event,
        attempt: task.attempt,
        stamp: task.stamp,
        priority: priority.into(),
        scheduled_time: Some(timestamp(place.scheduled)),
        query_id: 0,
        sticky: task.sticky,
        fairness_key: task.fairness_key.clone(),
        fairness_weight: task.fairness_weight,
    }
}
