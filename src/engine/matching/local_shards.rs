//! The interface through which matching reaches the shard replicas on this node.
//!
//! Brokers' messages to shards arrive here.

use std::fmt::Debug;

use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{Claim, ClaimResult, CountPermits, QueueKey, SpillRequest, Undelivered};
use bristlecone_raft::Group;
use tokio::sync::oneshot;

/// The shard replicas on this node, as matching uses them. No method blocks.
pub trait LocalShards: Debug + Send + Sync {
    /// Returns the Raft group of a shard, if this node has a replica of it.
    fn group(&self, group_id: u64) -> Option<Group>;

    /// Returns the Raft group of the shard that holds an entity, if this node has a replica of it.
    fn group_of(&self, entity: &EntityId) -> Option<Group>;

    /// Asks the shards that have anything on offer to confirm it, because notices may have been lost.
    fn confirm_offers(&self);

    /// Asks every shard to offer all its backlogs again, because the brokers may have changed.
    fn reoffer(&self);

    /// Asks one or all of the shards that this node leads to offer a queue again, because its broker is missing tasks.
    fn reoffer_queue(&self, queue: &QueueKey, group_id: Option<u64>);

    /// Passes a broker's request to count running attempts to each requested shard that this node leads.
    fn count_permits(&self, request: &CountPermits);

    /// Passes a broker's request to spill or recall flows to its shard, if this node leads that shard.
    fn spill(&self, request: SpillRequest);

    /// Asks a shard to start a task that a broker matched with a poll. Returns the channel for the outcome, or `None`
    /// if the shard did not accept the claim. Both `None` and a closed channel mean that the claim must be retried.
    fn submit_claim(&self, claim: Claim) -> Option<oneshot::Receiver<Outcome>>;

    /// Reports that a broker could not match a task.
    fn claim_result(&self, result: ClaimResult);

    /// Reports that a started task did not reach a worker.
    fn undelivered(&self, undelivered: Box<Undelivered>);
}

/// Shards whose claims a test decides.
#[cfg(test)]
#[derive(Debug, Default)]
pub(super) struct FakeShards {
    pub claims: parking_lot::Mutex<Vec<(Claim, oneshot::Sender<Outcome>)>>,
}

#[cfg(test)]
impl LocalShards for FakeShards {
    fn group(&self, _: u64) -> Option<Group> {
        None
    }

    fn group_of(&self, _: &EntityId) -> Option<Group> {
        None
    }

    fn confirm_offers(&self) {}

    fn reoffer(&self) {}

    fn reoffer_queue(&self, _: &QueueKey, _: Option<u64>) {}

    fn count_permits(&self, _: &CountPermits) {}

    fn spill(&self, _: SpillRequest) {}

    fn submit_claim(&self, claim: Claim) -> Option<oneshot::Receiver<Outcome>> {
        let (done, outcome) = oneshot::channel();
        self.claims.lock().push((claim, done));
        Some(outcome)
    }

    fn claim_result(&self, _: ClaimResult) {}

    fn undelivered(&self, _: Box<Undelivered>) {}
}
