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
use bristlecone_engine::routing::{NamespaceData, Result, Router};
use bristlecone_machine::time::{duration_nanos, nanos};
use bristlecone_proto::entity::{EntityId, PurgeEntity};
use bristlecone_proto::migration::Phase;
use bristlecone_proto::node::{meta_call, remains};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::workflowservice::v1::DeleteWorkflowExecutionRequest;
use bristlecone_storage::runtime::{Clock, interval};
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
        Self { meta, router, data, clock, clocks }
    }

    /// Runs until the node stops. The job is idle unless this node leads the metadata group, and while the cluster
    /// is held.
    pub async fn run(self) {
        let mut ticker = interval(PASS_INTERVAL);
        // When each namespace, by id, was first seen without runs.
        let mut without_runs: BTreeMap<String, Instant> = BTreeMap::new();
        let mut fenced: BTreeSet<String> = BTreeSet::new();
        loop {
            ticker.tick().await;
            if !self.meta.group().leadership().borrow().is_local || self.meta.view().is_held() {
                without_runs.clear();
                continue;
            }
            let view = self.meta.view();
            let deleted: Vec<record::Namespace> =
                view.namespaces().filter(|entry| is_deleted(&entry.record)).map(|entry| entry.record.clone()).collect();
            without_runs.retain(|id, _| deleted.iter().any(|namespace| namespace.id == *id));
            fenced.retain(|id| deleted.iter().any(|namespace| namespace.id == *id));
            for namespace in deleted {
                if namespace.former.is_some() {
                    self.close_undelete_window(namespace).await;
                    continue;
                }
                if !fenced.contains(&namespace.id) {
                    if let Err(rejection) = self.data.fence_shards(&namespace.id, call_deadline()).await {
                        let reason = rejection.message;
                        tracing::info!(namespace = namespace.name, reason, "namespace removal postponed");
                        // Postpone the other namespaces too, because they need the same shards.
                        break;
                    }
                    fenced.insert(namespace.id.clone());
                }
                while let Ok(true) = self.delete_page(&namespace, &mut without_runs).await {}
            }
        }
    }

    /// Makes a deletion final once its delay has passed. The write is rejected if the namespace has changed meanwhile.
    async fn close_undelete_window(&self, namespace: record::Namespace) {
        let deleted = namespace.deleted.as_ref().map_or(0, nanos);
        let until = deleted.saturating_add(duration_nanos(namespace.delete_delay.as_ref()));
        if self.clock.wall() < until || !self.clocks.is_trusted() {
            return;
        }
        let finalize = meta_call::Kind::PutNamespace(record::Namespace { former: None, ..namespace });
        if let Err(rejection) = self.meta.call(finalize, call_deadline()).await {
            tracing::info!(reason = rejection.message, "failed to finalize a namespace deletion; will retry");
        }
    }

    /// Deletes one page of a namespace's data. Returns whether to continue with the next page immediately.
    async fn delete_page(
        &self,
        namespace: &record::Namespace,
        without_runs: &mut BTreeMap<String, Instant>,
    ) -> Result<bool> {
        let left = self.data.remains(&namespace.id, PAGE_SIZE, call_deadline()).await?;
        let (runs, entities): (Vec<_>, Vec<_>) = left.items.into_iter().partition(|item| !item.run_id.is_empty());
        if !runs.is_empty() {
            without_runs.remove(&namespace.id);
            return Ok(self.remove(namespace, runs).await > 0);
        }
        let since = *without_runs.entry(namespace.id.clone()).or_insert_with(Instant::now);
        if left.row_count > 0 {
            if !left.has_outbox_rows || since.elapsed() > OUTBOX_GRACE {
                return Ok(self.remove(namespace, entities).await > 0);
            }
            return Ok(false);
        }
        self.meta.call(meta_call::Kind::RemoveNamespace(namespace.id.clone()), call_deadline()).await?;
        if self.meta.view().namespace_by_id(&namespace.id).is_none() {
            tracing::info!(namespace = namespace.name, "namespace removal completed");
        }
        Ok(false)
    }

    /// Deletes runs and purges entities. Returns how many were removed.
    async fn remove(&self, namespace: &record::Namespace, items: Vec<remains::Item>) -> usize {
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
            removed.is_ok()
        });
        let results = stream::iter(removals).buffer_unordered(CONCURRENT_REMOVALS);
        results.filter(|removed| std::future::ready(*removed)).count().await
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
