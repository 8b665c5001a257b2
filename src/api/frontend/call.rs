//! The context of a call: which client made it, and how long that client waits. Admission creates a [`Call`] from the
//! transport's [`CallMetadata`], and passes it to the handler.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::entity::Rejection;
use http::HeaderMap;
use tokio::time::Instant;

use super::long_poll::Progress;
use super::observe::Attribution;
use super::{Result, errors, version};
use crate::auth::Claims;

/// The client name of the web console's calls.
pub(crate) const CONSOLE_CLIENT: &str = "bristlecone-console";
/// Timeout for calls that have none.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// Maximum time for a call that is not a task poll, whatever its deadline.
const TIMEOUT_MAX: Duration = Duration::from_secs(120);
/// A call without a deadline is canceled after this time. Its handler normally ends it earlier.
const HARD_TIMEOUT: Duration = Duration::from_secs(180);
/// A task poll with less time than this is rejected.
const POLL_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// A task poll ends this long before the caller's deadline, so that its response arrives in time.
const POLL_MARGIN: Duration = Duration::from_secs(1);
/// A long poll for events ends this long before the caller's deadline, for the same reason.
const WAIT_MARGIN: Duration = Duration::from_secs(1);
/// An admin call stops waiting this long before the caller's deadline, for the same reason.
const ADMIN_MARGIN: Duration = Duration::from_millis(500);

/// The details of a call that precede its request. A string is empty if the client did not send it.
#[derive(Debug, Clone, Copy, Default)]
pub struct CallMetadata<'a> {
    /// Name of the SDK or tool, such as `temporal-go`.
    pub client_name: &'a str,
    /// Version of the SDK or tool.
    pub client_version: &'a str,
    /// Comma-separated features that the client supports.
    pub supported_features: &'a str,
    /// Range of server versions that the client supports, such as `>=1.0.0 <2.0.0`.
    pub supported_server_versions: &'a str,
    /// How long the client waits for the response.
    pub timeout: Option<Duration>,
    /// When a long poll must return because its connection is about to close.
    pub polls_end: Option<Instant>,
    /// All headers, which hold the caller's trace context. They are searched only if the node exports traces.
    pub headers: Option<&'a HeaderMap>,
}

/// The context that a handler receives with its request.
#[derive(Debug, Clone)]
pub struct Call {
    /// When the call arrived.
    pub started: Instant,
    /// The caller's deadline, if it set one.
    pub deadline: Option<Instant>,
    /// When a long poll must return at the latest, because its connection is about to close, or its SDK is about to
    /// stop retrying.
    pub polls_end: Option<Instant>,
    /// Name of the SDK or tool. Empty if the caller did not send one.
    pub client_name: String,
    /// Version of the SDK or tool. Empty if the caller did not send one.
    pub client_version: String,
    /// Whether the caller follows a run to the successor that a retry or cron schedule started.
    pub follows_runs: bool,
    /// Whether the caller can run eager activities, which are returned in the response to a completed workflow task.
    pub supports_eager_activities: bool,
    /// The caller's identity and roles. `None` if it is anonymous, or authorization is off.
    pub(super) claims: Option<Arc<Claims>>,
    /// The labels of the call's metrics.
    pub(crate) attribution: Attribution,
    /// Set if this node cannot confirm that the caller's API key is not revoked. The call then gets this error or, if
    /// it is a long poll, a response that tells the caller to poll again.
    pub(super) unconfirmed_key: Option<Box<Rejection>>,
    /// The run that earlier attempts of a long poll have found, so that a retry reads the same run.
    pub(super) progress: Progress,
}

impl Call {
    /// Creates the context of a client's call that arrived at `now`.
    pub fn new(metadata: &CallMetadata<'_>, now: Instant) -> Self {
        Self {
            started: now,
            deadline: metadata.timeout.and_then(|timeout| now.checked_add(timeout)),
            polls_end: metadata.polls_end,
            client_name: metadata.client_name.to_owned(),
            client_version: metadata.client_version.to_owned(),
            follows_runs: metadata
                .supported_features
                .split(',')
                .any(|feature| feature == "follows-next-run-id"),
            supports_eager_activities: version::supports_eager_activities(
                metadata.client_name,
                metadata.client_version,
            ),
            claims: None,
            attribution: Attribution::of_client(),
            unconfirmed_key: None,
            progress: Progress::default(),
        }
    }

    /// Creates the context for a call that the server makes itself, with the default timeout.
    pub fn internal() -> Self {
        Self::internal_with_timeout(TIMEOUT_DEFAULT)
    }

    /// Creates the context for a call that the server makes itself, with the given timeout.
    pub fn internal_with_timeout(time: Duration) -> Self {
        let started = Instant::now();
        Self {
            started,
            deadline: Some(started + time),
            polls_end: None,
            client_name: String::new(),
            client_version: String::new(),
            follows_runs: true,
            supports_eager_activities: true,
            claims: None,
            attribution: Attribution::default(),
            unconfirmed_key: None,
            progress: Progress::default(),
        }
    }

