//! Saves the progress, prunes old backups, follows a change of the key, and publishes the coordinator's status.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::time::{nanos, timestamp};
use bristlecone_proto::backup::{CoordinatorReport, SaveProgress, Target, change};
use metrics::gauge;
use tokio::time::{Instant, sleep};

use super::ledger::Ledger;
use super::{Attempt, Session, Step};
use crate::backup::PruneOptions;
use crate::metadata::backup::call;
use crate::routing::{BackupAgent, overdue};

/// The shortest interval between saves, each of which is an entry in the meta group's log.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const STATUS_INTERVAL: Duration = Duration::from_millis(250);
/// Pruning lists all restore points, so it runs only this often, unless the retention is shorter.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3_600);
const PRUNE_RETRY_PAUSE: Duration = Duration::from_secs(60);

impl Session<'_> {
    /// Returns once a save fails, because the ledger may then differ from the metadata.
    pub(super) async fn save_progress(&self, mut revision: u64) {
        loop {
            self.until(Ledger::is_dirty).await;
            let mut save = SaveProgress::default();
            self.update(|ledger| save = ledger.take_unsaved(revision));
            if let Err(reason) = self.change(change::Kind::SaveProgress(save)).await {
                return tracing::info!(reason, "backup progress not saved; continuing from the last save");
            }
            revision += 1;
            sleep(SAVE_INTERVAL).await;
        }
    }

    pub(super) async fn prune(&self) {
        loop {
            sleep(self.agent.settings().point_interval()).await;
            let Some(keep) = self.state().schedule.and_then(|schedule| Duration::try_from(schedule.keep?).ok()) else {
                self.note(Step::Prune, Ok(()));
                continue;
            };
            if self.is_pruning_due(keep) && !self.note(Step::Prune, self.prune_once(keep).await) {
                sleep(PRUNE_RETRY_PAUSE.min(keep)).await;
            }
        }
    }

    /// Switches to a new key once every member has it first in its key file. That ends the session.
    pub(super) async fn follow_key(&self) {
        let own_key = self.agent.context().keys.as_ref().map(|keys| keys.id().to_string());
        // A node's keys do not change while it runs.
        let Some(key_id) = own_key.filter(|id| *id != self.target.key_id) else { return std::future::pending().await };
        loop {
            if self.agent.agreed_key().await.as_ref() == Some(&key_id) {
                let target = Target { uri: self.target.uri.clone(), key_id: key_id.clone() };
                tracing::info!(key_id, "all nodes have a new backup key; switching to it");
                if let Err(reason) = self.change(change::Kind::SetKey(target)).await {
                    tracing::info!(reason, "failed to switch the backup key; will retry");
                }
            }
            sleep(self.agent.settings().point_interval()).await;
        }
    }

    pub(super) async fn publish_status(&self) {
        loop {
            let (now, current_as_of) = (self.now(), self.read(Ledger::current_as_of));
            let age_nanos = current_as_of.map_or(0, |time| now.saturating_sub(time).max(0));
            let is_overdue = overdue(&self.state(), current_as_of, self.agent.settings(), now).is_some();
            set_gauges(age_nanos as f64 / 1e9, is_overdue);
            let failures = self.failures.lock().values().cloned().collect();
            let current_as_of = current_as_of.map(timestamp);
            self.agent.set_coordinator_report(Some(CoordinatorReport { current_as_of, failures }));
            sleep(STATUS_INTERVAL).await;
        }
    }

    fn is_pruning_due(&self, keep: Duration) -> bool {
        let (pruned, has_point) = self.read(|ledger| (ledger.progress().pruned, ledger.progress().point.is_some()));
        let elapsed = pruned.map(|time| Duration::from_nanos(self.now().abs_diff(nanos(&time))));
        has_point && self.clocks.is_trusted() && elapsed.is_none_or(|elapsed| elapsed >= PRUNE_INTERVAL.min(keep))
    }

    async fn prune_once(&self, keep: Duration) -> Attempt {
        let (repository, now) = (self.repository()?, self.now());
        let pruned = repository.prune(PruneOptions { now, keep, dry_run: false }, Arc::new(|_| {})).await;
        let pruned = pruned.map_err(|error| error.to_string())?;
        if pruned.objects > 0 {
            tracing::info!(points = pruned.points, bases = pruned.bases, bytes = pruned.bytes, "old backups pruned");
        }
        if let Some(reason) = pruned.log_kept_because {
            tracing::warn!(reason, "the stored log was not pruned");
        }
        self.update(|ledger| ledger.note_pruned(now));
        Ok(())
    }

    async fn change(&self, change: change::Kind) -> Attempt {
        let changed = self.agent.context().meta.call(call(change), Instant::now() + CHANGE_TIMEOUT).await;
        changed.map(drop).map_err(|rejection| rejection.message)
    }
}

/// Clears the status of a node that no longer coordinates.
pub(super) fn withdraw_status(agent: &BackupAgent) {
    agent.set_coordinator_report(None);
    set_gauges(0.0, false);
}

fn set_gauges(age_seconds: f64, is_overdue: bool) {
    gauge!("backup_point_age_seconds").set(age_seconds);
    gauge!("backup_overdue").set(f64::from(u8::from(is_overdue)));
}
