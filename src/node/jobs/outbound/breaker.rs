//! The circuit breaker of one destination of callbacks or Nexus requests. It has the same rules as Temporal's breaker
//! (`common/circuitbreaker`). `limiter.rs` keeps the breakers, and consults one before each call.
//!
//! # Contract
//! | State | Allows | Changes to |
//! |---|---|---|
//! | closed | every call | open, after [`FAILURES_TO_OPEN`] consecutive failures |
//! | open | nothing | half-open, after the timeout |
//! | half-open | a few trial calls | closed once all have succeeded, or open at the first failure |
//!
//! The outcome of a call that began in an earlier state is ignored.

use std::time::Duration;

use bristlecone_config::BreakerSettings;
use tokio::time::Instant;

const FAILURES_TO_OPEN: u32 = 6;

/// A circuit breaker. It starts closed.
#[derive(Debug, Default)]
pub(super) struct Breaker {
    state: State,
    /// Increases whenever the breaker opens, becomes half-open or closes.
    generation: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// Closed, and the last call succeeded.
    #[default]
    Healthy,
    /// Closed, with consecutive failures.
    Failing {
        failures: u32,
        since: Instant,
    },
    Open {
        until: Instant,
    },
    HalfOpen {
        allowed: u32,
        succeeded: u32,
    },
}

/// The breaker's generation at the time when it allowed a call.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ticket(u64);

/// Why a breaker allows no call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Blocked {
    Until(Instant),
    /// The breaker is half-open, and is waiting for the outcomes of its trial calls.
    ByTrials,
}

/// A change of state that operators should know of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Opened { until: Instant },
    Closed,
}

impl Breaker {
    /// Allows one call. Pass the ticket to [`Breaker::record`] or [`Breaker::cancel`].
    pub fn allow(&mut self, settings: &BreakerSettings, now: Instant) -> Result<Ticket, Blocked> {
        match &mut self.state {
            State::Healthy | State::Failing { .. } => {}
            State::Open { until } if *until > now => return Err(Blocked::Until(*until)),
            State::Open { .. } => self.enter(State::HalfOpen {
                allowed: 1,
                succeeded: 0,
            }),
            State::HalfOpen { allowed, .. } if *allowed >= settings.trials => return Err(Blocked::ByTrials),
            State::HalfOpen { allowed, .. } => *allowed += 1,
        }
        Ok(Ticket(self.generation))
    }

    /// Gives back the ticket of a call that ended without an outcome, so that another trial call can take its place.
    pub fn cancel(&mut self, ticket: Ticket) {
        if let State::HalfOpen { allowed, .. } = &mut self.state
            && ticket.0 == self.generation
        {
            *allowed = allowed.saturating_sub(1);
        }
    }

    /// Records the outcome of a call.
    pub fn record(&mut self, ticket: Ticket, failed: bool, settings: &BreakerSettings, now: Instant) -> Option<Change> {
        if ticket.0 != self.generation {
            return None;
        }
        let [interval, timeout] =
            [settings.interval_ms, settings.timeout_ms].map(|ms| Duration::from_millis(ms.unsigned_abs()));
        let is_recent = |since: Instant| interval.is_zero() || now.duration_since(since) < interval;
        self.state = match (self.state, failed) {
            (State::Open { .. }, _) => return None,
            (State::HalfOpen { allowed, succeeded }, false) if succeeded + 1 < settings.trials => State::HalfOpen {
                allowed,
                succeeded: succeeded + 1,
            },
            (State::HalfOpen { .. }, false) => {
                self.enter(State::Healthy);
                return Some(Change::Closed);
            }
            (State::HalfOpen { .. }, true) => return Some(self.open(now + timeout)),
            (State::Healthy | State::Failing { .. }, false) => State::Healthy,
            (State::Failing { failures, since }, true) if is_recent(since) => {
                if failures + 1 >= FAILURES_TO_OPEN {
                    return Some(self.open(now + timeout));
                }
                State::Failing {
                    failures: failures + 1,
                    since,
                }
            }
            (State::Healthy | State::Failing { .. }, true) => State::Failing {
                failures: 1,
                since: now,
            },
        };
        None
    }

    /// Returns whether the breaker is closed and counts no failures, so that a new breaker would behave the same.
    pub fn is_healthy(&self) -> bool {
        self.state == State::Healthy
    }

    fn open(&mut self, until: Instant) -> Change {
        self.enter(State::Open { until });
        Change::Opened { until }
    }

    fn enter(&mut self, state: State) {
        self.state = state;
        self.generation += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn call(breaker: &mut Breaker, failed: bool, settings: &BreakerSettings, now: Instant) -> Option<Change> {
        let ticket = breaker.allow(settings, now).expect("the call is allowed");
        breaker.record(ticket, failed, settings, now)
    }

    #[test]
    fn opens_after_six_consecutive_failures_and_closes_after_a_trial() {
        let mut breaker = Breaker::default();
        let settings = BreakerSettings::default();
        let now = Instant::now();
        let late = breaker.allow(&settings, now).expect("closed");
        for failed in [[true; 5].as_slice(), &[false], &[true; 5]].concat() {
            assert_eq!(call(&mut breaker, failed, &settings, now), None);
        }
        let until = now + MINUTE;
        assert_eq!(call(&mut breaker, true, &settings, now), Some(Change::Opened { until }));
        assert_eq!(breaker.allow(&settings, now).err(), Some(Blocked::Until(until)));

        let unused = breaker.allow(&settings, until).expect("a trial");
        assert_eq!(breaker.allow(&settings, until).err(), Some(Blocked::ByTrials));
        assert_eq!(breaker.record(late, false, &settings, until), None);
        breaker.cancel(unused);
        assert_eq!(
            call(&mut breaker, true, &settings, until),
            Some(Change::Opened { until: until + MINUTE })
        );
        assert_eq!(
            call(&mut breaker, false, &settings, until + MINUTE),
            Some(Change::Closed)
        );
        assert!(breaker.is_healthy());
    }

    #[test]
    fn forgets_failures_after_the_interval() {
        let settings = BreakerSettings {
            interval_ms: 60_000,
            ..BreakerSettings::default()
        };
        let mut breaker = Breaker::default();
        let start = Instant::now();
        for minutes in 0..20 {
            assert_eq!(
                call(&mut breaker, true, &settings, start + MINUTE * (minutes / 5)),
                None
            );
        }
    }
}
