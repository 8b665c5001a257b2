//! Decides when the archiver runs a round of uploads (`round.rs`). There is one worker for each shard and namespace
//! with runs that wait to be archived, which are called *due*. The runs are tracked by their *floors*: for each slot, a
//! lower bound on the times at which they became due.
//!
//! # Contract
//! A round begins when the oldest run has waited for the configured delay, or when a full batch is due. While the store
//! is failing, rounds back off and try only a few runs, so an outage costs almost nothing. A run that fails for a
//! reason of its own, such as a corrupt history, is set aside for a while so that it does not delay the others. A
//! round that panics counts as failed, and affects only its own worker.

use std::time::Duration;

use bristlecone_base::prometheus;
use bristlecone_engine::shard::{DueRuns, Floors, Shard};
use bristlecone_runtime::retry::{Retries, RetryPolicy};
use bristlecone_runtime::{UnixNanos, catch_panic};
use tokio::time::{Instant, sleep};

use super::round::{Outcome, Round, Unfinished};
use super::{Archiver, read};

/// Maximum runs in one round.
const RUNS_MAX: usize = 512;
/// The number of runs in a round that follows a failed round. More than one, because the store may reject only the
/// oldest run.
const RUNS_IN_BACKOFF: usize = 4;
const RETRY: RetryPolicy = RetryPolicy::exponential("archival", Duration::from_millis(250), Duration::from_secs(8));
/// How long runs with a problem of their own are set aside.
const BLOCKED_PAUSE: Duration = Duration::from_secs(60);
/// How often a worker that cannot begin a round looks again.
const IDLE_PAUSE: Duration = Duration::from_secs(1);

/// The archiver of one namespace in one shard.
pub(super) struct Worker<'a> {
    archiver: &'a Archiver,
    shard: &'a Shard,
    due_runs: &'a DueRuns,
    namespace_id: String,
    /// Whether the last round failed for all its runs.
    is_failing: bool,
    retries: Retries,
    /// The runs that are set aside, and until when.
    blocked: Unfinished,
    blocked_until: Option<Instant>,
}

impl<'a> Worker<'a> {
    pub(super) fn new(archiver: &'a Archiver, shard: &'a Shard, due_runs: &'a DueRuns, namespace_id: String) -> Self {
        let blocked = Unfinished::default();
        Self {
            archiver,
            shard,
            due_runs,
            namespace_id,
            is_failing: false,
            retries: RETRY.begin(),
            blocked,
            blocked_until: None,
        }
    }

    /// Runs rounds until the namespace has no due runs.
    pub(super) async fn run(mut self) {
        loop {
            if self.blocked_until.take_if(|until| *until <= Instant::now()).is_some() {
                let Unfinished { floors, error } = std::mem::take(&mut self.blocked);
                self.due_runs
                    .put_back(&self.namespace_id, floors, &Floors::default(), &error);
            }
            match self.due_runs.oldest(&self.namespace_id) {
                None if self.blocked_until.is_none() && self.due_runs.release(&self.namespace_id) => return,
                Some(oldest) if !self.is_held() => {
                    if self.is_failing {
                        self.retries.pause().await;
                    } else {
                        sleep(self.delay(oldest)).await;
                    }
                    self.round().await;
                }
                _ => self.idle().await,
            }
        }
    }

    /// Returns whether the cluster or the namespace is held. A restored cluster, or a namespace that is being migrated,
    /// may yet be discarded, so it writes nothing to the archive.
    fn is_held(&self) -> bool {
        let view = self.archiver.ctx.metadata.view();
        view.is_held()
            || view
                .namespace_by_id(&self.namespace_id)
                .is_some_and(|entry| entry.is_held())
    }

    /// Pauses. If a run is deleted meanwhile, the runs that were set aside are tried again, because the deleted run may
    /// have been one of them.
    async fn idle(&mut self) {
        let runs = self.due_runs.runs(&self.namespace_id);
        sleep(IDLE_PAUSE).await;
        if self.due_runs.runs(&self.namespace_id) < runs {
            self.blocked_until = self.blocked_until.map(|_| Instant::now());
        }
    }

