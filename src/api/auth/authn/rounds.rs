//! Lets calls ask a background task to refresh some state, without letting them decide how often it does.
//!
//! # Contract
//! One task runs the rounds, so at most one is in flight, and it pauses between them. A caller is served only by a
//! round that began after it asked, because an earlier round may have missed the change that the caller needs.
//!
//! Unlike a round of `SingleFlight`, one of these outlives its callers, who are not authenticated yet and could
//! otherwise keep it from ever finishing.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};

/// The longest that a call waits for a round. It is below the five seconds that SDKs allow for their first call.
const WAIT_MAX: Duration = Duration::from_secs(4);

/// Coordinates the task that runs the rounds with the calls that wait for them.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    started: AtomicU64,
    /// The number of the last round that ended, and whether it succeeded.
    ended: watch::Sender<(u64, bool)>,
    requested: Notify,
}

impl Rounds {
    /// Asks for a round without waiting for it.
    pub fn request(&self) {
        self.requested.notify_one();
    }

    /// Asks for a round and waits for it. Returns whether it succeeded, or an earlier round made `is_done` true.
    /// Returns `false` at once if `waiters` has no permit left.
    pub async fn wait(&self, waiters: &Semaphore, is_done: impl Fn() -> bool) -> bool {
        let too_old = self.started.load(Ordering::SeqCst);
        self.request();
        let Ok(_permit) = waiters.try_acquire() else {
            return false;
        };
        let mut ended = self.ended.subscribe();
        let waited = timeout(WAIT_MAX, ended.wait_for(|(number, _)| *number > too_old || is_done())).await;
        let succeeded = waited.is_ok_and(|ended| ended.is_ok_and(|ended| ended.1));
        succeeded || is_done()
    }

    /// Runs one round, which returns whether it succeeded, and wakes its callers.
    pub async fn run(&self, round: impl Future<Output = bool>) -> bool {
        let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        let succeeded = round.await;
        self.ended.send_replace((number, succeeded));
        succeeded
    }

    /// Waits for `pause`, and then until a round is requested or `interval` has passed in total.
    pub async fn rest(&self, pause: Duration, interval: Duration) {
        sleep(pause.min(interval)).await;
        drop(timeout(interval.saturating_sub(pause), self.requested.notified()).await);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_share_the_next_round_and_their_number_is_limited() {
        let rounds = Rounds::default();
        let waiters = Semaphore::new(3);
        let begun = Instant::now();
        let task = async {
            loop {
                rounds.run(sleep(Duration::from_millis(100)).map(|()| true)).await;
                rounds.rest(Duration::from_secs(1), Duration::from_secs(60)).await;
            }
        };
        let call = async |arrival_ms| {
            sleep(Duration::from_millis(arrival_ms)).await;
            (rounds.wait(&waiters, || false).await, begun.elapsed().as_millis())
        };
        let calls = tokio::select! {
            calls = join_all([50, 200, 300, 400, 5_000].map(call)) => calls,
            never = task => never,
        };
        assert_eq!(
            calls,
            [(true, 1_200), (true, 1_200), (true, 1_200), (false, 400), (true, 5_100)]
        );
    }
}
