//! Periodically checks that a standby node can write to the backup store, so that the operator learns of missing
//! permissions before a failover.
//!
//! # Contract
//! The *follower*, the task that applies the backup, only reads, so a failed check never stops it. But the promoted
//! cluster must write its takeover record and its backups to the store.

use std::convert::Infallible;
use std::time::Duration;

use bristlecone_runtime::retry::RetryPolicy;
use tokio::time::sleep;

use super::{Standby, State};

/// The interval is long because each check leaves a small object behind if the store forbids deletions.
const CHECK_INTERVAL: Duration = Duration::from_secs(3_600);
const RETRY: RetryPolicy = RetryPolicy::exponential("standby", Duration::from_secs(1), Duration::from_secs(15));

impl Standby {
    /// Keeps the report's `write_problem` current.
    pub(super) async fn watch_write_access(&self) -> Infallible {
        // Check only once backups have been read from the store. The follower already reports a store that cannot be
        // read, and nothing must be written to a mistyped URI.
        let has_backups = |state: &State| state.report.newest_point_time.is_some() && state.report.problem.is_empty();
        let mut retries = RETRY.begin();
        let mut was_failing = false;
        loop {
            drop(self.state.subscribe().wait_for(has_backups).await);
            let error = async { self.env.blobs.open(&self.source.uri)?.probe().await }
                .await
                .err();
            if !was_failing && let Some(error) = &error {
                tracing::warn!(%error, "cannot write to the backup store; will retry");
            }
            was_failing = error.is_some();
            let problem = error.map(|error| error.to_string()).unwrap_or_default();
            self.update(|state| state.report.write_problem = problem);

            if was_failing {
                retries.pause().await;
            } else {
                retries.reset();
                sleep(CHECK_INTERVAL).await;
            }
        }
    }
}
