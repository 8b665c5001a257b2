//! Test workflows that do not involve other workflows.

use std::time::Duration;

use temporalio_common::RetryPolicy;
use temporalio_macros::{workflow, workflow_methods};
use temporalio_sdk::{
    ActivityCancellationType, ActivityCloseTimeouts, ActivityExecutionError, ActivityOptions, ApplicationFailure,
    CancellableFuture, ContinueAsNewOptions, LocalActivityOptions, SyncWorkflowContext, TimerResult,
    WorkflowCancellationToken, WorkflowContext, WorkflowContextView, WorkflowResult,
};

use super::Activities;

const SHORT: Duration = Duration::from_millis(500);
const LONG: Duration = Duration::from_secs(60);
const FOREVER: Duration = Duration::from_secs(3600);

fn fast_retry() -> RetryPolicy {
    RetryPolicy::builder()
        .initial_interval(Duration::from_millis(50))
        .maximum_interval(Duration::from_millis(200))
        .build()
}

fn no_retry() -> RetryPolicy {
    RetryPolicy::builder().maximum_attempts(1).build()
}

fn plain() -> ActivityOptions {
    ActivityOptions::start_to_close_timeout(LONG)
}

/// Runs a single activity.
#[workflow]
#[derive(Default)]
pub struct Greeting;

#[workflow_methods]
impl Greeting {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>, name: String) -> WorkflowResult<String> {
        Ok(ctx.execute_activity(Activities::greet, name, plain()).await?)
    }
}

/// Exercises activity retries. Returns the number of the attempt that succeeded, the step at which an activity resumed
/// from its heartbeat details, and the error messages of two activities that failed permanently.
#[workflow]
#[derive(Default)]
pub struct Retries;

#[workflow_methods]
impl Retries {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>) -> WorkflowResult<(u32, u32, Vec<String>)> {
        let retried = || {
            ActivityOptions::with_start_to_close_timeout(LONG)
                .retry_policy(fast_retry())
                .heartbeat_timeout(LONG)
                .build()
        };
        let third = ctx.execute_activity(Activities::fail_until, 3u32, retried()).await?;
        let resumed = ctx.execute_activity(Activities::count, 10u32, retried()).await?;
        let mut failures = Vec::new();
        let twice = RetryPolicy::builder()
            .initial_interval(Duration::from_millis(10))
            .maximum_attempts(2)
            .build();
        let twice = ActivityOptions::with_start_to_close_timeout(LONG)
            .retry_policy(twice)
            .build();
        if let Err(error) = ctx.execute_activity(Activities::fail_until, 9u32, twice).await {
            failures.push(describe(&error));
        }
        if let Err(error) = ctx
            .execute_activity(Activities::fail_permanently, "broken".to_string(), plain())
            .await
        {
            failures.push(describe(&error));
        }
        Ok((third, resumed, failures))
    }
}

/// Describes an activity failure by its timeout type, as "cancelled", or by the message of its cause.
fn describe(error: &ActivityExecutionError) -> String {
    if let Some(timeout) = error.as_timeout() {
        return format!("{:?}", timeout.timeout_type());
    }
    match error {
        ActivityExecutionError::Cancelled(_) => "cancelled".to_string(),
        other => other
            .cause()
            .map_or_else(|| other.to_string(), |cause| cause.failure().message.clone()),
    }
}

/// Triggers each of the four activity timeouts and returns their types.
#[workflow]
#[derive(Default)]
pub struct Timeouts;

#[workflow_methods]
impl Timeouts {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>) -> WorkflowResult<Vec<String>> {
        let close = |timeouts| ActivityOptions::with_close_timeouts(timeouts);
        let all = [
            ActivityOptions::with_start_to_close_timeout(SHORT)
                .retry_policy(no_retry())
                .build(),
            // Long enough for a busy worker to start the activity, so that no other timeout applies.
            ActivityOptions::with_schedule_to_close_timeout(Duration::from_secs(5)).build(),
            close(ActivityCloseTimeouts::ScheduleToClose(LONG))
                .schedule_to_start_timeout(SHORT)
                .task_queue("unpolled".to_string())
                .build(),
            ActivityOptions::with_start_to_close_timeout(LONG)
                .heartbeat_timeout(SHORT)
                .retry_policy(no_retry())
                .build(),
        ];
        let mut caught = Vec::new();
        for options in all {
            match ctx.execute_activity(Activities::hang, false, options).await {
                Ok(()) => caught.push("ended".to_string()),
                Err(error) => caught.push(describe(&error)),
            }
        }
        Ok(caught)
    }
}

/// Cancels an activity once it is running, and returns how it ended.
#[workflow]
#[derive(Default)]
pub struct CancelsActivity;

#[workflow_methods]
impl CancelsActivity {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>, waits: bool) -> WorkflowResult<String> {
        let kind = match waits {
            true => ActivityCancellationType::WaitCancellationCompleted,
            false => ActivityCancellationType::TryCancel,
        };
        let options = ActivityOptions::with_start_to_close_timeout(LONG)
            .heartbeat_timeout(LONG)
            .cancellation_type(kind)
            .build();
        let running = ctx.execute_activity(Activities::hang, true, options);
        ctx.execute_activity(Activities::wait_for_hang, (), plain()).await?;
        running.cancel();
        Ok(match running.await {
            Ok(()) => "ended".to_string(),
            Err(error) => describe(&error),
        })
    }
}

