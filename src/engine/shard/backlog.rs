//! Tracks the shard's waiting tasks by queue, and which of them have been *offered*: announced to the queue's broker,
//! which matches tasks with polls. The actor reports each change of a task row here, and sends the resulting offers.
//!
//! # Contract
//! The backlog mirrors the task rows. For each priority and fairness key, it holds a limited number of the oldest tasks
//! in memory (the *window*). The remaining tasks are only counted, and are read from the store by *refills* as the
//! window drains.
//!
//! A task stays on offer until its row is deleted or a soft start takes it. If the soft start is undone,
//! [`Backlog::give_back`] makes the task available again. A task is offered only after all more urgent tasks of its
//! queue that have the same *key version* (the deployment version in the row's key) and are on the same side of the
//! ramp (both or neither go to the ramping version). A new leader keeps this order only among the tasks that it has
//! found so far (`backlog/recover.rs`).
//!
//! Each offer names the deployment version that the task goes to. When the routing changes, [`Backlog::reroute`] offers
//! the affected tasks again. No row is rewritten.
//!
//! A queue with a concurrency limit offers all of its priorities at the same time, and spills the tasks of fairness
//! keys that are at their limit. A queue with a rate limit per key also offers all priorities, and gives keys with many
//! tasks their own share of the window. Otherwise the tasks that cannot start would keep those of other keys from
//! reaching the broker.
//!
//! Each offer also reports the queue's backlog, by the version that its tasks go to. The broker subtracts the tasks
//! that it dispatches. If tasks disappear in another way, for example because their workflow closes, the shard sends an
//! offer that has only the new counts.
//!
//! A *round* offers every queue again, or sends a *digest* from which the broker can tell whether it is missing an
//! offer. It is rate limited, so that a shard with many queues does not flood its broker connections. A round serves
//! namespaces round-robin, and never delays new tasks.

mod evict;
mod level;
mod list;
mod read;
mod recover;
mod spill;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::memory::CacheShare;
use bristlecone_machine::entity::row::TaskKey;
use bristlecone_machine::versioning::Route;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::{LevelBacklog, Offer, OfferedTask, QueueKey, SpilledFlow, TaskKind, VersionBacklog};
use bristlecone_proto::record;
use bristlecone_proto::time::{UnixNanos, timestamp};
use bristlecone_runtime::compute;
use bristlecone_runtime::planted;
use evict::Evicted;
use level::Level;
use tokio::time::Instant;

use super::rows::task_kind;
use crate::matching::{LEVEL_DEFAULT, OFFERED_PER_QUEUE_MAX, TaskIdentity, rate_of};
use crate::metadata::MetaView;
use crate::metadata::concurrency::ConcurrencyLimits;
pub use list::{WaitingQueues, scan_queues};
pub use read::Refill;
use recover::Recovery;
pub use recover::TaskPage;

// Brokers size their queues for 16 full priority levels per shard.
const _: () = assert!(OFFERED_PER_QUEUE_MAX == 16 * level::OFFERED_MAX);
/// A round re-offers at most this many queues and tasks, then pauses before it continues.
const REOFFER_QUEUES: usize = 256;
const REOFFER_TASKS: usize = 4_096;
const REOFFER_PAUSE: Duration = Duration::from_millis(50);
/// Visiting more queues than this takes several milliseconds.
const SHORT_WALK_QUEUES: usize = 8_192;

