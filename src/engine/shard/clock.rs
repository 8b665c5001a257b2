//! The clock from which the actor takes the time of each step.
//!
//! Each batch stores its time in the Raft log, and the next leader continues from there. A shard's time therefore never
//! goes backwards, even if the new leader's wall clock is behind.

use std::time::Duration;

use bristlecone_runtime::UnixNanos;
use tokio::time::Instant;

/// The shard's clock. It never goes backwards, even if the wall clock is set back.
#[derive(Debug, Clone, Copy)]
pub struct ShardTime {
    now: UnixNanos,
    read_at: Instant,
}

impl ShardTime {
    /// Starts the clock at the time of the last decision in the log.
    pub fn new(last: UnixNanos) -> Self {
        Self {
            now: last,
            read_at: Instant::now(),
        }
    }

    /// Advances the clock to `wall`, and returns the new time. While the clock is ahead of `wall`, it instead advances
    /// at the monotonic rate.
    pub fn read(&mut self, wall: UnixNanos) -> UnixNanos {
        let passed = UnixNanos::try_from(self.read_at.elapsed().as_nanos()).unwrap_or(0);
        self.read_at = Instant::now();
        self.now = if wall > self.now {
            wall
        } else {
            self.now.saturating_add(passed)
        };
        self.now
    }

    /// Returns the time of the last reading.
    pub fn last(&self) -> UnixNanos {
        self.now
    }
}

/// Converts a duration to nanoseconds, saturating.
pub fn nanos(duration: Duration) -> UnixNanos {
    UnixNanos::try_from(duration.as_nanos()).unwrap_or(UnixNanos::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn advances_monotonically_after_the_wall_clock_is_set_back() {
        let mut time = ShardTime::new(1_000);
        assert_eq!(time.read(5_000), 5_000);
        tokio::time::advance(Duration::from_nanos(300)).await;
        assert_eq!(time.read(10), 5_300);
        tokio::time::advance(Duration::from_nanos(100)).await;
        assert_eq!(time.read(310), 5_400);
        assert_eq!(time.read(9_000), 9_000);
    }
}
