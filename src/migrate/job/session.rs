//! A [`Session`] is one metadata leader's work on one migrating namespace. This module holds the state that all steps
//! share, and chooses the next step from the migration's phase. The neighboring modules implement the steps.
//!
//! The *record* is the migration's part of the namespace's metadata. After the cutover, the job *watches* Temporal for
//! clients that still write there.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;

use bristlecone_engine::metadata::migration::copy_settings;
use bristlecone_proto::EntityKind;
use bristlecone_proto::Required;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::migration::{Migration, Phase};
use bristlecone_proto::node::migration_change::Kind;
use bristlecone_proto::record::Namespace;
use bristlecone_proto::time::nanos;
use bristlecone_runtime::UnixNanos;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::copier::{Deferral, URGENT_CONCURRENCY};
use super::error::Backoff;
use super::report::{Operation, Progress};
use super::stalls::Stalls;
use super::{Assignment, Context, Error, Result, call_deadline};
use crate::source::{Api, Metadata, Names, Queue, Source};
use crate::temporal::Client;
use crate::throttled::{Caller, Throttled};

/// How far Temporal's listings and its clock may be behind: ten minutes.
pub(super) const LAG_NANOS_MAX: i64 = 600_000_000_000;

/// One leader's work on one namespace.
pub(super) struct Session<'a> {
    pub ctx: &'a Context,
    pub id: String,
    pub name: String,
    /// Limits how much history all sessions read at a time. One permit is one KiB.
    pub memory: &'a Semaphore,
    pub progress: Mutex<Progress>,
    /// Wakes [`Self::keep_reporting`] early.
    pub report_due: Notify,
    /// The dirty entities that background passes skip for a while, by encoded id.
    pub deferrals: Mutex<BTreeMap<String, Deferral>>,
    pub stalls: Mutex<Stalls>,
    pub names: Names,
    /// The schedules that have already been marked dirty because an old run refers to them.
    pub named_schedules: Mutex<BTreeSet<String>>,
    assignment: Assignment,
    source: Mutex<Option<Source>>,
    metadata_lock: tokio::sync::Mutex<()>,
}

/// What a session does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    CommitWithoutTemporal,
    RollBack,
    ResumeSchedules,
    CopyAndCutOver,
    Watch,
    Idle,
}