/// The waiting tasks of one shard.
#[derive(Debug, Default)]
pub struct Backlog {
    queues: HashMap<QueueKey, Queue>,
    /// The metadata from which each level takes its *route*: the deployment versions that its tasks go to.
    meta: Arc<MetaView>,
    /// Queues that have changed since [`Backlog::take_work`].
    changed: Vec<QueueKey>,
    /// Tasks that a worker has taken but whose rows still exist. Maps (run id, event id) to (namespace id, row key).
    taken: HashMap<(Arc<str>, i64), (String, TaskKey)>,
    /// Queues that the current round has yet to visit, in reverse order.
    round: Vec<(QueueKey, Round)>,
    /// The round that must follow the current one, if another was requested meanwhile.
    another_round: Option<Round>,
    /// When the round continues; `None` if no round is in progress.
    round_at: Option<Instant>,
    share: CacheShare,
    evicted: Evicted,
    limits: ConcurrencyLimits,
    /// Whether a round has begun since [`Backlog::take_announcement`].
    announces: bool,
    /// A logical clock for LRU eviction, incremented whenever a queue is used.
    uses: u64,
    /// Number of refills in flight.
    reads: usize,
    /// `None` once the rows of earlier epochs have been read.
    recovery: Option<Recovery>,
    /// Whether the next announcement must name every namespace that has a queue, and not only those with evicted
    /// queues.
    announces_all: bool,
    /// See [`Backlog::take_spill_changes`].
    spill_changes: Vec<(QueueKey, Vec<SpilledFlow>)>,
    /// The sum of [`Queue::spilled_bytes`].
    spilled_bytes: usize,
}

/// The limits that may stop the tasks of some fairness keys of a queue, and not those of others.
#[derive(Debug, Clone, Copy, Default)]
struct KeyLimits {
    has_concurrency_limit: bool,
    has_rate_limit: bool,
}

/// What a round sends for each queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Round {
    Digests,
    Offers,
}

#[derive(Debug, Default)]
struct Queue {
    levels: BTreeMap<LevelKey, Box<Level>>,
    /// Whether the queue is listed in [`Backlog::changed`].
    is_changed: bool,
    /// The queue may have been evicted earlier, so it may have rows that no level tracks.
    is_partial: bool,
    awaits_reload: bool,
    /// Whether the next offer must carry a digest.
    needs_digest: bool,
    /// The number of tasks that the broker believes to wait here.
    reported: u64,
    /// Whether the broker believes that the queue is *crowded*: fairness keys at their concurrency limit may keep other
    /// keys from being offered.
    is_reported_crowded: bool,
    /// Whether the next offer must be sent even without tasks, because the queue has spilled tasks, and the broker
    /// learns of those only from the offer's counts.
    needs_report: bool,
    /// The size of its spilled flows in bytes, as of the last [`Backlog::take_work`].
    spilled_bytes: usize,
    /// The value of [`Backlog::uses`] when the queue was last used.
    used: u64,
    /// Its estimated size in bytes, unless it has changed since that was measured.
    weight: Option<usize>,
}

/// Identifies a level within its queue. The levels of a key version are adjacent, with the most urgent first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct LevelKey {
    version: String,
    priority: u8,
}

/// Orders the tasks of one priority: by schedule time, then by run and event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct TaskPosition {
    scheduled: UnixNanos,
    run_id: Arc<str>,
    event: i64,
}

impl Backlog {
    /// Records that a task row was written, or deleted if `task` is `None`.
    pub fn on_row(&mut self, namespace_id: &str, workflow_id: &str, key: &TaskKey, task: Option<record::Task>) {
        let position = TaskPosition::of(key);
        if let Some((namespace_id, taken)) = self.taken.remove(&(Arc::clone(&position.run_id), position.event))
            && taken != *key
        {
            // The task was taken under a different key than its row has now: it has moved, or was claimed through an
            // outdated offer. So drop the entry under the old key.
            self.level_of(&namespace_id, &taken).forget(&TaskPosition::of(&taken));
        }
        if let Some(recovery) = &mut self.recovery {
            recovery.on_row(namespace_id, key);
        }
        self.share.grow(task.as_ref().map_or(0, level::added_bytes));
        let level = self.level_of(namespace_id, key);
        match task {
            Some(task) => level.put(position, task),
            None => level.remove(&position, workflow_id),
        }
    }

