//! Throttles the scrubber while the node has other work, so that verifying a large store does not slow down requests.
//!
//! The *scrubber* (`checks.rs`) reads the whole state store to verify its checksums.
//!
//! # Contract
//! The scrubber works in short time slices. After a slice, it pauses if the node has applied a Raft entry since the
//! previous slice. So it takes a twentieth of one thread on a busy node, and runs at full speed on an idle one. A small
//! store is verified before the first pause.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

const FIRST_SLICE: Duration = Duration::from_millis(250);
const SLICE: Duration = Duration::from_millis(10);
const PAUSE: Duration = Duration::from_millis(190);

/// The throttle of one scrub.
#[derive(Debug)]
pub(super) struct ScrubThrottle {
    slice_end: Cell<Instant>,
    /// The node's progress at the end of the previous slice.
    progress: Cell<u64>,
}

impl ScrubThrottle {
    /// Begins the first slice. `progress` is any number that changes when the node does other work.
    pub fn new(progress: u64) -> Self {
        Self {
            slice_end: Cell::new(Instant::now() + FIRST_SLICE),
            progress: Cell::new(progress),
        }
    }

    /// Returns the pause that is due now, if any. Calls `progress` only at the end of a slice.
    pub fn pause(&self, progress: impl FnOnce() -> u64) -> Option<Duration> {
        let now = Instant::now();
        if now < self.slice_end.get() {
            return None;
        }
        let progress = progress();
        let pause = (self.progress.replace(progress) != progress).then_some(PAUSE);
        self.slice_end.set(now + pause.unwrap_or_default() + SLICE);
        pause
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_between_slices_only_on_a_busy_node() {
        let throttle = ScrubThrottle::new(0);
        assert_eq!(throttle.pause(|| 1), None);
        advance(FIRST_SLICE).await;
        assert_eq!(throttle.pause(|| 1), Some(PAUSE));
        advance(PAUSE).await;
        assert_eq!(throttle.pause(|| 2), None);
        advance(SLICE).await;
        assert_eq!(throttle.pause(|| 2), Some(PAUSE));
        advance(PAUSE + SLICE).await;
        assert_eq!(throttle.pause(|| 2), None);
    }
}
