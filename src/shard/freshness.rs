//! Keeps a stale copy of the metadata from producing a final decision.
//!
//! # Contract
//! A step that rejects or drops something because the metadata lacks it (a namespace, a search attribute) is discarded,
//! unless its message has waited for a metadata read barrier. The message then waits for one, with the entity's later
//! messages behind it, and is decided again. If the barrier fails, it gets a retryable error. Other entities go on.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;

use bristlecone_machine::stamp::{Namespace, NamespaceLookup};

use super::actor::{Actor, Event, is_wake};
use super::mailbox::Mail;
use super::{CallError, ChainKey};
use crate::meta::MetaView;

/// The metadata for one step. Records whether the step relied on something being absent.
#[derive(Debug)]
pub struct Lookup<'a> {
    view: &'a MetaView,
    missed: Cell<bool>,
}

impl<'a> Lookup<'a> {
    pub fn new(view: &'a MetaView) -> Self {
        Self { view, missed: Cell::new(false) }
    }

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

impl Actor {
    /// Holds a message, and its entity's later ones, until a metadata read barrier has passed.
    pub fn await_barrier(&mut self, key: &ChainKey, mail: Mail) {
        let Some(entry) = self.chains.get(key) else { return self.admit(mail) };
        entry.waiting = Some(VecDeque::from([mail]));
        let key = key.clone();
        self.after_barrier(move |passed| Event::Barrier(key, passed));
    }

    /// Starts a metadata read barrier; `event` reports whether it passed.
    pub fn after_barrier(&self, event: impl FnOnce(bool) -> Event + Send + 'static) {
        let (around, events) = (Arc::clone(&self.around), self.events.0.clone());
        self.around.tasks.spawn(async move {
            let passed = match around.cluster.get() {
                Some(cluster) => cluster.parts().meta.catch_up().await.is_ok(),
                None => false,
            };
            // The epoch may be over.
            drop(events.send(event(passed)));
        });
    }

    pub fn barrier_ended(&mut self, key: &ChainKey, passed: bool) {
        let Some(entry) = self.chains.get(key) else { return };
        let mut waiting = entry.waiting.take().unwrap_or_default();
        let failed = if passed { None } else { waiting.pop_front() };
        if let Some(live) = entry.live.as_deref_mut() {
            live.passed_barrier = passed;
            live.awaited = !waiting.is_empty();
        }
        self.ready.extend(waiting);
        if let Some(mail) = failed {
            self.waking = self.waking.saturating_sub(usize::from(is_wake(&mail.body)));
            self.retry_later(key, mail, CallError::StaleMetadata);
        }
    }
}
