//! Makes `--backup-to` the cluster's backup destination.
//!
//! # Contract
//! A node succeeds at most once in each start, so nodes with different values do not keep moving the backups: the one
//! that started last decides, and the others report the difference. A cluster that waits for a takeover, or that has
//! stopped for one, is left unchanged until it runs.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_api::auth::Guard;
use bristlecone_api::frontend::admin_service::{Admin, schedule_backup_to};
use bristlecone_api::frontend::rpcs::routes;
use bristlecone_backup::agent::BackupAgent;
use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_engine::metadata::{Meta, MetaView};
use bristlecone_proto::entity::Rejection;
use bristlecone_runtime::retry::RetryPolicy;
use tokio::time::Instant;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY: RetryPolicy =
    RetryPolicy::exponential("backup_setting", Duration::from_millis(500), Duration::from_secs(30));

/// The task that applies the setting.
pub(crate) struct BackupSetting {
    /// The value of `--backup-to`, as a canonical URI.
    pub uri: String,
    /// Names this node in the audit log.
    pub node_name: String,
    pub meta: Meta,
    pub backup: Arc<BackupAgent>,
    pub admin: Admin,
    pub guard: Arc<Guard>,
}

impl BackupSetting {
    /// Retries until the setting is in force, or the node stops.
    pub async fn apply(self) {
        let mut views = self.meta.watch();
        let mut retries = RETRY.begin();
        while views.wait_for(|view| may_change(view)).await.is_ok() {
            // This node's metadata may be from before a change of the destination, or before a stop.
            if self.meta.catch_up().await.is_ok() && may_change(&self.meta.view()) {
                let outcome = self.attempt().await;
                self.backup.record_setting(&outcome);
                let Err(rejection) = outcome else { return };
                tracing::warn!(
                    destination = self.uri,
                    reason = rejection.message,
                    "cannot apply --backup-to; will retry"
                );
            }
            retries.pause().await;
        }
    }

    async fn attempt(&self) -> Result<(), Rejection> {
        if self.backup.is_setting_in_force(&self.meta.view()) {
            return Ok(());
        }
        self.backup.check_place_of_clone(&self.uri).await?;

        let caller = self
            .guard
            .peer(routes::APPLY_BACKUP_SETTING.method, self.node_name.clone());
        caller.begin("", vec![("destination".into(), self.uri.clone())]).await?;
        let scheduled = schedule_backup_to(&self.admin, self.uri.clone(), Instant::now() + ATTEMPT_TIMEOUT).await;
        caller.finish(|| scheduled.as_ref().err().map(|rejection| rejection.code));

        let notes = scheduled?;
        tracing::info!(destination = self.uri, "backups are scheduled, as --backup-to asks");
        for note in notes {
            tracing::warn!(destination = self.uri, "--backup-to: {note}");
        }
        Ok(())
    }
}

fn may_change(view: &MetaView) -> bool {
    view.is_initialized() && view.hold().is_none_or(|hold| hold == HoldKind::Operator)
}
