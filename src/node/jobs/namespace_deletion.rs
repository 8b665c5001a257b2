//! Removes the data of deleted namespaces, and the copies of aborted migrations.
//!
//! # Contract
//! The metadata leader asks all shards what they still store of a deleted namespace and removes it, until nothing is
//! left. Then it removes the namespace's record. All progress can be rediscovered from the shards, so a new leader
//! resumes where the previous one stopped.
//!
//! | Step | Reason |
//! | --- | --- |
//! | Wait for the delete delay, then make the deletion final | An undelete must restore all of the data or fail |
//! | Fence every shard | A leader with stale metadata could add rows that would never be removed |
//! | Delete runs, terminating open ones first | Parents in other namespaces learn that their children ended |
//! | Purge entities without runs, once their outboxes are empty | Other entities may be waiting for those messages |
//! | Remove the namespace's record | The namespace's id is needed until its last row is gone |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::node_health::Clocks;
use bristlecone_engine::metadata::Meta;
use bristlecone_engine::metadata::jobs::{Job, LeaderJob, Outcome};
use bristlecone_engine::routing::{NamespaceData, Result, Router};
use bristlecone_machine::time::{duration_nanos, nanos};
use bristlecone_proto::entity::{EntityId, PurgeEntity, Rejection};
use bristlecone_proto::migration::Phase;
use bristlecone_proto::node::{meta_call, remains};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::workflowservice::v1::DeleteWorkflowExecutionRequest;
use bristlecone_storage::runtime::{Clock, tick};
use futures::stream::{self, StreamExt};
use tokio::time::Instant;

const PASS_INTERVAL: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Runs that are fetched from each shard per page.
const PAGE_SIZE: u32 = 500;
const CONCURRENT_REMOVALS: usize = 16;
/// How long entities without runs may wait for replies to their outbox messages before they are purged anyway.
const OUTBOX_GRACE: Duration = Duration::from_secs(30);

/// The background job that removes deleted namespaces.
#[derive(Debug)]
pub struct NamespaceDeletion {
    meta: Meta,
    router: Router,
    data: Arc<NamespaceData>,
    clock: Arc<dyn Clock>,
    clocks: Arc<Clocks>,
    /// The ids of the namespaces whose shards are fenced.
    fenced: BTreeSet<String>,
    /// When each namespace, by id, was first seen without runs.
    without_runs: BTreeMap<String, Instant>,
}

impl LeaderJob for NamespaceDeletion {
    const JOB: Job = Job::NamespaceDeletion;

    async fn pass(&mut self) -> Outcome {
        let view = self.meta.view();
        let deleted: Vec<record::Namespace> =
            view.namespaces().filter(|entry| is_deleted(&entry.record)).map(|entry| entry.record.clone()).collect();
        self.without_runs.retain(|id, _| deleted.iter().any(|namespace| namespace.id == *id));
        self.fenced.retain(|id| deleted.iter().any(|namespace| namespace.id == *id));
        let mut outcome = Ok(());
        for namespace in &deleted {
            let describe = |rejection: Rejection| format!("namespace {}: {}", namespace.name, rejection.message);
            if namespace.former.is_some() {
                outcome = outcome.and(self.close_undelete_window(namespace.clone()).await.map_err(describe));
                continue;
            }
            if !self.fenced.contains(&namespace.id) {
                // A failure postpones the other namespaces too, because they need the same shards.
                self.data.fence_shards(&namespace.id, call_deadline()).await.map_err(describe)?;
                self.fenced.insert(namespace.id.clone());
            }
            outcome = outcome.and(self.delete_pages(namespace).await.map_err(describe));
        }
        outcome
    }

    async fn wait(&mut self) {
        tick(PASS_INTERVAL).await;
    }

    fn reset(&mut self) {
        self.fenced.clear();
        self.without_runs.clear();
    }
}

impl NamespaceDeletion {
    /// Creates the job. It measures the delete delay with the wall clock `clock`, but only while `clocks` reports that
    /// this node's clock can be trusted.
    pub fn new(
        meta: Meta,
        router: Router,
        data: Arc<NamespaceData>,
        clock: Arc<dyn Clock>,
        clocks: Arc<Clocks>,
    ) -> Self {
        Self { meta, router, data, clock, clocks, fenced: BTreeSet::new(), without_runs: BTreeMap::new() }
    }

