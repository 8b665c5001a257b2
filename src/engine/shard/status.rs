//! Reports whether a shard can commit, for readiness and `cluster health`.
//!
//! # Contract
//! A node can remain Raft leader while its actor is missing, stuck or failing. A shard's health is therefore derived
//! from timestamps that the actor records as it works. The actor is never relied on to report its own failure.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::node::{ArchiveBacklog, QuarantinedWorkflow, ShardStatus};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::quarantine::Quarantined;
use super::{DueRuns, Shard};
use crate::metadata::MetaView;

/// How long a leader may be without an actor. Matches how long calls wait for a leader.
const NO_ACTOR_MAX: Duration = Duration::from_secs(2);
/// How long one iteration of the actor's loop may take. A commit times out well before this, except on a starved node.
const ITERATION_MAX: Duration = Duration::from_secs(5);
/// This many failed epochs within [`FAILURE_WINDOW`] make the shard unhealthy.
const FAILURES_MAX: usize = 3;
const FAILURE_WINDOW: Duration = Duration::from_secs(10);
/// Maximum namespaces whose archival backlog one shard's status lists.
const ARCHIVE_BACKLOGS_MAX: usize = 200;

/// Records the progress of a shard's actor.
#[derive(Debug, Default)]
pub struct Monitor(Mutex<Progress>);

#[derive(Debug, Default)]
struct Progress {
    has_actor: bool,
    /// When this node was first seen to lead without an actor.
    no_actor_since: Option<Instant>,
    /// `None` while the actor waits for work.
    iteration_began: Option<Instant>,
    /// When the last [`FAILURES_MAX`] epochs failed.
    failures: VecDeque<Instant>,
    quarantined: Quarantined,
    /// `None` between epochs.
    due_runs: Option<Arc<DueRuns>>,
}

impl Shard {
    /// Returns why the shard cannot commit although this node leads it, or `None` if it can. Poll this regularly.
    pub fn problem(&self) -> Option<String> {
        self.monitor.problem(self.group.leadership().borrow().is_local)
    }

    /// Returns the shard's status, or `None` if this node does not lead it.
    pub fn status(&self, meta: &MetaView) -> Option<ShardStatus> {
        if !self.group.leadership().borrow().is_local {
            return None;
        }
        let problem = self.problem().unwrap_or_default();
        let Quarantined { count, first } = self.monitor.0.lock().quarantined.clone();
        let named = |workflow: QuarantinedWorkflow| match meta.namespace_by_id(&workflow.namespace) {
            Some(entry) => QuarantinedWorkflow { namespace: entry.record.name.clone(), ..workflow },
            None => workflow,
        };
        let quarantined = first.into_iter().map(named).collect();
        let (mut archive_backlogs, is_counted) = self.archive_backlogs(meta);
        let archive_backlogs_complete = is_counted && archive_backlogs.len() <= ARCHIVE_BACKLOGS_MAX;
        archive_backlogs.sort_by_key(|backlog| Reverse(backlog.oldest_age_ms));
        archive_backlogs.truncate(ARCHIVE_BACKLOGS_MAX);
        Some(ShardStatus {
            group_id: self.group.id(),
            problem,
            quarantined_count: count,
            quarantined,
            archive_backlogs,
            archive_backlogs_complete,
        })
    }

    /// Returns the backlogs of this node's archiver for the shard, and whether it has counted all due runs.
    pub fn archive_backlogs(&self, meta: &MetaView) -> (Vec<ArchiveBacklog>, bool) {
        let due_runs = self.monitor.0.lock().due_runs.clone();
        let (mut backlogs, is_counted) = due_runs.map(|due_runs| due_runs.backlogs(due_runs.now())).unwrap_or_default();
        for backlog in &mut backlogs {
            let entry = meta.namespace_by_id(&backlog.namespace_id);
            backlog.namespace = entry.map_or(&backlog.namespace_id, |entry| &entry.record.name).clone();
        }
        (backlogs, is_counted)
    }
}

impl Monitor {
    /// Records that an actor has started.
    pub fn epoch_began(&self) {
        let mut progress = self.0.lock();
        (progress.has_actor, progress.no_actor_since) = (true, None);
    }

