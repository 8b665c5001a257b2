//! Makes a message wait until this node's metadata is known to be current, and commits fences.
//!
//! A *fence* is an entry in the shard's log after which no leader may serve the shard with older metadata.
//! `shard::freshness` explains when a fence or a metadata read barrier is needed.

use bristlecone_proto::entity::reply::Kind;
use bristlecone_proto::reply;

use super::Actor;
use crate::metadata::slots;
use crate::shard::background::Event;
use crate::shard::cache::Turn;
use crate::shard::mailbox::{Body, ReplyTo, ShardMessage, is_wake, reject};
use crate::shard::{CallError, EntityKey};

/// Whether this node's metadata is known to be current for the message that is being decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Freshness {
    /// The message has not waited for a metadata read barrier, so the metadata must not cause a final rejection.
    MayBeStale,
    /// The message has waited for a barrier, so the metadata has every change from before the message arrived.
    Confirmed,
}

impl Actor {
    /// Handles a `Fence` input: waits for current metadata, and adds the metadata's log index to the batch. The reply
    /// is sent once that batch is committed.
    pub(super) fn fence(&mut self, key: &EntityKey, message: ShardMessage, freshness: Freshness) {
        if freshness == Freshness::MayBeStale {
            return self.await_barrier(key, message);
        }
        // If a hold has just begun, this epoch may still have work in progress. Only the next epoch confirms the fence.
        if !self.phase.is_held() && self.ctx.meta.borrow().is_held() {
            return reject(message, CallError::NotLeader { hint: None });
        }

        self.batch.pending.fence(self.ctx.metadata.applied());
        if let Body::Input {
            respond: ReplyTo::Caller(respond),
            ..
        } = message.body
        {
            let fenced = Kind::Fenced(slots::to_message(&self.slots));
            self.batch.pending.reply(respond, reply::of(fenced));
        }
    }

    /// Blocks a message, and its entity's later messages, until a metadata read barrier has passed.
    pub(super) fn await_barrier(&mut self, key: &EntityKey, message: ShardMessage) {
        let Some(waiting) = self.entities.block(key) else {
            return self.admit(message);
        };
        waiting.push_back(message);
        let key = key.clone();
        self.background.after_barrier(move |passed| Event::Barrier(key, passed));
    }

    /// Unblocks an entity after its barrier. If the barrier failed, rejects the message that needed it.
    pub(super) fn barrier_ended(&mut self, key: &EntityKey, passed: bool) {
        let Some(mut waiting) = self.entities.unblock(key) else {
            return;
        };

        let failed = if passed { None } else { waiting.pop_front() };
        if let Some(cached) = self.entities.loaded(key) {
            let ready = if passed { Turn::ReadyAfterBarrier } else { Turn::Ready };
            cached.turn = if waiting.is_empty() { Turn::Idle } else { ready };
        }
        self.ready.extend(waiting);

        if let Some(message) = failed {
            if is_wake(&message.body) {
                self.upkeep.wakes.finished();
            }
            self.retry_later(key, message, CallError::StaleMetadata);
        }
    }
}
