//! The two ways in which the operator can end a migration after its cutover. The *lock* keeps Temporal from running
//! the namespace again. An abort *returns* the namespace to Temporal, which still has it as it was at the cutover.
//!
//! The node that the operator called checks the namespace in Temporal, and records the request. The migration's
//! `Session` on the metadata leader does the rest.
//!
//! # Contract
//! The two exclude each other: each begins a new attempt, and fails if the attempt has changed since its check. Every
//! step is idempotent, so the next leader starts it again.
//!
//! A return deletes the data here, so it begins only if Temporal can run the namespace. Calls are forwarded, and
//! Temporal's schedules are resumed, only after every shard is fenced. So the two sides never both acknowledge writes.

use std::collections::BTreeSet;
use std::time::Duration;

use bristlecone_engine::metadata::deployments::{DeploymentEntry, NamespaceDeployments};
use bristlecone_engine::metadata::migration::too_late_to_abort;
use bristlecone_proto::Required;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::migration::{AbortMigrationRequest, LockMigrationRequest, Migration, Phase};
use bristlecone_proto::node::Done;
use bristlecone_proto::node::migration_change::Kind;
use bristlecone_proto::record::{Namespace, TemporalEndpoint};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_runtime::planted;
use bristlecone_runtime::retry::RetryPolicy;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep, timeout_at};

use super::handover::check_is_ours;
use super::report::shortened;
use super::session::Session;
use super::{Context, Error, RETRY, Result, call_deadline};
use crate::source::{Ability, Access, Api, Listed, Listing, Names, Source};
use crate::temporal::{Client, dial};

/// A step of the lock gives up after this, so that the credentials are not kept for a Temporal that has been retired.
const LOCK_RETRY: RetryPolicy = RETRY.with_time_limit(Duration::from_secs(60));
/// The time that Temporal is given to apply a queue's rate limit in all of its partitions.
const LIMIT_PROPAGATION_TIME: Duration = Duration::from_secs(1);

