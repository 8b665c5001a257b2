//! Passes a batch job's condition to the router in a task-local variable. The job calls ordinary RPC handlers, and the
//! router attaches the condition to each input that they send.
//!
//! A *batch job* is one of Temporal's batch operations. Its *condition* is that the run still matches the job's filter,
//! which the shard checks in the step that applies the operation (`shard/actor/decide/batch.rs`).

use bristlecone_proto::entity::BatchCondition;

tokio::task_local! {
    static CURRENT: Option<Box<BatchCondition>>;
}

/// Runs `work`. The inputs that it sends through a batch job's router take effect only if `condition` holds.
pub fn only_if<F: Future>(condition: Option<Box<BatchCondition>>, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(condition, work)
}

pub(super) fn current() -> Option<Box<BatchCondition>> {
    CURRENT.try_with(Clone::clone).ok().flatten()
}
