//! What is stored of a namespace at all: for its deletion.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use bristlecone_machine::reply::code;
use bristlecone_proto::entity::{EntityId, Fence, input};
use bristlecone_proto::node::{ListPage, ListShards, list_page};
use bristlecone_proto::record::{Shard, Visibility};
use bristlecone_storage::state::keys::{self, Key, Slot};
use bristlecone_storage::state::{Direction, Error, StateStore};
use bytes::Bytes;
use tokio::time::Instant;

use super::route::unavailable;
use super::{Cluster, Result};
use crate::loader;

/// How long a fence waits for its shard: long enough for a failover.
const FENCE_TIME: Duration = Duration::from_secs(8);
const FENCE_RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Cluster {
    /// Makes sure that no shard decides with metadata from before this call again (`src/shard/freshness.rs`). The calls
    /// count against `namespace_id`.
    ///
    /// # Errors
    /// A shard is unavailable, or its leader cannot catch up with the metadata.
    pub async fn fence_shards(&self, namespace_id: &str, deadline: Instant) -> Result<()> {
        let (view, deadline) = (self.meta(), deadline.min(Instant::now() + FENCE_TIME));
        let fences = view.shards().map(|shard| self.fence_shard(shard, namespace_id, deadline));
        futures::future::try_join_all(fences).await.map(drop)
    }

    async fn fence_shard(&self, shard: &Shard, namespace_id: &str, deadline: Instant) -> Result<()> {
        let workflow_id = some_workflow_of(Slot::try_from(shard.first_slot).unwrap_or_default(), namespace_id);
        let entity = EntityId { namespace_id: namespace_id.to_string(), workflow_id, namespace: String::new() };
        loop {
            let Err(rejection) = self.call(&entity, input::Kind::Fence(Fence {}), deadline).await else {
                return Ok(());
            };
            if rejection.code != code::UNAVAILABLE || Instant::now() + FENCE_RETRY_PAUSE >= deadline {
                let (group, reason) = (shard.group_id, rejection.message);
                return Err(unavailable(&format!("shard {group} has not confirmed the deletion ({reason}); retry")));
            }
            tokio::time::sleep(FENCE_RETRY_PAUSE).await;
        }
    }

    /// What is stored of a namespace: runs, then chains without runs, at most so many of each shard; how many rows
    /// chains have, and whether all that they sent was answered.
    pub async fn remains(&self, namespace_id: &str, most: u32, deadline: Instant) -> Result<ListPage> {
        let groups: Vec<u64> = self.meta().shards().map(|shard| shard.group_id).collect();
        let asks = groups.into_iter().map(|group_id| {
            let namespace_id = namespace_id.to_string();
            let list = ListShards { namespace_id, page_size: most, remains: true, group_id, ..ListShards::default() };
            self.ask_shard_list(list, deadline)
        });
        let mut all = ListPage { quiet: true, ..ListPage::default() };
        for page in futures::future::try_join_all(asks).await? {
            all.rows.extend(page.rows);
            all.count += page.count;
            all.quiet &= page.quiet;
        }
        Ok(all)
    }
}

/// What the slots hold of a namespace.
pub(super) fn remains(
    store: &dyn StateStore,
    slots: std::ops::Range<Slot>,
    list: &ListShards,
) -> std::result::Result<ListPage, Error> {
    let mut page = ListPage { quiet: true, ..ListPage::default() };
    let most = usize::try_from(list.page_size).unwrap_or(usize::MAX);
    let mut entities = BTreeSet::new();
    for slot in slots {
        let mut run_ids = Vec::new();
        store.scan(&keys::visibility(slot, &list.namespace_id), Direction::Forward, &mut |key, _| {
            if let Ok((_, Key::Visibility { run, .. })) = Key::parse(key) {
                run_ids.push(run.to_string());
            }
            if page.rows.len() + run_ids.len() < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        for run_id in run_ids {
            let workflow_id =
                loader::indexed_workflow_id(store, slot, &list.namespace_id, &run_id)?.unwrap_or_default();
            // Only the ids: with their memos so many runs could be too large to be sent.
            let visibility = Some(Visibility { workflow_id, run_id, ..Visibility::default() });
            page.rows.push(list_page::Row { sort_key: Bytes::new(), visibility });
        }
        let mut counters = false;
        store.scan(&keys::run_counts(slot, &list.namespace_id), Direction::Forward, &mut |_, _| {
            counters = true;
            ControlFlow::Break(())
        })?;
        if counters && entities.len() < most {
            // Whatever chain is razed there takes them with it.
            page.count += 1;
            entities.insert(some_workflow_of(slot, &list.namespace_id));
        }
        let stored = [
            keys::entities_of_namespace(slot, &list.namespace_id),
            keys::outbox_of_namespace(slot, &list.namespace_id),
        ];
        for range in stored {
            store.scan(&range, Direction::Forward, &mut |key, _| {
                page.count += 1;
                let key = Key::parse(key);
                page.quiet &= !matches!(key, Ok((_, Key::Outbox { .. })));
                if let Ok((_, Key::Entity { workflow, .. } | Key::Outbox { workflow, .. })) = key
                    && entities.len() < most
                {
                    entities.insert(workflow.to_string());
                }
                ControlFlow::Continue(())
            })?;
        }
        // There will be another page; what chains have matters once no runs are left.
        if page.rows.len() >= most {
            break;
        }
    }
    if page.rows.is_empty() {
        page.rows.extend(entities.into_iter().map(|workflow_id| list_page::Row {
            sort_key: Bytes::new(),
            visibility: Some(Visibility { workflow_id, ..Visibility::default() }),
        }));
    }
    Ok(page)
}

/// A workflow id with this slot.
fn some_workflow_of(slot: Slot, namespace_id: &str) -> String {
    let mut ids = (0_u64..).map(|number| number.to_string());
    ids.find(|id| keys::slot_of(namespace_id, id) == slot).unwrap_or_default()
}
