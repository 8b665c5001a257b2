//! Limits when and how fast the actor fires timers and timeouts. It fires them by sending the entity a *wake* message.

use std::time::Duration;

use bristlecone_runtime::UnixNanos;
use tokio::time::Instant;

use super::deadlines::Deadlines;
use super::ready::ReadyQueue;
use super::{EntityKey, deadlines};

/// Delay before a new leader fires timers. It lets workers retry heartbeats and completions that failed during the
/// election, so healthy tasks do not time out.
const FAILOVER_TIMER_GRACE: Duration = Duration::from_millis(300);

/// Applies the grace period after a failover, and bounds the number of wakes in flight.
#[derive(Debug)]
pub struct WakeThrottle {
    /// No timer fires before this time.
    grace_ends: Instant,
    /// Wakes that have been admitted but not yet decided.
    in_flight: usize,
}

impl WakeThrottle {
    /// Starts the grace period of a new epoch.
    pub fn after_failover() -> Self {
        Self {
            grace_ends: Instant::now() + FAILOVER_TIMER_GRACE,
            in_flight: 0,
        }
    }

    /// Starts the grace period again, when a held cluster or namespace is resumed.
    pub fn restart_grace_period(&mut self) {
        self.grace_ends = Instant::now() + FAILOVER_TIMER_GRACE;
    }

    /// Returns whether timers are still held back.
    pub fn is_in_grace_period(&self) -> bool {
        Instant::now() < self.grace_ends
    }

    /// Takes the entities to wake now, and counts their wakes as in flight.
    pub fn take_due(&mut self, deadlines: &mut Deadlines, ready: &ReadyQueue, now: UnixNanos) -> Vec<EntityKey> {
        // The actor defers the messages of a namespace that fills its batches (`ready.rs`). Wakes among those messages
        // must not delay the timers of other namespaces, so they do not count towards the limit.
        let has_capacity = self.in_flight < deadlines::WAKES_MAX + ready.deferred_len();
        let due = if has_capacity {
            deadlines.due(now, &ready.deferred())
        } else {
            Vec::new()
        };
        self.in_flight += due.len();
        due
    }

    /// Returns when the next timer may fire, or `None` if there is none or too many wakes are in flight.
    pub fn next_due(&self, deadlines: &Deadlines, to_instant: impl Fn(UnixNanos) -> Instant) -> Option<Instant> {
        // Wake up when the grace period ends, even if no deadline is in memory. After a jump in time, stored deadlines
        // may be due soon, and they are loaded only after the grace period.
        if self.is_in_grace_period() {
            return Some(self.grace_ends);
        }
        if self.in_flight >= deadlines::WAKES_MAX {
            return None;
        }
        deadlines.next().map(to_instant)
    }

    /// Counts a wake that was queued other than through [`WakeThrottle::take_due`].
    pub fn queued(&mut self) {
        self.in_flight += 1;
    }

    /// Records that a wake was decided or rejected.
    pub fn finished(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }
}
