//! Searches the backup store for a takeover record, which shows that another cluster has replaced the standby's
//! primary. The standby's data would then be out of date.
//!
//! # Contract
//! The periodic search only feeds `standby status`. It runs concurrently with the task that follows the backup, and
//! cannot delay that task. `standby promote --switchover` and `cluster resume` do not rely on its result, and search
//! again.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::anyhow;
use tokio::time::sleep;

use super::{Standby, State};

const CHECK_INTERVAL: Duration = Duration::from_secs(15);

impl Standby {
    /// Keeps the report's `successor_id` and `takeover_problem` current while the node follows a cluster.
    pub(super) async fn watch_successor(&self) -> Infallible {
        let is_following =
            |state: &State| !state.stored.source_cluster_id.is_empty() && state.stored.committed.is_none();
        loop {
            drop(self.state.subscribe().wait_for(is_following).await);
            let outcome = self
                .find_successor(self.read(|state| state.stored.source_cluster_id.clone()))
                .await;
            self.update(|State { report, .. }| match outcome {
                Ok(id) => {
                    report.successor_id = id.unwrap_or_default();
                    report.takeover_problem = String::new();
                }
                Err(error) => {
                    if report.takeover_problem.is_empty() {
                        tracing::warn!(%error, "cannot check whether the primary has been replaced; will retry");
                    }
                    report.takeover_problem = error.to_string();
                }
            });
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns the id of the cluster that runs the workflows of cluster `id`, if cluster `id` has been replaced.
    ///
    /// # Errors
    /// The records cannot be listed or read.
    pub(super) async fn find_successor(&self, id: String) -> anyhow::Result<Option<String>> {
        let root = self.env.blobs.open(&self.source.uri)?;
        let source = self.repository(&root, &id);
        // The operator will discard this standby if a successor is reported, so verify the record's content instead of
        // trusting its name.
        self.lineage(&root, &[id])
            .await
            .verified_successor(&source)
            .await
            .map_err(|failure| anyhow!(failure.message))
    }
}
