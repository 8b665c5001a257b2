//! Tracks operations in flight, so that a graceful stop can wait for them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// How often a waiter checks its condition. Waiting is rare, so the waiter polls, which saves every operation the cost
/// of waking it.
const CHECK_EVERY: Duration = Duration::from_millis(2);

/// A set of operations in flight. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct InFlight(Arc<Mutex<Operations>>);

#[derive(Debug, Default)]
struct Operations {
    next: u64,
    running: BTreeSet<u64>,
}

/// One operation, which ends when this is dropped.
#[derive(Debug)]
pub struct Operation {
    of: InFlight,
    number: u64,
}

impl InFlight {
    /// Starts tracking an operation, until the returned guard is dropped.
    pub fn begin(&self) -> Operation {
        let mut operations = self.0.lock();
        let number = operations.next;
        operations.next += 1;
        operations.running.insert(number);
        Operation {
            of: self.clone(),
            number,
        }
    }

    /// Returns the number of operations in flight.
    pub fn count(&self) -> usize {
        self.0.lock().running.len()
    }

    /// Waits for the operations that are in flight now. Later ones do not prolong the wait.
    pub async fn barrier(&self) {
        let end = self.0.lock().next;
        wait_until(|| self.0.lock().running.first().is_none_or(|oldest| *oldest >= end)).await;
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.of.0.lock().running.remove(&self.number);
    }
}

/// Waits until `holds` returns true, checking every few milliseconds. The caller bounds the wait.
pub async fn wait_until(holds: impl Fn() -> bool) {
    while !holds() {
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_barrier_waits_only_for_earlier_operations() {
        let in_flight = InFlight::default();
        let earlier = in_flight.begin();
        let mut barrier = Box::pin(in_flight.barrier());
        assert!(futures::poll!(&mut barrier).is_pending());
        let _later = in_flight.begin();
        drop(earlier);
        barrier.await;
        assert_eq!(in_flight.count(), 1);
    }
}
