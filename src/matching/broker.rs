//! The queues that this node brokers: which polls wait, which tasks are offered, who gets what.
//!
//! # Contract
//! Plain state without I/O; the caller carries out the matches and reports what became of them.
//! Within a queue the most urgent task goes to the poll that has waited longest. A match takes both
//! out; [`Brokers::settle`] puts back what was not used up.

mod advice;
mod capacity;
mod describe;
mod line;
mod memory;
#[cfg(test)]
mod tests;
mod withdraw;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::time::nanos;
use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{LevelBacklog, Offer, OfferedTask, PollRegister, QueueKey};
use bristlecone_proto::temporal::api::enums::v1::RateLimitSource;
use bristlecone_proto::temporal::api::taskqueue::v1::{RateLimitConfig, TaskQueueConfig};
use bristlecone_storage::runtime::UnixNanos;
use tokio::time::Instant;

use super::OFFERED_IN_ALL_MAX;
use super::fair::{Fair, Next, WEIGHT_MIN};
use super::pace::{Meter, Scaling};
use crate::memory::CacheShare;
use crate::metadata::QueueConfigs;
use crate::rate_limit::RateLimiter;
use advice::Recall;
use capacity::Capacity;
use line::{Line, Waiting};

/// Tasks of one queue that are held for each shard that has some: as many as a shard offers at one time. It offers
/// others when these have gone: one that is not held would keep others waiting, too, until all are offered
/// again.
const TASKS_OF_SHARD: usize = OFFERED_IN_ALL_MAX;
/// For so many shards at least, and at most, there is room.
const SHARDS_MIN: usize = 2;
const SHARDS_MAX: usize = 32;
/// Fairness keys of one queue whose rate is remembered; beyond that all begin anew.
const KEY_RATES_MAX: usize = 10_000;
/// Pollers of one queue that are remembered for describe.
const POLLERS_MAX: usize = 200;
/// A sticky queue without polls for so long has lost its worker.
const STICKY_IDLE: Duration = Duration::from_secs(10);
/// Pollers are shown, and idle queues kept, for so long.
const MEMORY: Duration = Duration::from_secs(300);
/// How often a claim is made that nobody decides; then the task waits until its shard offers it again.
const CLAIMS_MAX: u32 = 8;
/// Two times at which a rate is looked at again are the same when they differ by less.
const SAME_TIME: Duration = Duration::from_millis(1);
/// A queue that had a poll so long ago may have another soon.
const LATELY: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub struct Brokers {
    queues: HashMap<QueueKey, Queue>,
    /// Queues to look at again after so long: their rate holds a task back, or polls are to be recalled then.
    timers: Vec<(QueueKey, Duration)>,
    /// Polls that are to end without a task: node id, poll id.
    recalled: Vec<(u64, u64)>,
    undecided: Vec<Undecided>,
    /// What operators set.
    configs: QueueConfigs,
    /// Since when this node brokers the queues that are its own now.
    since: Option<Instant>,
    capacity: Capacity,
    share: CacheShare,
    followup: Option<Followup>,
    /// Matches that are not settled yet, by the node of their poll.
    unsettled: HashMap<u64, usize>,
    /// This node is stopping, and makes no more matches.
    closed: bool,
}

/// What the caller has to do after a registration.
#[derive(Debug, PartialEq, Eq)]
pub enum Followup {
    /// There is no room for the queue: fail the poll.
    Reject { queue: QueueKey, node: u64, poll_id: u64 },
    /// Offers for the queue may have been dropped: ask all shards for them.
    RequestOffers(QueueKey),
}

