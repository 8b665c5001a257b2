//! Cluster-wide steps of namespace deletion: fencing the shards, and finding the data that is left.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::retry::RetryPolicy;
use bristlecone_machine::reply;
use bristlecone_proto::entity::{EntityId, Fence, SlotRange};
use bristlecone_proto::node::{ListRemains, Remains, remains, request, response};
use bristlecone_storage::state::keys::{self, Key, Slot};
use bristlecone_storage::state::{Direction, Error, Read};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::errors::{unavailable, unexpected_response};
use super::fan_out::{divide, fan_out, owned_slots};
use super::task_queues::LISTS_MAX;
use super::{LocalStore, Result, Router};
use crate::loader;
use crate::matching::{Queues, WorkerRegistry};
use crate::metadata::slots;

/// How long a fence waits for its shard. This is long enough for a failover.
const FENCE_TIMEOUT: Duration = Duration::from_secs(8);
const FENCE_RETRY: RetryPolicy = RetryPolicy::constant("fence", Duration::from_millis(100));

/// Fences and inspects the data that a namespace has on all shards.
#[derive(Debug)]
pub struct NamespaceData {
    pub(super) router: Router,
    pub(super) store: LocalStore,
    pub(super) queues: Queues,
    pub(super) workers: Arc<WorkerRegistry>,
    pub(super) queue_lists: Semaphore,
}

impl NamespaceData {
    /// Creates a client that reads the shards led by this node from `store`.
    pub fn new(router: Router, store: LocalStore, queues: Queues, workers: Arc<WorkerRegistry>) -> Self {
        Self { router, store, queues, workers, queue_lists: Semaphore::new(LISTS_MAX) }
    }

    /// Fences every shard. After this returns, no shard will ever again use metadata from before this call; see
    /// `shard::freshness`. The memory of the requests is charged to `namespace_id`.
    ///
    /// # Errors
    /// `UNAVAILABLE` if a shard is unreachable, or its leader cannot catch up with the metadata.
    pub async fn fence_shards(&self, namespace_id: &str, deadline: Instant) -> Result<()> {
        let deadline = deadline.min(Instant::now() + FENCE_TIMEOUT);
        let parts = divide(&self.router.meta(), slots::ALL);
        fan_out(parts, usize::MAX, |asked| self.fence_shard(asked, namespace_id, deadline), Ok).await
    }

    /// Fences the owner of the first slot in `asked`. The shards that are split from it later inherit the fence.
    async fn fence_shard(
        &self,
        asked: Range<Slot>,
        namespace_id: &str,
        deadline: Instant,
    ) -> Result<(Option<SlotRange>, ())> {
        let workflow_id = placeholder_id(asked.start, namespace_id);
        let entity =
            EntityId { namespace_id: namespace_id.to_string(), encoded_id: workflow_id, namespace: String::new() };
        let fence = || self.router.call(&entity, Fence {}, deadline);
        match FENCE_RETRY.begin().until(deadline).run(fence, reply::is_unavailable).await {
            Ok(owned) => {
                let covered = asked.start..asked.end.min(slots::of_message(owned).end);
                Ok((Some(slots::to_message(&covered)), ()))
            }
            Err(rejection) => {
                let (group, reason) = (self.router.owner_of(asked.start)?, rejection.message);
                Err(unavailable(&format!("shard {group} has not confirmed the change: {reason}")))
            }
        }
    }

    /// Returns the data that the shards still store for a namespace. Each shard lists up to `limit` runs. A shard that
    /// has no runs left lists up to `limit` entities instead.
    ///
    /// # Errors
    /// `UNAVAILABLE` if a shard has no leader or cannot read its store, or `DEADLINE_EXCEEDED`.
    pub async fn remains(&self, namespace_id: &str, limit: u32, deadline: Instant) -> Result<Remains> {
        let mut all = Remains::default();
        let take = |of_shard: Remains| -> Result<()> {
            all.items.extend(of_shard.items);
            all.row_count += of_shard.row_count;
            all.has_outbox_rows |= of_shard.has_outbox_rows;
            Ok(())
        };
        let parts = divide(&self.router.meta(), slots::ALL);
        fan_out(parts, usize::MAX, |asked| self.remains_of_shard(asked, namespace_id, limit, deadline), take).await?;
        Ok(all)
    }

