//! Waits for conditions, with a timeout.

use std::fmt::Debug;
use std::future::Future;
use std::time::Duration;

use tokio::time::Instant;

/// The bound of every wait. Only a failure takes this long, also on a slow and busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(180);

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const COSTLY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Retries `attempt` until it succeeds, and returns its value.
///
/// # Panics
/// Panics with the last error if no attempt succeeds within [`TIMEOUT`].
pub async fn until<T, E, F, W>(what: &str, attempt: F) -> T
where
    E: Debug,
    F: FnMut() -> W,
    W: Future<Output = Result<T, E>>,
{
    poll(POLL_INTERVAL, what, TIMEOUT, attempt).await
}

/// Like [`until`], for an attempt that starts a process or calls every node. It retries less often, to leave the CPU
/// to the nodes, so it can miss a condition that holds only briefly.
pub async fn until_costly<T, E, F, W>(what: &str, attempt: F) -> T
where
    E: Debug,
    F: FnMut() -> W,
    W: Future<Output = Result<T, E>>,
{
    poll(COSTLY_POLL_INTERVAL, what, TIMEOUT, attempt).await
}

/// Like [`until_costly`], for work that grows with a test's data or includes one of the server's own delays.
pub async fn until_limit<T, E, F, W>(what: &str, limit: Duration, attempt: F) -> T
where
    E: Debug,
    F: FnMut() -> W,
    W: Future<Output = Result<T, E>>,
{
    assert!(limit >= TIMEOUT, "a wait may not be shorter than the shared bound");
    poll(COSTLY_POLL_INTERVAL, what, limit, attempt).await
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
/// Panics if it takes longer than [`TIMEOUT`].
pub async fn within<T>(what: &str, work: impl Future<Output = T>) -> T {
    within_limit(what, TIMEOUT, work).await
}

/// Like [`within`], for work that one of the server's own timeouts would end too. `limit` must be below that timeout.
pub async fn within_limit<T>(what: &str, limit: Duration, work: impl Future<Output = T>) -> T {
    match tokio::time::timeout(limit, work).await {
        Ok(outcome) => outcome,
        Err(_) => panic!("{what} did not finish within {limit:?}"),
    }
}

/// Sleeps for a fixed time, such as the duration of a fault. Use [`until`] to wait for a condition.
pub async fn sleep_for(time: Duration) {
    tokio::time::sleep(time).await;
}
