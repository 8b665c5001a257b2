//! What this node's `--backup-to` permits, and whether it is in force. The node applies the setting once in each start,
//! in the same way as `backup schedule`.

use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::routing::Result;
use bristlecone_objects::BlobUri;
use bristlecone_proto::reply;

use super::BackupAgent;
use super::directory::is_destination;
use crate::{Error, Repository};

impl BackupAgent {
    /// Returns this node's `--backup-to`, as a canonical URI.
    pub fn setting(&self) -> Option<String> {
        self.ctx.backup_to.as_ref().map(ToString::to_string)
    }

    /// Returns whether scheduled backups go to this node's `--backup-to`, or it has none.
    pub fn is_setting_in_force(&self, view: &MetaView) -> bool {
        let Some(uri) = self.setting() else { return true };
        view.backup.schedule.is_some() && is_destination(view, &uri)
    }

    /// Records how the latest attempt to apply `--backup-to` has ended, for the status.
    pub fn record_setting(&self, outcome: &Result<()>) {
        *self.setting_outcome.lock() = Some(outcome.clone());
    }

    /// Checks that a command may send backups to `destination`, a URI. An empty one means the current destination.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if that moves the backups to another place than this node's `--backup-to`.
    pub fn check_against_setting(&self, destination: &str) -> Result<()> {
        // The check of the destination reports a missing or malformed URI.
        let (Some(setting), Ok(uri)) = (self.setting(), destination.parse::<BlobUri>()) else {
            return Ok(());
        };
        let uri = uri.to_string();
        if uri == setting || is_destination(&self.ctx.meta.view(), &uri) {
            return Ok(());
        }
        Err(reply::failed_precondition(format!(
            "cannot send backups to {uri}: this node has --backup-to {setting}, and would move them back at its next \
             start. Change that setting on every node, and restart them"
        )))
    }

    /// Checks that no other cluster uses `uri`, if this cluster is a clone. A clone is often started with its
    /// original's settings, and has no owner log that would keep it out of the original's destination.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if another cluster has backups there, or the store cannot be listed.
    pub async fn check_place_of_clone(&self, uri: &str) -> Result<()> {
        let view = self.ctx.meta.view();
        if !view.is_clone() {
            return Ok(());
        }

        let unreadable = |error: Error| {
            reply::failed_precondition(format!("cannot tell whether another cluster uses {uri}: {error}"))
        };
        let clusters = Repository::clusters(&self.open_store(uri)?).await.map_err(unreadable)?;
        let has_others = clusters.iter().any(|id| *id != view.cluster.cluster_id);
        if has_others || self.owner_log().exists_at(uri).await.map_err(unreadable)? {
            return Err(reply::failed_precondition(format!(
                "this cluster is a clone, and another cluster uses {uri}; remove the setting, or choose another \
                 location"
            )));
        }
        Ok(())
    }

    /// Describes why this node's `--backup-to` is not in force. Returns `None` before the first attempt has ended.
    pub(super) fn setting_problem(&self) -> Option<String> {
        let uri = self.setting()?;
        if self.is_setting_in_force(&self.ctx.meta.view()) {
            return None;
        }
        Some(match self.setting_outcome.lock().as_ref()? {
            Err(rejection) => format!("cannot apply --backup-to {uri}: {}", rejection.message),
            Ok(()) => format!(
                "has --backup-to {uri}, but the backups have since been moved or turned off through another node. Its \
                 next start undoes that; give every node the same setting"
            ),
        })
    }
}
