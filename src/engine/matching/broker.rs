//! Matches waiting polls with offered tasks, for the task queues that this node brokers.
//!
//! [`super::Queues`] calls [`Brokers`] for each poll, offer and claim outcome. A queue has one *pool* of polls and
//! tasks for each deployment version. A *digest* lists the tasks that a shard has on offer (`broker/digest.rs`).
//!
//! # Contract
//! The brokers are in-memory state and perform no I/O. For each match, the caller sends a claim to the shard that owns
//! the task, and then reports the outcome back.
//!
//! Within a queue and deployment version, the most urgent task goes to the poll that has waited longest. A match
//! removes both the task and the poll from the queue. Once the outcome is known, [`Brokers::settle`] puts back
//! whichever of them was not consumed.
//!
//! Each queue has its own lock, so the methods that take `&self` serve different queues in parallel. Only operations
//! that affect several queues, such as creating or evicting a queue, take `&mut self`. To avoid deadlocks, lock a queue
//! before its limiter, and take no further lock while you hold any of the other locks.

mod capacity;
mod describe;
mod digest;
mod hints;
mod limits;
mod list;
mod memory;
mod poll_queue;
mod pool;
mod queue;
mod spill;
mod splits;
mod start_queue;
#[cfg(test)]
mod tests;
mod withdraw;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::memory::CacheShare;
use bristlecone_base::rate_limit::RateLimiter;
use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{
    LevelBacklog, Offer, OfferedTask, PollRegister, QueueKey, SpillRequest, TaskKind, Ticket,
};
use bristlecone_proto::temporal::api::taskqueue::v1::{RateLimitConfig, TaskQueueConfig};
use bristlecone_proto::time::nanos;
use bristlecone_runtime::{StageTimer, UnixNanos};
use capacity::Capacity;
use indexmap::IndexMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::OFFERED_PER_QUEUE_MAX;
use super::metrics::count_unpolled_tasks;
use super::scaling::Meter;
use crate::metadata::QueueConfigs;
pub use describe::LEVEL_DEFAULT;
pub use digest::TaskIdentity;
use hints::Withdrawal;
use limits::Limiters;
use poll_queue::Waiting;
use pool::Pool;

/// The serial stage for the time during which a poll, an offer or the outcome of a claim locks its queue.
const STAGE: &str = "broker";

/// Maximum tasks that a pool holds for each shard with a backlog. This equals the shard's offer limit, so that no offer
/// is dropped until the pool reaches [`POOL_TASKS_MAX`]. A shard offers more only as earlier tasks are dispatched, so a
/// dropped offer would delay later tasks until the next digest.
const TASKS_PER_SHARD: usize = OFFERED_PER_QUEUE_MAX;
/// Lower and upper bound on the tasks that a pool may hold. A shard usually offers 512 tasks for each priority, so the
/// upper bound has room for two priorities of 256 shards. Beyond it, the least urgent task of the fairness key with
/// the most tasks is dropped.
const POOL_TASKS_MIN: usize = 2 * TASKS_PER_SHARD;
const POOL_TASKS_MAX: usize = 32 * TASKS_PER_SHARD;
/// Most per-key rate limiters in one queue. Beyond this, all of them are reset.
const KEY_RATES_MAX: usize = 10_000;
/// Most pollers that a queue remembers for `DescribeTaskQueue`.
const POLLERS_MAX: usize = 200;
/// A sticky queue that has not been polled for this long is considered to have lost its worker.
pub const STICKY_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the nodes may take to register their polls with a queue's new broker.
const REGISTRATION_TIME: Duration = Duration::from_secs(2);
/// How long inactive pollers are still listed and idle queues are kept.
const IDLE_RETENTION: Duration = Duration::from_secs(300);
/// Most queues that a single call of [`Brokers::expire_some`] visits.
const EXPIRE_BATCH: usize = 1_024;
/// How long a shard's offers and backlog report are kept if it does not confirm them.
const REPORT_RETENTION: Duration = super::REFRESH_INTERVAL.saturating_mul(3);
/// How many claims of one task may end without a decision. After that, the broker drops the task until its shard offers
/// it again.
const CLAIMS_MAX: u32 = 8;
/// Timers that are at most this far apart are merged.
const TIMER_TOLERANCE: Duration = Duration::from_millis(1);
/// A queue that was polled within this time is likely to be polled again soon.
const RECENT_POLL_WINDOW: Duration = Duration::from_secs(20);
/// A queue that has not been polled for this long counts its new tasks in `no_poller_tasks`, as in Temporal.
const NO_POLLER_TIME: Duration = Duration::from_secs(120);

