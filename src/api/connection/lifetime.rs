//! Decides when a connection gets a GOAWAY and when it is closed. Performs no I/O. The task of each connection in
//! `serve.rs` calls [`Lifetime::step`] in a loop, and does what it returns. The *grace period* is the time from GOAWAY
//! until the connection is closed. The *drain time* is a similar limit for a node that is stopping.
//!
//! HTTP/1 has no GOAWAY. Such a connection is closed after its current response instead.

use std::time::Duration;

use bristlecone_config::ConnectionSettings;
use tokio::time::Instant;

use super::client::ConnectionState;

/// Time for the client's preface and SETTINGS frame to arrive, or its first request headers in HTTP/1.
const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// Time that a client has to read one response.
const UNREAD_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum time between two checks, and therefore the delay before new settings apply to open connections.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Default of `frontend.shutdownDrainDuration`.
const DRAIN_TIME: Duration = Duration::from_secs(10);
/// Minimum time that a stopping node waits for a client to react to GOAWAY.
pub(super) const DRAIN_TIME_MIN: Duration = Duration::from_secs(1);
/// Long polls return this long before the grace period ends, so that their responses arrive in time.
const RESPONSE_TIME: Duration = Duration::from_secs(1);
/// GOAWAY is sent this long before the client's certificate expires, so that a client with a renewed one loses no call.
const CERTIFICATE_NOTICE: Duration = Duration::from_secs(5);
/// Represents "no limit" without overflowing an `Instant`.
const NEVER: Duration = Duration::from_secs(10 * 365 * 86_400);

/// The timers of one connection.
#[derive(Debug)]
pub(super) struct Lifetime {
    accepted: Instant,
    /// Scales the maximum age, so that connections opened together do not all close together.
    jitter: f64,
    /// When GOAWAY was sent.
    goaway: Option<Instant>,
    /// When the client's certificate stops being trusted, if it has one.
    trusted_until: Option<Instant>,
    /// When the node asked its clients to reconnect, because it is unready.
    reconnect_at: Option<Instant>,
}

