//! The broker's part in a graceful stop, either of this node or of a node whose polls it holds.

use super::Brokers;

impl Brokers {
    /// Stops making matches.
    pub fn close(&mut self) {
        self.closed = true;
    }

    /// Drops every poll that waits on `node`. A poll with a claim in flight is not requeued if the claim fails.
    pub fn withdraw(&mut self, node: u64) {
        for queue in self.queues.values_mut() {
            queue.pools.values_mut().for_each(|pool| pool.polls.remove_node(node));
            queue.claimed_polls.retain(|(at, _)| *at != node);
        }
    }

    /// Returns whether a claim is in flight for a poll on a node that `selects` accepts.
    pub fn has_claims(&self, selects: impl Fn(u64) -> bool) -> bool {
        self.unsettled.iter().any(|(node, count)| *count > 0 && selects(*node))
    }
}