    /// Adds or removes a speculative workflow task. It has no row, so it is held even if the window is full.
    pub fn on_speculative(&mut self, namespace_id: &str, workflow_id: &str, key: &TaskKey, task: Option<record::Task>) {
        match task {
            Some(task) => self
                .level_of(namespace_id, key)
                .put_without_row(TaskPosition::of(key), task),
            None => self.on_row(namespace_id, workflow_id, key, None),
        }
    }

    /// Marks a task as taken by a worker. The task may have been evicted or not found yet, so `row` must return the
    /// content of its row if that row remains in the store.
    pub fn take(&mut self, namespace_id: &str, key: TaskKey, row: impl FnOnce() -> Option<record::Task>) {
        let position = TaskPosition::of(&key);
        let row = (self.is_recovering() || self.evicted.has_namespace(namespace_id))
            .then(row)
            .flatten();
        if self.level_of(namespace_id, &key).take(&position, row) {
            self.taken
                .insert((position.run_id, position.event), (namespace_id.to_string(), key));
        }
    }

    /// Records that a claim has started a task, which the broker subtracts from the backlog by itself.
    pub fn on_dispatched(&mut self, key: &QueueKey) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.reported = queue.reported.saturating_sub(1);
        }
    }

    /// Makes a taken task available again after its start was undone.
    pub fn give_back(&mut self, run_id: &str, event: i64) {
        if let Some((namespace_id, key)) = self.taken.remove(&(run_id.into(), event)) {
            self.level_of(&namespace_id, &key).give_back(TaskPosition::of(&key));
        }
    }

    /// Handles a claim that did not start its task. If the same attempt and stamp are still on offer, the row is read
    /// again to find out whether the task is still waiting.
    pub fn on_stale_claim(&mut self, namespace_id: &str, key: &TaskKey, attempt: i32, stamp: i32) {
        self.level_of(namespace_id, key)
            .recheck(TaskPosition::of(key), attempt, stamp);
    }

    /// Handles a claim by a poll whose version may not start the task. If the task still waits, it is offered again.
    pub fn on_misrouted_claim(&mut self, namespace_id: &str, key: &TaskKey) {
        self.level_of(namespace_id, key).offer_again(TaskPosition::of(key));
    }

    /// Applies the deployments of `meta`, and returns whether they have changed. The queues whose tasks now go to other
    /// versions are offered again, at the rate of a round.
    pub fn reroute(&mut self, meta: &Arc<MetaView>) -> bool {
        if std::mem::replace(&mut self.meta, Arc::clone(meta)).shares_deployments(meta) {
            return false;
        }
        let mut rerouted = Vec::new();
        for (key, queue) in &mut self.queues {
            let mut is_rerouted = false;
            for (level_key, level) in &mut queue.levels {
                is_rerouted |= level.reroute(route(meta, key, level_key));
            }
            if is_rerouted {
                queue.weight = None;
                rerouted.push((key.clone(), Round::Offers));
            }
        }
        if self.round.len() + rerouted.len() > 2 * self.queues.len() {
            // Changes arrive faster than the round advances.
            self.reoffer();
        } else if !rerouted.is_empty() {
            self.round.append(&mut rerouted);
            self.round_at.get_or_insert_with(Instant::now);
        }
        true
    }

    /// Sets the queues that have a concurrency limit.
    pub fn set_limits(&mut self, limits: &ConcurrencyLimits) {
        self.limits = limits.clone();
    }

    /// Schedules a round that re-offers everything, because brokers may have lost their offers. The round is spread
    /// over as many calls of [`Backlog::take_work`] as it needs.
    pub fn reoffer(&mut self) {
        self.another_round = Some(Round::Offers);
        self.round_at.get_or_insert_with(Instant::now);
    }

    /// Schedules a round that lets the brokers find out whether they are missing any offers.
    pub fn send_digests(&mut self) {
        self.another_round.get_or_insert(Round::Digests);
        self.round_at.get_or_insert_with(Instant::now);
    }

    /// Returns whether a round would have nothing to send, and no memory to release.
    pub fn is_idle(&self) -> bool {
        // An empty backlog is still charged one byte of its share of memory.
        self.queues.is_empty() && self.evicted.is_empty() && self.share.bytes() <= 1
    }

    /// Re-offers one queue on the next [`Backlog::take_work`]. Returns the approximate number of tasks.
    pub fn reoffer_queue(&mut self, key: &QueueKey) -> usize {
        self.visit(key, Round::Offers)
    }

    /// Schedules a queue's offers or its digest. Returns the approximate number of tasks.
    fn visit(&mut self, key: &QueueKey, round: Round) -> usize {
        let is_recovering = self.is_recovering();
        let Some(queue) = self.queues.get_mut(key) else {
            return 0;
        };
        if !std::mem::replace(&mut queue.is_changed, true) {
            self.changed.push(key.clone());
        }
        queue.needs_report = queue.has_spilled_flows();
        // A digest would make the broker drop the tasks that are not in memory here, so a queue that may be incomplete
        // sends offers instead. Sticky tasks are offered again, so that the broker reports them if their worker has
        // gone.
        let has_sticky = || {
            queue
                .levels
                .values()
                .flat_map(|level| level.offered())
                .any(|(_, task, _)| task.sticky)
        };
        if round == Round::Offers || is_recovering || queue.is_partial || has_sticky() {
            queue.levels.values_mut().for_each(|level| level.requeue_offered());
        } else {
            queue.needs_digest = true;
        }
        queue
            .levels
            .values()
            .map(|level| level.held().min(level::OFFERED_MAX))
            .sum()
    }

    /// Returns when [`Backlog::take_work`] must be called to continue the current round.
    pub fn next_reoffer(&self) -> Option<Instant> {
        self.round_at
    }

    fn continue_round(&mut self) {
        if self.round_at.is_none_or(|at| at > Instant::now()) {
            return;
        }
        if self.round.is_empty()
            && let Some(round) = self.another_round.take()
        {
            self.round = self.walk(|backlog| backlog.keys_round_robin().into_iter().map(|key| (key, round)).collect());
            self.announces = true;
            // Recompute this shard's share of memory: other backlogs may have grown, or this backlog may have drained.
            self.share.invalidate();
        }
        let mut queues = 0;
        let mut tasks = 0;
        while queues < REOFFER_QUEUES
            && tasks < REOFFER_TASKS
            && let Some((key, round)) = self.round.pop()
        {
            queues += 1;
            tasks += self.visit(&key, round);
        }
        self.round_at =
            (self.another_round.is_some() || !self.round.is_empty()).then(|| Instant::now() + REOFFER_PAUSE);
    }

    /// Runs `work`, which visits every queue. If that takes long, Raft and this thread's other tasks move elsewhere.
    fn walk<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        if self.queues.len() > SHORT_WALK_QUEUES {
            compute(|| work(self))
        } else {
            work(self)
        }
    }

    /// Returns all queues, ordered so that popping yields the first queue of every namespace, then the second, etc.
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

    /// Returns the offers to send and the rows to read. Each [`Refill`] must be passed back to [`Backlog::refilled`].
    /// Call this only when every row reported to the backlog has been applied.
    pub fn take_work(&mut self, group_id: u64) -> (Vec<Offer>, Vec<Refill>) {
        let mut offers = Vec::new();
        let mut refills = Vec::new();
        self.continue_round();
        self.begin_reloads();
        for key in std::mem::take(&mut self.changed) {
            if self.reads + refills.len() == 0 {
                self.widen(&key);
            }
            let Some(queue) = self.queues.get_mut(&key) else {
                continue;
            };
            queue.is_changed = false;
            queue.levels.retain(|_, level| !level.is_empty());
            let has_concurrency_limit = self.limits.of_queue(&key).is_some();
            for level in queue.levels.values_mut() {
                if has_concurrency_limit {
                    level.spill_requested();
                } else {
                    level.recall_all();
                }
            }
            let limits = KeyLimits {
                has_concurrency_limit,
                has_rate_limit: has_key_rate_limit(&self.meta, &key),
            };
            offers.extend(queue.offer(&key, group_id, limits));
            let mut changes = Vec::new();
            queue.take_spill_changes(&mut changes);
            refills.extend(queue.begin_reading(&key));
            // `begin_reading` has handled the broker's requests to read spilled flows back. Collect the ones that
            // needed no read.
            queue.take_spill_changes(&mut changes);
            self.spilled_bytes -= queue.spilled_bytes;
            queue.spilled_bytes = queue.levels.values().map(|level| level.spilled_bytes()).sum();
            self.spilled_bytes += queue.spilled_bytes;
            // Keep a reloaded queue even when it is empty, or each new task would trigger another reload.
            if queue.levels.is_empty() && !queue.awaits_reload && (queue.is_partial || !self.evicted.may_contain(&key))
            {
                self.queues.remove(&key);
            }
            if !changes.is_empty() {
                self.spill_changes.push((key, changes));
            }
        }
        self.reads += refills.len();
        if self.share.is_due() {
            self.walk(Self::trim);
        }
        (offers, refills)
    }

    /// Returns the offers of the queues that have new tasks, whose rows need not be applied yet. Queues with a
    /// concurrency limit are left out, because their offers must follow the shard's reports of running attempts
    /// (`permits.rs`).
    pub fn take_early_offers(&mut self, group_id: u64, meta: &MetaView) -> Vec<Offer> {
        let mut offers = Vec::new();
        if !self.meta.shares_deployments(meta) {
            return offers;
        }
        for key in self
            .changed
            .iter()
            .filter(|key| meta.concurrency_limits().of_queue(key).is_none())
        {
            let Some(queue) = self.queues.get_mut(key) else {
                continue;
            };
            queue.levels.retain(|_, level| !level.is_empty());
            if queue.levels.values().any(|level| level.has_grown()) {
                offers.extend(queue.offer(key, group_id, KeyLimits::default()));
            }
        }
        offers
    }

    /// Adds the rows that a refill read. If the read failed, the rows are requested again.
    pub fn refilled(&mut self, refill: Refill) {
        self.reads = self.reads.saturating_sub(1);
        let found = refill.flows.values().flat_map(|wanted| wanted.found.values());
        let recalled = refill
            .recalls
            .iter()
            .flat_map(|recall| &recall.found)
            .flat_map(BTreeMap::values);
        self.share.grow(found.chain(recalled).map(level::added_bytes).sum());
        let route = route(&self.meta, &refill.queue, &refill.level);
        let level = self.level(refill.queue, refill.level);
        level.end_reading(refill.flows, refill.recalls);
        if level.reroute(route) {
            level.requeue_offered();
        }
    }

    fn level_of(&mut self, namespace_id: &str, key: &TaskKey) -> &mut Level {
        let (queue, level) = locate(namespace_id, key);
        self.level(queue, level)
    }

    /// Returns a level for modification, and marks its queue as changed.
    fn level(&mut self, key: QueueKey, level: LevelKey) -> &mut Level {
        let is_new = !self
            .queues
            .get(&key)
            .is_some_and(|queue| queue.levels.contains_key(&level));
        let route = if is_new {
            route(&self.meta, &key, &level)
        } else {
            Route::default()
        };
        self.queue(key)
            .levels
            .entry(level)
            .or_insert_with(|| Box::new(Level::new(route)))
    }

    /// Returns a queue for modification, and marks it as changed.
    fn queue(&mut self, key: QueueKey) -> &mut Queue {
        if !self.queues.get(&key).is_some_and(|queue| queue.is_changed) {
            self.changed.push(key.clone());
        }
        let queue = self.queues.entry(key).or_insert_with_key(|key| {
            self.share.grow(evict::queue_bytes(key));
            Queue {
                is_partial: self.evicted.may_contain(key),
                ..Queue::default()
            }
        });
        self.uses += 1;
        queue.is_changed = true;
        queue.used = self.uses;
        queue.weight = None;
        queue
    }
}

