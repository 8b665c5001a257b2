//! Keeps retrying a call while an object store is unavailable.
//!
//! Calls are normally retried only briefly, because a background job tries again later anyway. An operation such as a
//! restore has no later attempt, so it waits for the outage to end.

use std::time::Duration;

use bristlecone_runtime::retry::RetryPolicy;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Error;

const RETRY: RetryPolicy = RetryPolicy::exponential(
    "object_store_outage",
    Duration::from_millis(200),
    Duration::from_secs(10),
);
/// A shorter limit is raised to this, so that a dropped connection is still retried, as it is without an
/// [`OutageRetry`].
const LIMIT_MIN: Duration = Duration::from_millis(600);
/// How many failures of a call are retried before they are reported as an outage.
const UNREPORTED_FAILURES: u32 = 2;
/// The shortest time between two reports, however many calls are waiting.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// Retries the calls to a store during an outage.
#[derive(Debug)]
pub struct OutageRetry {
    limit: Duration,
    report: fn(&Error, Duration),
    reported: Mutex<Option<Instant>>,
}

impl OutageRetry {
    /// Retries each call for up to `limit`. Meanwhile, `report` gets the error and the time that is left.
    pub fn new(limit: Duration, report: fn(&Error, Duration)) -> Self {
        Self {
            limit: limit.max(LIMIT_MIN),
            report,
            reported: Mutex::default(),
        }
    }

    /// Repeats `attempt` while the store is unavailable.
    pub(super) async fn run<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut retries = RETRY.with_time_limit(self.limit).begin();
        let mut failures = 0;
        loop {
            match attempt().await {
                Err(error @ Error::Unavailable(_)) if retries.has_next() => {
                    failures += 1;
                    if failures > UNREPORTED_FAILURES {
                        self.report_if_due(&error, retries.time_left());
                    }
                }
                outcome => return outcome,
            }
            retries.pause().await;
        }
    }

    fn report_if_due(&self, error: &Error, left: Duration) {
        let mut reported = self.reported.lock();
        if reported.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            *reported = Some(Instant::now());
            (self.report)(error, left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Fault, ModelBlobs, Stores};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_outlasts_an_outage_of_minutes_but_not_its_limit() {
        let blobs = ModelBlobs::default();
        let minute = Duration::from_secs(60);
        let store = Stores::model(blobs.clone())
            .open(&"s3://bucket".parse().unwrap())
            .unwrap();
        let store = store.with_outage_retry(OutageRetry::new(10 * minute, |_, _| ()));
        let began = Instant::now();
        assert!(matches!(store.get("a").await, Err(Error::NotFound(_))) && began.elapsed() < minute);
        store.put("a", "content".into()).await.unwrap();
        blobs.set_faults(move |_| (began.elapsed() < 19 * minute).then_some(Fault::Fail));
        assert!(matches!(store.get("a").await, Err(Error::Unavailable(_))));
        assert_eq!(store.get("a").await.unwrap(), "content");
    }
}
