//! Serves the callers that ask where a run's history ends. A long poll waits here until the history grows.
//!
//! The callers are the frontends that read a history (`routing/history.rs`). They read the events themselves, without
//! the actor.
//!
//! # Contract
//! A long poll is decided again in the batch that makes its history grow, unless that batch is full. Its reply waits
//! for the batch like any other, so it needs no read barrier of its own.

use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::entity::{EntityId, Input, input};
use bristlecone_runtime::planted;
use bytes::Bytes;
use tokio::time::Instant;

use crate::shard::EntityKey;
use crate::shard::actor::Actor;
use crate::shard::actor::barrier::Freshness;
use crate::shard::mailbox::{Body, ShardMessage};
use crate::shard::queries::HistoryWaiter;

/// Maximum number of history long polls per entity.
const WAITERS_MAX: usize = 10_000;
/// Maximum size of a closed run's last event batch that is sent with the reply. Replies are not charged to the memory
/// budget, so the caller reads a larger event batch itself.
const LAST_BATCH_BYTES_MAX: usize = 4 << 10;

impl Actor {
    /// Replies with the end of a run's history, or parks the long poll until there are more events.
    pub(super) fn read_history_end(
        &mut self,
        key: &EntityKey,
        entity: &EntityId,
        waiter: HistoryWaiter,
        freshness: Freshness,
    ) {
        let input = Input {
            kind: waiter.head.head.clone().map(input::Kind::HistoryHead),
            origin: None,
        };
        let mut reply = match self.step(key, entity, &input, 0, freshness) {
            Ok((reply, _)) => reply,
            Err(error) => return drop(waiter.respond.send(Err(error))),
        };
        let (Some(ReplyKind::HistoryEnd(end)), Some(cached)) = (&mut reply.kind, self.entities.loaded(key)) else {
            return self.batch.pending.reply(waiter.respond, reply);
        };
        if end.running && end.next_event_id <= waiter.head.wait_after_event_id && waiter.deadline > Instant::now() {
            // Remove cancelled readers, because nothing else removes them from an idle run. Do this only each time the
            // number of readers doubles. On an active run, all readers pass through here together, so checking the list
            // for each of them would take quadratic time.
            let waiting = cached.waiters.len();
            if waiting.is_power_of_two() || waiting >= WAITERS_MAX {
                cached.waiters.retain(|waiter| !waiter.respond.is_closed());
            }
            if cached.waiters.len() < WAITERS_MAX {
                return cached.waiters.push(waiter);
            }
        }
        if !end.running && waiter.awaits_close() {
            let batch = cached.recent.batch(&end.run_id, end.last_batch_id, end.next_event_id);
            end.last_batch = batch
                .filter(|batch| batch.len() <= LAST_BATCH_BYTES_MAX)
                .map_or(Bytes::new(), Bytes::clone);
            if planted!(ResultBeforeCommit) {
                return drop(waiter.respond.send(Ok(reply)));
            }
        }
        self.batch.pending.reply(waiter.respond, reply);
    }

    /// Makes the long polls of an entity ready, after a step that they may be waiting for.
    pub(super) fn wake_readers(&mut self, key: &EntityKey) {
        for waiter in self.entities.take_waiters(key) {
            let entity = waiter.head.entity.clone().unwrap_or_default();
            let body = Body::AwaitHistory {
                head: waiter.head,
                respond: waiter.respond,
            };
            self.ready.push_back(ShardMessage {
                entity,
                body,
                deadline: Some(waiter.deadline),
            });
        }
    }
}
