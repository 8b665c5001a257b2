//! The interface through which matching reaches the shard replicas on this node.

use std::fmt::Debug;

use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{Claim, ClaimResult, CountPermits, QueueKey, Undelivered};
use bristlecone_raft::Group;
use tokio::sync::oneshot;

/// The shard replicas on this node, as matching uses them. No method blocks.
pub trait LocalShards: Debug + Send + Sync {
    /// Returns the Raft group of a shard, if this node has a replica of it.
    fn group(&self, group_id: u64) -> Option<Group>;

    /// Asks every shard to offer all its backlogs again, because the brokers may have changed.
    fn reoffer(&self);

    /// Asks the shards that this node leads to offer one queue again, because its broker dropped earlier offers.
    fn reoffer_queue(&self, queue: &QueueKey);

    /// Passes a broker's request to count running attempts to those of its shards that this node leads.
    fn count_permits(&self, request: &CountPermits);

    /// Asks a shard to start a task that a broker matched with a poll. Returns the channel for the outcome, or `None`
    /// if the shard did not accept the claim. Both `None` and a closed channel mean that the claim must be retried.
    fn submit_claim(&self, claim: Claim) -> Option<oneshot::Receiver<Outcome>>;

    /// Reports that a broker could not match a task.
    fn claim_result(&self, result: ClaimResult);

    /// Reports that a started task did not reach a worker.
    fn undelivered(&self, undelivered: Box<Undelivered>);
}

/// A node without any replicas.
#[cfg(test)]
#[derive(Debug)]
pub(super) struct NoShards;

#[cfg(test)]
impl LocalShards for NoShards {
    fn group(&self, _: u64) -> Option<Group> {
        None
    }

    fn reoffer(&self) {}

    fn reoffer_queue(&self, _: &QueueKey) {}

    fn count_permits(&self, _: &CountPermits) {}

    fn submit_claim(&self, _: Claim) -> Option<oneshot::Receiver<Outcome>> {
        None
    }

    fn claim_result(&self, _: ClaimResult) {}

    fn undelivered(&self, _: Box<Undelivered>) {}
}
