//! Removes work from the brokers before it is matched: withdraws the polls of a node that is stopping, and cancels the
//! offers of Nexus tasks whose callers have stopped waiting.

use bristlecone_proto::node::Offer;

use super::{Brokers, TaskOrder};

impl Brokers {
    /// Drops the tasks of an earlier offer.
    pub fn cancel_offer(&self, offer: &Offer) {
        let Some(mut queue) = offer.queue.as_ref().and_then(|key| self.lock(key)) else {
            return;
        };
        for task in &offer.tasks {
            let order = TaskOrder::of(task);
            for pool in queue.pools.values_mut() {
                pool.tasks.remove(task.priority, &task.fairness_key, &order);
            }
        }
    }

    /// Stops making matches, because this node is stopping.
    pub fn close(&mut self) {
        self.closed = true;
    }

    /// Drops every poll that waits on `node`. A poll with a claim in flight is not requeued if the claim fails.
    pub fn withdraw(&mut self, node: u64) {
        for queue in self.queues.values_mut() {
            let queue = queue.get_mut();
            queue.pools.values_mut().for_each(|pool| pool.polls.remove_node(node));
            queue.claimed_polls.retain(|(at, _)| *at != node);
        }
    }

    /// Returns whether a claim is in flight for a poll on a node that `selects` accepts.
    pub fn has_claims(&self, selects: impl Fn(u64) -> bool) -> bool {
        self.unsettled
            .lock()
            .iter()
            .any(|(node, count)| *count > 0 && selects(*node))
    }
}
