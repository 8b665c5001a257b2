//! The backup *coordinator*: a background job that decides what to back up and when, and tells the nodes to upload it.
//! `docs/operate/backup.md` describes backups for operators, and the [crate's header](crate) defines the stored
//! objects. A *target* is a backup destination with the id of its encryption key.
//!
//! # Contract
//! The meta group's leader coordinates, and one replica of each group, normally its leader, uploads the group's data
//! ([`crate::agent`]). The coordinator consists of the loops below. They share a `Catalog` of the progress, and no loop
//! waits for another loop's calls. So a slow store never lengthens the pause of writes in which a *cut*, a consistent
//! log position of every group, is taken.
//!
//! | Loop | Work |
//! | --- | --- |
//! | `cuts.rs` | Finds the leaders, decides when a new base is needed, and takes consistent cuts |
//! | `log.rs` | Asks replicas to upload the log up to the cuts, and then stores each cut as a restore point |
//! | `check.rs` | Checks that the objects of the newest point exist |
//! | `base.rs` | Asks replicas to upload the chunks of a new base, and then stores its manifest |
//! | `verify.rs` | Lists the stored points, reads them back, and prunes |
//! | `access.rs` | Moves the work away from nodes that cannot use the store |
//! | `upkeep.rs` | Saves the progress in the metadata, follows key changes, and publishes the status |
//!
//! Progress is saved in the metadata only after the objects are in the store. A new coordinator continues from the
//! saved progress, and repeats at most a few uploads, under new names. Cuts that were not stored yet are lost with
//! their coordinator.

mod access;
mod base;
mod catalog;
mod check;
mod cuts;
mod leader_reports;
mod log;
mod upkeep;
mod verify;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::node_health::Clocks;
use bristlecone_engine::metadata::jobs::{Job, LeaderJob, Outcome};
use bristlecone_proto::backup::{Failure, Reply, State, Target, call};
use bristlecone_proto::time::{nanos, timestamp};
use bristlecone_runtime::UnixNanos;
use bristlecone_runtime::retry::RetryPolicy;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use self::access::FailedUploaders;
use self::catalog::Catalog;
use self::leader_reports::Consistency;
use crate::agent::BackupAgent;
use crate::{Repository, Sequence};

/// The pauses before a failed step is repeated.
const RETRY: RetryPolicy = Job::Backup.retry_policy();
/// Timeout for one upload, including its wait for other uploads of the same node.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// The background job that takes backups.
#[derive(Debug)]
pub struct BackupJob {
    agent: Arc<BackupAgent>,
    clocks: Arc<Clocks>,
}

impl LeaderJob for BackupJob {
    const JOB: Job = Job::Backup;

    async fn pass(&mut self) -> Outcome {
        if self.agent.context().meta.view().backup.target.is_none() {
            return Ok(());
        }
        let outcome = self.coordinate().await;
        self.reset();
        outcome
    }

    async fn wait(&mut self) {
        let mut view = self.agent.context().meta.watch();
        if view.wait_for(|view| view.backup.target.is_some()).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    fn reset(&mut self) {
        upkeep::clear_status(&self.agent);
    }
}

impl BackupJob {
    /// Creates the job. It takes and prunes restore points only while `clocks` trusts this node's clock.
    pub fn new(agent: Arc<BackupAgent>, clocks: Arc<Clocks>) -> Self {
        Self { agent, clocks }
    }

    /// Runs until the node stops. The job is idle unless a destination is set.
    pub fn run(self) -> BoxFuture<'static, ()> {
        let agent = Arc::clone(&self.agent);
        let coordinator = agent.context().meta.jobs().run(self);
        Box::pin(async move {
            tokio::join!(
                Arc::clone(&agent).keep_unshipped_entries(),
                agent.follow_owner_log(),
                agent.watch_storage(),
                coordinator
            );
        })
    }

    /// Coordinates backups until their target changes. Fails if the progress cannot be saved.
    async fn coordinate(&self) -> Outcome {
        let meta = &self.agent.context().meta;
        meta.catch_up().await.map_err(|rejection| rejection.message)?;
        let state = Arc::clone(&meta.view().backup);
        let Some(target) = state.target.clone() else {
            return Ok(());
        };

        let session = Session {
            agent: &self.agent,
            clocks: &self.clocks,
            target,
            catalog: watch::Sender::new(Catalog::new(state.progress.clone().unwrap_or_default())),
            next_point: Mutex::new(Sequence {
                term: state.revision,
                counter: 0,
            }),
            leaders: Mutex::default(),
            failed_uploaders: Mutex::default(),
            failures: Mutex::default(),
        };

        let is_replaced = |now: &State| now.target != state.target || now.cancelled_run != state.cancelled_run;
        tokio::select! {
            biased;
            () = session.until_state(is_replaced) => {}
            reason = session.save_progress(state.revision) => return Err(reason),
            () = session.take_cuts() => {}
            () = session.ship_log() => {}
            () = Box::pin(session.check_chain()) => {}
            () = session.upload_bases() => {}
            () = Box::pin(session.verify_and_prune()) => {}
            () = Box::pin(session.watch_access()) => {}
            () = session.follow_key() => {}
            () = session.publish_status() => {}
        }
        Ok(())
    }
}

