//! Waits for conditions, with a timeout.

use std::fmt::Debug;
use std::future::Future;
use std::time::Duration;

use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const COSTLY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Retries `attempt` until it succeeds, and returns its value.
///
/// # Panics
/// Panics with the last error if no attempt succeeds within `time`.
pub async fn until<T, E, F, W>(what: &str, time: Duration, attempt: F) -> T
where
    E: Debug,
    F: FnMut() -> W,
    W: Future<Output = Result<T, E>>,
{
    poll(POLL_INTERVAL, what, time, attempt).await
}

/// Like [`until`], for an attempt that starts a process or calls every node. It retries less often, to leave the CPU
/// to the nodes, so it can miss a condition that holds only briefly.
pub async fn until_costly<T, E, F, W>(what: &str, time: Duration, attempt: F) -> T
where
    E: Debug,
    F: FnMut() -> W,
    W: Future<Output = Result<T, E>>,
{
    poll(COSTLY_POLL_INTERVAL, what, time, attempt).await
}

async fn poll<T, E, F, W>(interval: Duration, what: &str, time: Duration, mut attempt: F) -> T
where
    E: Debug,
    F: FnMut() -> W,
    W: Future<Output = Result<T, E>>,
{
    let end = Instant::now() + time;
    loop {
        let error = match attempt().await {
            Ok(value) => return value,
            Err(error) => error,
        };
        assert!(
            Instant::now() < end,
            "timed out after {time:?} waiting for {what}: {error:?}"
        );
        tokio::time::sleep(interval).await;
    }
}

/// Awaits `work` and returns its output.
///
/// # Panics
/// Panics if it takes longer than `time`.
pub async fn within<T>(what: &str, time: Duration, work: impl Future<Output = T>) -> T {
    match tokio::time::timeout(time, work).await {
        Ok(outcome) => outcome,
        Err(_) => panic!("{what} did not finish within {time:?}"),
    }
}

/// Sleeps for a fixed time, such as the duration of a fault. Use [`until`] to wait for a condition.
pub async fn sleep_for(time: Duration) {
    tokio::time::sleep(time).await;
}
