//! Decides whether to retry a failed operation, and how long to pause first.
//!
//! Each kind of operation has a constant [`RetryPolicy`]. [`RetryPolicy::begin`] returns the [`Retries`] of one
//! operation, which counts its failures. This is for the node's own work, and unrelated to Temporal's retry policies.
//!
//! # Contract
//! Pauses double up to a maximum. Jitter shortens each by up to a fifth, so that callers that have failed together do
//! not retry together. The jitter comes from the process's random numbers, which the simulation seeds. The limits apply
//! between attempts, so each attempt needs a timeout of its own. The metric `internal_retries` counts the pauses.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The largest fraction by which jitter shortens a pause.
const JITTER: f64 = 0.2;

/// The backoff and limits of one kind of operation.
#[derive(Debug, Clone, Copy)]
pub struct RetryPolicy {
    operation: &'static str,
    first_pause: Duration,
    pause_max: Duration,
    attempts_max: Option<u32>,
    time_max: Duration,
}

/// The retries of one operation, from [`RetryPolicy::begin`].
#[derive(Debug)]
pub struct Retries {
    policy: RetryPolicy,
    began: Instant,
    deadline: Option<Instant>,
    failures: u32,
}

impl RetryPolicy {
    /// Retries without a limit, with pauses that double. `operation` is the metric's label.
    pub const fn exponential(operation: &'static str, first_pause: Duration, pause_max: Duration) -> Self {
        Self {
            operation,
            first_pause,
            pause_max,
            attempts_max: None,
            time_max: Duration::MAX,
        }
    }

    /// Like [`RetryPolicy::exponential`], with pauses that do not grow.
    pub const fn constant(operation: &'static str, pause: Duration) -> Self {
        Self::exponential(operation, pause, pause)
    }

    /// Limits the number of attempts, including the first.
    pub const fn with_attempts(self, attempts: u32) -> Self {
        Self {
            attempts_max: Some(attempts),
            ..self
        }
    }

    /// Limits the time from the start of the first attempt to that of the last. The last pause is shortened to fit.
    pub const fn with_time_limit(self, time_max: Duration) -> Self {
        Self { time_max, ..self }
    }

    /// Starts an operation. Call this before its first attempt.
    pub fn begin(self) -> Retries {
        Retries {
            policy: self,
            began: Instant::now(),
            deadline: None,
            failures: 0,
        }
    }

    /// Counts a retry, and returns the pause after this many consecutive failures. This is for callers that schedule
    /// their attempts themselves, and ignores the limits.
    pub fn pause_after(&self, failures: u32) -> Duration {
        metrics::counter!("internal_retries", "operation" => self.operation).increment(1);
        self.longest_pause_after(failures)
            .mul_f64(1.0 - JITTER * rand::random::<f64>())
    }

    /// Returns the pause after this many consecutive failures, without jitter.
    pub fn longest_pause_after(&self, failures: u32) -> Duration {
        self.first_pause
            .saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1)))
            .min(self.pause_max)
    }
}

impl Retries {
    /// Gives up as soon as the next attempt might not begin before `deadline`.
    pub fn until(self, deadline: Instant) -> Self {
        Self {
            deadline: Some(deadline),
            ..self
        }
    }

    /// Repeats `attempt` while it fails with an error that `is_retryable`.
    ///
    /// # Errors
    /// Returns the first error that is not retryable, or the last error once a limit is reached.
    pub async fn run<T, E, F>(mut self, attempt: impl Fn() -> F, is_retryable: impl Fn(&E) -> bool) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        loop {
            match attempt().await {
                Err(error) if is_retryable(&error) && self.has_next() => {}
                outcome => return outcome,
            }
            self.pause().await;
        }
    }

    /// Returns whether the limits allow another attempt after the one that has just failed.
    pub fn has_next(&self) -> bool {
        let failures = self.failures.saturating_add(1);
        self.policy.attempts_max.is_none_or(|max| failures < max)
            && !self.time_left().is_zero()
            && self
                .deadline
                .is_none_or(|end| Instant::now() + self.policy.longest_pause_after(failures) < end)
    }

    /// Records a failure, and waits until the next attempt is due.
    pub async fn pause(&mut self) {
        sleep(self.next_pause()).await;
    }

    /// Records a failure, and returns the pause before the next attempt. This is for callers that do their own waiting.
    pub fn next_pause(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.policy.pause_after(self.failures).min(self.time_left())
    }

    /// Records a success in a loop that keeps running. The pauses and the policy's limits start over.
    pub fn reset(&mut self) {
        self.failures = 0;
        self.began = Instant::now();
    }

    /// Returns the longest that the next pause can be, without recording a failure.
    pub fn longest_next_pause(&self) -> Duration {
        self.policy.longest_pause_after(self.failures.saturating_add(1))
    }

    /// Returns what remains of the policy's time limit.
    pub fn time_left(&self) -> Duration {
        self.policy.time_max.saturating_sub(self.began.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const POLICY: RetryPolicy = RetryPolicy::exponential("test", SECOND, Duration::from_secs(5));

    /// Returns when the attempts begin if the first `retryable` of them fail with a retryable error.
    async fn attempts(retries: Retries, retryable: usize) -> Vec<Duration> {
        let began = Instant::now();
        let times = RefCell::new(Vec::new());
        let attempt = || async {
            times.borrow_mut().push(began.elapsed());
            Err::<(), _>(times.borrow().len())
        };
        let last = retries.run(attempt, |number| *number <= retryable).await.unwrap_err();
        assert_eq!(last, times.borrow().len());
        assert_eq!(
            times.borrow().last(),
            Some(&began.elapsed()),
            "no pause follows the last attempt"
        );
        times.into_inner()
    }

    #[test]
    fn pauses_double_up_to_the_maximum_and_have_jitter() {
        for (failures, seconds) in [(1, 1), (2, 2), (3, 4), (4, 5), (u32::MAX, 5)] {
            let pauses: BTreeSet<_> = (0..100).map(|_| POLICY.pause_after(failures)).collect();
            let range = SECOND * seconds * 4 / 5..=SECOND * seconds;
            assert!(
                pauses.len() > 50 && pauses.iter().all(|pause| range.contains(pause)),
                "{pauses:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_permanent_error_or_any_limit_ends_the_retries() {
        assert_eq!(attempts(POLICY.begin(), 0).await.len(), 1);
        assert_eq!(attempts(POLICY.begin(), 100).await.len(), 101);
        assert_eq!(attempts(POLICY.with_attempts(3).begin(), 100).await.len(), 3);
        assert_eq!(
            attempts(POLICY.with_time_limit(Duration::ZERO).begin(), 100)
                .await
                .len(),
            1
        );
        assert_eq!(
            attempts(POLICY.with_time_limit(5 * SECOND).begin(), 100).await[3..],
            [5 * SECOND]
        );
        assert_eq!(
            attempts(POLICY.begin().until(Instant::now() + 5 * SECOND), 100)
                .await
                .len(),
            3
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_reset_restarts_the_pauses_and_the_limits_but_keeps_the_deadline() {
        let policy = POLICY.with_attempts(3).with_time_limit(10 * SECOND);
        let mut retries = policy.begin().until(Instant::now() + 60 * SECOND);
        retries.pause().await;
        retries.pause().await;
        assert!(!retries.has_next());

        retries.reset();
        assert!(retries.has_next());
        assert_eq!(retries.time_left(), 10 * SECOND);
        assert!(retries.next_pause() <= SECOND);

        sleep(60 * SECOND).await;
        retries.reset();
        assert!(!retries.has_next());
    }
}
