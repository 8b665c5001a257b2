//! Metrics, deadline enforcement and panic recovery for calls.
//!
//! # Contract
//! The metrics use the same names as Temporal's server, so that existing dashboards work: `service_requests`,
//! `service_latency` (in seconds), `service_pending_requests` and `service_error_with_type`. Their `operation` label is
//! the name of an RPC, so its cardinality is bounded.

use std::any::Any;
use std::panic::AssertUnwindSafe;

use bristlecone_machine::reply::{code, plain};
use bristlecone_proto::entity::Rejection;
use bristlecone_storage::runtime::panic_message;
use futures::FutureExt;
use metrics::{Counter, Gauge, Histogram};
use tokio::time::{Instant, timeout_at};

use super::{Call, Result, errors};

/// The `error_type` label for each `google.rpc.Code`, indexed by code.
const ERROR_TYPES: [&str; 17] = [
    "none",
    "serviceerror_Canceled",
    "serviceerror_Unknown",
    "serviceerror_InvalidArgument",
    "serviceerror_DeadlineExceeded",
    "serviceerror_NotFound",
    "serviceerror_AlreadyExists",
    "serviceerror_PermissionDenied",
    "serviceerror_ResourceExhausted",
    "serviceerror_FailedPrecondition",
    "serviceerror_Aborted",
    "serviceerror_OutOfRange",
    "serviceerror_Unimplemented",
    "serviceerror_Internal",
    "serviceerror_Unavailable",
    "serviceerror_DataLoss",
    "serviceerror_Unauthenticated",
];

/// The result of a call, in the form that its transport sends.
pub(crate) trait Outcome {
    /// Builds a failed outcome from a rejection.
    fn rejected(rejection: Rejection) -> Self;

    /// Returns the `google.rpc.Code` and the message if the call failed.
    fn failure(&self) -> Option<(i32, String)>;
}

impl<T> Outcome for Result<T> {
    fn rejected(rejection: Rejection) -> Self {
        Err(rejection)
    }

    fn failure(&self) -> Option<(i32, String)> {
        self.as_ref().err().map(|rejection| (rejection.code, rejection.message.clone()))
    }
}

/// The metrics of one RPC.
pub(crate) struct Meter {
    operation: &'static str,
    requests: Counter,
    latency: Histogram,
    pending: Gauge,
}

impl Meter {
    /// Registers the metrics. The metrics recorder must already be installed.
    pub fn new(operation: &'static str) -> Self {
        Self {
            operation,
            requests: metrics::counter!("service_requests", "service_name" => "frontend", "operation" => operation),
            latency: metrics::histogram!("service_latency", "service_name" => "frontend", "operation" => operation),
            pending: metrics::gauge!("service_pending_requests", "service_name" => "frontend", "operation" => operation),
        }
    }

    /// Runs `work` until the call's deadline and turns a panic into `INTERNAL`. Records the call even if the caller
    /// disconnects and this future is dropped.
    pub async fn observe<R: Outcome>(&self, call: &Call, work: impl Future<Output = R>) -> R {
        self.requests.increment(1);
        let _pending = PendingGuard::new(self);
        let outcome = match AssertUnwindSafe(timeout_at(call.hard_deadline(), work)).catch_unwind().await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => R::rejected(errors::deadline_exceeded()),
            Err(panic) => R::rejected(self.record_panic(&*panic)),
        };
        match outcome.failure() {
            Some((code, message)) => self.record_failure(call, code, &message),
            None => tracing::debug!(operation = self.operation, elapsed = ?call.started.elapsed(), "call"),
        }
        outcome
    }

    fn record_failure(&self, call: &Call, code: i32, message: &str) {
        let known = usize::try_from(code).ok().and_then(|index| ERROR_TYPES.get(index).copied());
        let error_type = known.unwrap_or("serviceerror_Unknown");
        metrics::counter!(
            "service_error_with_type",
            "service_name" => "frontend", "operation" => self.operation, "error_type" => error_type
        )
        .increment(1);
        let operation = self.operation;
        tracing::debug!(operation, elapsed = ?call.started.elapsed(), error_type, message, "call failed");
    }

    fn record_panic(&self, panic: &(dyn Any + Send)) -> Rejection {
        tracing::error!(operation = self.operation, "a handler panicked: {}", panic_message(panic));
        metrics::counter!("service_panics", "service_name" => "frontend", "operation" => self.operation).increment(1);
        plain(code::INTERNAL, "internal error")
    }
}

/// Counts a call as pending, and records its latency when dropped.
struct PendingGuard<'a> {
    meter: &'a Meter,
    since: Instant,
}

impl<'a> PendingGuard<'a> {
    fn new(meter: &'a Meter) -> Self {
        meter.pending.increment(1.0);
        Self { meter, since: Instant::now() }
    }
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.meter.pending.decrement(1.0);
        self.meter.latency.record(self.since.elapsed().as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::frontend::CallMetadata;

    async fn observe(timeout: Option<Duration>, work: impl Future<Output = Result<()>>) -> Option<(i32, String)> {
        let call = Call::new(&CallMetadata { timeout, ..CallMetadata::default() }, Instant::now());
        Meter::new("Test").observe(&call, work).await.failure()
    }

    #[tokio::test]
    async fn panic_becomes_internal_error() {
        assert_eq!(observe(None, async { panic!("oops") }).await, Some((code::INTERNAL, "internal error".into())));
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_cancels_work() {
        let failure = observe(Some(Duration::from_secs(5)), std::future::pending()).await;
        assert_eq!(failure, Some((code::DEADLINE_EXCEEDED, "context deadline exceeded".into())));
    }

    #[tokio::test]
    async fn other_outcomes_pass_through() {
        assert_eq!(observe(None, async { Ok(()) }).await, None);
        let failure = observe(None, async { Err(plain(code::ABORTED, "newer build exists")) }).await;
        assert_eq!(failure, Some((code::ABORTED, "newer build exists".into())));
    }
}