    async fn remains_of_shard(
        &self,
        asked: Range<Slot>,
        namespace_id: &str,
        limit: u32,
        deadline: Instant,
    ) -> Result<(Option<SlotRange>, Remains)> {
        let group_id = self.router.owner_of(asked.start)?;
        let namespace_id = namespace_id.to_string();
        let list = ListRemains { group_id, namespace_id, limit, slots: Some(slots::to_message(&asked)) };
        let serve = |list| self.serve_remains(list);
        match self.router.ask_leader(group_id, list, request::Kind::ListRemains, serve, deadline).await? {
            response::Kind::Remains(remains) => Ok((remains.slots, remains)),
            _ => Err(unexpected_response(group_id)),
        }
    }

    /// Scans a shard that this node leads.
    pub async fn serve_remains(&self, list: ListRemains) -> response::Kind {
        let asked = list.slots.map(slots::of_message);
        let first = asked.as_ref().map(|asked| asked.start);
        let group_id = match self.router.confirm_leader(list.group_id, first).await {
            Ok(shard) => shard.group.id(),
            Err(redirect) => return redirect,
        };
        // A leader that does not know about the deletion could still start runs after this scan.
        if let Err(rejection) = self.router.metadata().catch_up().await {
            return response::Kind::Failed(rejection);
        }
        let scanned = self.store.read(move |store| {
            let view = store.view();
            let owned = owned_slots(&*view, group_id, asked);
            owned.and_then(|owned| owned.map(|owned| scan_remains(&*view, owned, &list)).transpose())
        });
        match scanned.await {
            Ok(Some(remains)) => response::Kind::Remains(remains),
            Ok(None) => self.router.not_leader(group_id),
            Err(error) => response::Kind::Failed(self.store.read_failed(&error)),
        }
    }
}

/// Collects the data that the slots `owned` still hold for a namespace.
fn scan_remains(store: &dyn Read, owned: Range<Slot>, list: &ListRemains) -> std::result::Result<Remains, Error> {
    let mut found = Remains { slots: Some(slots::to_message(&owned)), ..Remains::default() };
    let limit = usize::try_from(list.limit).unwrap_or(usize::MAX);
    let mut entities = BTreeSet::new();
    for slot in owned {
        let mut run_ids = Vec::new();
        store.scan(&keys::visibility(slot, &list.namespace_id), Direction::Forward, &mut |key, _| {
            if let Ok((_, Key::Visibility { run, .. })) = Key::parse(key) {
                run_ids.push(run.to_string());
            }
            if found.items.len() + run_ids.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        for run_id in run_ids {
            let workflow_id =
                loader::indexed_workflow_id(store, slot, &list.namespace_id, &run_id)?.unwrap_or_default();
            found.items.push(remains::Item { encoded_id: workflow_id, run_id });
        }
        let mut counters = false;
        store.scan(&keys::run_counts(slot, &list.namespace_id), Direction::Forward, &mut |_, _| {
            counters = true;
            ControlFlow::Break(())
        })?;
        if counters && entities.len() < limit {
            // The slot still has counters. Purging any entity in the slot deletes them, so list a placeholder entity.
            found.row_count += 1;
            entities.insert(placeholder_id(slot, &list.namespace_id));
        }
        let stored = [
            keys::entities_of_namespace(slot, &list.namespace_id),
            keys::outbox_of_namespace(slot, &list.namespace_id),
        ];
        for range in stored {
            store.scan(&range, Direction::Forward, &mut |key, _| {
                found.row_count += 1;
                let key = Key::parse(key);
                found.has_outbox_rows |= matches!(key, Ok((_, Key::Outbox { .. })));
                if let Ok((_, Key::Entity { workflow, .. } | Key::Outbox { workflow, .. })) = key
                    && entities.len() < limit
                {
                    entities.insert(workflow.to_string());
                }
                ControlFlow::Continue(())
            })?;
        }
        // Stop once the page is full of runs. Entities are only listed when no runs are left.
        if found.items.len() >= limit {
            break;
        }
    }
    if found.items.is_empty() {
        found.items.extend(entities.into_iter().map(|encoded_id| remains::Item { encoded_id, run_id: String::new() }));
    }
    Ok(found)
}

/// Returns a workflow id that hashes to `slot`. Shards order their inputs by entity, so an input that concerns a whole
/// slot or shard is addressed to this id. The entity does not have to exist.
fn placeholder_id(slot: Slot, namespace_id: &str) -> String {
    let mut ids = (0_u64..).map(|number| number.to_string());
    ids.find(|id| keys::slot_of(namespace_id, id) == slot).unwrap_or_default()
}