#[derive(Debug)]
struct Queue {
    polls: Line,
    tasks: Fair<TaskOrder, Offered>,
    /// Polls and tasks that are being matched: a repeated registration of a poll is ignored, a repeated offer of a task
    /// kept until it is known what became of the match.
    claimed_polls: HashSet<(u64, u64)>,
    claimed_tasks: HashMap<TaskOrder, Option<Offered>>,
    /// By identity: when it polled last.
    pollers: HashMap<String, (UnixNanos, Poll)>,
    /// Backlog of each shard as it said last, less what went since.
    backlogs: HashMap<u64, Backlog>,
    /// What operators set for it.
    config: Option<Arc<TaskQueueConfig>>,
    /// The limit that a worker asked for last.
    asked_rate: Option<f64>,
    /// How fast tasks may go: as operators say, else as a worker asked for.
    rate: Option<RateLimiter>,
    /// How fast tasks of a fairness key may go, by key.
    key_rates: HashMap<String, RateLimiter>,
    /// By priority: how many tasks come and go.
    flows: BTreeMap<u32, Box<Flow>>,
    /// When a rate held a task back last.
    limited: Option<Instant>,
    /// When [`Brokers::wake`] will be called next.
    timer: Option<Instant>,
    recall: Option<Recall>,
    scaling: Scaling,
    /// Wall time at an instant, as the last poll told it.
    clock: (Instant, UnixNanos),
    used: Instant,
    last_poll: Instant,
    /// Somebody has polled since this node brokers the queue, whether that worker is still known or not.
    polled: bool,
    /// Its worker said goodbye, and does not poll any more.
    shut: bool,
    /// It said goodbye, and may poll for a while still.
    leaving: bool,
    /// Shards may have tasks on offer that are not held here.
    lacks_offers: bool,
}

#[derive(Debug)]
struct Flow {
    added: Meter,
    dispatched: Meter,
}

#[derive(Debug)]
struct Backlog {
    /// By priority.
    levels: BTreeMap<u32, LevelBacklog>,
    said: Instant,
}

#[derive(Debug, Clone)]
struct Offered {
    node: u64,
    group_id: u64,
    task: OfferedTask,
    /// Claims that were not decided.
    claims: u32,
}

/// A task whose claim was not decided: its shard's node did not answer, or does not lead the shard any more.
#[derive(Debug)]
pub struct Undecided {
    queue: QueueKey,
    order: TaskOrder,
}

/// Priority, age, and what makes a task unique.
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

/// A task for a poll: to be claimed at the task's shard.
#[derive(Debug)]
pub struct Match {
    pub queue: QueueKey,
    pub poll: Poll,
    pub task: OfferedTask,
    /// Who offered it.
    pub node: u64,
    pub group_id: u64,
    /// Tasks that wait in the queue, as far as the worker is told; see `advice.rs`.
    pub backlog_count: i64,
    /// Polls that the worker should have more or fewer; 0: no opinion.
    pub poller_delta: i32,
    claims: u32,
    since: Instant,
    until: Instant,
}

impl Brokers {
    /// A poll waits, or still waits. Call [`Brokers::take_followup`] afterwards.
    pub fn register(&mut self, register: PollRegister, now: Instant, wall: UnixNanos) -> Vec<Match> {
        let (Some(key), Some(poll)) = (register.queue, register.poll) else { return Vec::new() };
        let until = now + Duration::from_millis(register.left_ms);
        self.reserve(memory::poll_bytes(&key, &poll), now);
        self.make_room(&key, now);
        let Some(queue) = self.queue(&key, now) else {
            self.followup = Some(Followup::Reject { queue: key, node: poll.node_id, poll_id: poll.poll_id });
            return Vec::new();
        };
        queue.note_poll(&poll, now, wall);
        let id = (poll.node_id, poll.poll_id);
        if !queue.claimed_polls.contains(&id) && !queue.polls.contains(id) {
            // The latest poll says how fast its worker wants tasks, also when it does not care.
            queue.asked_rate = poll.tasks_per_second_max;
            queue.set_rate(now);
            queue.polls.push_back(Waiting { poll, since: now, until });
        }
        self.followup = std::mem::take(&mut queue.lacks_offers).then(|| Followup::RequestOffers(key.clone()));
        self.matches(&key, now)
    }

    /// Takes what the last registration left to do.
    pub fn take_followup(&mut self) -> Option<Followup> {
        self.followup.take()
    }

