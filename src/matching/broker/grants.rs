//! Decides which nodes may prefetch the tasks of a workflow task queue (`matching/prefetch.rs`).
//!
//! # Contract
//! A prefetched task has left the broker, so no later task can overtake it. A queue is therefore granted only while the
//! order of its tasks is that of their age: it has no rate limit, and all recent tasks have the same priority and
//! fairness key. The offer or the setting that ends this revokes all grants at once.
//!
//! A node is granted a queue when its polls are matched in quick succession and tasks are left over. Otherwise
//! the grant lapses, because spares would only take tasks from the workers that are waiting.

use std::time::Duration;

use bristlecone_proto::node::{Offer, PrefetchGrant, QueueKey, TaskKind};
use bristlecone_storage::planted::{self, Bug};
use tokio::time::Instant;

use super::{Brokers, Match, Queue, REPORT_RETENTION, pool, rate_of};
use crate::matching::prefetch::{GRANT_TIME, HOLD_TIME, RATE_WINDOW};

/// A grant is renewed at most this often.
const RENEW_INTERVAL: Duration = Duration::from_millis(100);
/// How long after its last grant a node may still have spares.
const SPARES_TIME: Duration = GRANT_TIME.saturating_add(HOLD_TIME).saturating_mul(2);
/// How long a start that is passed on keeps its queue from being evicted. This is the default workflow task timeout.
const PASSED_ON_TIME: Duration = Duration::from_secs(10);
/// How long a queue counts as mixed. Shards repeat their offers within this time, for as long as the tasks wait.
const MIXED_TIME: Duration = REPORT_RETENTION;

/// A queue's grants, and the facts that they depend on.
#[derive(Debug, Default)]
pub(super) struct Grants {
    /// The nodes that may still have spares, with the times of their latest grants.
    sent: Vec<(u64, Instant)>,
    /// The priority and fairness key of the latest task.
    class: Option<(u32, String)>,
    /// When a task last differed from the one before it in priority or fairness key.
    mixed_at: Option<Instant>,
    matched_at: Option<Instant>,
    /// When a start was last passed on.
    passed_on_at: Option<Instant>,
}

impl Brokers {
    /// Takes the grants and revocations to send, with their nodes.
    pub fn take_grants(&mut self) -> Vec<(u64, PrefetchGrant)> {
        std::mem::take(&mut self.grants)
    }
}

impl Grants {
    /// Returns whether evicting the queue could lose a revocation, or a start that no shard will offer again.
    pub fn prevent_eviction(&self, now: Instant) -> bool {
        self.sent.iter().any(|(_, at)| now.saturating_duration_since(*at) < SPARES_TIME)
            || self.passed_on_at.is_some_and(|at| now.saturating_duration_since(at) < PASSED_ON_TIME)
    }

    /// Records the priorities and fairness keys of an offer, and of the backlog behind it.
    pub fn note_offer(&mut self, offer: &Offer, now: Instant) {
        if offer.tasks.iter().any(|task| !task.started_request_id.is_empty()) {
            self.passed_on_at = Some(now);
        }
        // Priority 0 is that of queries and of starts that are passed on, which any queue can have.
        for task in offer.tasks.iter().filter(|task| task.priority != 0) {
            let is_same = |(priority, key): &(u32, String)| *priority == task.priority && *key == task.fairness_key;
            if !self.class.as_ref().is_some_and(is_same)
                && self.class.replace((task.priority, task.fairness_key.clone())).is_some()
            {
                self.mixed_at = Some(now);
            }
        }
        let mut priorities = offer.backlog.keys().chain(offer.version_backlogs.iter().map(|level| &level.priority));
        if self.class.as_ref().is_some_and(|(known, _)| priorities.any(|priority| priority != known)) {
            self.mixed_at = Some(now);
        }
    }
}

impl Queue {
    /// Adds the grants that the new `matches` have earned to `notices`, or the revocations if the queue allows none.
    pub(super) fn review_grants(
        &mut self,
        key: &QueueKey,
        matches: &[Match],
        notices: &mut Vec<(u64, PrefetchGrant)>,
        now: Instant,
    ) {
        if key.kind() != TaskKind::Workflow {
            return;
        }
        let notice = |node, is_revoked| (node, PrefetchGrant { queue: Some(key.clone()), is_revoked });
        self.grants.sent.retain(|(_, at)| now.saturating_duration_since(*at) < SPARES_TIME);
        if !self.is_ordered_by_age(now) {
            return notices.extend(self.grants.sent.drain(..).map(|(node, _)| notice(node, true)));
        }
        for matched in matches {
            let node = matched.poll.node_id;
            if self.earns_grant(matched, now) {
                self.grants.sent.retain(|(known, _)| *known != node);
                self.grants.sent.push((node, now));
                notices.push(notice(node, false));
            }
            self.grants.matched_at = Some(now);
        }
    }

