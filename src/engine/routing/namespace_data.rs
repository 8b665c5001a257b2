//! The steps of a namespace's deletion that involve all shards: *fencing* them, so that no shard keeps using metadata
//! from before the deletion, and listing the rows that remain to be deleted. The job that deletes namespaces calls
//! both. Other changes that every shard must see, such as holds, limits and the phases of a migration, fence the shards
//! too.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::fair_queue::FairQueue;
use bristlecone_base::memory::{Budget, Tenant};
use bristlecone_proto::entity::{EntityId, Fence, SlotRange};
use bristlecone_proto::node::list_remains::Table;
use bristlecone_proto::node::{ListRemains, Remains, remains, request, response};
use bristlecone_proto::reply;
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_storage::state::keys::{self, Key, Slot};
use bristlecone_storage::state::{Direction, Error, KeyRange, Read, StateStore};
use bytes::Bytes;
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
/// Once a shard has scanned for this long, it ends its page before the next slot.
const SCAN_TIME_MAX: Duration = Duration::from_secs(1);
/// The most scans that a node runs for clients at once. They use the same threads as the loads of entities.
const SCANS_MAX: usize = 16;

/// The position of one pass over a table of a namespace, in all shards at once.
#[derive(Debug)]
pub struct Sweep {
    table: Table,
    /// The ranges of slots that are left, by their first slot. Each has its end, and the storage key to continue at.
    left: BTreeMap<Slot, (Slot, Bytes)>,
}

impl Sweep {
    /// Returns the position at the start.
    pub fn new(table: Table) -> Self {
        Self {
            table,
            left: [(slots::ALL.start, (slots::ALL.end, Bytes::new()))].into(),
        }
    }

    /// Returns the table.
    pub fn table(&self) -> Table {
        self.table
    }

    /// Returns whether every slot has been listed.
    pub fn is_finished(&self) -> bool {
        self.left.is_empty()
    }

    /// Returns the percentage of the slots that have been listed.
    pub fn percent(&self) -> usize {
        100 - self
            .left
            .iter()
            .map(|(first, (end, _))| usize::from(end - first) * 100)
            .sum::<usize>()
            .div_ceil(slots::ALL.len())
    }
}

/// Fences and inspects the data that a namespace has on all shards.
#[derive(Debug)]
pub struct NamespaceData {
    pub(super) router: Router,
    pub(super) store: LocalStore,
    pub(super) queues: Queues,
    pub(super) workers: Arc<WorkerRegistry>,
    pub(super) memory: Arc<Budget>,
    pub(super) queue_lists: FairQueue,
    scans: FairQueue,
}

impl NamespaceData {
    /// Creates a client that reads the shards led by this node from `store`.
    pub fn new(
        router: Router,
        store: LocalStore,
        queues: Queues,
        workers: Arc<WorkerRegistry>,
        memory: Arc<Budget>,
    ) -> Self {
        Self {
            router,
            store,
            queues,
            workers,
            memory,
            // A list can wait for a shard or a broker until its deadline, so half of the places are the reserve.
            queue_lists: FairQueue::new("task_queue_lists", LISTS_MAX / 2).with_reserve(LISTS_MAX / 2),
            scans: FairQueue::new("shard_scans", SCANS_MAX / 2).with_reserve(SCANS_MAX / 2),
        }
    }

