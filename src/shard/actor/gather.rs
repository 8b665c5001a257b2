//! An experiment in group commit: a small batch waits briefly for more messages. It is off by default.

use std::sync::LazyLock;
use std::time::Duration;

use super::Actor;

/// A batch with this many messages does not wait.
const SMALL_BATCH: usize = 16;

static YIELDS: LazyLock<u64> = LazyLock::new(|| setting("GATHER_YIELDS"));
static MICROS: LazyLock<u64> = LazyLock::new(|| setting("GATHER_MICROS"));

impl Actor {
    /// Waits for more messages. `is_busy` says whether the previous batch has only just been committed.
    pub(super) async fn gather(&mut self, is_busy: bool) {
        if !(1..SMALL_BATCH).contains(&self.ready.len()) {
            return;
        }
        if is_busy && *MICROS > 0 {
            self.prefetch_during(tokio::time::sleep(Duration::from_micros(*MICROS))).await;
        }
        for _ in 0..*YIELDS {
            tokio::task::yield_now().await;
            self.take_messages();
        }
    }
}

fn setting(name: &str) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(0)
}
