//! Workflows and activities for the Rust SDK's test workers.

mod activities;
mod parents;
mod workflows;

use std::time::Duration;

use temporalio_sdk::WorkerOptions;

pub use activities::{Activities, WAITING, hang_outcome};
pub use parents::{CancelsOther, LeavesChildren, Parent};
pub use workflows::{
    AwaitsAsyncCompletion, CancelsActivity, CleansUp, CountsDown, Fails, FailsOnce, Greeting, Inbox, LocalActivities,
    Retries, Sleeper, Timeouts, Timers,
};

/// Returns worker options that register all test workflows and activities and cache up to `cached` workflows.
///
/// # Errors
/// Fails if the SDK rejects a workflow registration.
pub fn options(queue: &str, cached: usize) -> anyhow::Result<WorkerOptions> {
    let options = WorkerOptions::new(queue)
        .max_cached_workflows(cached)
        // Cancellation arrives in heartbeat responses. By default, heartbeats are sent at 80% of their timeout.
        .max_heartbeat_throttle_interval(Duration::from_millis(200))
        .register_activities(Activities)
        .register_workflow::<Greeting>()?
        .register_workflow::<Retries>()?
        .register_workflow::<Timeouts>()?
        .register_workflow::<CancelsActivity>()?
        .register_workflow::<AwaitsAsyncCompletion>()?
        .register_workflow::<Timers>()?
        .register_workflow::<Inbox>()?
        .register_workflow::<LocalActivities>()?
        .register_workflow::<CleansUp>()?
        .register_workflow::<CountsDown>()?
        .register_workflow::<Fails>()?
        .register_workflow::<FailsOnce>()?
        .register_workflow::<Sleeper>()?
        .register_workflow::<Parent>()?
        .register_workflow::<LeavesChildren>()?
        .register_workflow::<CancelsOther>()?;
    Ok(options.build())
}
