//! Detects when this process is starved of CPU or disk time.
//!
//! The reconciler records the samples (`src/node/reconciler/mod.rs`), and the nodes exchange their delays in heartbeats
//! (`clocks.rs`).
//!
//! # Contract
//! Four times a second, a task records how late it was woken or how long a write has been waiting for the disk,
//! whichever is greater. A node that is consistently late while its peers are not is stalled, for example by a
//! container limit, a noisy neighbour or a failing disk. A stalled node transfers leadership, because a slow leader
//! delays every request, whereas a slow follower delays none. If all nodes are late, the cause is load, and leadership
//! stays where it is. Nodes compare their median delays, so a single long pause, such as a suspended process, has no
//! effect. Under overload, nodes are late at different moments, so each reports its recent peak delay to the others.
//!
//! These samples miss a slow disk that is rarely busy, so the duration of a sync counts towards
//! [`StallDetector::usual_delay`] too. There are always syncs to measure: even an idle member writes to its log once a
//! second (see `src/transport/history.rs`).

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Interval between samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A node whose [`StallDetector::usual_delay`] is at least this long might fail to respond within a lease, so a quorum
/// cannot depend on it.
pub const DELAY_MAX: Duration = Duration::from_millis(250);
/// A write to the state store may wait this long for its buffer, as it does under heavy load, without counting as late.
pub const STORE_WAIT_MAX: Duration = Duration::from_millis(500);
/// A disk counts as hung if a sync of the log takes this long.
pub const LOG_HUNG_AFTER: Duration = Duration::from_secs(5);
/// A disk also counts as hung if a write to the state store takes this long. It is longer than [`LOG_HUNG_AFTER`],
/// because such a write also waits for compactions.
pub const STORE_HUNG_AFTER: Duration = Duration::from_secs(30);
/// Number of samples in the sliding window, which covers five seconds.
const WINDOW_SAMPLES: usize = 20;
/// A node is stalled if its median delay is at least `DELAY_MIN` and at least `PEER_FACTOR` times that of its peers.
pub const DELAY_MIN: Duration = Duration::from_millis(30);
const PEER_FACTOR: u32 = 4;
/// Used instead of `PEER_FACTOR` if the peers are starved too. They would be just as late if they took over this node's
/// load.
const STARVED_PEER_FACTOR: u32 = 20;
/// For how many samples in a row a node must be later than its peers to count as stalled. When load rises, its peers
/// become late too a moment later, so a short difference means nothing.
const CONFIRMATION_SAMPLES: usize = 10;
/// Number of samples over which the peak of the median delay is taken, which cover 30 seconds.
const PEAK_SAMPLES: usize = 120;
/// How long a stalled node declines leadership. A follower has less load, so a node that looks healthy as a follower
/// may not have recovered. If it stalls again within `RELAPSE_WINDOW` after a cooldown, the next cooldown is twice as
/// long, up to `LEADERSHIP_COOLDOWN_MAX`.
const LEADERSHIP_COOLDOWN: Duration = Duration::from_secs(60);
const LEADERSHIP_COOLDOWN_MAX: Duration = Duration::from_secs(960);
const RELAPSE_WINDOW: Duration = Duration::from_secs(600);

/// Compares this node's scheduling and disk delays with those of its peers.
#[derive(Debug, Default)]
pub struct StallDetector {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The most recent delays, oldest first.
    late: VecDeque<Duration>,
    sampled_at: Option<Instant>,
    /// The median delay after each recent sample, oldest first.
    medians: VecDeque<Duration>,
    /// The end and the length of the latest cooldown.
    cooldown: Option<(Instant, Duration)>,
    sync_time: Duration,
}

impl StallDetector {
    /// Records one sample.
    pub fn record_delay(&self, late: Duration) {
        let mut state = self.state.lock();
        if state.late.len() == WINDOW_SAMPLES {
            state.late.pop_front();
        }
        state.late.push_back(late);
        state.sampled_at = Some(Instant::now());
        if state.medians.len() == PEAK_SAMPLES {
            state.medians.pop_front();
        }
        if state.late.len() == WINDOW_SAMPLES {
            let current = median(state.late.iter().copied().collect());
            state.medians.push_back(current);
        }
    }

    /// Returns the median of the recent delays, or zero until the window is full.
    pub fn median_delay(&self) -> Duration {
        self.state.lock().medians.back().copied().unwrap_or_default()
    }

    /// Records how long a sync of the log usually takes.
    pub fn record_sync_time(&self, time: Duration) {
        self.state.lock().sync_time = time;
    }

