//! One leader's work on one namespace: which step comes next, and what the steps share.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use bristlecone_engine::metadata::migration::copy_settings;
use bristlecone_machine::time::nanos;
use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::migration::{Migration, Phase};
use bristlecone_proto::node::migration_change::Kind;
use bristlecone_proto::record::Namespace;
use bristlecone_storage::runtime::UnixNanos;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::copier::{Delay, URGENT_CONCURRENCY};
use super::report::{Activity, Board};
use super::{Assignment, Context, Error, RETRY, Result, call_deadline};
use crate::source::{Metadata, Source};
use crate::temporal::Client;
use crate::throttled::{Throttled, User};

/// How far Temporal's listings and its clock may be behind: ten minutes.
pub(super) const LAG_NANOS_MAX: i64 = 600_000_000_000;

/// One leader's work on one namespace.
pub(super) struct Session<'a> {
    pub ctx: &'a Context,
    pub id: String,
    pub name: String,
    /// The permits are KiB of history.
    pub memory: &'a Semaphore,
    pub board: Mutex<Board>,
    /// The marked entities that are left alone for a while, by encoded id.
    pub delays: Mutex<BTreeMap<String, Delay>>,
    /// When the last complete listing of closed runs began.
    pub closed_listed: Mutex<Option<UnixNanos>>,
    assignment: Assignment,
    source: Mutex<Option<Source>>,
    metadata_turn: tokio::sync::Mutex<()>,
}

impl<'a> Session<'a> {
    pub fn new(ctx: &'a Context, namespace: &Namespace, assignment: Assignment, memory: &'a Semaphore) -> Self {
        Self {
            ctx,
            id: namespace.id.clone(),
            name: namespace.name.clone(),
            memory,
            board: Mutex::new(namespace.migration.as_deref().map(Board::resume).unwrap_or_default()),
            delays: Mutex::default(),
            closed_listed: Mutex::default(),
            assignment,
            source: Mutex::default(),
            metadata_turn: tokio::sync::Mutex::default(),
        }
    }

    /// Takes the step that the record calls for, again and again.
    pub async fn drive(&self) -> Infallible {
        // Why this leader gives up the cutover that it has begun.
        let mut failure = None;
        loop {
            let outcome = Box::pin(self.step(&mut failure)).await;
            self.note(Activity::Step, outcome.as_ref().err());
            if outcome.is_err() {
                sleep(RETRY.pause_after(1)).await;
            }
        }
    }

    async fn step(&self, failure: &mut Option<String>) -> Result<()> {
        self.ctx.meta.catch_up().await?;
        let migration = self.migration();
        if migration.phase().is_cutting_over() {
            return self.roll_back(&migration, failure.clone()).await;
        }
        *failure = None;
        match migration.phase() {
            _ if migration.has_paused_schedules => self.resume_schedules(migration.attempt).await,
            Phase::Copying => {
                let compared = tokio::select! {
                    biased;
                    never = Box::pin(self.keep_copying()) => match never {},
                    compared = Box::pin(self.sweep_until_cutover()) => compared,
                };
                *failure = Box::pin(self.cut_over(compared)).await?;
                Ok(())
            }
            Phase::Watching => Box::pin(self.watch(&migration)).await,
            _ => std::future::pending().await,
        }
    }

    /// Returns the record as this node knows it.
    pub fn migration(&self) -> Migration {
        let view = self.ctx.meta.view();
        view.namespace_by_id(&self.id).and_then(|entry| entry.record.migration.as_deref().cloned()).unwrap_or_default()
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

    /// Returns the time before which everything that happened is in Temporal's listings, and so in any copy.
    pub fn horizon(&self) -> UnixNanos {
        self.started().saturating_sub(LAG_NANOS_MAX)
    }

    /// Returns the address of an entity. It has no namespace name, like all of the cluster's own calls.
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
            None => Source::open(self.connect()?, self.assignment.options.uses_public_api).await?,
        };
        if source.namespace_id() != self.id {
            return Err(Error::Failed("Temporal now has another namespace of this name; abort the migration".into()));
        }
        let ours = self.ctx.meta.view().namespace_by_id(&self.id).map(|entry| entry.record.clone()).unwrap_or_default();
        let mut wanted = ours.clone();
        copy_settings(&mut wanted, source.namespace().clone());
        if wanted != ours && self.assignment.is_importing {
            self.change(0, Kind::Settings(source.namespace().clone())).await?;
        }
        *self.source.lock() = Some(source.clone());
        Ok(source)
    }

    /// Copies worker deployments or the configurations of task queues.
    pub async fn copy_metadata(&self, part: Metadata<'_>) -> Result<()> {
        // They have no version, so an older reading must not be written after a newer one.
        let _turn = self.metadata_turn.lock().await;
        let (source, view) = (self.source().await?, self.ctx.meta.view());
        for change in source.metadata_changes(&view, part).await? {
            Box::pin(self.ctx.meta.call(change, call_deadline())).await?;
        }
        Ok(())
    }

    /// Returns how many runs to read at a time, so that the rate is the limit even if Temporal takes 30 ms per call.
    pub fn concurrency(&self) -> usize {
        (self.assignment.options.rate as usize / 32).clamp(2, URGENT_CONCURRENCY)
    }

    fn connect(&self) -> Result<Client> {
        let connection = self.ctx.dialer.dial(&self.assignment.endpoint)?;
        let user = User::Job(self.ctx.meta.clone(), self.id.clone());
        Ok(Client::new(Arc::new(Throttled::new(connection, self.assignment.options.rate, user)), &self.name))
    }
}
