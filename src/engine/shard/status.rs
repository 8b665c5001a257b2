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

use super::clock::ShardTime;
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
/// The time in which past work loses all but a third of its weight in the shard's load.
const LOAD_WINDOW: Duration = Duration::from_secs(60);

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
    work: Work,
    /// A copy of the actor's clock, and how many entities it has adjusted to a set-back. `None` between epochs.
    clock: Option<(ShardTime, u64)>,
}

/// The time that the actor has spent deciding messages in the current epoch, and the number of those messages, as sums
/// that decay exponentially.
#[derive(Debug, Default, Clone, Copy)]
struct Work {
    updated: Option<Instant>,
    seconds: f64,
    /// The decisions in the lower and in the upper half of the slots.
    decisions: [f64; 2],
}

impl Work {
    fn at(self, now: Instant) -> Self {
        let kept = (-now
            .duration_since(self.updated.unwrap_or(now))
            .div_duration_f64(LOAD_WINDOW))
        .exp();
        Self {
            updated: Some(now),
            seconds: self.seconds * kept,
            decisions: self.decisions.map(|count| count * kept),
        }
    }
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
            Some(entry) => QuarantinedWorkflow {
                namespace: entry.record.name.clone(),
                ..workflow
            },
            None => workflow,
        };
        let quarantined = first.into_iter().map(named).collect();
        let (mut archive_backlogs, is_counted) = self.archive_backlogs(meta);
        let archive_backlogs_complete = is_counted && archive_backlogs.len() <= ARCHIVE_BACKLOGS_MAX;
        archive_backlogs.sort_by_key(|backlog| Reverse(backlog.oldest_age_ms));
        archive_backlogs.truncate(ARCHIVE_BACKLOGS_MAX);
        let (load, quieter_half_share) = self.monitor.load();
        Some(ShardStatus {
            group_id: self.group.id(),
            problem,
            quarantined_count: count,
            quarantined,
            archive_backlogs,
            archive_backlogs_complete,
            // The node fills this in, because its shards share one store.
            data_bytes: 0,
            load,
            quieter_half_share,
        })
    }

    /// Returns the backlogs of this node's archiver for the shard, and whether it has counted all runs that wait for
    /// archival.
    pub fn archive_backlogs(&self, meta: &MetaView) -> (Vec<ArchiveBacklog>, bool) {
        let due_runs = self.monitor.0.lock().due_runs.clone();
        let (mut backlogs, is_counted) = due_runs.map_or_default(|due_runs| due_runs.backlogs(due_runs.now()));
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
        progress.has_actor = true;
        progress.no_actor_since = None;
        progress.work = Work::default();
    }

    /// Records that the actor has stopped, and counts the epoch if it failed.
    pub fn epoch_ended(&self, group_id: u64, reason: EpochEndReason) {
        let mut progress = self.0.lock();
        progress.has_actor = false;
        progress.iteration_began = None;
        progress.clock = None;
        if let Some(due_runs) = progress.due_runs.take() {
            due_runs.end();
        }
        match reason {
            EpochEndReason::NotLeader
            | EpochEndReason::LeadershipTransfer
            | EpochEndReason::Held
            | EpochEndReason::Split
            | EpochEndReason::SetBack => {}
            EpochEndReason::Unknown | EpochEndReason::Storage | EpochEndReason::Audit => {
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

    /// Records that the actor took `time` for these numbers of decisions in the lower and the upper half of its slots.
    pub fn decided(&self, time: Duration, [lower, upper]: [u32; 2]) {
        let mut progress = self.0.lock();
        let Work {
            updated,
            seconds,
            decisions: [below, above],
        } = progress.work.at(Instant::now());
        let decisions = [below + f64::from(lower), above + f64::from(upper)];
        progress.work = Work {
            updated,
            seconds: seconds + time.as_secs_f64(),
            decisions,
        };
    }

    /// Returns the share of recent time that the actor spent deciding, and the share of its decisions that were in the
    /// less busy half of its slots. The second number shows how evenly a split would divide the load.
    fn load(&self) -> (f32, f32) {
        let Work {
            seconds,
            decisions: [lower, upper],
            ..
        } = self.0.lock().work.at(Instant::now());
        (
            (seconds / LOAD_WINDOW.as_secs_f64()).min(1.0) as f32,
            (lower.min(upper) / (lower + upper).max(1.0)) as f32,
        )
    }

    /// Records that the actor is waiting for work.
    pub fn idle(&self) {
        self.0.lock().iteration_began = None;
    }

    /// Publishes the current epoch's index of runs that wait for archival, until it ends.
    pub fn set_due_runs(&self, due_runs: Arc<DueRuns>) {
        self.0.lock().due_runs = Some(due_runs);
    }

    /// Publishes the actor's clock, and how many entities it has adjusted to a set-back.
    pub fn set_clock(&self, time: ShardTime, adjusted: u64) {
        self.0.lock().clock = Some((time, adjusted));
    }

    /// Returns the arguments of this epoch's latest [`Monitor::set_clock`].
    pub fn clock(&self) -> Option<(ShardTime, u64)> {
        self.0.lock().clock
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
        if progress
            .failures
            .iter()
            .filter(|at| at.elapsed() < FAILURE_WINDOW)
            .count()
            >= FAILURES_MAX
        {
            return Some(format!(
                "at least {FAILURES_MAX} commits failed in the last {FAILURE_WINDOW:?}"
            ));
        }
        if progress.has_actor {
            let stuck = progress
                .iteration_began
                .map(|at| at.elapsed())
                .filter(|time| *time > ITERATION_MAX)?;
            return Some(format!("its leader has made no progress for {} s", stuck.as_secs()));
        }
        let waited = progress.no_actor_since.get_or_insert_with(Instant::now).elapsed();
        (waited > NO_ACTOR_MAX).then(|| format!("its leader has not served it for {} s", waited.as_secs()))
    }
}

/// Why an epoch ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EpochEndReason {
    /// Another node has become the leader, or an election is in progress.
    #[error("leadership lost")]
    NotLeader,
    /// A batch could not be committed, or may still commit.
    #[error("a write was rejected or not confirmed")]
    Unknown,
    /// The store could not be read.
    #[error("storage read failed")]
    Storage,
    /// A batch was dropped, because its audit records could not be written.
    #[error("audit log write failed")]
    Audit,
    /// The actor was stopped so that another node can lead.
    #[error("leadership transfer requested")]
    LeadershipTransfer,
    /// An operator has held the cluster.
    #[error("cluster held")]
    Held,
    /// The shard has given half of its slots to a new one.
    #[error("shard split")]
    Split,
    /// An operator has asked to set the shard's time back.
    #[error("time set back")]
    SetBack,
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
        assert_eq!(
            monitor.problem(true).as_deref(),
            Some("its leader has not served it for 3 s")
        );
        assert_eq!(monitor.problem(false), None);
        monitor.epoch_began();
        monitor.iteration_began();
        advance(Duration::from_secs(6)).await;
        assert_eq!(
            monitor.problem(true).as_deref(),
            Some("its leader has made no progress for 6 s")
        );
        monitor.idle();
        advance(Duration::from_secs(60)).await;
        assert_eq!(monitor.problem(true), None);
    }

    #[tokio::test(start_paused = true)]
    async fn only_sustained_work_counts_as_load_and_a_new_epoch_has_none() {
        let monitor = Monitor::default();
        for second in 0..600 {
            assert!(second > 30 || monitor.load().0 < 0.25);
            advance(Duration::from_secs(1)).await;
            monitor.decided(Duration::from_millis(500), [90, 10]);
        }
        let (load, quieter_half_share) = monitor.load();
        assert!((0.49..0.52).contains(&load) && (0.09..0.11).contains(&quieter_half_share));
        advance(LOAD_WINDOW * 3).await;
        assert!(monitor.load().0 < 0.05);
        monitor.epoch_began();
        assert_eq!(monitor.load(), (0.0, 0.0));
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
        assert_eq!(
            monitor.problem(true).as_deref(),
            Some("at least 3 commits failed in the last 10s")
        );
        advance(FAILURE_WINDOW).await;
        assert_eq!(monitor.problem(true), None);
    }
}
