//! Runs the limiters of the limited queues that this node brokers: sends their count requests, passes on the shards'
//! reports, and publishes their metrics. The protocol is described in `limiter.rs`.
//!
//! A *count request* asks shards how many they are running.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::prometheus::{Namespace, SampledGauges};
use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{
    DescribeLimits, LimitStatus, LimitStatuses, PermitReport, QueueKey, TaskKind, Throttle, notice,
};
use bristlecone_proto::record::Ballot;
use bristlecone_runtime::next_tick;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::broker::Match;
use super::{LimitedQueue, Queues, subscription};
use crate::metadata::MetaView;

/// How often the gauges are updated while any queue has a limit.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

impl Queues {
    /// Keeps a limiter for each limited queue that this node brokers. Runs until the node stops.
    pub async fn run_limits(self, mut meta: watch::Receiver<Arc<MetaView>>) {
        let mut gauges = SampledGauges::default();
        let mut publish_at = Instant::now();
        loop {
            let view = meta.borrow_and_update().clone();
            let request_at = self.maintain_limiters(&view);
            if publish_at <= Instant::now() {
                self.publish_limits(&view, &mut gauges);
                publish_at = next_tick(METRICS_INTERVAL);
            }
            let is_idle = view.concurrency_limits().is_empty() && gauges.is_empty();
            tokio::select! {
                biased;
                Ok(()) = meta.changed() => {}
                () = self.inner.limiter_work.notified() => {}
                () = sleep_until(request_at.map_or(publish_at, |at| at.min(publish_at))), if !is_idle => {}
            }
        }
    }

    /// Sends a report from a shard on this node to the broker on `node`.
    pub fn report_permits(&self, node: u64, report: PermitReport) {
        self.send_notice(node, notice::Kind::PermitReport(report));
    }

    /// Describes limited queues that this node brokers.
    pub fn describe_limits(&self, request: &DescribeLimits) -> LimitStatuses {
        let now = Instant::now();
        let wall = self.inner.clock.wall();
        let describe = |queue: &QueueKey| {
            let brokers = self.inner.brokers.read();
            if queue.kind() == TaskKind::StartQueue {
                let types = request.workflow_types.iter();
                return types
                    .map(|name| brokers.describe_workflow_limit(queue, name, request))
                    .collect();
            }
            vec![brokers.describe_limit(queue, &request.fairness_keys, request.keys_max as usize, now, wall)]
        };
        let statuses = request.queues.iter().flat_map(describe);
        LimitStatuses {
            statuses: statuses
                .map(|status| LimitStatus {
                    broker: self.inner.me,
                    ..status
                })
                .collect(),
        }
    }

    pub(super) fn handle_permit_report(&self, report: PermitReport) {
        let (matches, is_recounting) = self.inner.brokers.read().on_permit_report(report, Instant::now());
        if is_recounting {
            self.inner.limiter_work.notify_one();
        }
        self.claim_all(matches);
    }

    /// Applies the outcome of the claim that carried a match's ticket, if it has one.
    pub(super) fn settle_ticket(&self, matched: &Match, outcome: Outcome) {
        if matched.ticket.is_some() && self.inner.brokers.read().settle_ticket(matched, outcome) {
            self.inner.limiter_work.notify_one();
        }
    }

    /// Updates the limiters, and sends their count requests. Returns when the next request is due.
    fn maintain_limiters(&self, view: &MetaView) -> Option<Instant> {
        let ballot = Ballot {
            term: self.inner.clock.wall().unsigned_abs(),
            node_id: self.inner.me,
        };

        let mut mine = Vec::new();
        // A held cluster must not send count requests, so it keeps no limiters.
        if !view.is_held() {
            for (namespace_id, name, _) in view.concurrency_limits().iter() {
                let queue = LimitedQueue::new(namespace_id, name);
                if self.broker_of(&queue.key()) == self.inner.me {
                    mine.push(queue);
                }
            }
        }

        let groups: Vec<u64> = view.shards().map(|shard| shard.group_id).collect();
        let work = self.inner.brokers.write().maintain_limiters(
            view.concurrency_limits(),
            mine,
            &groups,
            ballot,
            Instant::now(),
        );
        self.claim_all(work.matches);
        let subscriptions = work.released.into_iter().map(|key| subscription(key, None));
        for kind in work
            .requests
            .into_iter()
            .map(notice::Kind::CountPermits)
            .chain(subscriptions)
        {
            self.broadcast(&kind);
        }
        work.request_at
    }

    /// Sets the gauges of this node's limiters.
    fn publish_limits(&self, view: &MetaView, gauges: &mut SampledGauges) {
        let mut queues = self.inner.brokers.read().limited_queues();
        for queue in queues.extract_if(.., |queue| queue.kind() == TaskKind::StartQueue) {
            self.add_workflow_gauges(view, queue, gauges);
        }
        let request = DescribeLimits {
            queues,
            ..DescribeLimits::default()
        };
        for (queue, status) in request.queues.iter().zip(self.describe_limits(&request).statuses) {
            let Some(namespace) = view.namespace_by_id(&queue.namespace_id) else {
                continue;
            };
            let max = view
                .concurrency_limits()
                .of_queue(queue)
                .and_then(|limit| limit.queue_max);
            add_gauges(gauges, &namespace.metrics, &queue.name, &status, max.unwrap_or(0));
        }
        gauges.publish();
    }

    fn add_workflow_gauges(&self, view: &MetaView, queue: QueueKey, gauges: &mut SampledGauges) {
        let limits = view.concurrency_limits().of_queue(&queue);
        let Some((limits, namespace)) = limits.zip(view.namespace_by_id(&queue.namespace_id)) else {
            return;
        };
        let workflow_types = limits.workflow_types.keys().cloned().collect();
        let request = DescribeLimits {
            queues: vec![queue],
            workflow_types,
            ..DescribeLimits::default()
        };
        for ((name, limit), status) in limits
            .workflow_types
            .iter()
            .zip(self.describe_limits(&request).statuses)
        {
            let label = [("workflowType", if name.is_empty() { "__all__" } else { name.as_str() })];
            for (gauge, value) in [
                ("workflow_limit_max", limit.queue_max.unwrap_or(0).into()),
                ("workflow_limit_running", status.running),
                ("workflow_limit_waiting", status.waiting),
                ("workflow_limit_keys_reached", status.keys_at_limit),
                (
                    "workflow_limit_counting",
                    (status.throttle() == Throttle::Counting).into(),
                ),
            ] {
                gauges.add(&namespace.metrics, gauge, [&[], &label], value as f64);
            }
        }
    }
}

fn add_gauges(gauges: &mut SampledGauges, namespace: &Namespace, queue: &str, status: &LimitStatus, max: u32) {
    for (name, value) in [
        ("concurrency_limit_max", max.into()),
        ("concurrency_limit_running", status.running),
        ("concurrency_limit_waiting", status.waiting),
        (
            "concurrency_limit_reached",
            (status.throttle() == Throttle::Queue).into(),
        ),
        ("concurrency_limit_keys_reached", status.keys_at_limit),
        (
            "concurrency_limit_uncounted_shards",
            status.uncounted_shards.len() as u64,
        ),
    ] {
        gauges.add(namespace, name, [&[], &[("taskqueue", queue)]], value as f64);
    }
}