    fn is_ordered_by_age(&self, now: Instant) -> bool {
        let is_mixed = self.grants.mixed_at.is_some_and(|at| now.saturating_duration_since(at) < MIXED_TIME);
        let key_rate = self.config.as_ref().and_then(|it| rate_of(it.fairness_keys_rate_limit_default.as_ref()));
        (!is_mixed || planted::has(Bug::PrefetchIgnoresPriority)) && self.rate.is_none() && key_rate.is_none()
    }

    fn earns_grant(&self, matched: &Match, now: Instant) -> bool {
        let is_within = |at: Instant, span: Duration| now.saturating_duration_since(at) < span;
        let is_current = |(node, at): &(u64, Instant)| *node == matched.poll.node_id && is_within(*at, RENEW_INTERVAL);
        self.grants.matched_at.is_some_and(|at| is_within(at, RATE_WINDOW))
            && !self.grants.sent.iter().any(is_current)
            && self.pools.get(pool::of_poll(&matched.poll)).is_some_and(|pool| !pool.tasks.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::node::claim_result::Outcome;
    use bristlecone_proto::node::{OfferedTask, PollRegister};

    use super::super::tests::{offer, poll, task};
    use super::*;

    /// Offers ten tasks, registers three polls, and returns whether each resulting notice is a revocation.
    fn drain(brokers: &mut Brokers, register: impl Fn(u64) -> PollRegister, now: Instant) -> Vec<bool> {
        brokers.offer(1, offer((0..10).map(|number| task(&number.to_string(), 3, number)).collect()), now);
        (1..=3).for_each(|id| drop(brokers.register(register(id), now, 0)));
        revocations(brokers)
    }

    fn revocations(brokers: &mut Brokers) -> Vec<bool> {
        brokers.take_grants().into_iter().map(|(_, grant)| grant.is_revoked).collect()
    }

    #[test]
    fn another_priority_or_fairness_key_revokes_the_grant_and_prevents_new_ones() {
        for other in [task("urgent", 1, 0), OfferedTask { fairness_key: "key".into(), ..task("keyed", 3, 0) }] {
            let (mut brokers, now) = (Brokers::default(), Instant::now());
            assert_eq!(drain(&mut brokers, |id| poll(id, 1_000), now), [false]);
            brokers.offer(1, offer(vec![other]), now);
            assert_eq!(revocations(&mut brokers), [true]);
            assert!(drain(&mut brokers, |id| poll(id + 10, 1_000), now + GRANT_TIME).is_empty());
        }
    }

    #[test]
    fn a_grant_is_renewed_only_while_tasks_are_left_over() {
        let (mut brokers, now) = (Brokers::default(), Instant::now());
        assert_eq!(drain(&mut brokers, |id| poll(id, 1_000), now), [false]);
        (4..=6).for_each(|id| drop(brokers.register(poll(id, 1_000), now + RENEW_INTERVAL, 0)));
        assert_eq!(revocations(&mut brokers), [false]);
        (7..=20).for_each(|id| drop(brokers.register(poll(id, 1_000), now + RENEW_INTERVAL, 0)));
        let later = offer(vec![task("a", 3, 20), task("b", 3, 21)]);
        assert_eq!(brokers.offer(1, later, now + 2 * RENEW_INTERVAL).0.len(), 2);
        assert!(revocations(&mut brokers).is_empty());
    }

    #[test]
    fn a_grant_or_a_start_that_is_passed_on_prevents_eviction_for_a_limited_time() {
        let now = Instant::now();
        let mut grants = Grants { sent: vec![(1, now)], ..Grants::default() };
        assert!(grants.prevent_eviction(now + GRANT_TIME) && !grants.prevent_eviction(now + SPARES_TIME));
        grants.note_offer(&offer(vec![OfferedTask { started_request_id: "first".into(), ..task("a", 0, 0) }]), now);
        assert!(grants.prevent_eviction(now + SPARES_TIME) && !grants.prevent_eviction(now + PASSED_ON_TIME));
    }

    #[test]
    fn a_queue_with_a_rate_limit_is_not_granted() {
        let limited = |id| {
            let mut register = poll(id, 1_000);
            register.poll.as_mut().expect("a poll").tasks_per_second_max = Some(1_000.0);
            register
        };
        assert!(drain(&mut Brokers::default(), limited, Instant::now()).is_empty());
    }

    #[test]
    fn a_start_that_is_passed_on_is_claimed_with_its_own_request_id() {
        let (mut brokers, now) = (Brokers::default(), Instant::now());
        brokers.offer(1, offer(vec![OfferedTask { started_request_id: "first".into(), ..task("a", 0, 0) }]), now);
        let matched = brokers.register(poll(1, 1_000), now, 0).pop().expect("a match");
        assert_eq!(matched.claiming_poll().request_id, "first");
        assert!(brokers.settle(matched, Outcome::Retry, now).is_empty());
        let undecided = brokers.take_undecided().pop().expect("a retry");
        assert_eq!(brokers.retry(undecided, now).pop().expect("a match").claiming_poll().request_id, "first");
    }
}
