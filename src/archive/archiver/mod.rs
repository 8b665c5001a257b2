//! Uploads the closed runs of the shards that this node leads to their namespaces' archives.
//!
//! A closed run is *due* until it has been archived. Its shard stores a *due row* for it, so a new leader can continue
//! the work. A run becomes due a second time when it *expires* at the end of its retention: the archiver then checks
//! the archive's copy before the cluster's copy is purged. Each node runs one [`Archiver`].
//!
//! # Contract
//! Each shard has one *worker* for each namespace with due runs, so a slow store delays only its own namespaces. A
//! worker repeats a *round* for a batch of runs. Uploads are idempotent, and all progress is in the shard's rows.
//!
//! | Step of a round | If the leader fails after it |
//! | --- | --- |
//! | Look for each expired run in the archive | The runs are still due. The next leader looks again |
//! | Upload each history | The runs are still due. The next leader replaces the objects with equal ones |
//! | Upload the visibility records, together | Likewise. The records may be stored twice, which readers ignore |
//! | Send `Archived` for each run | The runs are done. Expired runs are purged |
//!
//! The archiver reads the store directly, on blocking threads. Only `Archived` passes through the shard's actor.

mod read;
mod round;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::fair_queue::{FairQueue, Permit};
use bristlecone_base::memory::{Charge, Tenant};
use bristlecone_engine::shard::{DueRuns, Shard, ShardContext, Shards};
use bristlecone_proto::Priority;
use bristlecone_proto::node::{Done, meta_call};
use bristlecone_proto::record::Namespace;
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_storage::state::{Error, StateStore};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use self::worker::Worker;
use crate::Archive;
use crate::locations::ArchiveLocations;

/// Pause before a failed scan for due rows is repeated.
const SCAN_RETRY: RetryPolicy = RetryPolicy::constant("archival_scan", Duration::from_secs(1));
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);
/// How often an upload that is waiting for memory checks whether enough is free.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// An upload is *oversized* if it needs more than the capacity of the `archival` memory account divided by this.
const OVERSIZED_DIVISOR: usize = 4;

/// The background job that archives closed runs.
#[derive(Debug)]
pub struct Archiver {
    ctx: Arc<ShardContext>,
    shards: Shards,
    locations: Arc<ArchiveLocations>,
    /// The version of each namespace whose description (its name and search attributes) this process last wrote to the
    /// archive, by namespace id and URI.
    described: Mutex<BTreeMap<(String, String), u64>>,
    /// Admits one oversized upload at a time.
    oversized: FairQueue,
}

/// The memory for one upload, held until this is dropped.
struct Reservation {
    _charge: Charge,
    _turn: Option<Permit>,
}

impl Archiver {
    /// Creates the archiver for a node's shards.
    pub fn new(ctx: Arc<ShardContext>, shards: Shards, locations: Arc<ArchiveLocations>) -> Self {
        Self {
            ctx,
            shards,
            locations,
            described: Mutex::default(),
            // Each worker limits its own uploads.
            oversized: FairQueue::new("oversized_uploads", 1).with_waiting_max(usize::MAX),
        }
    }

