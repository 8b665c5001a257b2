//! Limits the outbound calls (callbacks and Nexus requests) that a node has in flight, and holds the circuit breakers.
//! The schedulers of all shards share one limiter.
//!
//! # Contract
//! Each attempt needs a permit. Destinations and namespaces have configured limits. In addition, a destination gets
//! another permit only while it holds fewer permits than its namespace can still take. A namespace gets another permit
//! only while it holds fewer permits than are free on the node. So a destination that hangs can take at most about half
//! of the free permits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_config::{BreakerSettings, OutboundSettings};
use bristlecone_engine::shard::Destination;
use metrics::{Gauge, gauge};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::breaker::{Blocked, Breaker, Change, Ticket};

/// Above this many destinations, the limiter forgets the breakers and rates of the destinations without calls in
/// flight.
const DESTINATIONS_MAX: usize = 16_384;
/// A destination that was idle may make a burst of as many calls as its rate allows in this time.
const BURST: Duration = Duration::from_secs(1);
/// The longest pause between two calls that a rate limit can cause.
const SPACING_MAX: Duration = Duration::from_secs(3_600);

/// The limits and breakers of one node.
#[derive(Debug)]
pub(super) struct Limiter {
    calls_max: usize,
    state: Mutex<State>,
    released: watch::Sender<()>,
    in_flight: Gauge,
}

/// Allows one attempt, until it is dropped.
#[derive(Debug)]
pub(super) struct Permit {
    limiter: Arc<Limiter>,
    destination: Destination,
    /// `None` if the attempt bypasses the breaker, or its outcome has been recorded.
    ticket: Option<Ticket>,
    /// How far this permit advanced `Usage::paid_at`. If the permit is dropped without an outcome, that is undone.
    spacing: Duration,
}

/// Why no permit is available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Denied {
    /// Another permit has to be released first.
    Full,
    /// The destination is over its rate, or its breaker is open.
    Until(Instant),
}

#[derive(Debug, Default)]
struct State {
    in_flight: usize,
    /// Permits by namespace id.
    namespaces: BTreeMap<Arc<str>, usize>,
    destinations: BTreeMap<Destination, Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    in_flight: usize,
    breaker: Breaker,
    /// The time at which all calls so far would have been made if they were spaced evenly at the rate limit. It may run
    /// ahead of the present by about [`BURST`], and further calls then have to wait.
    paid_at: Option<Instant>,
}

impl Limiter {
    /// Creates a limiter for at most `calls_max` calls at a time.
    pub fn new(calls_max: usize) -> Self {
        Self {
            calls_max,
            state: Mutex::default(),
            released: watch::Sender::new(()),
            in_flight: gauge!("outbound_calls_in_flight"),
        }
    }

    /// Returns a receiver that is notified whenever a permit is released.
    pub fn releases(&self) -> watch::Receiver<()> {
        self.released.subscribe()
    }

    /// Takes as many permits as are available, up to `count`. Fails if none is available.
    pub fn acquire(
        self: &Arc<Self>,
        destination: &Destination,
        settings: &OutboundSettings,
        count: usize,
        bypasses_breaker: bool,
    ) -> Result<Vec<Permit>, Denied> {
        let acquire = || self.acquire_one(destination, settings, bypasses_breaker);
        let first = acquire()?;
        Ok(std::iter::once(first)
            .chain((1..count).map_while(|_| acquire().ok()))
            .collect())
    }

    fn acquire_one(
        self: &Arc<Self>,
        destination: &Destination,
        settings: &OutboundSettings,
        bypasses_breaker: bool,
    ) -> Result<Permit, Denied> {
        let mut state = self.state.lock();
        let now = Instant::now();
        let of_namespace = state.namespaces.get(&destination.namespace_id).copied().unwrap_or(0);
        let of_destination = state.destinations.get(destination).map_or(0, |usage| usage.in_flight);
        let node_share = self
            .calls_max
            .saturating_sub(state.in_flight)
            .saturating_sub(of_namespace);
        let left = settings
            .namespace_calls_max
            .saturating_sub(of_namespace)
            .min(node_share);
        if of_destination >= settings.destination_calls_max.min(left) {
            return Err(Denied::Full);
        }

        if state.destinations.len() >= DESTINATIONS_MAX {
            state.destinations.retain(|_, usage| usage.in_flight > 0);
        }
        let usage = state.destinations.entry(destination.clone()).or_default();
        let spacing = spacing(settings.destination_rps);
        let paid_at = usage.paid_at.map_or(now, |at| at.max(now));
        let allowed_at = paid_at.checked_sub(BURST.saturating_sub(spacing));
        if let Some(time) = allowed_at.filter(|time| *time > now && !spacing.is_zero()) {
            return Err(Denied::Until(time));
        }

        let ticket = (!bypasses_breaker)
            .then(|| usage.breaker.allow(&settings.breaker, now))
            .transpose();
        let ticket = ticket.map_err(|blocked| match blocked {
            Blocked::Until(time) => Denied::Until(time),
            Blocked::ByTrials => Denied::Full,
        })?;

        usage.in_flight += 1;
        usage.paid_at = Some(paid_at + spacing);
        state.in_flight += 1;
        self.in_flight.set(state.in_flight as f64);
        *state.namespaces.entry(destination.namespace_id.clone()).or_default() += 1;
        Ok(Permit {
            limiter: Arc::clone(self),
            destination: destination.clone(),
            ticket,
            spacing,
        })
    }
}

