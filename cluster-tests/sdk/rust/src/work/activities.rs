//! Test activities whose behaviour is controlled by their input.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use temporalio_macros::activities;
use temporalio_sdk::ApplicationFailure;
use temporalio_sdk::activities::{ActivityContext, ActivityError};

const STEP: Duration = Duration::from_millis(50);

/// Ids of the activities that are awaiting asynchronous completion.
pub static WAITING: Mutex<Vec<String>> = Mutex::new(Vec::new());
/// Ids of the workflows whose `hang` activity has started.
static HANG_STARTED: Mutex<Vec<String>> = Mutex::new(Vec::new());
/// How `hang` ended, by workflow id.
static HANG_OUTCOMES: Mutex<Option<HashMap<String, &'static str>>> = Mutex::new(None);

/// Returns how a workflow's `hang` activity ended, or `None` if it has not.
pub fn hang_outcome(workflow_id: &str) -> Option<&'static str> {
    HANG_OUTCOMES
        .lock()
        .expect("lock is not poisoned")
        .as_ref()?
        .get(workflow_id)
        .copied()
}

/// All test activities.
pub struct Activities;

#[activities]
impl Activities {
    /// Returns a greeting for `name`.
    #[activity]
    pub async fn greet(_ctx: ActivityContext, name: String) -> Result<String, ActivityError> {
        Ok(format!("Hello, {name}!"))
    }

    /// Fails every attempt before number `attempt`, then returns the attempt number.
    #[activity]
    pub async fn fail_until(ctx: ActivityContext, attempt: u32) -> Result<u32, ActivityError> {
        match ctx.info().attempt {
            now if now < attempt => Err(ActivityError::application(ApplicationFailure::new("not yet"))),
            now => Ok(now),
        }
    }

    /// Fails with a non-retryable error.
    #[activity]
    pub async fn fail_permanently(_ctx: ActivityContext, message: String) -> Result<(), ActivityError> {
        Err(ActivityError::application(ApplicationFailure::non_retryable(message)))
    }

    /// Counts to `steps`, failing halfway on the first attempt and resuming from its heartbeat details. Returns the
    /// step at which the successful attempt began.
    #[activity]
    pub async fn count(ctx: ActivityContext, steps: u32) -> Result<u32, ActivityError> {
        let first: u32 = ctx.heartbeat_details().deserialize()?.unwrap_or(0);
        for step in first..steps {
            ctx.record_heartbeat(step + 1).await?;
            tokio::time::sleep(STEP).await;
            if step == steps / 2 && ctx.info().attempt == 1 {
                return Err(ActivityError::application(ApplicationFailure::new("died")));
            }
        }
        Ok(first)
    }

    /// Runs until it is cancelled.
    #[activity]
    pub async fn hang(ctx: ActivityContext, heartbeats: bool) -> Result<(), ActivityError> {
        let workflow_id = ctx.info().workflow_id.clone().unwrap_or_default();
        HANG_STARTED
            .lock()
            .expect("lock is not poisoned")
            .push(workflow_id.clone());
        while !ctx.is_cancelled() {
            if heartbeats {
                ctx.record_heartbeat(()).await?;
            }
            tokio::time::sleep(STEP).await;
        }
        HANG_OUTCOMES
            .lock()
            .expect("lock is not poisoned")
            .get_or_insert_default()
            .insert(workflow_id, "cancelled");
        Err(ActivityError::cancelled())
    }

    /// Returns once this workflow's `hang` activity has started.
    #[activity]
    pub async fn wait_for_hang(ctx: ActivityContext) -> Result<(), ActivityError> {
        let workflow_id = ctx.info().workflow_id.clone().unwrap_or_default();
        let has_started = || {
            HANG_STARTED
                .lock()
                .expect("lock is not poisoned")
                .contains(&workflow_id)
        };
        while !has_started() {
            tokio::time::sleep(STEP).await;
        }
        Ok(())
    }

    /// Adds its id to [`WAITING`] and leaves completion to the test.
    #[activity]
    pub async fn complete_async(ctx: ActivityContext) -> Result<String, ActivityError> {
        WAITING
            .lock()
            .expect("lock is not poisoned")
            .push(ctx.info().activity_id.clone());
        Err(ActivityError::WillCompleteAsync)
    }
}
