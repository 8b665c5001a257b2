//! Finds out before a failover whether this node can write to the backup store.
//!
//! # Contract
//! Following needs only reads, so a failed check never stops the follower. But the promoted cluster must store its
//! takeover record and its backups there.

use std::convert::Infallible;
use std::time::Duration;

use bristlecone_runtime::retry::RetryPolicy;
use tokio::time::sleep;

use super::{Standby, State};

/// Each check leaves a small object in a store that forbids deletions.
const CHECK_INTERVAL: Duration = Duration::from_secs(3_600);
const RETRY: RetryPolicy = RetryPolicy::exponential("standby", Duration::from_secs(1), Duration::from_secs(15));

impl Standby {
    /// Keeps the report's `write_problem` current.
    pub(super) async fn watch_write_access(&self) -> Infallible {
        // The follower reports a store that cannot be read, and nothing must be written to a mistyped URI.
        let has_backups = |it: &State| it.report.newest_point_time.is_some() && it.report.problem.is_empty();
        let mut failures = 0_u32;
        loop {
            drop(self.state.subscribe().wait_for(has_backups).await);
            let error = async { self.env.blobs.open(&self.source.uri)?.probe().await }
                .await
                .err();
            if let Some(error) = error.as_ref().filter(|_| failures == 0) {
                tracing::warn!(%error, "cannot write to the backup store; will retry");
            }
            failures = if error.is_some() { failures.saturating_add(1) } else { 0 };
            self.update(|state| state.report.write_problem = error.map(|it| it.to_string()).unwrap_or_default());
            sleep(if failures == 0 {
                CHECK_INTERVAL
            } else {
                RETRY.pause_after(failures)
            })
            .await;
        }
    }
}