impl Permit {
    /// Records the outcome of the attempt.
    pub fn record(&mut self, is_destination_down: bool, settings: &BreakerSettings) -> Option<Change> {
        self.spacing = Duration::ZERO;
        let ticket = self.ticket.take()?;
        let mut state = self.limiter.state.lock();
        let usage = state.destinations.get_mut(&self.destination)?;
        usage
            .breaker
            .record(ticket, is_destination_down, settings, Instant::now())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.limiter.state.lock();
        state.in_flight -= 1;
        self.limiter.in_flight.set(state.in_flight as f64);
        if let Some(count) = state.namespaces.get_mut(&self.destination.namespace_id) {
            *count -= 1;
            if *count == 0 {
                state.namespaces.remove(&self.destination.namespace_id);
            }
        }
        if let Some(usage) = state.destinations.get_mut(&self.destination) {
            usage.in_flight -= 1;
            usage.paid_at = usage
                .paid_at
                .and_then(|at| at.checked_sub(self.spacing))
                .filter(|at| *at > Instant::now());
            if let Some(ticket) = self.ticket {
                usage.breaker.cancel(ticket);
            }
            if usage.in_flight == 0 && usage.paid_at.is_none() && usage.breaker.is_healthy() {
                state.destinations.remove(&self.destination);
            }
        }
        drop(state);
        self.limiter.released.send_replace(());
    }
}

/// Returns the time between calls at a rate. A rate of 0 or less means no limit, and gives zero.
fn spacing(per_second: f64) -> Duration {
    if per_second <= 0.0 {
        return Duration::ZERO;
    }
    Duration::try_from_secs_f64(per_second.recip()).map_or(SPACING_MAX, |spacing| spacing.min(SPACING_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(limiter: &Arc<Limiter>, namespace_id: &str, name: &str, settings: &OutboundSettings) -> Vec<Permit> {
        limiter
            .acquire(&Destination::new(namespace_id, name), settings, usize::MAX, false)
            .unwrap_or_default()
    }

    #[tokio::test(start_paused = true)]
    async fn destinations_that_hang_leave_room_for_others() {
        let limiter = Arc::new(Limiter::new(2_048));
        let settings = OutboundSettings::default();
        let held: Vec<_> = (0..14)
            .map(|number| take_all(&limiter, "a", &number.to_string(), &settings))
            .collect();
        assert_eq!(
            held.iter().map(Vec::len).collect::<Vec<_>>()[8..],
            [100, 50, 25, 13, 6, 3]
        );
        assert_eq!(take_all(&limiter, "a", "healthy", &settings).len(), 2);
        assert_eq!(take_all(&limiter, "b", "0", &settings).len(), 100);
        drop(held);
        let state = limiter.state.lock();
        assert_eq!(
            (state.in_flight, state.namespaces.len(), state.destinations.len()),
            (0, 0, 0)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_permits_that_were_used_count_towards_the_rate() {
        let settings = OutboundSettings {
            destination_rps: 4.0,
            ..OutboundSettings::default()
        };
        let limiter = Arc::new(Limiter::new(2_048));
        let destination = Destination::new("a", "d");
        assert_eq!(take_all(&limiter, "a", "d", &settings).len(), 4);
        for mut permit in take_all(&limiter, "a", "d", &settings) {
            permit.record(false, &settings.breaker);
        }
        let denied = limiter.acquire(&destination, &settings, 1, false).err();
        assert_eq!(denied, Some(Denied::Until(Instant::now() + Duration::from_millis(250))));
    }
}