    /// Takes over what operators set; whatever may go by now is matched.
    pub fn configure(&mut self, configs: &QueueConfigs, now: Instant) -> Vec<Match> {
        if Arc::ptr_eq(&self.configs, configs) {
            return Vec::new();
        }
        self.configs = Arc::clone(configs);
        let mut changed = Vec::new();
        for (key, queue) in &mut self.queues {
            let config = config_of(configs, key);
            if queue.config != config {
                queue.configure(config, now);
                changed.push(key.clone());
            }
        }
        changed.iter().flat_map(|key| self.matches(key, now)).collect()
    }

    /// The members are others than before: queues may have come here whose workers register only now.
    pub fn moved(&mut self, now: Instant) {
        self.since = Some(now);
    }

    /// Takes the queues that are to be given to [`Brokers::wake`], each with the pause before that.
    pub fn take_timers(&mut self) -> Vec<(QueueKey, Duration)> {
        std::mem::take(&mut self.timers)
    }

    /// Takes the polls that are to end without a task, as node id and poll id.
    pub fn take_recalled(&mut self) -> Vec<(u64, u64)> {
        std::mem::take(&mut self.recalled)
    }

    /// Takes the tasks whose claims were not decided; each is to be given to [`Brokers::retry`] after a while.
    pub fn take_undecided(&mut self) -> Vec<Undecided> {
        std::mem::take(&mut self.undecided)
    }

    /// A task whose claim was not decided may be claimed again, from whoever offered it last.
    pub fn retry(&mut self, undecided: Undecided, now: Instant) -> Vec<Match> {
        let Undecided { queue: key, order } = undecided;
        let Some(queue) = self.queues.get_mut(&key) else { return Vec::new() };
        if let Some(offered) = queue.claimed_tasks.remove(&order).flatten() {
            queue.hold(order, offered);
        }
        self.matches(&key, now)
    }

    /// A queue's timer has fired: its rate may let tasks go again, or a recall may be due.
    pub fn wake(&mut self, key: &QueueKey, now: Instant) -> Vec<Match> {
        let Some(queue) = self.queues.get_mut(key) else { return Vec::new() };
        queue.timer = queue.timer.filter(|at| *at > now);
        self.matches(key, now)
    }

    fn matches(&mut self, key: &QueueKey, now: Instant) -> Vec<Match> {
        let Some(queue) = self.queues.get_mut(key).filter(|_| !self.closed) else { return Vec::new() };
        let (matches, pause) = queue.matches(key, now);
        for matched in &matches {
            *self.unsettled.entry(matched.poll.node_id).or_default() += 1;
        }
        let recall_pause = queue.recall_polls(&mut self.recalled, now);
        self.timers.extend(pause.into_iter().chain(recall_pause).map(|pause| (key.clone(), pause)));
        matches
    }