impl Queue {
    /// Builds an offer with the tasks that fit the offer window. If none fit but the backlog has changed or a digest
    /// is due, the offer carries no tasks.
    fn offer(&mut self, key: &QueueKey, group_id: u64, limits: KeyLimits) -> Option<Offer> {
        let is_limited = limits.has_concurrency_limit || limits.has_rate_limit;
        let mut tasks = Vec::new();
        for is_ramped in [false, true] {
            // The key version that has a more urgent task which is not on offer yet. Its less urgent levels must wait.
            let mut blocked = None;
            for (level_key, level) in &mut self.levels {
                if blocked == Some(&level_key.version) {
                    continue;
                }
                loop {
                    level.offer(is_ramped, |position, task, target| {
                        let task = offered(&key.namespace_id, level_key, position, task, target);
                        tasks.push(OfferedTask { is_ramped, ..task });
                    });
                    if !(limits.has_rate_limit && level.separate_crowding_key(is_ramped)) {
                        break;
                    }
                    self.weight = None;
                }
                blocked = (!is_limited && !level.is_all_offered(is_ramped)).then_some(&level_key.version);
            }
        }
        let digest = if std::mem::take(&mut self.needs_digest) {
            self.digest()
        } else {
            Vec::new()
        };
        let has_grown = self.levels.values().any(|level| level.has_grown());
        let is_crowded = limits.has_concurrency_limit && self.levels.values().any(|level| level.is_crowded());
        let was_crowded = std::mem::replace(&mut self.is_reported_crowded, is_crowded);
        let needs_report = std::mem::take(&mut self.needs_report) || is_crowded != was_crowded;
        if tasks.is_empty() && digest.is_empty() && !needs_report && !has_grown && !self.has_shrunk() {
            return None;
        }
        let mut offer = Offer {
            queue: Some(key.clone()),
            group_id,
            tasks,
            digest,
            is_crowded,
            ..Offer::default()
        };
        self.report(&mut offer);
        Some(offer)
    }

