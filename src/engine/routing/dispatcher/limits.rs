//! Asks brokers for the state of task queues that have a concurrency limit, and for the state of workflow limits. The
//! admin service's handlers call this.

use std::collections::BTreeMap;

use bristlecone_base::members::{Responses, ask_members};
use bristlecone_proto::node::{DescribeLimits, LimitStatus, QueueKey, request, response};
use tokio::time::Instant;

use super::TaskDispatcher;
use crate::routing::errors::reason_of;

impl TaskDispatcher {
    /// Returns the state of queues of one namespace, by queue name. If a queue's broker does not respond, that queue's
    /// entry is an error with the broker's node id.
    pub async fn describe_limits(
        &self,
        request: DescribeLimits,
        deadline: Instant,
    ) -> BTreeMap<String, Result<LimitStatus, u64>> {
        let mut by_broker: BTreeMap<u64, Vec<QueueKey>> = BTreeMap::new();
        for queue in request.queues {
            by_broker.entry(self.queues.broker_of(&queue)).or_default().push(queue);
        }
        let ask = |broker| {
            let request = DescribeLimits {
                queues: by_broker.get(&broker).cloned().unwrap_or_default(),
                fairness_keys: request.fairness_keys.clone(),
                keys_max: request.keys_max,
                workflow_types: Vec::new(),
            };
            self.ask_for_limits(broker, request, deadline)
        };
        let Responses { mut by_node, .. } = ask_members(Vec::from_iter(by_broker.keys().copied()), ask).await;
        let mut described = BTreeMap::new();
        for (broker, queues) in by_broker {
            let mut statuses = by_node.remove(&broker).into_iter().flatten();
            described.extend(
                queues
                    .into_iter()
                    .map(|queue| (queue.name, statuses.next().ok_or(broker))),
            );
        }
        described
    }

    /// Returns the state of the workflow limits that `request` names. The request's only queue is the namespace's start
    /// queue.
    ///
    /// # Errors
    /// The node id of the broker, if it does not respond.
    pub async fn describe_workflow_limits(
        &self,
        request: DescribeLimits,
        deadline: Instant,
    ) -> Result<Vec<LimitStatus>, u64> {
        let Some(broker) = request.queues.first().map(|queue| self.queues.broker_of(queue)) else {
            return Ok(Vec::new());
        };
        self.ask_for_limits(broker, request, deadline).await.map_err(|_| broker)
    }

    async fn ask_for_limits(
        &self,
        broker: u64,
        request: DescribeLimits,
        deadline: Instant,
    ) -> Result<Vec<LimitStatus>, String> {
        if broker == self.router.node_id() {
            return Ok(self.queues.describe_limits(&request).statuses);
        }
        match self
            .router
            .peers()
            .ask(broker, request::Kind::DescribeLimits(request), deadline)
            .await
        {
            Ok(Some(response::Kind::Limits(limits))) => Ok(limits.statuses),
            other => {
                let reason = reason_of(other);
                tracing::debug!(broker, reason, "failed to read the state of concurrency limits");
                Err(reason)
            }
        }
    }
}