    pub fn cancel(&mut self, key: &QueueKey, node: u64, poll_ids: &[u64]) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.polls.remove(node, poll_ids);
            // One that is being matched does not come back when its match comes to nothing.
            queue.claimed_polls.retain(|(at, id)| *at != node || !poll_ids.contains(id));
            // It took its last polls back: now it has gone.
            queue.shut |= queue.leaving && queue.polls.is_empty() && queue.claimed_polls.is_empty();
        }
    }

    /// A worker that polled the queue polls it no more. Another one of its process, which has the same identity, may poll
    /// the activities of that name still.
    pub fn forget_poller(&mut self, key: &QueueKey, identity: &str) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.pollers.remove(identity);
        }
    }

    /// A shard has tasks. Also returns those that a sticky queue without a worker cannot serve.
    pub fn offer(&mut self, node: u64, mut offer: Offer, now: Instant) -> (Vec<Match>, Vec<OfferedTask>) {
        let Some(key) = offer.queue.take() else { return (Vec::new(), Vec::new()) };
        self.reserve(memory::offer_bytes(&key, &offer), now);
        let Some(queue) = self.queue(&key, now) else {
            self.capacity.drop_offer(now);
            return (Vec::new(), Vec::new());
        };
        queue.used = now;
        for (priority, level) in &offer.backlog {
            queue.flow(*priority, now).added.add(level.added, now);
        }
        let backlog = queue.backlogs.entry(offer.group_id).or_insert(Backlog { levels: BTreeMap::new(), said: now });
        backlog.said = now;
        // A query comes alone, and says nothing of the backlog.
        if offer.backlog.is_empty() {
            queue.flow(0, now).added.add(1, now);
        } else {
            backlog.levels = offer.backlog;
        }
        let deserted = queue.polls.is_empty()
            && queue.claimed_polls.is_empty()
            && (queue.shut || now.duration_since(queue.last_poll) > STICKY_IDLE);
        let mut orphans = Vec::new();
        for task in offer.tasks {
            if deserted && task.sticky {
                orphans.push(task);
                continue;
            }
            let order = TaskOrder::of(&task);
            let offered = Offered { node, group_id: offer.group_id, task, claims: 0 };
            match queue.claimed_tasks.get_mut(&order) {
                Some(again) => *again = Some(offered),
                None => queue.hold(order, offered),
            }
        }
        (self.matches(&key, now), orphans)
    }

    /// What became of a match.
    pub fn settle(&mut self, matched: Match, outcome: Outcome, now: Instant) -> Vec<Match> {
        let Match { queue: key, poll, task, node, group_id, backlog_count, claims, since, until, .. } = matched;
        self.unsettled.entry(poll.node_id).and_modify(|count| *count = count.saturating_sub(1));
        let Some(queue) = self.queue(&key, now) else { return Vec::new() };
        // The hint leaves only now, which after a slow commit is long after the match.
        queue.note_hint(task.sticky, backlog_count, now);
        let (order, priority) = (TaskOrder::of(&task), task.priority);
        let waits = queue.claimed_polls.remove(&(poll.node_id, poll.poll_id));
        let again = queue.claimed_tasks.remove(&order).flatten();
        let claims = claims + 1;
        if outcome != Outcome::Started {
            let of_key = queue.key_rates.get_mut(&task.fairness_key);
            queue.rate.iter_mut().chain(of_key).for_each(|limiter| limiter.refund());
        }
        match (outcome, again) {
            // The poll was gone when its task came, and the shard's word of that was faster than its answer; or the offer
            // was on its way before, and the next claim of the task comes to nothing.
            (Outcome::Started | Outcome::Retry, Some(again)) => queue.hold(order, again),
            (Outcome::Retry, None) if claims < CLAIMS_MAX => {
                tracing::debug!(peer = node, group_id, queue = key.name, "a claim was not decided");
                // Until it is claimed again, offers of it are treated as while it was being claimed.
                queue.claimed_tasks.insert(order.clone(), Some(Offered { node, group_id, task, claims }));
                self.undecided.push(Undecided { queue: key.clone(), order });
            }
            _ => {}
        }
        let Some(queue) = self.queues.get_mut(&key) else { return Vec::new() };
        // A shard whose last task has gone offers nothing, and so says nothing.
        if matches!(outcome, Outcome::Started | Outcome::Stale)
            && let Some(level) = queue.backlogs.get_mut(&group_id).and_then(|said| said.levels.get_mut(&priority))
        {
            level.count = level.count.saturating_sub(1);
        }
        match outcome {
            Outcome::Started => queue.flow(priority, now).dispatched.add(1, now),
            _ if !waits => {}
            // The poll waited longest already: it stays first.
            Outcome::Stale | Outcome::NoPollers | Outcome::Unspecified | Outcome::Retry => {
                queue.polls.push_front(Waiting { poll, since, until });
            }
        }
        self.matches(&key, now)
    }

    /// Marks a sticky queue as left by its worker and takes its tasks out: offering node, group, task.
    pub fn shut(&mut self, key: &QueueKey) -> Vec<(u64, u64, OfferedTask)> {
        let Some(queue) = self.queues.get_mut(key) else { return Vec::new() };
        queue.shut = true;
        queue.leaving = true;
        queue.tasks.take().into_iter().map(|offered| (offered.node, offered.group_id, offered.task)).collect()
    }

    /// Forgets polls that are over and queues that nobody uses.
    pub fn expire(&mut self, now: Instant) {
        let mut unused = Vec::new();
        for (key, queue) in &mut self.queues {
            queue.polls.expire(now);
            queue.backlogs.retain(|_, backlog| now.duration_since(backlog.said) < super::REPEAT * 3);
            // Shards offer again and again: what none of them speaks of any more is gone.
            if queue.backlogs.is_empty() {
                // Unless a shard with very many queues is slow to get round to this one.
                queue.lacks_offers |= !queue.tasks.take().is_empty();
            }
            let idle = queue.polls.is_empty() && queue.tasks.is_empty() && queue.claimed_tasks.is_empty();
            if idle && now.duration_since(queue.used) >= MEMORY {
                unused.push(key.clone());
            }
        }
        for key in unused {
            self.remove_expired(&key);
        }
        self.trim(now);
        metrics::gauge!("task_queues").set(self.queues.len() as f64);
    }
}

