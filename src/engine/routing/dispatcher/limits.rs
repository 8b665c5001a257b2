//! Asks brokers for the state of task queues that have a concurrency limit.

use std::collections::BTreeMap;

use bristlecone_proto::node::{DescribeLimits, LimitStatus, QueueKey, request, response};
use futures::future::join_all;
use tokio::time::Instant;

use super::TaskDispatcher;

impl TaskDispatcher {
    /// Returns the state of queues of one namespace, by queue name. A queue whose broker does not respond is left out.
    pub async fn describe_limits(&self, request: DescribeLimits, deadline: Instant) -> BTreeMap<String, LimitStatus> {
        let mut by_broker: BTreeMap<u64, Vec<QueueKey>> = BTreeMap::new();
        for queue in request.queues {
            by_broker.entry(self.queues.broker_of(&queue)).or_default().push(queue);
        }
        let calls = by_broker.into_iter().map(|(broker, queues)| {
            let request = DescribeLimits {
                queues,
                fairness_keys: request.fairness_keys.clone(),
                keys_max: request.keys_max,
                workflow_types: Vec::new(),
            };
            async move {
                let names: Vec<String> = request.queues.iter().map(|queue| queue.name.clone()).collect();
                names.into_iter().zip(self.ask_for_limits(broker, request, deadline).await)
            }
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Returns the state of the workflow limits that `request` names in its only queue, or nothing if the broker does
    /// not respond.
    pub async fn describe_workflow_limits(&self, request: DescribeLimits, deadline: Instant) -> Vec<LimitStatus> {
        let Some(broker) = request.queues.first().map(|queue| self.queues.broker_of(queue)) else { return Vec::new() };
        self.ask_for_limits(broker, request, deadline).await
    }

    async fn ask_for_limits(&self, broker: u64, request: DescribeLimits, deadline: Instant) -> Vec<LimitStatus> {
        if broker == self.router.node_id() {
            return self.queues.describe_limits(&request).statuses;
        }
        match self.router.peers().ask(broker, request::Kind::DescribeLimits(request), deadline).await {
            Ok(Some(response::Kind::Limits(limits))) => limits.statuses,
            _ => Vec::new(),
        }
    }
}