    /// Records that the actor has stopped, and counts the epoch if it failed.
    pub fn epoch_ended(&self, group_id: u64, reason: EpochEndReason) {
        let mut progress = self.0.lock();
        (progress.has_actor, progress.iteration_began) = (false, None);
        if let Some(due_runs) = progress.due_runs.take() {
            due_runs.end();
        }
        match reason {
            EpochEndReason::NotLeader
            | EpochEndReason::LeadershipTransfer
            | EpochEndReason::Held
            | EpochEndReason::Split => {}
            EpochEndReason::Unknown | EpochEndReason::Storage => {
                metrics::counter!("shard_epochs_failed", "group" => group_id.to_string()).increment(1);
                progress.failures.push_back(Instant::now());
                if progress.failures.len() > FAILURES_MAX {
                    progress.failures.pop_front();
                }
            }
        }
    }

    /// Records the start of an iteration of the actor's loop.
    pub fn iteration_began(&self) {
        self.0.lock().iteration_began = Some(Instant::now());
    }

    /// Records that the actor is waiting for work.
    pub fn idle(&self) {
        self.0.lock().iteration_began = None;
    }

    /// Publishes the due runs of the current epoch, until it ends.
    pub fn set_due_runs(&self, due_runs: Arc<DueRuns>) {
        self.0.lock().due_runs = Some(due_runs);
    }

    /// Publishes the latest scan of quarantined entities.
    pub fn set_quarantined(&self, quarantined: Quarantined) {
        self.0.lock().quarantined = quarantined;
    }

    fn problem(&self, leads: bool) -> Option<String> {
        let mut progress = self.0.lock();
        if !leads {
            progress.no_actor_since = None;
            return None;
        }
        if progress.failures.iter().filter(|at| at.elapsed() < FAILURE_WINDOW).count() >= FAILURES_MAX {
            return Some(format!("at least {FAILURES_MAX} commits failed in the last {FAILURE_WINDOW:?}"));
        }
        if progress.has_actor {
            let stuck = progress.iteration_began.map(|at| at.elapsed()).filter(|time| *time > ITERATION_MAX)?;
            return Some(format!("its actor has made no progress for {} s", stuck.as_secs()));
        }
        let waited = progress.no_actor_since.get_or_insert_with(Instant::now).elapsed();
        (waited > NO_ACTOR_MAX).then(|| format!("its leader has had no actor for {} s", waited.as_secs()))
    }
}

/// Why an epoch ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EpochEndReason {
    /// Another node has become the leader, or an election is in progress.
    #[error("leadership lost")]
    NotLeader,
    /// A batch could not be committed, or may still commit.
    #[error("proposal rejected or outcome unknown")]
    Unknown,
    /// The store could not be read.
    #[error("storage read failed")]
    Storage,
    /// The actor was stopped so that another node can lead.
    #[error("leadership transfer requested")]
    LeadershipTransfer,
    /// An operator has held the cluster.
    #[error("cluster held")]
    Held,
    /// The shard has given half of its slots to a new one.
    #[error("shard split")]
    Split,
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_missing_or_stuck_actor_is_a_problem_and_an_idle_one_is_not() {
        let monitor = Monitor::default();
        assert_eq!(monitor.problem(true), None);
        advance(Duration::from_secs(3)).await;
        assert_eq!(monitor.problem(true).as_deref(), Some("its leader has had no actor for 3 s"));
        assert_eq!(monitor.problem(false), None);
        monitor.epoch_began();
        monitor.iteration_began();
        advance(Duration::from_secs(6)).await;
        assert_eq!(monitor.problem(true).as_deref(), Some("its actor has made no progress for 6 s"));
        monitor.idle();
        advance(Duration::from_secs(60)).await;
        assert_eq!(monitor.problem(true), None);
    }

    #[tokio::test(start_paused = true)]
    async fn reports_repeated_epoch_failures_within_the_window() {
        let monitor = Monitor::default();
        for reason in [
            EpochEndReason::Unknown,
            EpochEndReason::LeadershipTransfer,
            EpochEndReason::NotLeader,
            EpochEndReason::Storage,
            EpochEndReason::Unknown,
        ] {
            assert_eq!(monitor.problem(true), None);
            monitor.epoch_ended(2, reason);
            monitor.epoch_began();
        }
        assert_eq!(monitor.problem(true).as_deref(), Some("at least 3 commits failed in the last 10s"));
        advance(FAILURE_WINDOW).await;
        assert_eq!(monitor.problem(true), None);
    }
}
