//! The background job that builds new visibility indexes after an upgrade, for the runs that an earlier version wrote.
//!
//! # Contract
//! Every write maintains all indexes, so only a run that has not changed since the upgrade is missing index rows. The
//! metadata leader asks the shards to rebuild the index rows of each slot in turn, one *slice* (a limited range of
//! keys) per call, and saves its position in the metadata. Searches use the new indexes only after the last slot. A
//! rebuild is idempotent, so a new leader repeats what was not saved.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_engine::metadata::jobs::{Job, LeaderJob, Outcome};
use bristlecone_engine::metadata::{Meta, MetaView};
use bristlecone_engine::routing::{Result, VisibilityClient};
use bristlecone_proto::node::{IndexProgress, meta_call};
use bristlecone_query::INDEX_VERSION;
use bristlecone_storage::state::keys::{self, SLOTS, Slot};
use bytes::Bytes;
use tokio::time::Instant;

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between saves of the position. The position is saved only at the end of a slot.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The background job that builds new indexes.
#[derive(Debug)]
pub struct Indexing {
    meta: Meta,
    visibility: Arc<VisibilityClient>,
    /// The current slot, and the storage key at which it continues.
    position: Option<(Slot, Bytes)>,
}

impl LeaderJob for Indexing {
    const JOB: Job = Job::Indexing;

    async fn pass(&mut self) -> Outcome {
        while is_due(&self.meta.view()) {
            self.build_and_save().await.map_err(|rejection| rejection.message)?;
            self.meta.jobs().record(Self::JOB, Ok(()));
        }
        self.meta.jobs().set_progress(Self::JOB, "");
        Ok(())
    }

    async fn wait(&mut self) {
        if self.meta.watch().wait_for(|view| is_due(view)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    fn reset(&mut self) {
        self.position = None;
    }
}

impl Indexing {
    /// Creates the job.
    pub fn new(meta: Meta, visibility: Arc<VisibilityClient>) -> Self {
        Self {
            meta,
            visibility,
            position: None,
        }
    }

    async fn build_and_save(&mut self) -> Result<()> {
        let saved = Slot::try_from(self.meta.view().cluster.index_built_slots).unwrap_or_default();
        let (slot, from) = self.position.get_or_insert_with(|| start_of(saved));
        let save_at = Instant::now() + SAVE_INTERVAL;
        while *slot < SLOTS {
            self.meta
                .jobs()
                .set_progress(Self::JOB, &format!("{slot} of {SLOTS} slots"));
            let deadline = Instant::now() + CALL_TIMEOUT;
            // Audit all namespaces (the empty id), and rebuild their indexes (`true`).
            let report = self.visibility.audit_slice("", from, true, deadline).await?;
            // The shard stops rebuilding at the deadline, so repeat a slice whose call took that long. After a faster
            // call, only corrupt runs are left unindexed, so move on.
            if Instant::now() >= deadline {
                continue;
            }
            if !report.next.is_empty() {
                *from = report.next;
                continue;
            }
            (*slot, *from) = start_of(*slot + 1);
            if Instant::now() >= save_at {
                break;
            }
        }
        let progress = IndexProgress {
            version: INDEX_VERSION,
            next_slot: (*slot).into(),
        };
        self.meta
            .call(meta_call::Kind::IndexProgress(progress), Instant::now() + CALL_TIMEOUT)
            .await?;
        if *slot == SLOTS {
            tracing::info!(version = INDEX_VERSION, "visibility indexes built");
        }
        Ok(())
    }
}

/// Returns whether the indexes must be built. A node whose replica of the metadata is still empty has nothing to do.
fn is_due(view: &MetaView) -> bool {
    !view.cluster.cluster_id.is_empty() && view.cluster.index_version < INDEX_VERSION
}

fn start_of(slot: Slot) -> (Slot, Bytes) {
    (slot, keys::one_slot(slot).start)
}