    /// Returns the deadline for the handler's work: the caller's deadline, capped at 120 s, or 30 s if there is none.
    pub fn work_deadline(&self) -> Instant {
        match self.deadline {
            Some(deadline) => deadline.min(self.started + TIMEOUT_MAX),
            None => self.started + TIMEOUT_DEFAULT,
        }
    }

    /// Returns when an admin call must stop waiting, shortly before its deadline. [`TIMEOUT_MAX`] does not apply.
    pub(super) fn admin_deadline(&self) -> Instant {
        let deadline = self.deadline.unwrap_or(self.started + TIMEOUT_DEFAULT);
        deadline
            .checked_sub(ADMIN_MARGIN)
            .map_or(self.started, |deadline| deadline.max(self.started))
    }

    /// Returns when the call is canceled, whatever its handler is doing.
    pub fn hard_deadline(&self) -> Instant {
        self.deadline.unwrap_or(self.started + HARD_TIMEOUT)
    }

    /// Returns until when a poll may wait for a task.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the call has no deadline, `FAILED_PRECONDITION` if its timeout is under two seconds.
    pub fn poll_until(&self) -> Result<Instant> {
        let deadline = self.deadline.ok_or_else(errors::no_deadline)?;
        if deadline.saturating_duration_since(self.started) < POLL_TIMEOUT_MIN {
            return Err(errors::deadline_too_short());
        }
        Ok(self.within_polls_end(deadline - POLL_MARGIN))
    }

    /// Returns until when a long poll may wait for events, at most `longest` from the start. A call with a very short
    /// timeout does not wait.
    pub fn wait_until(&self, longest: Duration) -> Instant {
        let longest = self.within_polls_end(self.started + longest);
        match self.deadline.map(|deadline| deadline.checked_sub(WAIT_MARGIN)) {
            None => longest,
            Some(deadline) => deadline.unwrap_or(self.started).clamp(self.started, longest),
        }
    }

    /// Returns `until`, or [`Call::polls_end`] if that is earlier.
    pub(super) fn within_polls_end(&self, until: Instant) -> Instant {
        self.polls_end.map_or(until, |end| until.min(end.max(self.started)))
    }

    /// Returns whether the caller is the `temporal` CLI.
    pub fn is_cli(&self) -> bool {
        self.client_name == "temporal-cli"
    }

    /// Returns whether the caller uses the client of Temporal's Core SDK, which stops retrying a call after 10 s.
    pub(super) fn is_core_sdk(&self) -> bool {
        matches!(
            self.client_name.as_str(),
            "temporal-python" | "temporal-dotnet" | "temporal-ruby" | "temporal-rust"
        )
    }

    /// Returns whether the caller is one of Temporal's SDKs, which repeat a wait that returns early.
    pub(super) fn is_sdk(&self) -> bool {
        self.is_core_sdk()
            || matches!(
                self.client_name.as_str(),
                "temporal-go" | "temporal-java" | "temporal-typescript"
            )
    }

    /// Returns whether the caller is the web console.
    pub fn is_console(&self) -> bool {
        self.client_name == CONSOLE_CLIENT
    }

    /// Returns whether histories include events that are not persisted yet. Workers and their test tools need them. The
    /// CLI and the UI show histories to people, who should see only persisted events.
    pub fn wants_virtual_events(&self) -> bool {
        !matches!(
            self.client_name.as_str(),
            "temporal-cli" | "temporal-ui" | CONSOLE_CLIENT
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(20);

    fn call(timeout_ms: Option<u64>) -> Call {
        let timeout = timeout_ms.map(Duration::from_millis);
        Call::new(
            &CallMetadata {
                timeout,
                ..CallMetadata::default()
            },
            Instant::now(),
        )
    }

    fn left(call: &Call, until: Instant) -> Duration {
        until - call.started
    }

    #[test]
    fn polls_end_before_the_deadline() {
        assert_eq!(call(None).poll_until(), Err(errors::no_deadline()));
        assert_eq!(call(Some(1_999)).poll_until(), Err(errors::deadline_too_short()));
        for (timeout_ms, seconds) in [(2_000, 1), (10_000, 9), (70_000, 69)] {
            let call = call(Some(timeout_ms));
            let until = call.poll_until().expect("long enough");
            assert_eq!(left(&call, until), Duration::from_secs(seconds), "{timeout_ms}");
        }
    }

    #[test]
    fn work_deadline_has_default_and_cap() {
        for (timeout_ms, seconds) in [(None, 30), (Some(5_000), 5), (Some(3_600_000), 120)] {
            let call = call(timeout_ms);
            assert_eq!(
                left(&call, call.work_deadline()),
                Duration::from_secs(seconds),
                "{timeout_ms:?}"
            );
        }
    }

    #[test]
    fn long_polls_end_before_the_deadline() {
        for (timeout_ms, seconds) in [(None, 20), (Some(5_000), 4), (Some(60_000), 20), (Some(500), 0)] {
            let call = call(timeout_ms);
            assert_eq!(
                left(&call, call.wait_until(WAIT)),
                Duration::from_secs(seconds),
                "{timeout_ms:?}"
            );
        }
    }
}
