//! The wall clock of a simulated node: virtual time plus a per-node offset and drift.

use std::sync::atomic::{AtomicI64, Ordering};

use bristlecone_runtime::Clock;
use tokio::time::Instant;

/// The start time of every simulation, 2027-01-01, in Unix nanoseconds.
const START_NANOS: i64 = START_SECONDS * 1_000_000_000;
/// The same start time in Unix seconds.
pub const START_SECONDS: i64 = 1_798_761_600;

#[derive(Debug)]
pub struct SimClock {
    started_at: Instant,
    offset: AtomicI64,
    /// Nanoseconds gained per second.
    drift: AtomicI64,
}

impl SimClock {
    pub fn new(started_at: Instant) -> Self {
        Self {
            started_at,
            offset: AtomicI64::new(0),
            drift: AtomicI64::new(0),
        }
    }

    pub fn set_offset_ms(&self, offset_ms: i64) {
        self.offset.store(offset_ms * 1_000_000, Ordering::Relaxed);
    }

    /// Returns whether the clock has a non-zero offset.
    pub fn is_skewed(&self) -> bool {
        self.offset.load(Ordering::Relaxed) != 0
    }

    pub fn set_drift_ppm(&self, drift: i64) {
        self.drift.store(drift * 1_000, Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn wall(&self) -> i64 {
        let elapsed = i64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(i64::MAX / 2);
        let gained = elapsed / 1_000_000_000 * self.drift.load(Ordering::Relaxed);
        START_NANOS + elapsed + gained + self.offset.load(Ordering::Relaxed)
    }
}