/// Runs an activity that the test completes asynchronously.
#[workflow]
#[derive(Default)]
pub struct AwaitsAsyncCompletion;

#[workflow_methods]
impl AwaitsAsyncCompletion {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>, activity_id: String) -> WorkflowResult<String> {
        let options = ActivityOptions::with_start_to_close_timeout(LONG)
            .heartbeat_timeout(LONG)
            .retry_policy(no_retry())
            .activity_id(activity_id)
            .build();
        Ok(ctx.execute_activity(Activities::complete_async, (), options).await?)
    }
}

/// Awaits three timers in sequence and cancels a fourth. Returns the elapsed workflow time in milliseconds.
#[workflow]
#[derive(Default)]
pub struct Timers;

#[workflow_methods]
impl Timers {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>) -> WorkflowResult<u64> {
        let began = ctx.workflow_time();
        let forgotten = ctx.timer(FOREVER);
        for _ in 0..3 {
            ctx.timer(Duration::from_millis(200)).await;
        }
        forgotten.cancel();
        if forgotten.await != TimerResult::Cancelled {
            return Err(ApplicationFailure::non_retryable("a cancelled timer fired").into());
        }
        let took = ctx
            .workflow_time()
            .zip(began)
            .and_then(|(now, began)| now.duration_since(began).ok());
        Ok(took.map_or(0, |took| took.as_millis() as u64))
    }
}

/// Collects signals until it receives "done". A query returns those received so far.
#[workflow]
#[derive(Default)]
pub struct Inbox {
    items: Vec<String>,
}

#[workflow_methods]
impl Inbox {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>) -> WorkflowResult<Vec<String>> {
        ctx.wait_condition(|state| state.items.iter().any(|item| item == "done"))
            .await?;
        Ok(ctx.state(|state| state.items.clone()))
    }

    #[signal]
    pub fn put(&mut self, _ctx: &mut SyncWorkflowContext<Self>, item: String) {
        self.items.push(item);
    }

    #[query]
    pub fn seen(&self, _ctx: &WorkflowContextView) -> Vec<String> {
        self.items.clone()
    }
}

/// Runs local activities that succeed, retry and fail, then records a patch marker.
#[workflow]
#[derive(Default)]
pub struct LocalActivities;

#[workflow_methods]
impl LocalActivities {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>) -> WorkflowResult<(String, u32, bool, bool)> {
        let options = |retry| {
            LocalActivityOptions::builder()
                .start_to_close_timeout(LONG)
                .retry_policy(retry)
                .build()
        };
        let greeting = ctx
            .execute_local_activity(Activities::greet, "local".to_string(), options(fast_retry()))
            .await?;
        let third = ctx
            .execute_local_activity(Activities::fail_until, 3u32, options(fast_retry()))
            .await?;
        let failed = ctx
            .execute_local_activity(Activities::fail_permanently, "broken".to_string(), options(no_retry()))
            .await;
        let patched = ctx.patched("a-marker");
        Ok((greeting, third, failed.is_err(), patched))
    }
}

/// Runs a cleanup activity after it is cancelled.
#[workflow]
#[derive(Default)]
pub struct CleansUp;

#[workflow_methods]
impl CleansUp {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>) -> WorkflowResult<String> {
        if ctx.timer(FOREVER).await != TimerResult::Cancelled {
            return Ok("slept".to_string());
        }
        let options = ActivityOptions::with_start_to_close_timeout(LONG)
            .cancellation_token(WorkflowCancellationToken::new())
            .build();
        Ok(ctx
            .execute_activity(Activities::greet, "cleanup".to_string(), options)
            .await?)
    }
}

/// Continues as new `left` times.
#[workflow]
#[derive(Default)]
pub struct CountsDown;

#[workflow_methods]
impl CountsDown {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>, left: u32) -> WorkflowResult<String> {
        if left > 0 {
            ctx.continue_as_new(left - 1, ContinueAsNewOptions::default())?;
        }
        Ok("landed".to_string())
    }
}

/// Fails with a non-retryable error.
#[workflow]
#[derive(Default)]
pub struct Fails;

#[workflow_methods]
impl Fails {
    #[run]
    pub async fn run(_ctx: &mut WorkflowContext<Self>, who: String) -> WorkflowResult<()> {
        Err(ApplicationFailure::non_retryable(format!("{who} fails")).into())
    }
}

/// Fails on the first attempt and succeeds when retried.
#[workflow]
#[derive(Default)]
pub struct FailsOnce;

#[workflow_methods]
impl FailsOnce {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>) -> WorkflowResult<u32> {
        match ctx.info().attempt() {
            1 => Err(ApplicationFailure::new("once").into()),
            attempt => Ok(attempt),
        }
    }
}

/// Blocks until it is cancelled or terminated.
#[workflow]
#[derive(Default)]
pub struct Sleeper;

#[workflow_methods]
impl Sleeper {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>) -> WorkflowResult<String> {
        // Cancelling the workflow also cancels this wait.
        ctx.wait_condition(|_| false).await?;
        Ok("woke up".to_string())
    }
}
