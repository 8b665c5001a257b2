//! Lists the dirty markers of a namespace on all shards.
//!
//! A migration lists the markers to find the work that remains.

use std::ops::{ControlFlow, Range};

use bristlecone_proto::Message;
use bristlecone_proto::entity::SlotRange;
use bristlecone_proto::node::{DirtyMarkerPage, ListDirtyMarkers, dirty_marker_page, request, response};
use bristlecone_proto::record::DirtyMarker;
use bristlecone_storage::state::keys::{self, Id, Key, Slot, slot_of};
use bristlecone_storage::state::{Direction, Error, KeyRange, Read};
use tokio::time::Instant;

use super::MigrationScanner;
use crate::metadata::slots;
use crate::routing::Result;
use crate::routing::errors::unexpected_response;
use crate::routing::fan_out::{divide, fan_out, owned_slots};

/// The size at which a shard ends its page.
const PAGE_BYTES_MAX: usize = 1 << 20;

impl MigrationScanner {
    /// Returns up to `limit` dirty markers, starting after the entity `after`, or from the beginning if `after` is
    /// empty. They are in the order of their slots, and then of their ids. The page's `count` is the total number of
    /// markers after that point, or at least `count_max` if there are more.
    ///
    /// Each shard reports every marker that was committed before this call and has not been cleared. A page may be
    /// shorter than `limit` even if more markers follow. Only an empty page marks the end.
    ///
    /// # Errors
    /// `UNAVAILABLE` if a shard has no leader or cannot read its store, or `DEADLINE_EXCEEDED`.
    pub async fn dirty_markers(
        &self,
        namespace_id: &str,
        after: &str,
        limit: u32,
        count_max: u64,
        deadline: Instant,
    ) -> Result<DirtyMarkerPage> {
        let first = if after.is_empty() {
            0
        } else {
            slot_of(namespace_id, after)
        };
        let list = ListDirtyMarkers {
            namespace_id: namespace_id.into(),
            after: after.into(),
            limit,
            count_max,
            ..Default::default()
        };
        let mut pages = Vec::new();
        let take = |page: DirtyMarkerPage| -> Result<()> {
            pages.push(page);
            Ok(())
        };
        let parts = divide(&self.router.meta(), first..keys::SLOTS);
        fan_out(
            parts,
            usize::MAX,
            |asked| self.markers_of_shard(asked, &list, deadline),
            take,
        )
        .await?;
        pages.sort_by_key(|page| page.slots.map(|slots| slots.first_slot));
        let mut all = DirtyMarkerPage::default();
        for page in pages {
            // After a shard that has listed only some of its markers, the next page must continue with that shard's
            // remaining markers. So add a shard's markers only if all earlier shards have listed all of theirs.
            if all.items.len() as u64 == all.count {
                all.items.extend(page.items);
            }
            all.count += page.count;
        }
        all.items.truncate(limit as usize);
        Ok(all)
    }

    async fn markers_of_shard(
        &self,
        asked: Range<Slot>,
        list: &ListDirtyMarkers,
        deadline: Instant,
    ) -> Result<(Option<SlotRange>, DirtyMarkerPage)> {
        let group_id = self.router.owner_of(asked.start)?;
        let list = ListDirtyMarkers {
            group_id,
            slots: Some(slots::to_message(&asked)),
            ..list.clone()
        };
        let serve = |list| self.serve_dirty_markers(list);
        match self
            .router
            .ask_leader(group_id, list, request::Kind::ListDirtyMarkers, serve, deadline)
            .await?
        {
            response::Kind::DirtyMarkerPage(page) => Ok((page.slots, page)),
            _ => Err(unexpected_response(group_id)),
        }
    }

    /// Reads the dirty markers of a shard that this node leads.
    pub async fn serve_dirty_markers(&self, list: ListDirtyMarkers) -> response::Kind {
        let (group_id, asked) = match self.router.confirm_leader_of_slots(list.group_id, list.slots).await {
            Ok((shard, asked)) => (shard.group.id(), asked),
            Err(redirect) => return redirect,
        };
        let scanned = self.store.read(move |store| {
            let view = store.view();
            let owned = owned_slots(&*view, group_id, asked);
            owned.and_then(|owned| owned.map(|owned| scan(&*view, owned, &list)).transpose())
        });
        match scanned.await {
            Ok(Some(page)) => response::Kind::DirtyMarkerPage(page),
            Ok(None) => self.router.not_leader(group_id),
            Err(error) => response::Kind::Failed(self.store.read_failed(&error)),
        }
    }
}

fn scan(store: &dyn Read, owned: Range<Slot>, list: &ListDirtyMarkers) -> std::result::Result<DirtyMarkerPage, Error> {
    let mut page = DirtyMarkerPage {
        slots: Some(slots::to_message(&owned)),
        ..DirtyMarkerPage::default()
    };
    let enough = list.count_max.max(u64::from(list.limit) + 1);
    let mut bytes = 0;
    let after_slot = (!list.after.is_empty()).then(|| slot_of(&list.namespace_id, &list.after));
    for slot in owned {
        let mut range = keys::dirty_markers(slot, &list.namespace_id);
        if after_slot == Some(slot) {
            let after = Key::DirtyMarker {
                namespace: Id::new(&list.namespace_id),
                workflow: list.after.as_str().into(),
            };
            range.start = KeyRange::one(after.encode(slot)).end;
        }
        store.scan(&range, Direction::Forward, &mut |key, value| {
            page.count += 1;
            if page.items.len() < list.limit as usize
                && bytes < PAGE_BYTES_MAX
                && let Ok((_, Key::DirtyMarker { workflow, .. })) = Key::parse(key)
            {
                bytes += key.len() + value.len();
                // A row that cannot be decoded must not hide its entity, so list it with an empty marker.
                let dirty_marker = Some(DirtyMarker::decode(value).unwrap_or_default());
                page.items.push(dirty_marker_page::Item {
                    encoded_id: workflow.into_owned(),
                    dirty_marker,
                });
            }
            if page.count < enough {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        if page.count >= enough {
            break;
        }
    }
    Ok(page)
}