    /// Starts the reads that its levels need.
    fn begin_reading(&mut self, key: &QueueKey) -> impl Iterator<Item = Refill> {
        self.levels.iter_mut().filter_map(|(level_key, level)| {
            let (flows, recalls) = level.begin_reading()?;
            let ramp_percentage = level.ramp_percentage();
            Some(Refill {
                queue: key.clone(),
                level: level_key.clone(),
                ramp_percentage,
                flows,
                recalls,
            })
        })
    }

    /// Returns whether fewer tasks wait than the broker believes. Always false for a queue that may have been evicted,
    /// because evicted tasks still wait but are not counted.
    fn has_shrunk(&self) -> bool {
        let backlogs = self.levels.values().flat_map(|level| level.backlogs());
        self.reported > 0 && !self.is_partial && backlogs.map(|(_, backlog)| backlog.count).sum::<u64>() < self.reported
    }

    /// Adds the backlog of each target version and priority to an offer.
    fn report(&mut self, offer: &mut Offer) {
        let mut sums: BTreeMap<(&str, u32), LevelBacklog> = BTreeMap::new();
        for (level_key, level) in &self.levels {
            for (version, backlog) in level.backlogs() {
                let sum = sums.entry((version, level_key.priority.into())).or_default();
                sum.count += backlog.count;
                sum.added = sum.added.saturating_add(backlog.added);
                sum.oldest = [sum.oldest, backlog.oldest]
                    .into_iter()
                    .filter(|at| *at != 0)
                    .min()
                    .unwrap_or(0);
            }
        }
        if sums.is_empty() {
            // A broker would mistake an offer without any backlog entry for the offer of a query, so add an empty
            // entry.
            sums.insert(("", LEVEL_DEFAULT), LevelBacklog::default());
        }
        self.reported = sums.values().map(|backlog| backlog.count).sum();
        offer.is_backlog_by_target = true;
        offer.has_spilled_flows = self.has_spilled_flows();
        for ((version, priority), backlog) in sums {
            if version.is_empty() {
                offer.backlog.insert(priority, backlog);
            } else {
                let key_version = version.to_owned();
                offer.version_backlogs.push(VersionBacklog {
                    key_version,
                    priority,
                    backlog: Some(backlog),
                });
            }
        }
        self.levels.values_mut().for_each(|level| level.reported());
    }