impl Queue {
    fn new(now: Instant) -> Self {
        Self {
            polls: Line::default(),
            tasks: Fair::default(),
            claimed_polls: HashSet::new(),
            claimed_tasks: HashMap::new(),
            pollers: HashMap::new(),
            backlogs: HashMap::new(),
            config: None,
            asked_rate: None,
            rate: None,
            key_rates: HashMap::new(),
            flows: BTreeMap::new(),
            limited: None,
            timer: None,
            recall: None,
            scaling: Scaling::new(now),
            clock: (now, 0),
            used: now,
            last_poll: now,
            polled: false,
            shut: false,
            leaving: false,
            lacks_offers: false,
        }
    }

    fn note_poll(&mut self, poll: &Poll, now: Instant, wall: UnixNanos) {
        self.used = now;
        self.clock = (now, wall);
        self.last_poll = now;
        self.polled = true;
        self.shut = false;
        if self.pollers.len() < POLLERS_MAX || self.pollers.contains_key(&poll.identity) {
            self.pollers.insert(poll.identity.clone(), (wall, poll.clone()));
        } else if let Some(oldest) = self.pollers.iter().min_by_key(|(_, (at, _))| *at).map(|(id, _)| id.clone()) {
            self.pollers.remove(&oldest);
            self.pollers.insert(poll.identity.clone(), (wall, poll.clone()));
        }
    }

    /// Queries, which go before all levels, count as tasks that ask for none.
    fn flow(&mut self, priority: u32, now: Instant) -> &mut Flow {
        let level = if priority == 0 { describe::LEVEL_DEFAULT } else { priority };
        self.flows
            .entry(level)
            .or_insert_with(|| Box::new(Flow { added: Meter::new(now), dispatched: Meter::new(now) }))
    }

    fn configure(&mut self, config: Option<Arc<TaskQueueConfig>>, now: Instant) {
        self.config = config;
        self.key_rates.clear();
        // Another limit begins with what it lets go at once.
        self.rate = None;
        self.set_rate(now);
    }

    /// What operators set goes before what a worker asked for.
    fn effective_rate(&self) -> (Option<f64>, RateLimitSource) {
        let set = self.config.as_ref().and_then(|config| rate_of(config.queue_rate_limit.as_ref()));
        match (set, self.asked_rate) {
            (Some(set), _) => (Some(set), RateLimitSource::Api),
            (None, Some(asked)) => (Some(asked), RateLimitSource::Worker),
            (None, None) => (None, RateLimitSource::System),
        }
    }

    fn set_rate(&mut self, now: Instant) {
        match (self.effective_rate().0, &mut self.rate) {
            (Some(per_second), Some(rate)) => rate.set_rate(per_second, now),
            (Some(per_second), None) => self.rate = Some(RateLimiter::new(per_second, now)),
            (None, _) => self.rate = None,
        }
    }

