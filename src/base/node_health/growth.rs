//! Predicts when a disk will be full, from measurements of its free space over the last day at most.
//!
//! `Disk::check` records each measurement here, and the node's status reports the prediction.
//!
//! # Contract
//! Measurements are grouped into periods. Each period keeps only its highest free space, so the temporary files of
//! compactions and snapshots do not count. Usage must have grown in both halves of the history, and the slower rate is
//! used, so a single large file causes no prediction. A prediction looks ahead at most a hundred times the length of
//! the history. The history is lost when the node restarts.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The length of a period starts at `PERIOD_MIN`, which is `PERIOD_MAX` / 64. It doubles whenever there are
/// [`PERIODS_MAX`] periods, until they cover a day.
const PERIOD_MIN: Duration = Duration::from_millis(28_125);
const PERIOD_MAX: Duration = Duration::from_secs(1_800);
/// There is no prediction with fewer complete periods than this.
const PERIODS_MIN: usize = 5;
const PERIODS_MAX: usize = 48;
/// A prediction looks ahead at most this many times the length of the history.
const REACH_FACTOR: u32 = 100;

/// The history of a disk's free space.
#[derive(Debug, Default)]
pub(super) struct Growth {
    /// The most free bytes of each complete period, oldest first.
    periods: VecDeque<u64>,
    doublings: u32,
    /// When the current period began, and its most free bytes.
    current: Option<(Instant, u64)>,
}

impl Growth {
    /// Records the bytes that can still be used.
    pub fn record(&mut self, free: u64) {
        let now = Instant::now();
        let period = self.period();
        let (began, most) = self.current.get_or_insert((now, free));
        if now - *began < period {
            *most = free.max(*most);
            return;
        }
        self.periods.push_back(*most);
        self.current = Some((now, free));
        if self.periods.len() > PERIODS_MAX {
            self.periods.pop_front();
        } else if self.periods.len() == PERIODS_MAX && period < PERIOD_MAX {
            self.periods = self
                .periods
                .make_contiguous()
                .chunks(2)
                .filter_map(|pair| pair.iter().max())
                .copied()
                .collect();
            self.doublings += 1;
        }
    }

    /// Returns the time until no bytes are left, or `None` if the history shows no such time.
    pub fn time_left(&self) -> Option<Duration> {
        let last = self
            .periods
            .len()
            .checked_sub(1)
            .filter(|last| last + 1 >= PERIODS_MIN)?;
        let half = last / 2;
        let used = |from: usize| self.periods.get(from)?.checked_sub(*self.periods.get(from + half)?);
        let used = used(0)?.min(used(last - half)?);
        let half_time = self.period() * u32::try_from(half).ok()?;
        // The time left, in units of half the history.
        let halves = self.current?.1 as f64 / used as f64;
        (halves <= f64::from(2 * REACH_FACTOR)).then(|| half_time.mul_f64(halves))
    }

    fn period(&self) -> Duration {
        PERIOD_MIN * (1 << self.doublings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// Returns the days that are left after `hours`, given the free bytes at each minute.
    async fn days_left(hours: u64, free: impl Fn(u64) -> u64) -> Option<u64> {
        let mut growth = Growth::default();
        for tick in 0..hours * 1_800 {
            growth.record(free(tick / 30));
            tokio::time::advance(Duration::from_secs(2)).await;
        }
        growth.time_left().map(|time| time.as_secs() / 86_400)
    }

    #[tokio::test(start_paused = true)]
    async fn steady_growth_is_predicted_despite_compactions() {
        for disk_gib in [100, 8_000] {
            // A tenth of the disk per day, and a compaction every ten minutes.
            let free = |minute: u64| disk_gib * GIB / 14_400 * (9_400 - minute) - u64::from(minute % 10 == 3) * GIB;
            assert_eq!(days_left(48, free).await, Some(4));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_large_file_a_steady_size_and_a_short_history_predict_nothing() {
        assert_eq!(
            days_left(6, |minute| if minute < 300 { 90 * GIB } else { GIB }).await,
            None
        );
        assert_eq!(days_left(6, |_| GIB).await, None);
        assert_eq!(days_left(1, |minute| 100 * GIB - minute * (10 << 20)).await, None);
    }
}
