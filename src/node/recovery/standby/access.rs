//! Periodically checks that a standby node can write to the backup store and to the primary's archives, so that the
//! operator learns of missing permissions before a failover.
//!
//! # Contract
//! The *follower*, the task that applies the backup, only reads, so a failed check never stops it. But the promoted
//! cluster must write the owner log and its backups to the store.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bristlecone_archive::locations::open_archive;
use bristlecone_objects as objects;
use bristlecone_runtime::retry::RetryPolicy;
use tokio::time::{sleep, timeout};

use super::{Standby, State};

const BACKUP_CHECK_INTERVAL: Duration = Duration::from_secs(45);
/// This interval is longer, because each check leaves a small object behind in an archive that forbids deletions.
const ARCHIVE_CHECK_INTERVAL: Duration = Duration::from_secs(600);
const RETRY: RetryPolicy = RetryPolicy::exponential("standby", Duration::from_secs(1), Duration::from_secs(15));

impl Standby {
    /// Keeps the report's `write_problem` current.
    pub(super) async fn watch_write_access(&self) -> Infallible {
        // Check only once backups have been read from the store. The follower already reports a store that cannot be
        // read, and nothing must be written to a mistyped URI.
        let has_backups = |state: &State| state.report.newest_point_time.is_some() && state.report.problem.is_empty();
        let mut retries = RETRY.begin();
        let mut was_failing = false;
        let mut has_passed = false;
        loop {
            drop(self.state.subscribe().wait_for(has_backups).await);
            let error = self.check_backup_store(has_passed).await.err();
            if !was_failing && let Some(error) = &error {
                tracing::warn!(%error, "cannot write to the backup store; will retry");
            }
            was_failing = error.is_some();
            has_passed = !was_failing;
            let problem = error.map_or_default(|error| error.to_string());
            self.update(|state| state.report.write_problem = problem);

            if was_failing {
                retries.pause().await;
            } else {
                retries.reset();
                sleep(BACKUP_CHECK_INTERVAL).await;
            }
        }
    }

    /// Keeps the report's `archive_problem` current.
    pub(super) async fn watch_archive_access(&self) -> Infallible {
        let mut retries = RETRY.begin();
        loop {
            let archives = self.read(|state| archives_of(state).cloned().unwrap_or_default());
            let error = self.check_archives(&archives).await.err();
            let pause = if error.is_some() {
                retries.next_pause()
            } else {
                retries.reset();
                ARCHIVE_CHECK_INTERVAL
            };
            let problem = error.map_or_default(|error| error.to_string());
            self.update(|state| state.report.archive_problem = problem);

            let mut states = self.state.subscribe();
            let has_changed = |state: &State| archives_of(state).is_some_and(|newest| *newest != archives);
            drop(timeout(pause, states.wait_for(has_changed)).await);
        }
    }

    /// Checks the permissions. Unless the store `has_passed` its last check, also tests the conditional writes that the
    /// owner log relies on, which takes many requests.
    async fn check_backup_store(&self, has_passed: bool) -> Result<(), objects::Error> {
        let store = self.env.blobs.open(&self.source.uri)?;
        store.probe().await?;
        if has_passed {
            return Ok(());
        }
        store.check_create().await
    }

    async fn check_archives(&self, archives: &BTreeMap<String, String>) -> Result<(), objects::Error> {
        for (uri, namespace_id) in archives {
            open_archive(&self.env.blobs, uri, namespace_id).await?.probe().await?;
        }
        Ok(())
    }
}

/// Returns the archives that the primary uses, each with the id of one of its namespaces.
fn archives_of(state: &State) -> Option<&BTreeMap<String, String>> {
    Some(&state.report.point.as_ref()?.content.as_ref()?.setup.as_ref()?.archives)
}
