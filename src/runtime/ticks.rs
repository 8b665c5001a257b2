//! A shared schedule for the periodic tasks of a node.
//!
//! Waking a thread costs more than most periodic checks do. Periodic tasks therefore wait with [`tick`] or
//! [`interval`], which count their periods from one instant per node, so that the tasks wake up together.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep_until};

tokio::task_local! {
    /// The time from which a node counts its ticks.
    pub(crate) static TICK_ORIGIN: Instant;
}

/// Waits for [`next_tick`].
pub fn tick(period: Duration) -> Sleep {
    sleep_until(next_tick(period))
}

/// Returns an interval that ticks immediately, and then at each [`next_tick`]. It skips the ticks that it misses.
pub fn interval(period: Duration) -> Interval {
    let mut interval = interval_at(
        next_tick(period).checked_sub(period).unwrap_or_else(Instant::now),
        period,
    );
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

/// Returns the next multiple of `period` on the node's shared schedule. It is at most one period away. In a task that
/// was not spawned by [`crate::Tasks`], it is exactly one period away.
pub fn next_tick(period: Duration) -> Instant {
    first_tick_after(Instant::now(), period)
}

/// Like [`next_tick`], but counts from `time` instead of from now.
pub fn first_tick_after(time: Instant, period: Duration) -> Instant {
    let elapsed = TICK_ORIGIN
        .try_with(|origin| time.saturating_duration_since(*origin))
        .unwrap_or_default();
    let passed = elapsed
        .as_nanos()
        .checked_rem(period.as_nanos())
        .and_then(|nanos| u64::try_from(nanos).ok());
    time + (period - Duration::from_nanos(passed.unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Tasks;

    #[tokio::test(start_paused = true)]
    async fn tasks_that_start_at_different_times_tick_together() {
        let tasks = Tasks::single_threaded();
        let began = Instant::now();
        let milli = Duration::from_millis(1);
        let mut handles = Vec::new();
        for period in [250, 500, 1_000] {
            handles.push(tasks.spawn_joined(async move {
                let mut ticks = interval(milli * period);
                ticks.tick().await;
                let second = ticks.tick().await;
                tick(milli * period).await;
                [second - began, began.elapsed()].map(|time| time.as_millis())
            }));
            tokio::time::sleep(milli * 70).await;
        }
        let times = futures::future::try_join_all(handles).await.expect("no panic");
        assert_eq!(times, [[250, 500], [500, 1_000], [1_000, 2_000]]);
    }
}
