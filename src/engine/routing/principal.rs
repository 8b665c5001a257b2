//! Passes the identity of a call's client to the router in a task-local variable. The router attaches it to each input
//! that the call's handler sends to a shard.

use bristlecone_proto::temporal::api::common::v1::Principal;

tokio::task_local! {
    static CURRENT: Option<Box<Principal>>;
}

/// Runs `work`. If `principal` is set, it is recorded in the history events that the inputs of `work` cause.
pub fn on_behalf_of<F: Future>(principal: Option<Box<Principal>>, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(principal, work)
}

pub(super) fn current() -> Option<Box<Principal>> {
    CURRENT.try_with(Clone::clone).ok().flatten()
}