/// The brokers of all task queues that are assigned to this node.
#[derive(Debug, Default)]
pub struct Brokers {
    /// An `IndexMap`, so that [`Brokers::expire_some`] can continue at the position where it stopped.
    queues: IndexMap<QueueKey, Mutex<Queue>>,
    work: Mutex<Work>,
    /// The task queue configurations that operators have set.
    configs: QueueConfigs,
    limiters: Limiters,
    /// When the assignment of queues to nodes last changed.
    since: Option<Instant>,
    capacity: Capacity,
    /// The brokers' part of the memory budget.
    share: Mutex<CacheShare>,
    /// Number of matches that [`Brokers::settle`] has not seen yet, by the node of their poll.
    unsettled: Mutex<HashMap<u64, usize>>,
    /// Whether this node is stopping, and so makes no more matches.
    closed: bool,
}

/// The work that the caller must do for the brokers, apart from sending claims.
#[derive(Debug, Default)]
pub struct Work {
    /// Queues to pass to [`Brokers::wake`] after a delay, when a rate-limited task may be dispatched or a withdrawal is
    /// due.
    pub timers: Vec<(QueueKey, Duration)>,
    /// Polls to end with an empty response, as (node id, poll id).
    pub withdrawn: Vec<(u64, u64)>,
    /// Tasks to pass to [`Brokers::retry`] after a pause.
    pub undecided: Vec<Undecided>,
    pub followups: Vec<Followup>,
}

/// A notice that the caller must send after a registration or an offer.
#[derive(Debug, PartialEq)]
pub enum Followup {
    /// The broker has no capacity for the queue: fail the poll.
    Reject { queue: QueueKey, node: u64, poll_id: u64 },
    /// Offers for the queue may have been dropped: ask all shards for them.
    RequestOffers(QueueKey),
    /// A shard's digest lists tasks that the broker does not have: ask that shard for them.
    RequestMissing { queue: QueueKey, node: u64, group_id: u64 },
    /// Ask a shard to spill or recall flows.
    Spill(SpillRequest),
}

#[derive(Debug)]
struct Queue {
    /// The waiting polls and tasks, by deployment version.
    pools: BTreeMap<String, Box<Pool>>,
    /// Polls with a claim in flight, as (node id, poll id). If one of them is registered again, the registration is
    /// ignored.
    claimed_polls: HashSet<(u64, u64)>,
    /// Tasks with a claim in flight. If such a task is offered again, the new offer is kept here until the claim is
    /// settled. A task that waits for the retry of an undecided claim is also kept here; see [`is_paused`].
    claimed_tasks: HashMap<TaskOrder, Option<Offered>>,
    /// For each worker identity and version: when one of its polls last began, got a task or timed out, and its latest
    /// poll.
    pollers: HashMap<(String, String), (UnixNanos, Poll)>,
    /// Each shard's last reported backlog, minus the tasks that were dispatched since, by the shard's group id.
    backlogs: HashMap<u64, Backlog>,
    /// The configuration that operators have set.
    config: Option<Arc<TaskQueueConfig>>,
    /// The rate limit in the latest poll, in tasks per second.
    requested_rate: Option<f64>,
    /// Limits the dispatch rate to the configured limit, or else to the one that a worker requested.
    rate: Option<RateLimiter>,
    /// Limits the dispatch rate of each fairness key.
    key_rates: HashMap<String, RateLimiter>,
    /// Add and dispatch rates.
    throughput: BTreeMap<LevelKey, Box<Throughput>>,
    /// When a rate limit last delayed a task.
    limited: Option<Instant>,
    /// When [`Brokers::wake`] will be called next.
    timer: Option<Instant>,
    withdrawal: Option<Withdrawal>,
    /// The monotonic and wall-clock time of the last poll, for converting one to the other.
    clock: (Instant, UnixNanos),
    /// When the queue last had a poll or an offer.
    used: Instant,
    last_poll: Instant,
    /// Whether any worker has polled the queue since this node began to broker it, even one that is no longer listed.
    polled: bool,
    /// Whether the queue belongs to a single worker.
    is_private: bool,
    /// Whether the sticky queue's worker has shut down and stopped polling.
    abandoned: bool,
    /// Whether the worker has announced its shutdown. It may still poll for a while.
    leaving: bool,
    /// Whether shards may have offered tasks that this broker has dropped.
    is_missing_offers: bool,
    /// The queue's estimated size in bytes, or `None` if it may have grown since it was measured.
    weight: Option<usize>,
}

