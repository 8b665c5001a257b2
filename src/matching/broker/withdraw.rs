//! The broker's part in an orderly stop, of this node or of a node whose polls it holds.

use super::Brokers;

impl Brokers {
    /// Makes no more matches.
    pub fn close(&mut self) {
        self.closed = true;
    }

    /// Drops every poll that waits on `node`. One that is being claimed does not return if its claim fails.
    pub fn withdraw(&mut self, node: u64) {
        for queue in self.queues.values_mut() {
            queue.polls.remove_node(node);
            queue.claimed_polls.retain(|(at, _)| *at != node);
        }
    }

    /// Whether a claim is under way for a poll on a node that `is_meant` selects.
    pub fn has_claims(&self, is_meant: impl Fn(u64) -> bool) -> bool {
        self.unsettled.iter().any(|(node, count)| *count > 0 && is_meant(*node))
    }
}
