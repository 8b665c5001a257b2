//! What a call brings besides its request: who calls, and how long the caller waits.

use std::time::Duration;

use tokio::time::Instant;

use super::{Result, errors, version};

/// Deadline of calls that come without one.
const CALL_TIME_DEFAULT: Duration = Duration::from_secs(30);
/// No plain call is worked on for longer, whatever its caller says.
const CALL_TIME_MAX: Duration = Duration::from_secs(120);
/// A call without a deadline is canceled after this time. Its handler normally ends it earlier.
const HARD_TIMEOUT: Duration = Duration::from_secs(180);
/// A poll with less time than this is refused.
const POLL_TIME_MIN: Duration = Duration::from_secs(2);
/// A poll ends this long before the caller's deadline, so that its answer arrives in time.
const POLL_TAIL: Duration = Duration::from_secs(1);
/// Whoever waits for something new hears so long before its deadline that there is nothing.
const WAIT_TAIL: Duration = Duration::from_secs(1);

/// What a transport knows about a call before it reads the request. A string is empty if the client did not send it.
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
}

/// One call.
#[derive(Debug, Clone)]
pub struct Call {
    pub started: Instant,
    /// The caller's own; `None` when it did not say.
    pub deadline: Option<Instant>,
    /// When a long poll must return because its connection is about to be closed.
    pub polls_end: Option<Instant>,
    /// Empty when the caller did not say.
    pub client_name: String,
    /// Whether the caller goes from a run to the one that a retry or a cron schedule made after it.
    pub follows_runs: bool,
    /// Whether it can do with activities that come with the answer to its workflow task.
    pub takes_eager_activities: bool,
}

impl Call {
    /// Creates the context of a client's call that arrived at `now`.
    pub fn new(metadata: &CallMetadata<'_>, now: Instant) -> Self {
        Self {
            started: now,
            deadline: metadata.timeout.and_then(|timeout| now.checked_add(timeout)),
            polls_end: metadata.polls_end,
            client_name: metadata.client_name.to_owned(),
            follows_runs: metadata.supported_features.split(',').any(|feature| feature == "follows-next-run-id"),
            takes_eager_activities: version::takes_eager_activities(metadata.client_name, metadata.client_version),
        }
    }

    /// A call that the server makes of itself.
    pub fn own() -> Self {
        Self::own_within(CALL_TIME_DEFAULT)
    }

    pub fn own_within(time: Duration) -> Self {
        let started = Instant::now();
        Self {
            started,
            deadline: Some(started + time),
            polls_end: None,
            client_name: String::new(),
            follows_runs: true,
            takes_eager_activities: true,
        }
    }

    /// When a call that only waits for its work must be answered.
    pub fn answer_by(&self) -> Instant {
        match self.deadline {
            Some(deadline) => deadline.min(self.started + CALL_TIME_MAX),
            None => self.started + CALL_TIME_DEFAULT,
        }
    }

    /// Returns when the call is canceled, whatever its handler is doing.
    pub fn hard_deadline(&self) -> Instant {
        self.deadline.unwrap_or(self.started + HARD_TIMEOUT)
    }

    /// Until when a poll may wait for a task.
    pub fn poll_until(&self) -> Result<Instant> {
        let deadline = self.deadline.ok_or_else(errors::no_deadline)?;
        if deadline.saturating_duration_since(self.started) < POLL_TIME_MIN {
            return Err(errors::deadline_too_short());
        }
        Ok(self.within_connection(deadline - POLL_TAIL))
    }

    /// Until when a reader waits for something new, for `longest` at most. One with little time doesn't wait.
    pub fn wait_until(&self, longest: Duration) -> Instant {
        let longest = self.within_connection(self.started + longest);
        match self.deadline.map(|deadline| deadline.checked_sub(WAIT_TAIL)) {
            None => longest,
            Some(deadline) => deadline.unwrap_or(self.started).clamp(self.started, longest),
        }
    }

    fn within_connection(&self, until: Instant) -> Instant {
        self.polls_end.map_or(until, |end| until.min(end.max(self.started)))
    }

    /// Whether the caller takes events that stand in no row yet. People look at a history through these
    /// two, and should see what is written; workers and their test tools need the rest.
    pub fn wants_virtual_events(&self) -> bool {
        !matches!(self.client_name.as_str(), "temporal-cli" | "temporal-ui")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(20);

    fn call(timeout_ms: Option<u64>) -> Call {
        let timeout = timeout_ms.map(Duration::from_millis);
        Call::new(&CallMetadata { timeout, ..CallMetadata::default() }, Instant::now())
    }

    fn left(call: &Call, until: Instant) -> Duration {
        until - call.started
    }

    #[test]
    fn polls_end_before_their_callers_do() {
        assert_eq!(call(None).poll_until(), Err(errors::no_deadline()));
        assert_eq!(call(Some(1_999)).poll_until(), Err(errors::deadline_too_short()));
        for (timeout_ms, seconds) in [(2_000, 1), (10_000, 9), (70_000, 69)] {
            let call = call(Some(timeout_ms));
            let until = call.poll_until().expect("long enough");
            assert_eq!(left(&call, until), Duration::from_secs(seconds), "{timeout_ms}");
        }
    }

    #[test]
    fn calls_are_answered_in_time() {
        for (timeout_ms, seconds) in [(None, 30), (Some(5_000), 5), (Some(3_600_000), 120)] {
            let call = call(timeout_ms);
            assert_eq!(left(&call, call.answer_by()), Duration::from_secs(seconds), "{timeout_ms:?}");
        }
    }

    #[test]
    fn readers_hear_in_time_that_there_is_nothing_new() {
        for (timeout_ms, seconds) in [(None, 20), (Some(5_000), 4), (Some(60_000), 20), (Some(500), 0)] {
            let call = call(timeout_ms);
            assert_eq!(left(&call, call.wait_until(WAIT)), Duration::from_secs(seconds), "{timeout_ms:?}");
        }
    }
}
