//! Measures the round-trip time to other nodes, and says how much longer each timeout must be in a cluster that spans
//! regions. The peer transport records the samples.
//!
//! A group that sends heartbeats is *awake*.
//!
//! # Contract
//! Every timeout for another node has a value that suits a LAN. The code that uses it adds an *allowance* of a few
//! round trips. [`RoundTrip::allowance`] lists all allowances. Safety does not depend on any of them.
//!
//! The round trip to a peer is the fastest response to a heartbeat, pulse or vote in the last 15 to 30 seconds. Load
//! and jitter only add to a sample, so the minimum measures the distance, and the allowances cover the rest. The round
//! trip counts as zero below 5 ms, and as 250 ms at most.
//!
//! The heartbeat interval and the lease do not grow. Distance delays all heartbeats alike, and with a round trip of up
//! to 250 ms, each heartbeat is acknowledged before the lease from the previous heartbeat expires.

use std::time::Duration;

use tokio::time::Instant;

/// Nodes that are closer than this are on a LAN.
const LAN_MAX: Duration = Duration::from_millis(5);
const ROUND_TRIP_MAX: Duration = Duration::from_millis(250);
/// A sample counts for one to two of these periods.
const PERIOD: Duration = Duration::from_secs(15);
/// A snapshot has one more chunk in flight for each multiple of this time in the round trip.
const TIME_PER_CHUNK: Duration = Duration::from_millis(10);
const CHUNKS_MAX: usize = 8;

/// The distance to another node. The default is that of a LAN.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoundTrip(Duration);

/// A wait that depends on the distance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// The time after which a follower's response counts as a stall.
    Stall,
    /// How long a follower must hear nothing from an awake leader before it starts an election.
    Election,
    /// How long a peer may send nothing before it is presumed down.
    Silence,
    /// How long a call waits for its shard to get a leader.
    Leaderless,
    /// The first limit on the pause for a restore point.
    BackupPause,
    /// How long a commit lets its leader deliver soft starts.
    SoftStartLease,
    /// How long a soft start waits for its task's completion before it is persisted.
    SoftStartPersistence,
    /// The age of a peer's heartbeat on arrival.
    Heartbeat,
}

/// Estimates the [`RoundTrip`] to one peer. Samples expire, because some peers exchange only a vote, which may be slow.
#[derive(Debug, Default)]
pub struct RoundTripEstimator {
    /// When the current period began, and its fastest sample.
    current: Option<(Instant, Duration)>,
    previous: Option<(Instant, Duration)>,
}

impl RoundTrip {
    /// Applies the bounds to a measured time.
    pub fn new(measured: Duration) -> Self {
        Self(if measured < LAN_MAX {
            Duration::ZERO
        } else {
            measured.min(ROUND_TRIP_MAX)
        })
    }

    /// Returns how much longer than on a LAN a wait lasts.
    pub fn allowance(self, wait: Wait) -> Duration {
        match wait {
            // The response takes one round trip, and jitter gets another.
            Wait::Stall => self.0 * 2,
            // TCP takes a round trip longer to retransmit, and may have to do so twice.
            Wait::Election | Wait::Silence => self.0 * 2,
            // Two round trips for the allowance of `Election`, and one each for the pre-vote, the vote, and the new
            // leader's first two commits.
            Wait::Leaderless => self.0 * 6,
            // Asking the leaders beforehand may take half of the limit, including jitter.
            Wait::BackupPause => self.0 * 4,
            // The commit itself uses up one round trip. The limit keeps the extended soft start lease within Raft's
            // lease.
            Wait::SoftStartLease => self.0.min(Duration::from_millis(200)),
            // The task and its completion may each pass through two other nodes.
            Wait::SoftStartPersistence => self.0 * 2,
            // A heartbeat travels only one way.
            Wait::Heartbeat => self.0 / 2,
        }
    }

    /// Returns whether the delay is too short to affect any timeout.
    pub fn is_lan(self) -> bool {
        self.0.is_zero()
    }

    /// Returns how many chunks of a snapshot are in flight at once.
    pub(crate) fn snapshot_window(self) -> usize {
        usize::try_from(self.0.as_micros() / TIME_PER_CHUNK.as_micros()).map_or(1, |more| CHUNKS_MAX.min(more + 1))
    }
}

impl RoundTripEstimator {
    /// Records how long a small request took.
    pub fn record(&mut self, took: Duration) {
        match &mut self.current {
            Some((began, fastest)) if began.elapsed() < PERIOD => *fastest = took.min(*fastest),
            current => self.previous = current.replace((Instant::now(), took)),
        }
    }

    /// Returns the estimate, which is that of a LAN unless there is a recent sample.
    pub fn estimate(&self) -> RoundTrip {
        let recent = self
            .current
            .into_iter()
            .chain(self.previous)
            .filter(|(began, _)| began.elapsed() < PERIOD * 2);
        RoundTrip::new(recent.map(|(_, fastest)| fastest).min().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn the_estimate_ignores_load_and_follows_a_lasting_change() {
        let mut estimator = RoundTripEstimator::default();
        let mut estimates = Vec::new();
        for samples in [[1, 400], [300, 90], [80, 700], [900, 900], [900, 900], [2, 900]] {
            for millis in samples {
                estimator.record(MILLI * millis);
            }
            estimates.push(estimator.estimate().0.as_millis());
            tokio::time::advance(PERIOD).await;
        }
        assert_eq!(estimates, [0, 0, 80, 80, 250, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_slow_sample_expires() {
        let mut estimator = RoundTripEstimator::default();
        estimator.record(MILLI * 200);
        tokio::time::advance(PERIOD).await;
        assert_eq!(estimator.estimate(), RoundTrip::new(MILLI * 200));
        tokio::time::advance(PERIOD).await;
        assert!(estimator.estimate().is_lan());
    }

    #[test]
    fn the_snapshot_window_grows_with_the_distance_up_to_its_limit() {
        assert_eq!(
            [1, 30, 80, 5_000].map(|millis| RoundTrip::new(MILLI * millis).snapshot_window()),
            [1, 4, 8, 8]
        );
    }
}