impl Context {
    /// Requests the lock, and returns the namespace.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` without the caller's consent, before the cutover, or if Temporal cannot be read or does
    /// not have the namespace that was moved here.
    pub fn lock(
        &self,
        request: LockMigrationRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, std::result::Result<Namespace, Rejection>> {
        Box::pin(async move {
            if !request.accept_permanence {
                return Err(reply::failed_precondition(
                    "the lock cannot be undone; run `bristlecone migrate lock`, which asks, or set accept_permanence",
                ));
            }
            let (id, migration) = self.migration_of(&request.namespace).await?;
            self.check_enabled()?;
            if !migration.has_cut_over() {
                return Err(reply::failed_precondition(format!(
                    "cannot lock namespace {} in Temporal: that needs a completed cutover, and its migration is in the \
                     phase {}; `bristlecone migrate status` names the next step",
                    request.namespace,
                    migration.phase().label()
                )));
            }

            let endpoint = endpoint(request.source, &migration)?;
            self.open_original(&request.namespace, &id, &migration, &endpoint, deadline)
                .await?;
            self.meta
                .change_migration(&id, migration.attempt, Kind::RequestLock(endpoint), deadline)
                .await
        })
    }

    /// Aborts a migration or an export, and returns the namespace.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if the phase does not allow it. After the cutover, also without the caller's consent, or
    /// if Temporal cannot be read or cannot run the namespace.
    pub fn abort(
        &self,
        request: AbortMigrationRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, std::result::Result<Namespace, Rejection>> {
        Box::pin(async move {
            let (id, migration) = self.migration_of(&request.namespace).await?;
            if !(request.accept_loss && migration.has_cut_over()) {
                return self.meta.change_migration(&id, 0, Kind::Abort(Done {}), deadline).await;
            }
            self.check_enabled()?;
            if migration.is_final() {
                return Err(too_late_to_abort());
            }

            let endpoint = endpoint(request.source, &migration)?;
            let source = self
                .open_original(&request.namespace, &id, &migration, &endpoint, deadline)
                .await?;
            // A lock that has failed may have limited task queues, but only once the namespace was deprecated.
            let is_partly_locked = migration.lock.is_some() && source.namespace().state() == NamespaceState::Deprecated;
            if source.is_locked() || is_partly_locked {
                return Err(too_late_to_abort());
            }
            self.meta
                .change_migration(&id, migration.attempt, Kind::AbortAfterCutover(endpoint), deadline)
                .await
        })
    }

    /// Returns the id and the current migration of the namespace with this name.
    async fn migration_of(&self, name: &str) -> std::result::Result<(String, Migration), Rejection> {
        self.meta.catch_up().await?;
        let view = self.meta.view();
        let found = view
            .namespace(name)
            .and_then(|entry| Some((entry.record.id.clone(), entry.record.migration.as_deref()?.clone())));
        found.ok_or_else(|| reply::not_found(format!("namespace {name} has no migration")))
    }

    /// Opens the namespace in Temporal, and checks that it is the one that this cluster has taken over.
    async fn open_original(
        &self,
        name: &str,
        id: &str,
        migration: &Migration,
        endpoint: &TemporalEndpoint,
        deadline: Instant,
    ) -> std::result::Result<Source, Rejection> {
        let refuse = |problem: &str| {
            reply::failed_precondition(format!(
                "nothing was changed, because namespace {name} in Temporal at {} cannot be used: {problem}",
                endpoint.address
            ))
        };
        let connection = dial(&self.dialer, &self.tasks, endpoint)
            .await
            .map_err(|status| reply::invalid_argument(status.message()))?;

        // The job will open the namespace in the same way.
        let access = if migration.phase() == Phase::ExportStopped {
            Access::through(Api::Public)
        } else {
            Access::of(&migration.options.required("Migration.options")?)
        };
        let open = Source::open_even_if_unsupported(Client::new(connection, name), access, Names::default());
        let source = timeout_at(deadline, open)
            .await
            .map_err(|_| refuse("it did not respond in time"))?
            .map_err(|error| refuse(&error.to_string()))?;

        if source.namespace_id() != id {
            return Err(refuse(
                "it has another id than the namespace that was moved here; check --temporal-address",
            ));
        }
        check_is_ours(&source, &migration.handover_cluster_id).map_err(|error| refuse(&error.to_string()))?;
        Ok(source)
    }
}

impl Session<'_> {
    /// Locks the namespace in Temporal, and records the outcome.
    pub async fn lock(&self, attempt: u64) -> Result<()> {
        let failure = match self.lock_source().await {
            Ok(()) => String::new(),
            Err(error) => shortened(&error.to_string()),
        };
        tracing::info!(namespace = self.name, failure, "the lock in Temporal has ended");
        self.change(attempt, Kind::EndLock(failure)).await
    }

    /// Makes Temporal the owner of the held namespace, once no shard can acknowledge a write to it.
    pub async fn return_to_temporal(&self, attempt: u64) -> Result<()> {
        if !planted!(ReturnNotFenced) {
            self.ctx.data.fence_shards(&self.id, call_deadline()).await?;
        }
        self.advance(attempt, Phase::Returning, Phase::Discarding, String::new())
            .await
    }

    async fn lock_source(&self) -> Result<()> {
        self.record_commit(LOCK_RETRY).await?;
        self.change_source(LOCK_RETRY, |source| async move { source.lock_namespace().await })
            .await?;

        if !self.source().await?.has(Ability::QueueConfig) {
            return Ok(());
        }
        let queues = self.queues_to_lock().await?;
        self.lock_queues(&queues).await?;

        // Temporal's older matcher, the default before 1.31, passes a queue's first task through the rate limiter
        // before a worker asks for it. A change of the queue's settings makes it do so again, but sometimes still with
        // the former rate. A second change takes that task back.
        sleep(LIMIT_PROPAGATION_TIME).await;
        self.lock_queues(&queues).await
    }

    async fn lock_queues(&self, names: &BTreeSet<String>) -> Result<()> {
        for name in names {
            let lock_queue = |source: Source| async move { source.lock_queue(&self.ctx.tasks, name).await };
            self.change_source(LOCK_RETRY, lock_queue).await?;
        }
        Ok(())
    }

    /// Returns the task queues of Temporal's open runs, and those that have settings or belong to a deployment.
    /// Temporal cannot list its queues.
    async fn queues_to_lock(&self) -> Result<BTreeSet<String>> {
        let view = self.ctx.meta.view();
        for (_, _, name) in view.queue_configs().keys().filter(|(id, ..)| *id == self.id) {
            self.names.add_queue(name);
        }
        let deployments = view
            .deployments(&self.id)
            .into_iter()
            .flat_map(NamespaceDeployments::iter);
        for version in deployments.flat_map(DeploymentEntry::versions) {
            for queue in &version.info.task_queue_infos {
                self.names.add_queue(&queue.name);
            }
        }

        let mut token = Some(Bytes::new());
        while let Some(position) = token {
            // The listing adds the runs' own queues to `names`.
            let list = || self.listed(Listing::Open, position.clone());
            let (runs, next) = LOCK_RETRY.begin().run(list, Error::is_transient).await?;
            let reads = stream::iter(runs).map(|run| self.add_activity_queues(run));
            reads.buffer_unordered(self.concurrency()).try_collect::<()>().await?;
            token = next;
        }
        Ok(self.names.recent_queues())
    }

    async fn add_activity_queues(&self, listed: Listed) -> Result<()> {
        let source = self.source().await?.public();
        let read = || async { Ok(source.read_unchecked(&listed.workflow_id, &listed.run_id).await?) };
        let run = LOCK_RETRY.begin().run(read, Error::is_transient).await?;
        for activity in run.iter().flat_map(|run| &run.state.activities) {
            self.names.add_queue(&activity.task_queue);
        }
        Ok(())
    }
}

/// Returns the endpoint of a request, or else the migration's, if it still has its credentials.
fn endpoint(
    given: Option<TemporalEndpoint>,
    migration: &Migration,
) -> std::result::Result<TemporalEndpoint, Rejection> {
    match given {
        Some(endpoint) => Ok(endpoint),
        None if migration.phase() == Phase::Watching || migration.is_locking() => {
            Ok(migration.endpoint.clone().required("Migration.endpoint")?)
        }
        None => Err(reply::failed_precondition(
            "nothing was changed, because the migration's credentials have been erased; pass --temporal-address, with \
             the other --temporal-* flags that Temporal needs",
        )),
    }
}