    /// Returns the fingerprints of the tasks on offer.
    fn digest(&self) -> Vec<u64> {
        let mut digest = Vec::new();
        for (level_key, level) in &self.levels {
            digest.extend(level.offered().map(|(position, task, target_version)| {
                let identity = TaskIdentity {
                    run_id: &position.run_id,
                    event: position.event,
                    scheduled: position.scheduled,
                    priority: level_key.priority.into(),
                    attempt: task.attempt,
                    stamp: task.stamp,
                };
                identity.fingerprint(target_version)
            }));
        }
        digest
    }
}

impl TaskPosition {
    /// Returns a position before all tasks.
    fn first() -> Self {
        Self {
            scheduled: UnixNanos::MIN,
            run_id: "".into(),
            event: 0,
        }
    }

    fn of(key: &TaskKey) -> Self {
        Self {
            scheduled: key.scheduled,
            run_id: key.run_id.as_str().into(),
            event: key.scheduled_event_id,
        }
    }
}

/// Returns the queue and the level that a task belongs to.
fn locate(namespace_id: &str, key: &TaskKey) -> (QueueKey, LevelKey) {
    let kind = task_kind(key.kind).into();
    let queue = QueueKey {
        namespace_id: namespace_id.to_string(),
        name: key.queue.clone(),
        kind,
    };
    (
        queue,
        LevelKey {
            version: key.version.clone(),
            priority: key.priority,
        },
    )
}

