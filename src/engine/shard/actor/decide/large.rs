//! Supplies data that a step on a large run needs, but that is not part of the cached state: *cold rows*, which record
//! old signals and updates and are read on demand, and the newest events of a run that is being reset.

use std::collections::BTreeSet;

use bristlecone_machine::entity::cold;
use bristlecone_proto::Message;
use bristlecone_proto::entity::Reset;
use bristlecone_proto::temporal::api::history::v1::History;

use crate::shard::EntityKey;
use crate::shard::actor::Actor;
use crate::shard::mailbox::{Body, ShardMessage};

/// One read looks up the cold rows for several waiting messages. It takes no further message once it has this many rows
/// to look up.
const LOOKUPS_PER_READ: usize = 1_024;

impl Actor {
    /// Blocks the entity if the message needs cold rows that have not been looked up. Returns whether it must wait.
    pub(super) fn needs_cold_rows(&mut self, key: &EntityKey, message: &ShardMessage) -> bool {
        let (Body::Input { input, .. }, Some(cached)) = (&message.body, self.entities.loaded(key)) else {
            return false;
        };
        if cold::missing(&cached.entity, input).is_empty() {
            return false;
        }
        self.entities.block(key);
        self.loading.cold_lookups.push(key.clone());
        true
    }

    /// Requests the cold rows for the waiting messages of each entity that `needs_cold_rows` has blocked. An entity
    /// with a change in the pending batch waits for the next call, because the store may not yet have all of its rows.
    pub(in crate::shard::actor) fn request_cold_rows(&mut self) {
        for key in std::mem::take(&mut self.loading.cold_lookups) {
            let Some((cached, waiting)) = self.entities.blocked(&key) else {
                continue;
            };
            if cached.in_flight {
                self.loading.cold_lookups.push(key);
                continue;
            }
            cold::trim(&mut cached.entity);
            let mut wanted = BTreeSet::new();
            for message in waiting {
                if let Body::Input { input, .. } = &message.body
                    && wanted.len() < LOOKUPS_PER_READ
                {
                    wanted.extend(cold::missing(&cached.entity, input));
                }
            }
            self.loading
                .fetcher
                .request_cold_rows(key, cached.entity.id.clone(), wanted.into_iter().collect());
        }
    }

    /// Appends the events that an open run has gained since a reset read its history, if they are still cached.
    /// Otherwise a busy workflow would outrun every attempt to reset it.
    pub(super) fn add_recent_events(&mut self, key: &EntityKey, reset: &mut Reset) {
        let (Some(history), Some(cached)) = (reset.runs.last_mut(), self.entities.loaded(key)) else {
            return;
        };
        let Some(run) = cached.entity.runs.get(&history.run_id).filter(|run| run.is_running()) else {
            return;
        };
        let last = history
            .batches
            .last()
            .and_then(|batch| History::decode(batch.clone()).ok()?.events.pop());
        let first = last.map_or(i64::MAX, |event| event.event_id + 1);
        let end = run.head.next_event_id;
        if first < end
            && let Some((batches, _)) = cached.recent.page(&run.id, first, end, i64::MAX)
        {
            history.batches.extend(batches);
        }
    }
}
