//! Chooses which waiting tasks a shard should drop from its memory (*spill*) because their fairness key is at its
//! concurrency limit. Once the shard has spilled them, the broker drops them too. See `matching::spilled`.
//!
//! The broker recalls a spilled flow, so that the shard offers it again, when the key is below its limit. A shard is
//! *crowded* if more keys are waiting than it keeps in memory.

use bristlecone_proto::node::{FlowKey, PermitReport, QueueKey, SpillRequest};
use tokio::time::Instant;

use super::{Brokers, Followup, Offered, Queue};
use crate::matching::limiter::Limiter;

impl Brokers {
    /// Recalls the flows of the keys that are below their limit again. Call this after each change that may free a
    /// permit.
    pub(super) fn recall_flows(&self, key: &QueueKey, limiter: &mut Limiter, now: Instant) {
        limiter.recall_flows(now);
        self.send_spill_requests(key, limiter);
    }

    /// Sends the limiter's requests to spill and recall flows.
    pub(super) fn send_spill_requests(&self, key: &QueueKey, limiter: &mut Limiter) {
        for request in limiter.spilled_mut().take_requests() {
            metrics::counter!("concurrency_limit_recalls").increment(request.recall.len() as u64);
            self.work.lock().followups.push(Followup::Spill(SpillRequest {
                queue: Some(key.clone()),
                ..request
            }));
        }
    }
}

impl Queue {
    /// Asks each crowded shard to spill the flows of the keys that are at their limit.
    pub(super) fn spill_keys_at_limit(&self, limiter: &mut Limiter, now: Instant) {
        let is_crowded = |group_id: u64| self.backlogs.get(&group_id).is_some_and(|backlog| backlog.is_crowded);
        if !limiter.is_covered() || !self.backlogs.keys().copied().any(is_crowded) {
            return;
        }
        for (version, pool) in &self.pools {
            for (key, tasks) in pool.tasks.by_key() {
                let mut tasks = tasks.filter(|offered| is_crowded(offered.group_id)).peekable();
                if tasks.peek().is_some() && limiter.is_at_key_limit(version, key) {
                    tasks.for_each(|offered| limiter.spilled_mut().spill(offered.group_id, &offered.task, now));
                }
            }
        }
    }

    /// Drops the tasks of the flows that a shard has spilled.
    pub(super) fn drop_spilled(&mut self, report: &PermitReport) {
        let spilled = report
            .spilled
            .iter()
            .filter(|spilled| spilled.tasks.is_some())
            .filter_map(|spilled| spilled.flow.as_ref());
        for FlowKey {
            fairness_key,
            key_version,
            priority,
            is_ramped,
        } in spilled
        {
            let is_in_flow = |Offered { group_id, task, .. }: &Offered| {
                (*group_id, &task.key_version, task.is_ramped) == (report.group_id, key_version, *is_ramped)
            };
            self.pools
                .values_mut()
                .for_each(|pool| pool.tasks.remove_of_key(*priority, fairness_key, is_in_flow));
        }
    }
}