impl<'a> Session<'a> {
    pub fn new(
        ctx: &'a Context,
        namespace: &Namespace,
        assignment: Assignment,
        names: Names,
        memory: &'a Semaphore,
    ) -> Self {
        let progress = namespace.migration.as_deref().map(Progress::resume).unwrap_or_default();
        progress
            .counts
            .nexus_endpoints
            .iter()
            .for_each(|name| names.add_endpoint(name));
        Self {
            ctx,
            id: namespace.id.clone(),
            name: namespace.name.clone(),
            memory,
            progress: Mutex::new(progress),
            report_due: Notify::new(),
            deferrals: Mutex::default(),
            stalls: Mutex::default(),
            names,
            named_schedules: Mutex::default(),
            assignment,
            source: Mutex::default(),
            metadata_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Takes one step after another, as the migration's record calls for them.
    pub async fn drive(&self) -> Infallible {
        // Why the cutover that this leader has begun must be rolled back.
        let mut failure = None;
        let mut backoff = Backoff::new();
        loop {
            let outcome = Box::pin(self.step(&mut failure)).await;
            self.record_outcome(Operation::Step, outcome.as_ref().err());
            match outcome {
                Ok(()) => backoff = Backoff::new(),
                Err(error) => backoff.pause(&error).await,
            }
        }
    }

    async fn step(&self, failure: &mut Option<String>) -> Result<()> {
        self.ctx.meta.catch_up().await?;
        let migration = self.migration();
        let step = next_step(&migration);
        if step != Step::RollBack {
            *failure = None;
        }
        if matches!(step, Step::CopyAndCutOver | Step::Watch | Step::Idle) {
            // These steps take a long time and report their own errors, so clear the previous step's error now.
            self.record_outcome(Operation::Step, None);
        }
        match step {
            Step::CommitWithoutTemporal => self.commit_without_temporal(migration.attempt).await,
            Step::RollBack => self.roll_back(&migration, failure.clone()).await,
            Step::ResumeSchedules => self.resume_schedules(migration.attempt).await,
            Step::CopyAndCutOver => {
                check_required_fields(&migration)?;
                let compared = tokio::select! {
                    biased;
                    never = Box::pin(self.keep_copying()) => match never {},
                    compared = Box::pin(self.sweep_until_cutover()) => compared,
                };
                *failure = Box::pin(self.cut_over(compared)).await?;
                Ok(())
            }
            Step::Watch => Box::pin(self.watch(&migration)).await,
            Step::Idle => std::future::pending().await,
        }
    }

    /// Returns the record as this node knows it.
    pub fn migration(&self) -> Migration {
        let view = self.ctx.meta.view();
        view.namespace_by_id(&self.id)
            .and_then(|entry| entry.record.migration.as_deref().cloned())
            .unwrap_or_default()
    }

    /// Commits a change of the record.
    pub async fn change(&self, attempt: u64, kind: Kind) -> Result<()> {
        Box::pin(self.ctx.meta.change_migration(&self.id, attempt, kind, call_deadline())).await?;
        Ok(())
    }

    /// Returns when the migration began.
    pub fn started(&self) -> UnixNanos {
        nanos(&self.assignment.started)
    }

    /// Returns a time shortly before the migration began. Everything that happened earlier is already in Temporal's
    /// listings, so the job's sweeps of those listings find it.
    pub fn listed_before(&self) -> UnixNanos {
        self.started().saturating_sub(LAG_NANOS_MAX)
    }

    /// Returns the time that `--closed-within` set: runs that closed earlier are not copied. It is 0 if all runs are
    /// copied.
    pub fn closed_since(&self) -> UnixNanos {
        self.assignment.options.closed_since
    }

    /// Returns the id of an entity in the migrating namespace. The namespace's name is left empty, as in all of the
    /// cluster's own calls.
    pub fn entity(&self, kind: EntityKind, business_id: &str) -> EntityId {
        EntityId::new(&self.id, "", kind, business_id)
    }

    /// Returns the reader of Temporal, and opens it first if need be.
    pub async fn source(&self) -> Result<Source> {
        let known = self.source.lock().clone();
        match known {
            Some(source) => Ok(source),
            None => Box::pin(self.refresh()).await,
        }
    }

    /// Reads the namespace's settings from Temporal, and copies them. Runs that use a new search attribute can be read
    /// only after this.
    pub async fn refresh(&self) -> Result<Source> {
        let known = self.source.lock().clone();
        let source = match known {
            Some(known) => known.refresh().await?,
            None => {
                let api = if self.assignment.options.uses_public_api {
                    Api::Public
                } else {
                    Api::Admin
                };
                // Temporal may have been upgraded since the migration began. That must not prevent a rollback, so it
                // only blocks the cutover: every sweep reports the findings of `Source::check`.
                Source::open_even_if_unsupported(self.connect()?, api, self.names.clone()).await?
            }
        };
        if source.namespace_id() != self.id {
            return Err(Error::Permanent(
                "the namespace was recreated in Temporal; abort the migration".into(),
            ));
        }
        let ours = self
            .ctx
            .meta
            .view()
            .namespace_by_id(&self.id)
            .map(|entry| entry.record.clone())
            .unwrap_or_default();
        let mut wanted = ours.clone();
        copy_settings(&mut wanted, source.namespace().clone());
        if wanted != ours && self.assignment.is_importing {
            // A change of settings belongs to no attempt, so the attempt number is 0.
            self.change(0, Kind::Settings(source.namespace().clone())).await?;
        }
        *self.source.lock() = Some(source.clone());
        Ok(source)
    }

    /// Copies worker deployments or the configurations of task queues. Returns the queues that it has read.
    pub async fn copy_metadata(&self, part: Metadata<'_>) -> Result<Vec<Queue>> {
        // Deployments and task queue configurations have no version, so the lock keeps an older read from overwriting a
        // newer one.
        let _lock = self.metadata_lock.lock().await;
        let source = self.source().await?;
        let view = self.ctx.meta.view();
        let (changes, queues) = source.metadata_changes(&view, part).await?;
        for change in changes {
            Box::pin(self.ctx.meta.call(change, call_deadline())).await?;
        }
        Ok(queues)
    }

    /// Returns how many runs to read at a time, so that the migration reaches its rate limit even if each call takes
    /// about 30 ms (1/32 of a second).
    pub fn concurrency(&self) -> usize {
        (self.assignment.options.rate as usize / 32).clamp(2, URGENT_CONCURRENCY)
    }

    fn connect(&self) -> Result<Client> {
        let connection = self.ctx.dialer.dial(&self.assignment.endpoint)?;
        let caller = Caller::Job(self.ctx.meta.clone(), self.id.clone());
        Ok(Client::new(
            Arc::new(Throttled::new(connection, self.assignment.options.rate, caller)),
            &self.name,
        ))
    }
}

/// Fails if the record is corrupt, so that nothing is copied or cut over with made-up options.
fn check_required_fields(migration: &Migration) -> Result<()> {
    migration.endpoint.as_ref().required("Migration.endpoint")?;
    migration.options.required("Migration.options")?;
    migration.started.required("Migration.started")?;
    Ok(())
}

/// Chooses the next step. A cutover runs within one step, so if the record shows a cutover in progress between steps,
/// it was interrupted.
fn next_step(migration: &Migration) -> Step {
    match migration.phase() {
        Phase::Sealed if migration.is_without_temporal() => Step::CommitWithoutTemporal,
        phase if phase.is_cutting_over() => Step::RollBack,
        _ if migration.has_paused_schedules => Step::ResumeSchedules,
        Phase::Copying => Step::CopyAndCutOver,
        Phase::Watching => Step::Watch,
        _ => Step::Idle,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_without_options_is_a_permanent_error() {
        let mut migration = Migration {
            endpoint: Some(Default::default()),
            started: Some(Default::default()),
            ..Migration::default()
        };
        let error = check_required_fields(&migration).unwrap_err();
        assert!(!error.is_transient());
        assert_eq!(
            error.to_string(),
            "corrupt record: the required field Migration.options is missing"
        );

        migration.options = Some(Default::default());
        assert!(check_required_fields(&migration).is_ok());
    }

    #[test]
    fn an_interrupted_cutover_is_rolled_back_and_its_schedules_are_resumed_before_anything_else() {
        let running = |phase: Phase| Migration {
            phase: phase.into(),
            ..Migration::default()
        };
        let paused = |phase| Migration {
            has_paused_schedules: true,
            ..running(phase)
        };
        for phase in [Phase::Preparing, Phase::Draining, Phase::Paused, Phase::Sealed] {
            assert_eq!(next_step(&paused(phase)), Step::RollBack);
        }
        for phase in [Phase::Copying, Phase::Discarding, Phase::Forwarding] {
            assert_eq!(next_step(&paused(phase)), Step::ResumeSchedules);
        }
        assert_eq!(next_step(&running(Phase::Copying)), Step::CopyAndCutOver);
        assert_eq!(next_step(&running(Phase::Watching)), Step::Watch);
        assert_eq!(next_step(&running(Phase::Forwarding)), Step::Idle);
    }
}