fn has_key_rate_limit(meta: &MetaView, queue: &QueueKey) -> bool {
    queue.kind() == TaskKind::Activity
        && !meta.queue_configs().is_empty()
        && meta
            .queue_config(queue)
            .is_some_and(|config| rate_of(config.fairness_keys_rate_limit_default.as_ref()).is_some())
}

fn route(meta: &MetaView, queue: &QueueKey, level: &LevelKey) -> Route {
    let key_version = if planted!(PinIgnored) {
        ""
    } else {
        level.version.as_str()
    };
    Route::of_tasks(meta, &queue.namespace_id, queue.kind(), &queue.name, key_version)
}

fn offered(
    namespace_id: &str,
    level: &LevelKey,
    position: &TaskPosition,
    task: &record::Task,
    target_version: &str,
) -> OfferedTask {
    let namespace_id = namespace_id.to_string();
    let workflow_id = task.workflow_id.clone();
    OfferedTask {
        entity: Some(EntityId {
            namespace_id,
            encoded_id: workflow_id,
            namespace: String::new(),
        }),
        run_id: position.run_id.to_string(),
        scheduled_event_id: position.event,
        attempt: task.attempt,
        stamp: task.stamp,
        priority: level.priority.into(),
        target_version: target_version.to_owned(),
        key_version: level.version.clone(),
        scheduled_time: Some(timestamp(position.scheduled)),
        query_id: 0,
        sticky: task.sticky,
        fairness_key: task.fairness_key.clone(),
        fairness_weight: task.fairness_weight,
        ..OfferedTask::default()
    }
}