/// The key of statistics: the version that the tasks go to or [`describe::UNPINNED`], and their priority.
type LevelKey = (String, u32);

#[derive(Debug)]
struct Throughput {
    added: Meter,
    dispatched: Meter,
}

#[derive(Debug)]
struct Backlog {
    levels: BTreeMap<LevelKey, LevelBacklog>,
    reported_at: Instant,
    /// Whether `levels` is divided by the version that the tasks go to. Otherwise it is divided by the version in the
    /// keys of the tasks' rows, which is empty for tasks that are not pinned.
    is_by_target: bool,
    /// The shard's slots at the time of the report. Empty if the report did not name them.
    slots: Range<u32>,
    /// Whether the shard has more fairness keys waiting than it keeps in memory.
    is_crowded: bool,
    /// Whether the shard has dropped waiting tasks from its memory because their fairness keys are at their limits.
    has_spilled_flows: bool,
}

#[derive(Debug, Clone)]
struct Offered {
    node: u64,
    group_id: u64,
    task: OfferedTask,
    /// Number of claims so far that ended without a decision.
    claims: u32,
}

/// A task whose claim ended without a decision, because its shard's node did not respond or is no longer the leader.
#[derive(Debug)]
pub struct Undecided {
    queue: QueueKey,
    order: TaskOrder,
}

/// The sort key of a task: priority, then age, then the fields that make it unique.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct TaskOrder {
    priority: u32,
    scheduled: UnixNanos,
    run_id: String,
    event: i64,
    query: u64,
    attempt: i32,
    stamp: i32,
}

/// A task paired with a poll. The caller must claim it at the task's shard.
#[derive(Debug)]
pub struct Match {
    pub queue: QueueKey,
    pub poll: Poll,
    pub task: OfferedTask,
    /// The node that offered the task.
    pub node: u64,
    pub group_id: u64,
    /// The backlog size to report to the worker; see `hints.rs`.
    pub backlog_count: i64,
    /// The suggested change in the worker's number of pollers; 0 for no suggestion.
    pub poller_delta: i32,
    /// The permit that the task takes, if the queue has a concurrency limit.
    pub ticket: Option<Ticket>,
    /// Number of earlier claims that ended without a decision.
    claims: u32,
    /// When the poll arrived and when it expires, for putting it back if the claim fails.
    since: Instant,
    until: Instant,
}

impl Brokers {
    /// Registers a poll and returns the new matches. Idempotent. A poll with no time left only updates its worker's
    /// last access time. Unless [`Brokers::has_room_for_poll`], call [`Brokers::make_room_for_poll`] first.
    pub fn add_poll(&self, register: PollRegister, now: Instant, wall: UnixNanos) -> Vec<Match> {
        let (Some(key), Some(poll)) = (register.queue, register.poll) else {
            return Vec::new();
        };
        let until = now + Duration::from_millis(register.left_ms);
        let Some(mut queue) = self.lock(&key) else {
            self.work.lock().followups.push(Followup::Reject {
                queue: key,
                node: poll.node_id,
                poll_id: poll.poll_id,
            });
            return Vec::new();
        };
        let _timer = StageTimer::start(STAGE);
        if register.left_ms == 0 {
            queue.note_poll_end(poll, now);
            return Vec::new();
        }

        let id = (poll.node_id, poll.poll_id);
        let is_new = !queue.claimed_polls.contains(&id) && !queue.pool(pool::of_poll(&poll), now).polls.contains(id);
        queue.note_poll(&poll, is_new, now, wall);
        if is_new {
            // The latest poll sets the requested rate limit, and clears it if it has none.
            queue.requested_rate = poll.tasks_per_second_max;
            queue.set_rate(now);
            queue.pool(pool::of_poll(&poll), now).polls.push_back(Waiting {
                poll,
                since: now,
                until,
            });
        }
        if std::mem::take(&mut queue.is_missing_offers) {
            self.work.lock().followups.push(Followup::RequestOffers(key.clone()));
        }
        self.matches_in(&key, &mut queue, now)
    }

    /// Takes the work that has accumulated, for any queue. Call this after every method that returns matches.
    pub fn take_work(&self) -> Work {
        std::mem::take(&mut *self.work.lock())
    }

