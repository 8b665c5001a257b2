//! Load shedding for start requests: counts each namespace's starts in flight, and predicts how long a new start would
//! wait. `context.rs` rejects the start if that is too long.
//!
//! # Contract
//! Under overload, a start request may wait in many places: for a thread, on the way to another node, in a mailbox, or
//! for a commit. The frontend sees the total of these waits. While a namespace's starts are queueing, the predicted
//! wait is the number in flight divided by the rate at which they complete (Little's law). The rate is measured only
//! while there is a queue, because otherwise it reflects demand instead of capacity.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::reply::code;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Result;

/// Concurrent starts per namespace that are admitted however busy the node is. Enough to fill the shards' batches.
const STARTS_GUARANTEED: u32 = 48;
/// Minimum measurement time before waits are predicted, so that a short burst is admitted in full.
const MEASURED_MIN: Duration = Duration::from_millis(500);
/// When a measurement has run for longer than this, its duration and its count are halved, so that the measured rate
/// adapts to changes.
const MEASURED_MAX: Duration = Duration::from_secs(4);

/// The starts in flight on a node. Clones share the counts.
#[derive(Debug, Clone, Default)]
pub(super) struct Starts {
    /// The load of each namespace that has starts in flight, by name.
    namespaces: Arc<Mutex<HashMap<String, Load>>>,
}

/// One start in flight, until it is dropped.
#[derive(Debug)]
#[must_use]
pub(super) struct Start {
    starts: Starts,
    namespace: String,
    served: bool,
}

#[derive(Debug, Default)]
struct Load {
    in_flight: u32,
    /// Set when more than [`STARTS_GUARANTEED`] starts are requested, and cleared when fewer than half as many are in
    /// flight.
    measurement: Option<Measurement>,
}

#[derive(Debug)]
struct Measurement {
    since: Instant,
    served: u32,
}

impl Starts {
    /// Admits and counts a start. Above [`STARTS_GUARANTEED`], a start is admitted only if `wait_max` is set and the
    /// predicted wait is within it.
    pub fn begin(&self, namespace: &str, wait_max: Option<Duration>) -> Option<Start> {
        let mut namespaces = self.namespaces.lock();
        let load = match namespaces.get_mut(namespace) {
            Some(load) => load,
            None => namespaces.entry(namespace.to_owned()).or_default(),
        };
        if load.in_flight >= STARTS_GUARANTEED && wait_max.is_none_or(|wait_max| load.predicted_wait() > wait_max) {
            return None;
        }
        load.in_flight += 1;
        Some(Start {
            starts: self.clone(),
            namespace: namespace.to_owned(),
            served: false,
        })
    }
}

impl Start {
    /// Ends a start and returns its outcome unchanged. A start that timed out or was shed does not count as served.
    pub fn finish<T>(start: Option<Self>, outcome: Result<T>) -> Result<T> {
        const NOT_SERVED: [i32; 3] = [code::DEADLINE_EXCEEDED, code::RESOURCE_EXHAUSTED, code::UNAVAILABLE];
        if let Some(mut start) = start {
            start.served = !outcome
                .as_ref()
                .is_err_and(|rejection| NOT_SERVED.contains(&rejection.code));
        }
        outcome
    }
}

impl Drop for Start {
    fn drop(&mut self) {
        let mut namespaces = self.starts.namespaces.lock();
        let Some(load) = namespaces.get_mut(&self.namespace) else {
            return;
        };
        load.in_flight -= 1;
        if load.in_flight == 0 {
            namespaces.remove(&self.namespace);
        } else if load.in_flight < STARTS_GUARANTEED / 2 {
            load.measurement = None;
        } else if let Some(measurement) = &mut load.measurement {
            measurement.served = measurement.served.saturating_add(self.served.into());
        }
    }
}

impl Load {
    fn predicted_wait(&mut self) -> Duration {
        let now = Instant::now();
        let measurement = self.measurement.get_or_insert(Measurement { since: now, served: 0 });
        if now - measurement.since > MEASURED_MAX {
            measurement.since += (now - measurement.since) / 2;
            measurement.served /= 2;
        }
        let measured = now - measurement.since;
        if measured < MEASURED_MIN {
            return Duration::ZERO;
        }
        // Starts complete in batches, so count one more batch of `STARTS_GUARANTEED` as served, on the assumption that
        // it is about to finish.
        measured * self.in_flight / measurement.served.saturating_add(STARTS_GUARANTEED)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const TICK: Duration = Duration::from_millis(10);

    /// Offers starts for ten seconds to a server that completes five per tick, in order, and drops those that are past
    /// their deadline. Returns how many were served, rejected and timed out.
    async fn offer(arrivals: impl Fn(u32) -> u32, deadline: Duration) -> (usize, usize, usize) {
        let starts = Starts::default();
        let mut queue = VecDeque::new();
        let mut served = 0;
        let mut rejected = 0;
        let mut timed_out = 0;
        for tick in 0..1_000 {
            for _ in 0..arrivals(tick) {
                match starts.begin("n", Some(deadline / 2)) {
                    Some(start) => queue.push_back((Instant::now(), start)),
                    None => rejected += 1,
                }
            }
            assert!(starts.begin("other", None).is_some());
            tokio::time::advance(TICK).await;
            timed_out += queue
                .drain(..queue.partition_point(|(at, _)| at.elapsed() > deadline))
                .count();
            served += queue
                .drain(..queue.len().min(5))
                .flat_map(|(_, start)| Start::finish(Some(start), Ok(())))
                .count();
        }
        drop(queue);
        assert!(starts.namespaces.lock().is_empty());
        (served, rejected, timed_out)
    }

    #[tokio::test(start_paused = true)]
    async fn tenfold_overload_is_shed_instead_of_timing_out() {
        let (served, rejected, timed_out) = offer(|_| 50, Duration::from_secs(2)).await;
        assert_eq!(served, 5_000);
        assert!(
            timed_out <= 1_500 && rejected >= 42_000,
            "{rejected} rejected, {timed_out} timed out"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_that_can_be_served_in_time_is_admitted() {
        let arrivals = |tick| if tick == 300 { 2_000 } else { 1 };
        assert_eq!(offer(arrivals, Duration::from_secs(10)).await, (2_999, 0, 0));
    }

    #[test]
    fn guaranteed_starts_are_always_admitted() {
        let starts = Starts::default();
        let held: Vec<Start> = std::iter::from_fn(|| starts.begin("n", None)).collect();
        assert_eq!(held.len(), STARTS_GUARANTEED as usize);
    }
}