    /// Returns how long to wait for more runs.
    fn delay(&self, oldest: UnixNanos) -> Duration {
        if self.due_runs.runs(&self.namespace_id) >= RUNS_MAX as u64 && self.blocked_until.is_none() {
            return Duration::ZERO;
        }
        let delay_ms = self.archiver.ctx.dynamic.global().closed_runs.archive_delay_ms;
        let waited = u64::try_from(self.due_runs.now().saturating_sub(oldest)).unwrap_or(0);
        Duration::from_millis(delay_ms.unsigned_abs()).saturating_sub(Duration::from_nanos(waited))
    }

    async fn round(&mut self) {
        let floors = self.due_runs.take(&self.namespace_id);
        let archived = catch_panic("archival", self.archive(floors.clone())).await;
        let (mut rest, outcome) = match archived.unwrap_or_else(|panicked| Err(panicked.into())) {
            Ok(outcome) => outcome,
            Err(error) => {
                let delayed = Unfinished {
                    floors,
                    error: error.to_string(),
                };
                (
                    Floors::default(),
                    Outcome {
                        delayed,
                        ..Outcome::default()
                    },
                )
            }
        };
        self.note(&outcome);
        let Outcome { delayed, blocked, .. } = outcome;
        rest.merge(delayed.floors);
        if !blocked.error.is_empty() {
            self.blocked.floors.merge(blocked.floors);
            self.blocked.error = blocked.error;
            self.blocked_until.get_or_insert_with(|| Instant::now() + BLOCKED_PAUSE);
        }
        let error = if delayed.error.is_empty() {
            &self.blocked.error
        } else {
            &delayed.error
        };
        self.due_runs
            .put_back(&self.namespace_id, rest, &self.blocked.floors, error);
    }

    /// Archives the first runs at `floors`. Returns the floors of the runs that it did not try, and its outcome.
    async fn archive(&self, floors: Floors) -> anyhow::Result<(Floors, Outcome)> {
        let _uploads = self.archiver.locations.begin_uploads();
        let namespace_id = self.namespace_id.clone();
        let limit = if self.is_failing { RUNS_IN_BACKOFF } else { RUNS_MAX };
        let (runs, rest) = self
            .archiver
            .read(move |store| read::due_runs(store, &namespace_id, &floors, limit))
            .await?;
        if runs.is_empty() {
            return Ok((rest, Outcome::default()));
        }
        let metadata = &self.archiver.ctx.metadata;
        let archives = metadata
            .view()
            .namespace_by_id(&self.namespace_id)
            .map(|entry| entry.for_machine.archives);
        if !archives.unwrap_or_default().any() {
            // With archival disabled, the round would mark the due runs as done without uploading them. This node may
            // not have learned yet that archival was enabled, so update the metadata first.
            metadata
                .catch_up()
                .await
                .map_err(|rejection| anyhow::anyhow!(rejection.message))?;
        }
        let entry = metadata.view().namespace_by_id(&self.namespace_id).cloned();
        let entry = entry.ok_or_else(|| anyhow::anyhow!("the node has not learned of the namespace yet"))?;
        if entry.for_machine.archives.any() {
            self.archiver.require_encryption().await?;
        }
        Ok((rest, Round::new(self.archiver, self.shard, &entry).run(runs).await))
    }

    /// Updates the backoff, the metrics and the log after a round.
    fn note(&mut self, outcome: &Outcome) {
        let delayed = outcome.delayed.error.as_str();
        let blocked = outcome.blocked.error.as_str();
        let view = self.archiver.ctx.metadata.view();
        let namespace = view
            .namespace_by_id(&self.namespace_id)
            .map_or(&self.namespace_id, |entry| &entry.record.name);
        let group = self.due_runs.group_id;
        if !delayed.is_empty() || !blocked.is_empty() {
            prometheus::namespace(&self.namespace_id)
                .counter("archival_failures", &[], &[])
                .increment(1);
        }
        if !blocked.is_empty() {
            tracing::warn!(namespace, group, error = blocked, "failed to archive a run; will retry");
        }
        match (self.is_failing, delayed) {
            (true, "") => tracing::info!(namespace, group, "archival has resumed"),
            (false, "") | (true, _) => {}
            (false, error) => tracing::warn!(namespace, group, error, "archival failed; will retry"),
        }

        self.is_failing = !delayed.is_empty() && outcome.finished == 0;
        if !self.is_failing {
            self.retries.reset();
        }
    }
}