    /// Applies the operators' queue configurations, and returns the matches that the new limits allow.
    pub fn configure(&mut self, configs: &QueueConfigs, now: Instant) -> Vec<Match> {
        if Arc::ptr_eq(&self.configs, configs) {
            return Vec::new();
        }
        self.configs = Arc::clone(configs);
        let mut changed = Vec::new();
        for (key, queue) in &mut self.queues {
            let queue = queue.get_mut();
            let config = config_of(configs, key);
            if queue.config != config {
                queue.configure(config, now);
                changed.push(key.clone());
            }
        }
        changed.iter().flat_map(|key| self.matches(key, now)).collect()
    }

    /// Records a membership change. Queues may have moved to this node, and their polls may not have been registered
    /// here yet.
    pub fn note_reassignment(&mut self, now: Instant) {
        self.since = Some(now);
    }

    /// Makes a task with an undecided claim available again, unless a new offer has done so already.
    pub fn retry(&self, undecided: Undecided, now: Instant) -> Vec<Match> {
        let Undecided { queue: key, order } = undecided;
        let Some(mut queue) = self.lock(&key) else {
            return Vec::new();
        };
        if queue
            .claimed_tasks
            .get(&order)
            .is_some_and(|kept| is_paused(kept.as_ref()))
            && let Some(offered) = queue.claimed_tasks.remove(&order).flatten()
        {
            queue.keep(order, offered, now);
        }
        self.matches_in(&key, &mut queue, now)
    }

    /// Handles a queue's timer: a rate limit may now allow more matches, or a withdrawal may be due.
    pub fn wake(&self, key: &QueueKey, now: Instant) -> Vec<Match> {
        let Some(mut queue) = self.lock(key) else {
            return Vec::new();
        };
        queue.timer = queue.timer.filter(|at| *at > now);
        self.matches_in(key, &mut queue, now)
    }

    fn matches(&self, key: &QueueKey, now: Instant) -> Vec<Match> {
        self.lock(key)
            .map_or_default(|mut queue| self.matches_in(key, &mut queue, now))
    }

    fn matches_in(&self, key: &QueueKey, queue: &mut Queue, now: Instant) -> Vec<Match> {
        let mut limiter = self.limiters.lock(key);
        if self.closed || (limiter.is_none() && self.limiters.is_limited(key)) {
            return Vec::new();
        }
        let (matches, pause) = match key.kind() {
            TaskKind::StartQueue => (queue.dequeue_runs(key, limiter.as_deref_mut(), now), None),
            _ => queue.matches(key, limiter.as_deref_mut(), now),
        };
        if let Some(limiter) = &mut limiter {
            queue.spill_keys_at_limit(limiter, now);
            self.send_spill_requests(key, limiter);
        }
        for matched in &matches {
            *self.unsettled.lock().entry(matched.poll.node_id).or_default() += 1;
        }
        let mut withdrawn = Vec::new();
        let withdrawal_pause = queue.withdraw_polls(&mut withdrawn, now);
        if pause.or(withdrawal_pause).is_some() || !withdrawn.is_empty() {
            let mut work = self.work.lock();
            work.withdrawn.append(&mut withdrawn);
            work.timers.extend(
                pause
                    .into_iter()
                    .chain(withdrawal_pause)
                    .map(|pause| (key.clone(), pause)),
            );
        }
        matches
    }

    /// Removes polls that have ended on `node`.
    pub fn cancel(&self, key: &QueueKey, node: u64, poll_ids: &[u64]) {
        if let Some(mut queue) = self.lock(key) {
            let queue = &mut *queue;
            queue
                .pools
                .values_mut()
                .for_each(|pool| pool.polls.remove(node, poll_ids));
            // A poll with a claim in flight must not be requeued if the claim fails.
            queue
                .claimed_polls
                .retain(|(at, id)| *at != node || !poll_ids.contains(id));
            // A departing worker is gone once its last poll is canceled.
            queue.abandoned |= queue.leaving && !queue.has_polls() && queue.claimed_polls.is_empty();
        }
    }