    /// Returns the median delay, or the duration of a sync if that is longer.
    pub fn usual_delay(&self) -> Duration {
        let sync_time = self.state.lock().sync_time;
        self.median_delay().max(sync_time)
    }

    /// Returns the longest recent delay, including that of a sample which is overdue.
    pub fn longest_delay(&self) -> Duration {
        let state = self.state.lock();
        let overdue = state.sampled_at.map(|at| at.elapsed().saturating_sub(SAMPLE_INTERVAL));
        state.late.iter().copied().chain(overdue).max().unwrap_or_default()
    }

    /// Returns the highest median delay of the last 30 seconds.
    pub fn peak_delay(&self) -> Duration {
        self.state.lock().medians.iter().max().copied().unwrap_or_default()
    }

    /// Returns whether this node is stalled or still in its cooldown. `others` holds the peak delay of each peer.
    pub fn is_stalled(&self, others: Vec<Duration>) -> bool {
        let mut state = self.state.lock();
        let now = Instant::now();
        let own = state
            .medians
            .iter()
            .rev()
            .take(CONFIRMATION_SAMPLES)
            .min()
            .copied()
            .unwrap_or_default();
        let has_peers = !others.is_empty();
        let usual = median(others);
        let is_outlier = has_peers
            && own
                >= usual
                    * if usual < DELAY_MIN {
                        PEER_FACTOR
                    } else {
                        STARVED_PEER_FACTOR
                    };
        if own >= DELAY_MIN && is_outlier {
            let cooldown = match state.cooldown {
                Some((until, cooldown)) if now < until => cooldown,
                Some((until, cooldown)) if now < until + RELAPSE_WINDOW => (cooldown * 2).min(LEADERSHIP_COOLDOWN_MAX),
                Some(_) | None => LEADERSHIP_COOLDOWN,
            };
            state.cooldown = Some((now + cooldown, cooldown));
        }
        state.cooldown.is_some_and(|(until, _)| now < until)
    }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn with_delays(late: impl IntoIterator<Item = Duration>) -> StallDetector {
        let stall_detector = StallDetector::default();
        late.into_iter().for_each(|late| stall_detector.record_delay(late));
        stall_detector
    }

    #[tokio::test(start_paused = true)]
    async fn node_that_is_slower_than_its_peers_is_stalled_until_the_cooldown_ends() {
        let stalled = with_delays([40 * MS; WINDOW_SAMPLES]);
        assert!(stalled.is_stalled(vec![MS, 2 * MS]));
        (0..WINDOW_SAMPLES).for_each(|_| stalled.record_delay(MS));
        tokio::time::advance(LEADERSHIP_COOLDOWN - MS).await;
        assert!(stalled.is_stalled(vec![MS, MS]));
        tokio::time::advance(MS).await;
        assert!(!stalled.is_stalled(vec![MS, MS]));
        // A relapse doubles the cooldown.
        (0..WINDOW_SAMPLES).for_each(|_| stalled.record_delay(40 * MS));
        assert!(stalled.is_stalled(vec![MS, MS]));
        (0..WINDOW_SAMPLES).for_each(|_| stalled.record_delay(MS));
        tokio::time::advance(LEADERSHIP_COOLDOWN * 2 - MS).await;
        assert!(stalled.is_stalled(vec![MS, MS]));
        tokio::time::advance(MS).await;
        assert!(!stalled.is_stalled(vec![MS, MS]));
    }

    #[tokio::test(start_paused = true)]
    async fn shared_load_pauses_and_startup_are_not_stalls() {
        assert!(
            !with_delays([40 * MS; WINDOW_SAMPLES]).is_stalled(vec![30 * MS, 50 * MS]),
            "all nodes are late"
        );
        assert!(
            !with_delays([40 * MS; WINDOW_SAMPLES]).is_stalled(vec![]),
            "no peers to compare with"
        );
        assert!(
            !with_delays([40 * MS; WINDOW_SAMPLES - 1]).is_stalled(vec![MS, MS]),
            "too few samples"
        );
        assert!(
            !with_delays([450 * MS; WINDOW_SAMPLES]).is_stalled(vec![50 * MS; 2]),
            "it has most of the load"
        );
        let first = with_delays([MS; WINDOW_SAMPLES].into_iter().chain([40 * MS; 15]));
        assert!(
            first.median_delay() == 40 * MS && !first.is_stalled(vec![MS, MS]),
            "the load has only just risen"
        );
        let stopped = with_delays((0..WINDOW_SAMPLES).map(|wake| if wake % 4 == 0 { 20_000 * MS } else { MS }));
        assert!(
            !stopped.is_stalled(vec![MS, MS]),
            "the process was suspended a few times"
        );
    }
}
