//! Slows new starts while compactions fall behind, so that RocksDB does not have to stall all writes.
//!
//! # Contract
//! The store reports how far compactions are behind as its *pressure*. Under pressure, the workflow starts of each
//! namespace are spaced out, in proportion to their size. The spacing grows with the square of the pressure, so the
//! rate settles where compactions keep up. A namespace that stays below that rate is not affected, and neither is
//! running work. A start that would wait for too long is rejected. `Shard::call` applies this before a start enters the
//! mailbox.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The spacing of small starts at full pressure.
const SPACING_MAX: Duration = Duration::from_millis(10);
/// A large start counts as one additional start for every this many bytes.
const BYTES_PER_START: usize = 16 << 10;
/// The longest wait, unless half of the time to the start's deadline is shorter.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Namespaces share this many queues, by hash.
const QUEUES: usize = 256;

/// The queues of a node's starts.
#[derive(Debug)]
pub(super) struct Backpressure {
    /// When the next start of each queue may begin.
    next: Mutex<[Option<Instant>; QUEUES]>,
}

impl Default for Backpressure {
    fn default() -> Self {
        Self {
            next: Mutex::new([None; QUEUES]),
        }
    }
}

impl Backpressure {
    /// Returns when a start of `bytes` may begin, or `None` if it must be rejected. `pressure` is in percent.
    pub fn admit(&self, namespace_id: &str, bytes: usize, pressure: u8, deadline: Option<Instant>) -> Option<Instant> {
        metrics::counter!("storage_starts_slowed").increment(1);
        let now = Instant::now();
        let mut queues = self.next.lock();
        let next = queues.get_mut(xxhash_rust::xxh3::xxh3_64(namespace_id.as_bytes()) as usize % QUEUES)?;
        let turn = next.map_or(now, |next| next.max(now));
        if turn - now > deadline.map_or(WAIT_MAX, |deadline| WAIT_MAX.min((deadline - now) / 2)) {
            return None;
        }
        let starts = u32::try_from(1 + bytes / BYTES_PER_START).unwrap_or(u32::MAX);
        // `pressure` is in percent, so its square is in parts of 10,000.
        *next = Some(turn + SPACING_MAX * starts * u32::from(pressure).pow(2) / 10_000);
        Some(turn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_rate_falls_smoothly_and_only_for_the_busy_namespace() {
        let admitted = |bytes, pressure| {
            let starts = Backpressure::default();
            let now = Instant::now();
            let deadline = Some(now + Duration::from_secs(2));
            let count = std::iter::from_fn(|| starts.admit("busy", bytes, pressure, deadline)).count();
            assert_eq!(starts.admit("other", bytes, pressure, deadline), Some(now));
            count
        };
        assert_eq!(
            [10, 50, 100].map(|pressure| admitted(100, pressure)),
            [10_001, 401, 101]
        );
        assert_eq!(admitted(64 << 10, 50), 81);
    }
}
