//! Decides which run in a namespace's start queue may begin next. These runs wait for a permit of a workflow limit,
//! rather than for a worker's poll.
//!
//! `Brokers` calls it in place of the matching of polls. The queue's limiter counts the permits
//! (`matching/limiter.rs`). Each lane is stored as a pool, with the lane's name in place of a deployment version.
//!
//! # Contract
//! Runs are grouped into *lanes* by their workflow type and their number of ancestors. Within a lane, priorities and
//! fairness keys work as in a task queue. Across lanes, the most urgent run that its limits allow goes first. If the
//! namespace no longer has any limit, all runs are dequeued.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bristlecone_machine::start_queue::{ALL_TYPES, Lane};
use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::{DescribeLimits, KeyStatus, LimitStatus, QueueKey, Throttle};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::limits::keys_at_limit;
use super::{Brokers, Match, Offered, Queue};
use crate::matching::RUNNING_MAX;
use crate::matching::fair::{Next, min_admitted};
use crate::matching::holders::class_of_ticket;
use crate::matching::limiter::Limiter;

/// Most claims of one start queue that are in flight.
const CLAIMS_IN_FLIGHT_MAX: usize = 256;

impl Queue {
    /// Takes the runs that may begin out of a start queue.
    pub(super) fn dequeue_runs(
        &mut self,
        key: &QueueKey,
        mut limiter: Option<&mut Limiter>,
        now: Instant,
    ) -> Vec<Match> {
        let mut matches = Vec::new();
        while self.claimed_tasks.len() < CLAIMS_IN_FLIGHT_MAX
            && let Some(version) = self.next_lane(limiter.as_deref())
        {
            let lane = Lane::parse(&version);
            let has_room = |key: &str| allows(limiter.as_deref(), lane, key);
            let Next::Task(order, offered) = self.next(&version, has_room, now) else {
                break;
            };
            let Offered {
                node,
                group_id,
                task,
                claims,
            } = offered;
            if let Some(limiter) = limiter.as_deref().filter(|limiter| !limiter.trusts(group_id)) {
                // The limiter is waiting for this shard's permit counts, so drop the shard's runs. The shard offers
                // them again when it sends the counts.
                self.pool(&version, now)
                    .tasks
                    .retain(|offered| limiter.trusts(offered.group_id));
                continue;
            }
            let class = class_of_ticket(lane, &task.fairness_key);
            self.claimed_tasks.insert(order, None);
            matches.push(Match {
                queue: key.clone(),
                // No worker is involved, so the poll and the hints are empty.
                poll: Poll::default(),
                task,
                node,
                group_id,
                backlog_count: 0,
                poller_delta: 0,
                ticket: limiter.as_deref_mut().map(|limiter| limiter.issue(group_id, &class)),
                claims,
                since: now,
                until: now,
            });
        }
        matches
    }

    /// Returns the name of the pool with the most urgent run that may begin.
    fn next_lane(&self, limiter: Option<&Limiter>) -> Option<String> {
        let first = self.pools.iter().filter_map(|(version, pool)| {
            let lane = Lane::parse(version);
            if limiter.is_some_and(|limiter| !limiter.is_covered() || limiter.holders().is_full(limiter.limit(), lane))
            {
                return None;
            }
            let (_, order) = min_admitted(
                pool.tasks.heads(),
                |a, b| a.1.cmp(b.1),
                |(key, _)| allows(limiter, lane, key),
            )?;
            Some((order, version))
        });
        first.min().map(|(_, version)| version.clone())
    }
}

impl Brokers {
    /// Describes the workflow limit of one type, or of all types, with the fairness keys that `request` selects.
    pub fn describe_workflow_limit(
        &self,
        key: &QueueKey,
        workflow_type: &str,
        request: &DescribeLimits,
    ) -> LimitStatus {
        let queue = self.queues.get(key).map(Mutex::lock);
        let includes =
            |version: &str| workflow_type == ALL_TYPES || Lane::parse(version).workflow_type == workflow_type;
        // If the broker holds no runs, the shards' backlog reports are out of date, so ignore them.
        let levels = queue
            .iter()
            .filter(|queue| queue.has_tasks())
            .flat_map(|queue| queue.reported());
        let waiting = levels
            .filter(|((version, _), _)| includes(version))
            .map(|(_, level)| level.count)
            .sum();
        let mut status = LimitStatus {
            waiting,
            throttle: Throttle::Counting.into(),
            ..LimitStatus::default()
        };
        let Some(limiter) = self.limiters.lock(key) else {
            return status;
        };
        let Some(limit) = limiter.limit().workflow_types.get(workflow_type) else {
            return status;
        };
        let holders = limiter.holders();
        // At depth 0, all holders count.
        let running = holders.total(workflow_type, 0);
        if limiter.is_covered() && !limit.is_counting {
            let is_full = limit.queue_max.is_some_and(|max| running >= max) || limiter.used() >= RUNNING_MAX;
            status.set_throttle(if is_full { Throttle::Queue } else { Throttle::None });
        }
        status.running = running.into();
        status.uncounted_shards = limiter.uncounted_shards();
        let runs = || {
            let pools = queue
                .iter()
                .flat_map(|queue| &queue.pools)
                .filter(|(version, _)| includes(version));
            let held = pools
                .flat_map(|(_, pool)| pool.tasks.keys())
                .map(|(name, runs)| (name, runs as u64));
            let spilled = limiter.spilled().tasks().filter(|(_, version, _)| includes(version));
            held.chain(spilled.map(|(name, _, runs)| (name, u64::from(runs))))
        };
        status.keys_at_limit = keys_at_limit(limit, holders.running(workflow_type), runs().map(|(name, _)| name));
        if request.keys_max == 0 && request.fairness_keys.is_empty() {
            return status;
        }

        let names = holders
            .running(workflow_type)
            .map(|(name, _)| name)
            .chain(limit.key_max.keys().map(String::as_str));
        let mut waiting: BTreeMap<&str, u64> = names.map(|name| (name, 0)).collect();
        runs().for_each(|(name, runs)| *waiting.entry(name).or_default() += runs);
        let describe = |name: &str| {
            let own = holders.describe_key(workflow_type, limit, name);
            let throttle = if own.throttle() == Throttle::Key {
                own.throttle
            } else {
                status.throttle
            };
            KeyStatus {
                waiting: waiting.get(name).copied().unwrap_or(0),
                throttle,
                ..own
            }
        };
        let mut all: Vec<KeyStatus> = waiting.keys().map(|name| describe(name)).collect();
        all.retain(|key| request.keys_max > 0 && !request.fairness_keys.contains(&key.fairness_key));
        all.sort_by_key(|key| Reverse((key.throttle() == Throttle::Key, key.waiting, key.running)));
        let named = request.fairness_keys.iter().map(|name| describe(name));
        let keys = named.chain(all.into_iter().take(request.keys_max as usize)).collect();
        LimitStatus { keys, ..status }
    }
}

fn allows(limiter: Option<&Limiter>, lane: Lane<'_>, key: &str) -> bool {
    limiter.is_none_or(|limiter| {
        limiter.holders().allows(limiter.limit(), lane, key) && !limiter.spilled().awaits_recall(key)
    })
}