    /// Runs until the node stops. Whenever a shard begins an epoch on this node, [`ShardContext::archiver`] sends a
    /// message to `epochs`, and a task then archives that shard's runs until the epoch ends.
    pub fn run(self, mut epochs: mpsc::UnboundedReceiver<Arc<DueRuns>>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let archiver = Arc::new(self);
            archiver
                .ctx
                .tasks
                .spawn(Arc::clone(&archiver.locations).probe_default());
            archiver
                .ctx
                .tasks
                .spawn(Arc::clone(&archiver.locations).watch_storage());

            while let Some(due_runs) = epochs.recv().await {
                let Some(shard) = archiver.shards.get(due_runs.group_id) else {
                    continue;
                };
                let owned = Arc::clone(&archiver);
                archiver.ctx.tasks.spawn(async move {
                    tokio::select! {
                        biased;
                        () = due_runs.ended() => {}
                        () = owned.serve_epoch(&shard, &due_runs) => {}
                    }
                });
            }
        })
    }

    /// Finds the due runs of earlier epochs, and then runs the shard's workers. Never returns.
    async fn serve_epoch(&self, shard: &Shard, due_runs: &Arc<DueRuns>) {
        for slots in read::slot_chunks(&due_runs.slots) {
            let mut retries = SCAN_RETRY.begin();
            let found = loop {
                let slots = slots.clone();
                let began = due_runs.began;
                match self.read(move |store| read::summarize(store, slots, began)).await {
                    Ok(found) => break found,
                    Err(_) => retries.pause().await,
                }
            };
            for ((slot, namespace_id), (floor, runs)) in found {
                due_runs.add(namespace_id, slot, floor, runs);
            }
        }
        due_runs.set_complete();

        let mut workers = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = workers.next() => {}
                namespace_ids = due_runs.claim() => {
                    for namespace_id in namespace_ids {
                        workers.push(Worker::new(self, shard, due_runs, namespace_id).run());
                    }
                }
            }
        }
    }

    /// Runs `read` on a blocking thread, and reports its failure to the node.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn StateStore) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let store = Arc::clone(&self.ctx.store);
        self.ctx
            .tasks
            .blocking(move || read(&*store))
            .await
            .inspect_err(|error| self.ctx.read_failures.report(error))
    }

    /// Records in the metadata that archives are encrypted, if this node has a key. Fails if it has none although they
    /// are.
    async fn require_encryption(&self) -> anyhow::Result<()> {
        self.locations.check_key()?;
        let metadata = &self.ctx.metadata;
        if self.locations.keys().is_some() && !metadata.view().cluster.encrypts_archives {
            let call = meta_call::Kind::EncryptArchives(Done {});
            let recorded = metadata.call(call, Instant::now() + METADATA_TIMEOUT).await;
            recorded.map_err(|rejection| anyhow::anyhow!(rejection.message))?;
        }
        Ok(())
    }

    /// Opens a namespace's archive at `uri`, and writes the namespace's description there if it has changed.
    async fn open(&self, namespace: &Namespace, uri: &str) -> crate::Result<Archive> {
        let store = self.locations.open(uri, &namespace.id).await?;
        let keys = self.locations.keys();
        let archive = Archive::new(store, self.ctx.tasks.clone(), &namespace.id).with_keys(keys);

        let key = (namespace.id.clone(), uri.to_owned());
        let is_described = self.described.lock().get(&key) == Some(&namespace.version);
        if !is_described {
            archive.write_namespace(namespace).await?;
            let view = self.ctx.metadata.view();
            let mut described = self.described.lock();
            described.retain(|(namespace_id, _), _| view.namespace_by_id(namespace_id).is_some());
            described.insert(key, namespace.version);
        }
        Ok(archive)
    }

    /// Makes the next [`Archiver::open`] write the namespace's description again. After a failure, this small write
    /// tests the store before any upload reserves memory. A store that hangs therefore ties up neither memory nor the
    /// permit for oversized uploads.
    fn forget_description(&self, namespace_id: &str) {
        self.described
            .lock()
            .retain(|(described_id, _), _| described_id != namespace_id);
    }

    /// Waits for the memory to upload `bytes` of rows to `uri`. The caller must hold no other reservation.
    ///
    /// A URI gets only a share of the memory account for archival, so a store that hangs leaves room for the others. A
    /// history may be larger than the whole account, so oversized uploads are limited by their number instead.
    async fn reserve(&self, namespace_id: &str, uri: &str, bytes: usize) -> Reservation {
        // An upload holds both the rows and the object that is built from them.
        let bytes = bytes.saturating_mul(2);
        let account = &self.ctx.memory.archival;
        let bytes_max = account.capacity() / OVERSIZED_DIVISOR;
        let turn = if bytes > bytes_max {
            self.oversized.acquire(Tenant::of(namespace_id)).await.ok()
        } else {
            None
        };

        loop {
            if let Ok(charge) = account.try_charge(Tenant::of(uri), bytes.min(bytes_max), Priority::Normal) {
                return Reservation {
                    _charge: charge,
                    _turn: turn,
                };
            }
            sleep(MEMORY_CHECK_INTERVAL).await;
        }
    }
}