    /// The most urgent task that its fairness key lets go, taken out.
    fn next(&mut self, now: Instant) -> Next<TaskOrder, Offered> {
        let config = self.config.clone().unwrap_or_default();
        let per_key = rate_of(config.fairness_keys_rate_limit_default.as_ref());
        let set = |key: &str| config.fairness_weight_overrides.get(key).copied();
        let weight = |key: &str, offered: &Offered| match set(key).unwrap_or(offered.task.fairness_weight) {
            weight if weight > 0.0 => f64::from(weight).max(WEIGHT_MIN),
            _ => 1.0,
        };
        let rates = &mut self.key_rates;
        let next = self.tasks.next(weight, |key, offered| {
            let per_second = per_key? * weight(key, offered);
            let rate = rates.entry(key.to_owned()).or_insert_with(|| RateLimiter::new(per_second, now));
            // The tasks of a key need not agree about its weight.
            rate.set_rate(per_second, now);
            rate.delay(now)
        });
        if let Next::Task(_, offered) = &next
            && let Some(rate) = rates.get_mut(&offered.task.fairness_key)
            && let Err(pause) = rate.take(now)
        {
            tracing::debug!(?pause, "a fairness key goes over its rate");
        }
        if rates.len() > KEY_RATES_MAX {
            rates.clear();
        }
        next
    }

    /// Pairs polls with tasks; also how long the rate holds the next task back, when nobody knows yet.
    fn matches(&mut self, key: &QueueKey, now: Instant) -> (Vec<Match>, Option<Duration>) {
        let mut matches = Vec::new();
        while !self.tasks.is_empty() {
            let Some(waiting) = self.polls.pop() else { break };
            if waiting.until <= now {
                continue;
            }
            let next = match self.rate.as_mut().and_then(|rate| rate.delay(now)) {
                Some(pause) => Next::Held(pause),
                None => self.next(now),
            };
            let (order, offered) = match next {
                Next::Task(order, offered) => (order, offered),
                Next::Held(pause) => {
                    self.polls.push_front(waiting);
                    self.limited = Some(now);
                    return (matches, self.set_timer(pause, now));
                }
                Next::Nothing => {
                    self.polls.push_front(waiting);
                    break;
                }
            };
            if let Some(rate) = &mut self.rate
                && let Err(pause) = rate.take(now)
            {
                tracing::debug!(?pause, queue = key.name, "a queue goes over its rate");
            }
            self.claimed_polls.insert((waiting.poll.node_id, waiting.poll.poll_id));
            self.claimed_tasks.insert(order, None);
            let (backlog_count, poller_delta) = self.advise(offered.task.sticky, waiting.since, now);
            matches.push(Match {
                queue: key.clone(),
                poll: waiting.poll,
                task: offered.task,
                node: offered.node,
                group_id: offered.group_id,
                backlog_count,
                poller_delta,
                claims: offered.claims,
                since: waiting.since,
                until: waiting.until,
            });
        }
        (matches, None)
    }

    /// Returns the pause if a new timer is needed for it, and `None` if one fires by then anyway.
    fn set_timer(&mut self, pause: Duration, now: Instant) -> Option<Duration> {
        let at = now + pause;
        if self.timer.is_some_and(|known| known <= at + SAME_TIME) {
            return None;
        }
        self.timer = Some(at);
        Some(pause)
    }

    fn hold(&mut self, order: TaskOrder, offered: Offered) {
        // The later offer knows better who leads the shard.
        let (priority, fairness_key) = (offered.task.priority, offered.task.fairness_key.clone());
        self.tasks.insert(priority, &fairness_key, order, offered);
        if self.tasks.len() > TASKS_OF_SHARD * self.backlogs.len().clamp(SHARDS_MIN, SHARDS_MAX) {
            self.tasks.pop_last();
        }
    }

    /// What waits in each shard, by priority.
    fn said(&self) -> impl Iterator<Item = (&u32, &LevelBacklog)> {
        self.backlogs.values().flat_map(|backlog| &backlog.levels).filter(|(_, level)| level.count > 0)
    }
}

fn config_of(configs: &QueueConfigs, key: &QueueKey) -> Option<Arc<TaskQueueConfig>> {
    if configs.is_empty() {
        return None;
    }
    configs.get(&(key.namespace_id.clone(), key.kind, key.name.clone())).cloned()
}

/// The rate that is set, if one is.
fn rate_of(limit: Option<&RateLimitConfig>) -> Option<f64> {
    limit.and_then(|limit| limit.rate_limit.as_ref()).map(|rate| f64::from(rate.requests_per_second))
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
