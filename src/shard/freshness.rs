//! Prevents stale metadata from causing a final decision.
//!
//! # Contract
//! A step may reject or drop something because the metadata lacks a namespace or search attribute. Such a step is
//! discarded unless its message has already waited for a metadata read barrier. The message then waits for a barrier,
//! ahead of the entity's later messages, and is decided again. If the barrier fails, it gets a retryable error. Other
//! entities are not delayed.
//!
//! A stale leader would still accept writes for a deleted namespace. A deletion therefore *fences* every shard before
//! it frees the name or removes anything: the leader passes a barrier and commits its meta index to the shard's cursor,
//! and no later epoch starts on a node that has not applied that index.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;

use bristlecone_machine::context::{Namespace, NamespaceLookup};
use bristlecone_machine::reply;
use bristlecone_raft::Group;
use bristlecone_storage::planted::{self, Bug};

use super::actor::{Actor, Event, is_wake};
use super::mailbox::{Body, ReplyTo, ShardMessage};
use super::{CallError, EntityKey};
use crate::metadata::{Meta, MetaView};

/// The metadata for one step. Records whether the step relied on something being absent.
#[derive(Debug)]
pub struct Lookup<'a> {
    view: &'a MetaView,
    missed: Cell<bool>,
}

impl<'a> Lookup<'a> {
    /// Wraps `view` for one step.
    pub fn new(view: &'a MetaView) -> Self {
        Self { view, missed: Cell::new(false) }
    }

    /// Returns whether the step looked for something that the view lacks.
    pub fn missed(&self) -> bool {
        self.missed.get()
    }
}

impl NamespaceLookup for Lookup<'_> {
    fn id_of(&self, name: &str) -> Option<String> {
        let id = self.view.id_of(name);
        if id.is_none() {
            self.note_missing();
        }
        id
    }

    fn by_id(&self, id: &str) -> Option<&Namespace> {
        self.view.by_id(id)
    }

    fn note_missing(&self) {
        self.missed.set(true);
    }
}

/// Returns whether this node's metadata is older than the shard's last fence. If so, it must not run the actor.
pub fn is_behind_fence(shard: &Group, meta: &Meta) -> bool {
    meta.group().applied() < shard.cursor().meta_index && !planted::has(Bug::FenceForgotten)
}

impl Actor {
    /// Handles a `Fence` input; its reply leaves with the batch that commits the meta index.
    pub fn fence(&mut self, key: &EntityKey, message: ShardMessage) {
        if !self.passed_barrier {
            return self.await_barrier(key, message);
        }
        self.pending.meta_index = self.ctx.metadata.group().applied();
        if let Body::Input { respond: ReplyTo::Caller(respond), .. } = message.body {
            self.pending.reply(respond, reply::done());
        }
    }

    /// Holds a message, and its entity's later ones, until a metadata read barrier has passed.
    pub fn await_barrier(&mut self, key: &EntityKey, message: ShardMessage) {
        let Some(entry) = self.entities.get(key) else { return self.admit(message) };
        entry.waiting = Some(VecDeque::from([message]));
        let key = key.clone();
        self.after_barrier(move |passed| Event::Barrier(key, passed));
    }

    /// Starts a metadata read barrier; `event` reports whether it passed.
    pub fn after_barrier(&self, event: impl FnOnce(bool) -> Event + Send + 'static) {
        let (ctx, events) = (Arc::clone(&self.ctx), self.events.0.clone());
        self.ctx.tasks.spawn(async move {
            let passed = ctx.metadata.catch_up().await.is_ok();
            // The epoch may be over.
            drop(events.send(event(passed)));
        });
    }

    pub fn barrier_ended(&mut self, key: &EntityKey, passed: bool) {
        let Some(entry) = self.entities.get(key) else { return };
        let mut waiting = entry.waiting.take().unwrap_or_default();
        let failed = if passed { None } else { waiting.pop_front() };
        if let Some(cached) = entry.cached.as_deref_mut() {
            cached.passed_barrier = passed;
            cached.has_ready_message = !waiting.is_empty();
        }
        self.ready.extend(waiting);
        if let Some(message) = failed {
            self.waking = self.waking.saturating_sub(usize::from(is_wake(&message.body)));
            self.retry_later(key, message, CallError::StaleMetadata);
        }
    }
}