/// A period in which this node coordinates the backups to one target.
struct Session<'a> {
    agent: &'a BackupAgent,
    clocks: &'a Clocks,
    target: Target,
    catalog: watch::Sender<Catalog>,
    /// The place of the next restore point.
    next_point: Mutex<Sequence>,
    /// The node that last reported leading each group.
    leaders: Mutex<BTreeMap<u64, u64>>,
    failed_uploaders: Mutex<FailedUploaders>,
    failures: Mutex<BTreeMap<Step, Failure>>,
}

/// A part of the work that can fail on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// Finding the log position of every group at one instant (`cuts.rs`).
    Cut,
    /// Storing the log up to a cut, as a restore point (`log.rs`).
    Log,
    /// Checking that the store still has the objects that new points depend on (`check.rs`).
    Check,
    /// Storing a full copy of the rows (`base.rs`).
    Base,
    /// Checking which members can use the store (`access.rs`).
    Access,
    /// Verifying the stored points (`verify.rs`).
    Verify,
    /// Deleting expired points (`verify.rs`).
    Prune,
}

/// The result of a step. The error is a message for the operator, and the remedy is always to retry.
type Attempt<T = ()> = Result<T, String>;

impl Session<'_> {
    /// Returns the backup state from the metadata. Use it only for the settings, because its progress may be older than
    /// the catalog's.
    fn state(&self) -> Arc<State> {
        Arc::clone(&self.agent.context().meta.view().backup)
    }

    fn now(&self) -> UnixNanos {
        self.agent.context().clock.wall()
    }

    /// Opens the backups. Fails on a node that does not have their directory, where they would all seem to be lost.
    async fn repository(&self) -> Attempt<Repository> {
        let me = self.agent.context().me;
        self.agent
            .own_repository(&self.target)
            .await
            .map_err(|rejection| format!("node {me}: {}", rejection.message))
    }

    /// Opens the backups without a request to the store. Fails if this node does not have their key.
    fn open_unchecked(&self) -> Attempt<Repository> {
        let me = self.agent.context().me;
        self.agent
            .repository(&self.target)
            .map_err(|rejection| format!("node {me}: {}", rejection.message))
    }

    async fn ask(&self, node: u64, call: call::Kind, timeout: Duration) -> Attempt<Reply> {
        self.agent
            .ask(node, call, Instant::now() + timeout)
            .await
            .map_err(|rejection| rejection.message)
    }

    fn read<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        read(&self.catalog.borrow())
    }

    fn update(&self, update: impl FnOnce(&mut Catalog)) {
        self.catalog.send_modify(update);
    }

    async fn until(&self, condition: impl FnMut(&Catalog) -> bool) {
        drop(self.catalog.subscribe().wait_for(condition).await);
    }

    /// Waits for a condition on the metadata. Never returns if the node stops first.
    async fn until_state(&self, mut condition: impl FnMut(&State) -> bool) {
        let is_met = self
            .agent
            .context()
            .meta
            .watch()
            .wait_for(|view| condition(&view.backup))
            .await
            .is_ok();
        if !is_met {
            std::future::pending::<()>().await;
        }
    }

    /// Records the outcome of a step for the status, and returns whether it succeeded.
    fn note(&self, step: Step, outcome: Attempt) -> bool {
        let is_ok = outcome.is_ok();
        self.update_failures(step, outcome);

        let first = self
            .failures
            .lock()
            .values()
            .next()
            .map(|failure| format!("{}: {}", failure.step, failure.reason));
        self.agent
            .context()
            .meta
            .jobs()
            .record(Job::Backup, first.map_or(Ok(()), Err));
        is_ok
    }

    fn update_failures(&self, step: Step, outcome: Attempt) {
        let (label, description) = step.names();
        let mut failures = self.failures.lock();
        let Err(reason) = outcome else {
            if let Some(since) = failures.remove(&step).and_then(|failure| failure.since) {
                tracing::info!(
                    step = label,
                    failed_ms = (self.now() - nanos(&since)) / 1_000_000,
                    "backup resumed"
                );
            }
            return;
        };

        metrics::counter!("backup_failures", "step" => label).increment(1);
        let failure = failures.entry(step).or_insert_with(|| {
            tracing::warn!(step = label, reason, "backup step failed; will retry");
            Failure {
                step: description.to_string(),
                reason: String::new(),
                since: Some(timestamp(self.now())),
            }
        });
        failure.reason = reason;
    }

    /// Records the outcome of an upload. After a failure, it pauses and looks for new leaders.
    async fn note_upload(&self, step: Step, outcome: Attempt) {
        if !self.note(step, outcome) {
            RETRY.begin().pause().await;
            drop(self.leader_reports(Consistency::Local).await);
        }
    }
}

impl Step {
    /// Returns the step's metric label and its description.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Cut => ("point", "taking a restore point"),
            Self::Log => ("log", "storing the log"),
            Self::Check => ("check", "checking the stored objects"),
            Self::Base => ("base", "storing a base"),
            Self::Access => ("access", "reaching the store from every node"),
            Self::Verify => ("verify", "verifying"),
            Self::Prune => ("prune", "pruning"),
        }
    }
}
