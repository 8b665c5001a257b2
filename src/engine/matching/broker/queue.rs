//! The operations on one task queue at its broker: tracking its pollers and backlog, applying its rate limits, and
//! pairing its tasks with its polls. `Brokers` calls them while it holds the queue's lock.
//!
//! A *pool* holds the polls and tasks of one deployment version.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::rate_limit::RateLimiter;
use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::{LevelBacklog, Offer, QueueKey, Throttle};
use bristlecone_proto::temporal::api::enums::v1::RateLimitSource;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueueConfig;
use bristlecone_runtime::UnixNanos;
use tokio::time::Instant;

use super::describe::{LEVEL_DEFAULT, UNPINNED};
use super::{
    Backlog, KEY_RATES_MAX, LevelKey, Match, Offered, POLLERS_MAX, POOL_TASKS_MAX, POOL_TASKS_MIN, Queue,
    TASKS_PER_SHARD, TIMER_TOLERANCE, TaskOrder, Throughput, pool, rate_of,
};
use crate::matching::fair::{Next, WEIGHT_MIN};
use crate::matching::limiter::Limiter;
use crate::matching::metrics::{count_throttled, is_private};
use crate::matching::scaling::Meter;

impl Queue {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            pools: BTreeMap::new(),
            claimed_polls: HashSet::new(),
            claimed_tasks: HashMap::new(),
            pollers: HashMap::new(),
            backlogs: HashMap::new(),
            config: None,
            requested_rate: None,
            rate: None,
            key_rates: HashMap::new(),
            throughput: BTreeMap::new(),
            limited: None,
            timer: None,
            withdrawal: None,
            // The first poll sets the wall-clock time.
            clock: (now, 0),
            used: now,
            last_poll: now,
            polled: false,
            is_private: false,
            abandoned: false,
            leaving: false,
            is_missing_offers: false,
            weight: None,
        }
    }

    pub(super) fn note_poll(&mut self, poll: &Poll, is_new: bool, now: Instant, wall: UnixNanos) {
        self.used = now;
        self.clock = (now, wall);
        self.last_poll = now;
        self.polled = true;
        self.is_private = is_private(poll);
        self.abandoned = false;
        self.pool(pool::of_poll(poll), now).last_poll = Some(now);
        let poller = (poll.identity.clone(), poll.worker_version.clone());
        if self.pollers.len() >= POLLERS_MAX && !self.pollers.contains_key(&poller) {
            self.forget_oldest_poller();
        }
        // A waiting poll is registered again every few seconds. That must not update its worker's last access time.
        if is_new || !self.pollers.contains_key(&poller) {
            self.pollers.insert(poller, (wall, poll.clone()));
        }
    }

    /// Updates the last access time of a worker whose poll has got a task or timed out, unless it has shut down.
    pub(super) fn note_poll_end(&mut self, poll: Poll, now: Instant) {
        let wall = self.wall(now);
        if let Some((accessed, _)) = self.pollers.get_mut(&(poll.identity, poll.worker_version)) {
            *accessed = wall;
        }
    }

    /// Converts a monotonic time after the last poll to wall-clock time.
    pub(super) fn wall(&self, now: Instant) -> UnixNanos {
        let (at, wall) = self.clock;
        let passed = i64::try_from(now.saturating_duration_since(at).as_nanos()).unwrap_or(i64::MAX);
        wall.saturating_add(passed)
    }

    /// Forgets the poller that polled longest ago. The only poller of a version that is still in use is forgotten
    /// last, because it keeps that version from being deleted.
    fn forget_oldest_poller(&mut self) {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for (_, version) in self.pollers.keys().filter(|(_, version)| !version.is_empty()) {
            *counts.entry(version).or_default() += 1;
        }
        let is_last = |version: &str| counts.get(version) == Some(&1) && self.pools.contains_key(version);
        let oldest = self
            .pollers
            .iter()
            .min_by_key(|((_, version), (at, _))| (is_last(version), *at));
        if let Some(oldest) = oldest.map(|(poller, _)| poller.clone()) {
            self.pollers.remove(&oldest);
        }
    }

    /// Records the backlog that a shard reports with an offer, and counts and returns the number of added tasks.
    pub(super) fn note_backlog(&mut self, offer: &Offer, now: Instant) -> u64 {
        let unnamed = if offer.is_backlog_by_target { "" } else { UNPINNED };
        let others = offer
            .backlog
            .iter()
            .map(|(priority, backlog)| ((unnamed.to_owned(), *priority), *backlog));
        let named = offer.version_backlogs.iter();
        let named = named.filter_map(|level| Some(((level.key_version.clone(), level.priority), level.backlog?)));
        let levels: BTreeMap<LevelKey, LevelBacklog> = others.chain(named).collect();
        for (level, backlog) in &levels {
            self.throughput(level.clone(), now).added.add(backlog.added, now);
        }
        let added = levels.values().map(|backlog| u64::from(backlog.added)).sum();
        let backlog = self
            .backlogs
            .entry(offer.group_id)
            .or_insert_with(|| Backlog::empty(now));
        backlog.is_crowded = offer.is_crowded;
        backlog.has_spilled_flows = offer.has_spilled_flows;
        backlog.reported_at = now;
        backlog.slots = offer.first_slot..offer.end_slot;
        // A query is offered on its own, without a backlog report. So count it as added, and keep the shard's previous
        // report.
        if levels.is_empty() {
            let version = offer.tasks.first().map_or_default(|task| task.target_version.clone());
            // Queries have priority 0.
            self.throughput((version, 0), now).added.add(1, now);
        } else {
            backlog.levels = levels;
            backlog.is_by_target = offer.is_backlog_by_target;
        }
        added
    }

    /// Returns the meters of a level. Queries (priority 0) are counted under the default priority.
    pub(super) fn throughput(&mut self, (version, priority): LevelKey, now: Instant) -> &mut Throughput {
        self.throughput
            .entry((version, if priority == 0 { LEVEL_DEFAULT } else { priority }))
            .or_insert_with(|| {
                Box::new(Throughput {
                    added: Meter::new(now),
                    dispatched: Meter::new(now),
                })
            })
    }

    pub(super) fn configure(&mut self, config: Option<Arc<TaskQueueConfig>>, now: Instant) {
        self.config = config;
        self.key_rates.clear();
        // A new limit starts with its full burst.
        self.rate = None;
        self.set_rate(now);
    }

    /// Returns the rate limit and its source. An operator's limit takes precedence over a worker's.
    pub(super) fn effective_rate(&self) -> (Option<f64>, RateLimitSource) {
        let set = self
            .config
            .as_ref()
            .and_then(|config| rate_of(config.queue_rate_limit.as_ref()));
        match (set, self.requested_rate) {
            (Some(set), _) => (Some(set), RateLimitSource::Api),
            (None, Some(asked)) => (Some(asked), RateLimitSource::Worker),
            (None, None) => (None, RateLimitSource::System),
        }
    }

    pub(super) fn set_rate(&mut self, now: Instant) {
        match (self.effective_rate().0, &mut self.rate) {
            (Some(per_second), Some(rate)) => rate.set_rate(per_second, now),
            (Some(per_second), None) => self.rate = Some(RateLimiter::new(per_second, now)),
            (None, _) => self.rate = None,
        }
    }

    /// Removes and returns a version's most urgent task whose fairness key passes `has_room` and is within its rate
    /// limit.
    pub(super) fn next(
        &mut self,
        version: &str,
        has_room: impl Fn(&str) -> bool,
        now: Instant,
    ) -> Next<TaskOrder, Offered> {
        let Some(pool) = self.pools.get_mut(version) else {
            return Next::Empty;
        };
        let config = self.config.clone().unwrap_or_default();
        let per_key = rate_of(config.fairness_keys_rate_limit_default.as_ref());
        let set = |key: &str| config.fairness_weight_overrides.get(key).copied();
        let weight = |key: &str, offered: &Offered| match set(key).unwrap_or(offered.task.fairness_weight) {
            weight if weight > 0.0 => f64::from(weight).max(WEIGHT_MIN),
            _ => 1.0,
        };
        let rates = &mut self.key_rates;
        let next = pool.tasks.next(has_room, weight, |key, offered| {
            let per_second = per_key? * weight(key, offered);
            let rate = rates
                .entry(key.to_owned())
                .or_insert_with(|| RateLimiter::new(per_second, now));
            // Tasks with the same key may have different weights.
            rate.set_rate(per_second, now);
            rate.delay(now)
        });
        if let Next::Task(_, offered) = &next
            && let Some(rate) = rates.get_mut(&offered.task.fairness_key)
            && let Err(pause) = rate.take(now)
        {
            tracing::debug!(?pause, "fairness key exceeded its rate limit");
        }
        if rates.len() > KEY_RATES_MAX {
            rates.clear();
        }
        next
    }

    /// Pairs polls with tasks. If the next task is rate limited and no existing timer fires in time for it, also
    /// returns the delay for a new timer.
    pub(super) fn matches(
        &mut self,
        key: &QueueKey,
        mut limiter: Option<&mut Limiter>,
        now: Instant,
    ) -> (Vec<Match>, Option<Duration>) {
        let mut matches = Vec::new();
        let mut blocked = Vec::new();
        let mut pauses = Vec::new();
        while limiter
            .as_deref()
            .is_none_or(|limiter| limiter.queue_throttle() == Throttle::None)
            && let Some(version) = self.next_version(&blocked)
        {
            let Some(waiting) = self.pool(&version, now).polls.pop() else {
                break;
            };
            if waiting.until <= now {
                continue;
            }
            let next = match self.rate.as_mut().and_then(|rate| rate.delay(now)) {
                Some(pause) => Next::Throttled(pause),
                None => self.next(
                    &version,
                    |key| limiter.as_deref().is_none_or(|limiter| limiter.admits(key)),
                    now,
                ),
            };
            if let Next::Throttled(pause) = &next {
                self.limited = Some(now);
                count_throttled(key);
                pauses.push(*pause);
            }
            let Next::Task(order, offered) = next else {
                self.pool(&version, now).polls.push_front(waiting);
                blocked.push(version);
                continue;
            };
            if let Some(limiter) = limiter.as_deref().filter(|limiter| !limiter.trusts(offered.group_id)) {
                // The limiter is waiting for this shard's permit counts, so drop the shard's tasks. The shard offers
                // them again when it sends the counts.
                let pool = self.pool(&version, now);
                pool.tasks.retain(|offered| limiter.trusts(offered.group_id));
                pool.polls.push_front(waiting);
                continue;
            }
            let ticket = limiter
                .as_deref_mut()
                .map(|limiter| limiter.issue(offered.group_id, &offered.task.fairness_key));
            if let Some(rate) = &mut self.rate
                && let Err(pause) = rate.take(now)
            {
                tracing::debug!(?pause, queue = key.name, "task queue exceeded its rate limit");
            }
            self.claimed_polls.insert((waiting.poll.node_id, waiting.poll.poll_id));
            self.claimed_tasks.insert(order, None);
            let (backlog_count, poller_delta) = self.advise(&offered.task, limiter.as_deref(), waiting.since, now);
            matches.push(Match {
                queue: key.clone(),
                poll: waiting.poll,
                task: offered.task,
                node: offered.node,
                group_id: offered.group_id,
                backlog_count,
                poller_delta,
                ticket,
                claims: offered.claims,
                since: waiting.since,
                until: waiting.until,
            });
        }
        (
            matches,
            pauses.into_iter().min().and_then(|pause| self.set_timer(pause, now)),
        )
    }

    /// Returns `pause` if a new timer is needed, or `None` if an existing timer fires by then.
    pub(super) fn set_timer(&mut self, pause: Duration, now: Instant) -> Option<Duration> {
        let at = now + pause;
        if self.timer.is_some_and(|known| known <= at + TIMER_TOLERANCE) {
            return None;
        }
        self.timer = Some(at);
        Some(pause)
    }

    /// Adds an offered task to its pool. If the pool is then over its limit, drops a task of the lowest priority.
    pub(super) fn keep(&mut self, order: TaskOrder, offered: Offered, now: Instant) {
        // A later offer replaces an earlier one, because it is more likely to come from the current leader.
        self.drop_other_offers(&order, &offered.task);
        let tasks_max = (TASKS_PER_SHARD * self.backlogs.len()).clamp(POOL_TASKS_MIN, POOL_TASKS_MAX);
        let priority = offered.task.priority;
        let fairness_key = offered.task.fairness_key.clone();
        let pool = self.pool(pool::of_task(&offered.task), now);
        pool.offered_at = now;
        pool.tasks.insert(priority, &fairness_key, order, offered);
        if pool.tasks.len() > tasks_max {
            pool.tasks.pop_last();
        }
    }

    /// Returns the non-empty backlog of each shard and level, as last reported.
    pub(super) fn reported(&self) -> impl Iterator<Item = (&LevelKey, &LevelBacklog)> {
        self.backlogs
            .values()
            .flat_map(|backlog| &backlog.levels)
            .filter(|(_, level)| level.count > 0)
    }
}
