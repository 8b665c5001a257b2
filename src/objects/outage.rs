//! Waiting for a store that is unavailable, for commands that have no later round in which to try again.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::Error;

const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);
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
        Self { limit, report, reported: Mutex::default() }
    }

    /// Pauses and returns `true` if a call that `began` then, and has failed with `error`, should be repeated.
    pub(super) async fn pause(&self, error: &Error, began: Instant) -> bool {
        let left = self.limit.saturating_sub(began.elapsed());
        if left.is_zero() || !matches!(error, Error::Unavailable(_)) {
            return false;
        }
        self.report_if_due(error, left);
        sleep((began.elapsed() / 2).clamp(PAUSE_MIN, PAUSE_MAX).min(left)).await;
        true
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
        let (blobs, minute) = (ModelBlobs::default(), Duration::from_secs(60));
        let store = Stores::model(blobs.clone()).open(&"s3://bucket".parse().unwrap()).unwrap();
        let store = store.with_outage_retry(OutageRetry::new(10 * minute, |_, _| ()));
        let began = Instant::now();
        assert!(matches!(store.get("a").await, Err(Error::NotFound(_))) && began.elapsed() < minute);
        store.put("a", "content".into()).await.unwrap();
        blobs.set_faults(move |_| (began.elapsed() < 19 * minute).then_some(Fault::Fail));
        assert!(matches!(store.get("a").await, Err(Error::Unavailable(_))));
        assert_eq!(store.get("a").await.unwrap(), "content");
    }
}
