//! Waits for conditions, with a timeout.

use std::fmt::Debug;
use std::time::Duration;

use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Retries `attempt` until it succeeds, and returns its value.
///
/// # Panics
/// Panics with the last error if no attempt succeeds within `time`.
pub async fn until<T, E, F, W>(what: &str, time: Duration, mut attempt: F) -> T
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
        tokio::time::sleep(POLL_INTERVAL).await;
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