    /// Runs a scan that a client has asked for, when it is the turn of its namespace.
    pub(super) async fn scan<T: Send + 'static>(
        &self,
        tenant: Tenant,
        scan: impl FnOnce(&dyn StateStore) -> std::result::Result<T, Error> + Send + 'static,
    ) -> Result<T> {
        let permit = self.scans.acquire(tenant).await?;
        let scanned = self.store.read(move |store| {
            // The thread holds the permit, because it keeps running if the caller gives up.
            let _permit = permit;
            scan(store)
        });
        scanned.await.map_err(|error| self.store.read_failed(&error))
    }

    /// Fences every shard. After this returns, no shard will ever again use metadata from before this call; see
    /// `shard::freshness`. The memory of the requests is charged to `namespace_id`.
    ///
    /// # Errors
    /// `UNAVAILABLE` if a shard is unreachable, or its leader cannot catch up with the metadata.
    pub async fn fence_shards(&self, namespace_id: &str, deadline: Instant) -> Result<()> {
        let deadline = deadline.min(Instant::now() + FENCE_TIMEOUT);
        let parts = divide(&self.router.meta(), slots::ALL);
        fan_out(
            parts,
            usize::MAX,
            |asked| self.fence_shard(asked, namespace_id, deadline),
            Ok,
        )
        .await
    }

    /// Fences the owner of the first slot in `asked`. The shards that are split from it later inherit the fence.
    async fn fence_shard(
        &self,
        asked: Range<Slot>,
        namespace_id: &str,
        deadline: Instant,
    ) -> Result<(Option<SlotRange>, ())> {
        let workflow_id = placeholder_id(asked.start, namespace_id);
        let entity = EntityId {
            namespace_id: namespace_id.to_string(),
            encoded_id: workflow_id,
            namespace: String::new(),
        };
        let fence = || self.router.call(&entity, Fence {}, deadline);
        match FENCE_RETRY
            .begin()
            .until(deadline)
            .run(fence, reply::is_unavailable)
            .await
        {
            Ok(owned) => {
                let covered = asked.start..asked.end.min(slots::of_message(owned).end);
                Ok((Some(slots::to_message(&covered)), ()))
            }
            Err(rejection) => {
                let group = self.router.owner_of(asked.start)?;
                let reason = rejection.message;
                Err(unavailable(&format!(
                    "shard {group} has not confirmed the change: {reason}"
                )))
            }
        }
    }

    /// Returns whether the shards have no row of a namespace in `table`.
    ///
    /// # Errors
    /// As for [`NamespaceData::next_remains`].
    pub async fn is_empty(&self, namespace_id: &str, table: Table, deadline: Instant) -> Result<bool> {
        let mut sweep = Sweep::new(table);
        while !sweep.is_finished() {
            if !self
                .next_remains(namespace_id, &mut sweep, 1, deadline)
                .await?
                .is_empty()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns up to `limit` further items from each shard, and advances `sweep` past them. There may be none although
    /// the sweep is not finished. After an error, the sweep is unchanged.
    ///
    /// # Errors
    /// `UNAVAILABLE` if a shard has no leader or cannot read its store, or `DEADLINE_EXCEEDED`.
    pub async fn next_remains(
        &self,
        namespace_id: &str,
        sweep: &mut Sweep,
        limit: u32,
        deadline: Instant,
    ) -> Result<Vec<remains::Item>> {
        let mut items = Vec::new();
        let mut left = BTreeMap::new();
        let view = self.router.meta();
        let take = |page: Remains| -> Result<()> {
            let first = keys::slot_of_key(&page.next);
            let end = page.slots.map(|covered| slots::of_message(covered).end);
            left.extend(first.zip(end).map(|(first, end)| (first, (end, page.next))));
            items.extend(page.items);
            Ok(())
        };
        let parts = sweep
            .left
            .iter()
            .flat_map(|(first, (end, _))| divide(&view, *first..*end))
            .collect();
        let ask = |asked: Range<Slot>| {
            let from = sweep.left.get(&asked.start).map_or_default(|(_, from)| from.clone());
            let namespace_id = namespace_id.to_owned();
            let table = sweep.table.into();
            let slots = slots::to_message(&asked);
            let list = ListRemains {
                // `remains_of_shard` sets this.
                group_id: 0,
                namespace_id,
                limit,
                table,
                from,
                slots: Some(slots),
            };
            self.remains_of_shard(asked.start, list, deadline)
        };
        fan_out(parts, usize::MAX, ask, take).await?;
        sweep.left = left;
        Ok(items)
    }

    async fn remains_of_shard(
        &self,
        first: Slot,
        list: ListRemains,
        deadline: Instant,
    ) -> Result<(Option<SlotRange>, Remains)> {
        let group_id = self.router.owner_of(first)?;
        let list = ListRemains { group_id, ..list };
        let serve = |list| self.serve_remains(list);
        match self
            .router
            .ask_leader(group_id, list, request::Kind::ListRemains, serve, deadline)
            .await?
        {
            response::Kind::Remains(remains) => Ok((remains.slots, remains)),
            _ => Err(unexpected_response(group_id)),
        }
    }

    /// Scans a shard that this node leads.
    pub async fn serve_remains(&self, list: ListRemains) -> response::Kind {
        let (group_id, asked) = match self.router.confirm_leader_of_slots(list.group_id, list.slots).await {
            Ok((shard, asked)) => (shard.group.id(), asked),
            Err(redirect) => return redirect,
        };

        // A leader that does not know about the deletion could still start runs after this scan, so bring this node's
        // metadata up to date first.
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

/// Collects one page of what the slots `owned` still hold for a namespace.
fn scan_remains(store: &dyn Read, owned: Range<Slot>, list: &ListRemains) -> std::result::Result<Remains, Error> {
    let mut page = Remains {
        slots: Some(slots::to_message(&owned)),
        ..Remains::default()
    };
    let id = list.namespace_id.as_str();
    let limit = usize::try_from(list.limit).unwrap_or(usize::MAX).max(1);
    let tables: &[fn(Slot, &str) -> KeyRange] = match list.table() {
        Table::Runs => &[keys::visibility],
        Table::Outbox => &[keys::outbox_of_namespace],
        Table::Entities => &[keys::entities_of_namespace, keys::outbox_of_namespace, keys::run_counts],
    };
    let mut cursor = store.cursor(&keys::slot_range(owned.start, owned.end))?;
    let until = Instant::now() + SCAN_TIME_MAX;
    for slot in owned.clone() {
        // Limit the time as well as the items, because skipping the tombstones of deleted rows is slow and finds no
        // items.
        if slot > owned.start && Instant::now() >= until {
            page.next = keys::one_slot(slot).start;
            break;
        }
        let first = page.items.len();
        for mut range in tables.iter().map(|table| table(slot, id)) {
            range.start = list.from.clone().clamp(range.start, range.end.clone());
            cursor.scan(&range, Direction::Forward, &mut |key, _| {
                let row = Key::parse(key);
                let is_counter = matches!(row, Ok((_, Key::RunCount { .. })));
                let (encoded_id, run_id) = match row {
                    Ok((_, Key::Visibility { run, .. })) => (String::new(), run.to_string()),
                    Ok((_, Key::Entity { workflow, .. } | Key::Outbox { workflow, .. })) => {
                        (workflow.into_owned(), String::new())
                    }
                    // The row is a run counter. Purging any entity in the slot deletes the namespace's counters there,
                    // so list a placeholder entity.
                    _ => (placeholder_id(slot, id), String::new()),
                };
                let item = remains::Item { encoded_id, run_id };
                if page.items.last() != Some(&item) {
                    if page.items.len() == limit {
                        page.next = Bytes::copy_from_slice(key);
                        return ControlFlow::Break(());
                    }
                    page.items.push(item);
                }
                if is_counter {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            })?;
            if !page.next.is_empty() {
                break;
            }
        }
        for run in page.items.iter_mut().skip(first).filter(|item| !item.run_id.is_empty()) {
            run.encoded_id = loader::indexed_workflow_id(store, slot, id, &run.run_id)?.unwrap_or_default();
        }
        if !page.next.is_empty() {
            break;
        }
    }
    Ok(page)
}

/// Returns a workflow id that hashes to `slot`. Shards order their inputs by entity, so an input that concerns a whole
/// slot or shard is addressed to this id. The entity does not have to exist.
fn placeholder_id(slot: Slot, namespace_id: &str) -> String {
    let mut ids = (0_u64..).map(|number| number.to_string());
    ids.find(|id| keys::slot_of(namespace_id, id) == slot)
        .unwrap_or_default()
}