    /// Makes a deletion final once its delay has passed. The write is rejected if the namespace has changed meanwhile.
    async fn close_undelete_window(&self, namespace: record::Namespace) -> Result<()> {
        let deleted = namespace.deleted.as_ref().map_or(0, nanos);
        let until = deleted.saturating_add(duration_nanos(namespace.delete_delay.as_ref()));
        if self.clock.wall() < until || !self.clocks.is_trusted() {
            return Ok(());
        }
        let finalize = meta_call::Kind::PutNamespace(record::Namespace { former: None, ..namespace });
        self.meta.call(finalize, call_deadline()).await.map(drop)
    }

    /// Deletes as much of a namespace's data as is possible now.
    async fn delete_pages(&mut self, namespace: &record::Namespace) -> Result<()> {
        while self.delete_page(namespace).await? {}
        Ok(())
    }

    /// Deletes one page of a namespace's data. Returns whether to continue with the next page immediately.
    async fn delete_page(&mut self, namespace: &record::Namespace) -> Result<bool> {
        let left = self.data.remains(&namespace.id, PAGE_SIZE, call_deadline()).await?;
        let (runs, entities): (Vec<_>, Vec<_>) = left.items.into_iter().partition(|item| !item.run_id.is_empty());
        if !runs.is_empty() {
            self.without_runs.remove(&namespace.id);
            return self.remove(namespace, runs).await;
        }
        let since = *self.without_runs.entry(namespace.id.clone()).or_insert_with(Instant::now);
        if left.row_count > 0 {
            if !left.has_outbox_rows || since.elapsed() > OUTBOX_GRACE {
                return self.remove(namespace, entities).await;
            }
            return Ok(false);
        }
        self.meta.call(meta_call::Kind::RemoveNamespace(namespace.id.clone()), call_deadline()).await?;
        if self.meta.view().namespace_by_id(&namespace.id).is_none() {
            tracing::info!(namespace = namespace.name, "namespace removal completed");
        }
        Ok(false)
    }

    /// Deletes runs and purges entities. Returns whether any was removed, and fails only if all removals fail.
    async fn remove(&self, namespace: &record::Namespace, items: Vec<remains::Item>) -> Result<bool> {
        let removals = items.into_iter().map(|remains::Item { encoded_id, run_id }| async move {
            let entity = EntityId {
                namespace_id: namespace.id.clone(),
                encoded_id: encoded_id.clone(),
                // Leave the name empty. If the rename during deletion failed, the namespace still has its original
                // name, and shards reject requests that carry that name.
                namespace: String::new(),
            };
            let removed = if run_id.is_empty() {
                self.router.call(&entity, PurgeEntity {}, call_deadline()).await
            } else {
                let workflow_execution = Some(WorkflowExecution { workflow_id: encoded_id, run_id });
                let request = DeleteWorkflowExecutionRequest { namespace: namespace.name.clone(), workflow_execution };
                self.router.call(&entity, request, call_deadline()).await
            };
            if let Err(rejection) = &removed {
                let reason = &rejection.message;
                tracing::info!(entity = entity.encoded_id, reason, "failed to remove an entity; will retry");
            }
            removed.map(|_| true)
        });
        let results = stream::iter(removals).buffer_unordered(CONCURRENT_REMOVALS);
        let results: Vec<Result<bool>> = results.collect().await;
        results.into_iter().reduce(Result::or).unwrap_or(Ok(false))
    }
}

/// Returns whether `DeleteNamespace` was called. A namespace that was only updated to the deleted state is closed to
/// clients, but keeps its data. An aborted migration loses its data too.
fn is_deleted(namespace: &record::Namespace) -> bool {
    (namespace.state() == NamespaceState::Deleted && namespace.deleted.is_some())
        || namespace.migration_phase() == Phase::Discarding
}

fn call_deadline() -> Instant {
    Instant::now() + CALL_TIMEOUT
}
