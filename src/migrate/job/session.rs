//! A [`Session`] is one metadata leader's work on one migrating namespace. This module holds the state that all steps
//! share, and chooses the next step from the migration's phase. The neighboring modules implement the steps.
//!
//! The *record* is the migration's part of the namespace's metadata. After the cutover, the job *watches* Temporal for
//! clients that still write there.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;

use bristlecone_base::fair_queue::FairQueue;
use bristlecone_engine::metadata::migration::copy_settings;
use bristlecone_proto::EntityKind;
use bristlecone_proto::Required;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::migration::{Migration, Phase};
use bristlecone_proto::node::migration_change::{InheritDefault, Kind};
use bristlecone_proto::record::{Namespace, SourceFinding};
use bristlecone_proto::reply::code;
use bristlecone_proto::time::nanos;
use bristlecone_runtime::UnixNanos;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::copier::{Deferral, URGENT_CONCURRENCY};
use super::error::Backoff;
use super::report::{LIST_MAX, Operation, Progress, finding_of};
use super::stalls::Stalls;
use super::{Assignment, Context, Error, Result, call_deadline};
use crate::changes::ChangedDefault;
use crate::source::{Access, Metadata, Names, Queue, Source, invalid_setting};
use crate::temporal::{Client, dial};
use crate::throttled::{Caller, Throttled};

/// How far Temporal's listings and its clock may be behind: ten minutes.
pub(super) const LAG_NANOS_MAX: i64 = 600_000_000_000;

/// One leader's work on one namespace.
pub(super) struct Session<'a> {
    pub ctx: &'a Context,
    pub id: String,
    pub name: String,
    /// Limits how much history all sessions read at a time. One unit is one KiB.
    pub memory: &'a FairQueue,
    pub progress: Mutex<Progress>,
    /// Wakes [`Self::keep_reporting`] early.
    pub report_due: Notify,
    /// The dirty entities that background passes skip for a while, by encoded id.
    pub deferrals: Mutex<BTreeMap<String, Deferral>>,
    pub stalls: Mutex<Stalls>,
    pub names: Names,
    /// The schedules that have already been marked dirty because an old run refers to them.
    pub named_schedules: Mutex<BTreeSet<String>>,
    /// The dirty entities that are being copied now, as findings name them.
    pub copying: Mutex<BTreeSet<String>>,
    /// The hashes of the lost messages that have been logged.
    pub logged_messages: Mutex<BTreeSet<u64>>,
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
    Lock,
    Return,
    Watch,
    Idle,
}

impl<'a> Session<'a> {
    pub fn new(
        ctx: &'a Context,
        namespace: &Namespace,
        assignment: Assignment,
        names: Names,
        memory: &'a FairQueue,
    ) -> Self {
        let progress = namespace.migration.as_deref().map_or_default(Progress::resume);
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
            copying: Mutex::default(),
            logged_messages: Mutex::default(),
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
            Step::Lock => Box::pin(self.lock(migration.attempt)).await,
            Step::Return => self.return_to_temporal(migration.attempt).await,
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

    /// Makes the namespace keep a default of Temporal, unless it already does.
    pub async fn inherit(&self, default: ChangedDefault) -> Result<()> {
        let view = self.ctx.meta.view();
        let is_inherited = view
            .namespace_by_id(&self.id)
            .is_some_and(|entry| entry.record.inherited_defaults.contains_key(default.key));
        if is_inherited {
            return Ok(());
        }

        let change = InheritDefault {
            key: default.key.to_owned(),
            value: default.source.to_owned(),
        };
        // The change belongs to no attempt, so the attempt number is 0.
        self.change(0, Kind::InheritDefault(change)).await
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
                let access = Access::of(&self.assignment.options);
                // Temporal may have been upgraded since the migration began. That must not prevent a rollback, so it
                // only blocks the cutover: every sweep reports the findings of `Source::check`.
                Source::open_even_if_unsupported(self.connect().await?, access, self.names.clone()).await?
            }
        };
        if source.namespace_id() != self.id {
            return Err(Error::Permanent(
                "the namespace was recreated in Temporal; abort the migration".into(),
            ));
        }
        if self.assignment.is_importing {
            Box::pin(self.copy_accepted_settings(&source)).await?;
        }
        *self.source.lock() = Some(source.clone());
        Ok(source)
    }

    /// Copies those of the namespace's settings that a request could set here, and records a blocker for each other.
    async fn copy_accepted_settings(&self, source: &Source) -> Result<()> {
        let (accepted, mut blockers) = source.accepted_namespace(&self.ctx.dynamic);
        let ours = self
            .ctx
            .meta
            .view()
            .namespace_by_id(&self.id)
            .map_or_default(|entry| entry.record.clone());
        let mut wanted = ours.clone();
        copy_settings(&mut wanted, accepted.clone());
        if wanted != ours {
            // A change of settings belongs to no attempt, so the attempt number is 0.
            let changed = self.change(0, Kind::Settings(accepted)).await;
            blockers.extend(blocker_if_rejected(&format!("namespace {}", self.name), changed)?);
        }
        self.progress.lock().rejected_settings = blockers.iter().take(LIST_MAX).map(finding_of).collect();
        Ok(())
    }

    /// Copies worker deployments or the configurations of task queues. Returns the queues that it has read, and a
    /// blocker for each deployment or queue that it could not copy.
    pub async fn copy_metadata(&self, part: Metadata<'_>) -> Result<(Vec<Queue>, Vec<SourceFinding>)> {
        // Deployments and task queue configurations have no version, so the lock keeps an older read from overwriting a
        // newer one.
        let _lock = self.metadata_lock.lock().await;
        let source = self.source().await?;
        let view = self.ctx.meta.view();
        let read = Box::pin(source.read_metadata(&view, &self.ctx.dynamic, part)).await?;

        let mut blockers = read.blockers;
        let mut rejected = None;
        for (subject, change) in read.changes {
            // The later changes of a deployment depend on its earlier ones.
            if rejected.as_ref() == Some(&subject) {
                continue;
            }
            let changed = Box::pin(self.ctx.meta.call(change, call_deadline())).await;
            if let Some(blocker) = blocker_if_rejected(&subject, changed.map(drop).map_err(Error::from))? {
                blockers.push(blocker);
                rejected = Some(subject);
            }
        }
        Ok((read.queues, blockers))
    }

    /// Returns how many runs to read at a time, so that the migration reaches its rate limit even if each call takes
    /// about 30 ms (1/32 of a second).
    pub fn concurrency(&self) -> usize {
        (self.assignment.options.rate as usize / 32).clamp(2, URGENT_CONCURRENCY)
    }

    async fn connect(&self) -> Result<Client> {
        let connection = dial(&self.ctx.dialer, &self.ctx.tasks, &self.assignment.endpoint).await?;
        let caller = Caller::Job(Box::new(self.ctx.meta.clone()), self.id.clone());
        Ok(Client::new(
            Arc::new(Throttled::new(connection, self.assignment.options.rate, caller)),
            &self.name,
        ))
    }
}

/// Returns a blocker if the metadata has rejected a change of settings as invalid or too large.
fn blocker_if_rejected(subject: &str, changed: Result<()>) -> Result<Option<SourceFinding>> {
    match changed {
        Ok(()) => Ok(None),
        Err(Error::Cluster(rejection))
            if matches!(rejection.code, code::INVALID_ARGUMENT | code::RESOURCE_EXHAUSTED) =>
        {
            Ok(Some(invalid_setting(subject, &rejection)))
        }
        Err(error) => Err(error),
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
        _ if migration.is_locking() => Step::Lock,
        Phase::Returning => Step::Return,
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