    /// Removes a worker from the pollers of one queue only. Another worker in the same process has the same identity,
    /// and may still poll the activity queue of the same name.
    pub fn forget_poller(&mut self, key: &QueueKey, identity: &str) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.get_mut().pollers.retain(|(known, _), _| known != identity);
        }
    }

    /// Adds a shard's offer. Returns the new matches, and any offered sticky tasks whose worker is gone. Unless
    /// [`Brokers::has_room_for_offer`], call [`Brokers::make_room_for_offer`] first.
    pub fn add_offer(&self, node: u64, mut offer: Offer, now: Instant) -> (Vec<Match>, Vec<OfferedTask>) {
        let Some(key) = offer.queue.take() else {
            return (Vec::new(), Vec::new());
        };
        let Some(mut queue) = self.lock(&key) else {
            return (Vec::new(), Vec::new());
        };
        let _timer = StageTimer::start(STAGE);
        let queue = &mut *queue;
        if !queue.follow_splits(&offer) {
            return (Vec::new(), Vec::new());
        }
        let has_all_polls = !self.is_reassigning(now);
        queue.used = now;
        queue.is_private |= offer.tasks.iter().any(|task| task.sticky);
        let added = queue.note_backlog(&offer, now);
        if !queue.is_private && (!queue.polled || now.duration_since(queue.last_poll) > NO_POLLER_TIME) {
            count_unpolled_tasks(&key, added);
        }
        let is_abandoned = !queue.has_polls()
            && queue.claimed_polls.is_empty()
            && (queue.abandoned || now.duration_since(queue.last_poll) > STICKY_IDLE_TIMEOUT);
        let mut orphans = Vec::new();
        for task in offer.tasks {
            if task.sticky && (is_abandoned || (task.is_poll_overdue && has_all_polls && !queue.polled)) {
                orphans.push(task);
                continue;
            }
            let order = TaskOrder::of(&task);
            let offered = Offered {
                node,
                group_id: offer.group_id,
                task,
                claims: 0,
            };
            match queue.claimed_tasks.get_mut(&order) {
                // The offer shows that the task has a leader again, as after a split or a leadership transfer, so the
                // task need not wait for its retry.
                Some(kept) if is_paused(kept.as_ref()) => {
                    queue.claimed_tasks.remove(&order);
                    queue.keep(order, offered, now);
                }
                Some(reoffered) => *reoffered = Some(offered),
                None => queue.keep(order, offered, now),
            }
        }
        let group_id = offer.group_id;
        if !offer.digest.is_empty() && !queue.apply_digest(node, group_id, &offer.digest, now) {
            self.work.lock().followups.push(Followup::RequestMissing {
                queue: key.clone(),
                node,
                group_id,
            });
        }
        (self.matches_in(&key, queue, now), orphans)
    }

    /// Applies the outcome of a match's claim, and returns the new matches.
    pub fn settle(&self, matched: Match, outcome: Outcome, now: Instant) -> Vec<Match> {
        let Match {
            queue: key,
            poll,
            task,
            node,
            group_id,
            backlog_count,
            claims,
            since,
            until,
            ..
        } = matched;
        self.unsettled
            .lock()
            .entry(poll.node_id)
            .and_modify(|count| *count = count.saturating_sub(1));
        // A queue with a claim in flight is never removed.
        let Some(mut queue) = self.lock(&key) else {
            return Vec::new();
        };
        let _timer = StageTimer::start(STAGE);
        let queue = &mut *queue;
        // The worker receives the backlog hint only now. If the commit was slow, that is long after the match.
        queue.note_hint(task.sticky, backlog_count, now);
        let order = TaskOrder::of(&task);
        let level = (task.target_version.clone(), task.priority);
        if let Some(backlog) = queue.backlogs.get_mut(&group_id) {
            backlog.subtract(&task, &level, outcome);
        }
        let waits = queue.claimed_polls.remove(&(poll.node_id, poll.poll_id));
        let reoffered = queue.claimed_tasks.remove(&order).flatten();
        let claims = claims + 1;
        if outcome != Outcome::Started {
            let of_key = queue.key_rates.get_mut(&task.fairness_key);
            queue.rate.iter_mut().chain(of_key).for_each(|limiter| limiter.refund());
        }
        match (outcome, reoffered) {
            // The task was offered again during the claim, so keep the new offer. This is safe even if the claim
            // started the task, because there are only two cases:
            // - The start was undone because its poll had ended, and the new offer overtook the claim's response. The
            //   task really is waiting again.
            // - The offer was sent before the start. The next claim then finds that it is stale.
            (Outcome::Started | Outcome::Retry | Outcome::Misrouted, Some(reoffered)) => {
                queue.keep(order, reoffered, now);
            }
            (Outcome::Retry, None) if claims < CLAIMS_MAX => {
                tracing::debug!(
                    peer = node,
                    group_id,
                    queue = key.name,
                    "task claim was not decided; will retry"
                );
                // The task is paused until the retry, or until it is offered again.
                queue.claimed_tasks.insert(
                    order.clone(),
                    Some(Offered {
                        node,
                        group_id,
                        task,
                        claims,
                    }),
                );
                self.work.lock().undecided.push(Undecided {
                    queue: key.clone(),
                    order,
                });
            }
            _ => {}
        }
        match outcome {
            Outcome::Started => {
                queue.throughput(level, now).dispatched.add(1, now);
                queue.note_poll_end(poll, now);
            }
            _ if !waits => {}
            // This poll has waited longest, so it goes back to the front.
            Outcome::Stale
            | Outcome::Misrouted
            | Outcome::NoPollers
            | Outcome::NoPermit
            | Outcome::Unspecified
            | Outcome::Retry => {
                queue
                    .pool(pool::of_poll(&poll), now)
                    .polls
                    .push_front(Waiting { poll, since, until });
            }
        }
        self.matches_in(&key, queue, now)
    }

    /// Records that a sticky queue's worker has shut down. Removes and returns its tasks, as (node, group, task).
    pub fn abandon(&mut self, key: &QueueKey, now: Instant) -> Vec<(u64, u64, OfferedTask)> {
        let Some(queue) = self.queue(key, now) else {
            return Vec::new();
        };
        queue.abandoned = true;
        queue.leaving = true;
        let tasks = queue.pools.values_mut().flat_map(|pool| pool.tasks.take());
        tasks
            .map(|offered| (offered.node, offered.group_id, offered.task))
            .collect()
    }

    /// Removes expired polls, stale backlog reports and idle queues. The first `left` queues remain to be visited, and
    /// one call visits the last [`EXPIRE_BATCH`] of them. Returns the new value of `left`. Start with `usize::MAX`, and
    /// let other work use the brokers between the calls.
    pub fn expire_some(&mut self, left: usize, now: Instant) -> usize {
        let end = left.min(self.queues.len());
        let start = end.saturating_sub(EXPIRE_BATCH);
        // Backwards, because a removal moves the last queue into the gap.
        for index in (start..end).rev() {
            let Some((key, queue)) = self.queues.get_index_mut(index) else {
                continue;
            };
            let queue = queue.get_mut();
            queue
                .backlogs
                .retain(|_, backlog| now.duration_since(backlog.reported_at) < REPORT_RETENTION);
            queue.expire_pools(now);
            queue.weight = Some(queue.bytes(key));
            let idle = !queue.has_polls() && !queue.has_tasks() && queue.claimed_tasks.is_empty();
            if idle && now.duration_since(queue.used) >= IDLE_RETENTION {
                let key = key.clone();
                self.remove(&key);
            }
        }
        if start == 0 {
            self.trim(now);
            metrics::gauge!("task_queues").set(self.queues.len() as f64);
        }
        start
    }

    #[cfg(test)]
    fn expire(&mut self, now: Instant) {
        let mut left = usize::MAX;
        while left > 0 {
            left = self.expire_some(left, now);
        }
    }
}

/// Returns whether an entry of `claimed_tasks` is a task that waits for the retry of an undecided claim, instead of
/// having a claim in flight.
fn is_paused(kept: Option<&Offered>) -> bool {
    kept.is_some_and(|offered| offered.claims > 0)
}

fn config_of(configs: &QueueConfigs, key: &QueueKey) -> Option<Arc<TaskQueueConfig>> {
    if configs.is_empty() {
        return None;
    }
    configs
        .get(&(key.namespace_id.clone(), key.kind, key.name.clone()))
        .cloned()
}

/// Returns the configured rate per second, if any.
pub fn rate_of(limit: Option<&RateLimitConfig>) -> Option<f64> {
    limit
        .and_then(|limit| limit.rate_limit.as_ref())
        .map(|rate| f64::from(rate.requests_per_second))
}

impl TaskOrder {
    fn of(task: &OfferedTask) -> Self {
        Self {
            priority: task.priority,
            scheduled: task.scheduled_time.as_ref().map_or(0, nanos),
            run_id: task.run_id.clone(),
            event: task.scheduled_event_id,
            query: task.query_id,
            attempt: task.attempt,
            stamp: task.stamp,
        }
    }
}