/// The next action for a connection. The strings are reasons, used as metric labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    ServeUntil(Instant),
    GoAway(&'static str),
    Close(&'static str),
}

impl Lifetime {
    /// Starts the timers. `jitter` multiplies the maximum age.
    pub fn new(accepted: Instant, jitter: f64) -> Self {
        Self {
            accepted,
            jitter,
            goaway: None,
            trusted_until: None,
            reconnect_at: None,
        }
    }

    /// Closes the connection `time_left` after `now`, whatever calls are in flight.
    pub fn trust_for(&mut self, now: Instant, time_left: Duration) {
        self.trusted_until = Some(now + time_left.min(NEVER));
    }

    /// Sends GOAWAY if the connection is older than the node's last `request` to reconnect.
    pub fn follow_reconnect_request(&mut self, request: Option<Instant>) {
        self.reconnect_at = request.filter(|at| *at > self.accepted);
    }

    /// Decides the next step. `stopping` is when the node began to close its connections.
    pub fn step(
        &mut self,
        now: Instant,
        settings: &ConnectionSettings,
        progress: &ConnectionState,
        stopping: Option<Instant>,
    ) -> Step {
        let is_open = self.goaway.is_none();
        let is_idle = progress.requests == 0 && progress.unread_since.is_none();
        // During shutdown, a client that ignores GOAWAY keeps its connection only while it may still have a response to
        // read. For an idle connection, the drain time therefore counts from the end of its last call.
        let drained = stopping.map(|since| {
            let last_use = if is_idle {
                progress.last_call.map(|at| at.min(since))
            } else {
                Some(since)
            };
            last_use
                .map_or(since, |at| at + drain_time(settings))
                .max(since + DRAIN_TIME_MIN)
        });
        let idle_since = progress.last_call.unwrap_or(self.accepted);
        // An admin call, such as the drain of a node, may run longer than the grace period, so the grace period does
        // not close a connection that has one.
        let graced = if progress.admin_requests == 0 {
            self.goaway
        } else {
            None
        };
        // The minimum age keeps a client that has not renewed its certificate from reconnecting in a tight loop.
        let notice = self
            .trusted_until
            .map(|at| before(at, CERTIFICATE_NOTICE).max(self.accepted + DRAIN_TIME_MIN));
        let reconnect_at = if is_open && progress.has_handshake {
            self.reconnect_at
        } else {
            None
        };

        let timers = [
            (self.trusted_until, Step::Close("client_certificate")),
            (if is_open { notice } else { None }, Step::GoAway("client_certificate")),
            (
                (!progress.has_handshake).then_some(self.accepted + HANDSHAKE_TIME),
                Step::Close("handshake_timeout"),
            ),
            (
                progress.unread_since.map(|since| since + UNREAD_TIME_MAX),
                Step::Close("unread_response"),
            ),
            (if is_open { stopping } else { None }, Step::GoAway("shutdown")),
            (drained, Step::Close("drain_timeout")),
            (reconnect_at, Step::GoAway("unready")),
            (is_open.then(|| self.expiry(settings)), Step::GoAway("age")),
            (
                (is_open && is_idle).then(|| idle_since + limit(settings.idle_ms)),
                Step::GoAway("idle"),
            ),
            (
                graced.map(|at| at + limit(settings.grace_ms)),
                Step::Close("grace_timeout"),
            ),
        ];

        // A busy connection can become idle at any time, so check again within the idle timeout.
        let mut next = now + CHECK_INTERVAL.min(limit(settings.idle_ms).max(DRAIN_TIME_MIN));
        for (at, step) in timers {
            match at {
                Some(at) if at <= now => {
                    self.goaway.get_or_insert(now);
                    return step;
                }
                Some(at) => next = next.min(at),
                None => {}
            }
        }
        Step::ServeUntil(next)
    }

    /// Returns when long polls on this connection must return. If the connection closed at the end of the grace period
    /// with a poll still in flight, a task that the poll was about to deliver would be lost.
    pub fn polls_end(&self, settings: &ConnectionSettings) -> Instant {
        let grace = limit(settings.grace_ms);
        let end = self.goaway.unwrap_or_else(|| self.expiry(settings)) + (grace - RESPONSE_TIME.min(grace / 2));
        self.trusted_until.map_or(end, |at| end.min(before(at, RESPONSE_TIME)))
    }

    fn expiry(&self, settings: &ConnectionSettings) -> Instant {
        self.accepted + limit(settings.age_ms).mul_f64(self.jitter)
    }
}

/// Returns how long calls may continue after a stopping node has sent GOAWAY.
pub(super) fn drain_time(settings: &ConnectionSettings) -> Duration {
    if settings.drain_ms == 0 {
        DRAIN_TIME
    } else {
        limit(settings.drain_ms).max(DRAIN_TIME_MIN)
    }
}

/// Converts a setting in milliseconds, where zero means no limit.
pub(super) fn limit(milliseconds: i64) -> Duration {
    if milliseconds == 0 {
        NEVER
    } else {
        Duration::from_millis(milliseconds.unsigned_abs()).min(NEVER)
    }
}

fn before(at: Instant, time: Duration) -> Instant {
    at.checked_sub(time).unwrap_or(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: ConnectionState = ConnectionState {
        has_handshake: true,
        requests: 0,
        admin_requests: 0,
        last_call: None,
        unread_since: None,
    };
    const BUSY: ConnectionState = ConnectionState { requests: 1, ..IDLE };

    /// Simulates a connection's first hour and returns each step with its time in seconds.
    fn steps(
        settings: ConnectionSettings,
        progress: impl Fn(Instant) -> ConnectionState,
        stop_second: Option<u64>,
    ) -> Vec<(u64, Step)> {
        let start = Instant::now();
        let stop = stop_second.map(|second| start + Duration::from_secs(second));
        let mut lifetime = Lifetime::new(start, 1.0);
        let mut now = start;
        let mut steps = Vec::new();
        while now - start < Duration::from_secs(3_600) && !matches!(steps.last(), Some((_, Step::Close(_)))) {
            match lifetime.step(now, &settings, &progress(start), stop.filter(|at| *at <= now)) {
                Step::ServeUntil(until) => now = stop.filter(|at| *at > now).map_or(until, |at| at.min(until)),
                step => steps.push(((now - start).as_secs(), step)),
            }
        }
        steps
    }

    #[test]
    fn default_settings_limit_connection_lifetime() {
        let of = |progress: ConnectionState| steps(ConnectionSettings::default(), |_| progress, None);
        assert_eq!(
            of(ConnectionState {
                has_handshake: false,
                ..IDLE
            }),
            [(5, Step::Close("handshake_timeout"))]
        );
        assert_eq!(
            of(IDLE),
            [(120, Step::GoAway("idle")), (250, Step::Close("grace_timeout"))]
        );
        assert_eq!(
            of(BUSY),
            [(300, Step::GoAway("age")), (430, Step::Close("grace_timeout"))]
        );
        assert_eq!(
            of(ConnectionState {
                admin_requests: 1,
                ..BUSY
            }),
            [(300, Step::GoAway("age"))]
        );
        let unread = |start| ConnectionState {
            unread_since: Some(start),
            ..IDLE
        };
        assert_eq!(
            steps(ConnectionSettings::default(), unread, None),
            [(30, Step::Close("unread_response"))]
        );
    }

    #[test]
    fn zero_and_huge_values_mean_no_limit() {
        for value in [0, i64::MAX] {
            let settings = ConnectionSettings {
                age_ms: value,
                idle_ms: value,
                ..Default::default()
            };
            assert_eq!(steps(settings, |_| IDLE, None), []);
            let settings = ConnectionSettings {
                grace_ms: value,
                ..Default::default()
            };
            assert_eq!(steps(settings, |_| BUSY, None), [(300, Step::GoAway("age"))]);
        }
    }

    #[test]
    fn shutdown_waits_only_for_calls_and_recent_responses() {
        let default = ConnectionSettings::default();
        let closed_at = |second| [(20, Step::GoAway("shutdown")), (second, Step::Close("drain_timeout"))];
        let called_at = |second| {
            move |start| ConnectionState {
                last_call: Some(start + Duration::from_secs(second)),
                ..IDLE
            }
        };
        assert_eq!(steps(default, |_| BUSY, Some(20)), closed_at(30));
        assert_eq!(
            steps(
                ConnectionSettings {
                    drain_ms: 45_000,
                    ..default
                },
                |_| BUSY,
                Some(20)
            ),
            closed_at(65)
        );
        assert_eq!(steps(default, called_at(17), Some(20)), closed_at(27));
        assert_eq!(steps(default, called_at(2), Some(20)), closed_at(21));
        assert_eq!(steps(default, |_| IDLE, Some(20)), closed_at(21));
    }

    #[test]
    fn a_request_to_reconnect_applies_to_earlier_connections() {
        let start = Instant::now();
        let settings = ConnectionSettings::default();
        let at = |second| start + Duration::from_secs(second);
        let mut lifetime = Lifetime::new(at(5), 1.0);
        lifetime.follow_reconnect_request(Some(at(4)));
        assert_eq!(lifetime.step(at(5), &settings, &BUSY, None), Step::ServeUntil(at(10)));
        lifetime.follow_reconnect_request(Some(at(6)));
        assert_eq!(lifetime.step(at(6), &settings, &BUSY, None), Step::GoAway("unready"));
        assert_eq!(lifetime.step(at(6), &settings, &BUSY, None), Step::ServeUntil(at(11)));
    }

    #[test]
    fn a_connection_ends_with_its_certificate() {
        let start = Instant::now();
        let settings = ConnectionSettings::default();
        let at = |second| start + Duration::from_secs(second);
        let mut lifetime = Lifetime::new(start, 1.0);
        lifetime.trust_for(start, Duration::from_secs(20));
        let admin = ConnectionState {
            admin_requests: 1,
            ..BUSY
        };
        assert_eq!(lifetime.step(at(14), &settings, &admin, None), Step::ServeUntil(at(15)));
        assert_eq!(
            lifetime.step(at(15), &settings, &admin, None),
            Step::GoAway("client_certificate")
        );
        assert_eq!(lifetime.polls_end(&settings), at(19));
        assert_eq!(
            lifetime.step(at(20), &settings, &admin, None),
            Step::Close("client_certificate")
        );
    }

    #[test]
    fn polls_end_between_goaway_and_the_end_of_the_grace() {
        let start = Instant::now();
        for (grace_ms, end_ms) in [(3_000, 6_000), (500, 4_250)] {
            let settings = ConnectionSettings {
                age_ms: 4_000,
                grace_ms,
                ..Default::default()
            };
            assert_eq!(
                Lifetime::new(start, 1.0).polls_end(&settings) - start,
                Duration::from_millis(end_ms)
            );
        }
    }
}
