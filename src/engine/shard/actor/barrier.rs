//! Blocks messages on metadata read barriers, and commits fences. The rules are in `shard::freshness`.

use bristlecone_proto::entity::reply::Kind;
use bristlecone_proto::reply;

use super::Actor;
use crate::metadata::slots;
use crate::shard::background::Event;
use crate::shard::cache::Turn;
use crate::shard::mailbox::{Body, ReplyTo, ShardMessage, is_wake, reject};
use crate::shard::{CallError, EntityKey};

impl Actor {
    /// Handles a `Fence` input; its reply is sent once the meta index is committed.
    pub(super) fn fence(&mut self, key: &EntityKey, message: ShardMessage) {
        if !self.passed_barrier {
            return self.await_barrier(key, message);
        }
        if self.is_newly_held() {
            return reject(message, CallError::NotLeader { hint: None });
        }
        self.pending.fence(self.ctx.metadata.applied());
        if let Body::Input {
            respond: ReplyTo::Caller(respond),
            ..
        } = message.body
        {
            let fenced = Kind::Fenced(slots::to_message(&self.slots));
            self.pending.reply(respond, reply::of(fenced));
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
                self.wakes.finished();
            }
            self.retry_later(key, message, CallError::StaleMetadata);
        }
    }
}
