//! The entity cache: the entities in memory, and the messages that wait for them.
//!
//! # Contract
//! An entity stays cached while it is recently used or has in-memory state that something depends on: a soft start, a
//! waiting query, update or history reader, or an unapplied write. An entity is *pinned* if anything other than a
//! history reader depends on it. It is *blocked* while its messages wait for a read from the store or for a metadata
//! read barrier.
//!
//! The cache has a young and an old generation, and using an entity moves it to the young one. When the young
//! generation fills up, the entities still in the old generation are dropped unless something depends on them, and the
//! young generation becomes the old one. When the cache exceeds its byte budget (`memory.rs`), entities are evicted
//! sooner, old generation first. History readers keep waiting after their entity is evicted.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use bristlecone_machine::entity::cold;
use bristlecone_machine::{Entity, Run};
use bristlecone_proto::entity::EntityId;
use bytes::Bytes;

use super::fetch::Loaded;
use super::history::page_from_cache;
use super::mailbox::{ShardMessage, has_no_retry, reject};
use super::memory::Weight;
use super::quarantine::Faults;
use super::queries::{HistoryWaiter, WaitingQuery};
use super::ready::ReadyQueue;
use super::updates::WaitingUpdate;
use super::{CallError, EntityKey};
use crate::loader::WrittenHistory;

/// Maximum number of messages that wait for one blocked entity.
const WAITING_MAX: usize = 1_024;
/// Maximum bytes of recent events cached per entity.
const RECENT_MAX: usize = 64 << 10;
/// Maximum number of runs cached per entity.
const RUNS_MAX: usize = 8;
/// Maximum number of run ids that an entity remembers as nonexistent.
const UNKNOWN_RUNS_MAX: usize = 32;

/// An entity in memory, with its waiting callers.
#[derive(Debug)]
pub struct CachedEntity {
    /// The state, including changes in the pending batch.
    pub entity: Entity,
    /// The latest events of its history.
    pub recent: RecentEvents,
    /// Queries that wait for the next workflow task, or were sent with the current one.
    pub queries: Vec<WaitingQuery>,
    /// Callers that wait for updates.
    pub updates: Vec<WaitingUpdate>,
    /// Long polls that wait for more events.
    pub waiters: Vec<HistoryWaiter>,
    /// Number of failed steps since the last successful write.
    pub failures: u32,
    /// Whether the entity was changed by a batch that is not applied yet.
    pub in_flight: bool,
    /// Whether it has a message that is ready to be decided.
    pub turn: Turn,
    /// Run ids known not to exist.
    pub unknown_runs: BTreeSet<String>,
    /// Corruption and quarantine state.
    pub faults: Faults,
    /// The entity's charge against the memory budget.
    pub weight: Weight,
}

/// Whether an entity has a message in the ready queue. If so, it must stay cached until that message is decided, or it
/// could be evicted and reloaded endlessly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Turn {
    /// The entity has no ready message.
    Idle,
    /// The entity has a ready message.
    Ready,
    /// The entity has a ready message that has already waited for a metadata read barrier.
    ReadyAfterBarrier,
}

impl CachedEntity {
    /// Wraps an entity that was loaded or created for a ready message.
    pub fn new(entity: Entity) -> Self {
        Self {
            entity,
            recent: RecentEvents::default(),
            queries: Vec::new(),
            updates: Vec::new(),
            waiters: Vec::new(),
            failures: 0,
            in_flight: false,
            turn: Turn::Ready,
            unknown_runs: BTreeSet::new(),
            faults: Faults::default(),
            weight: Weight::default(),
        }
    }

    /// Records that the batch that changed this entity is applied, so the store is up to date again.
    pub fn applied(&mut self) {
        self.in_flight = false;
        self.forget_runs_except(&[]);
    }

    /// Bounds the cached and unknown runs. Without this, an entity that is never evicted would accumulate them.
    pub fn forget_runs_except(&mut self, needed: &[String]) {
        // The store is stale until the batch is applied, so dropped runs could not be reloaded correctly.
        if self.in_flight {
            return;
        }
        if self.entity.runs.len() > RUNS_MAX {
            let current = self.entity.record.as_ref().map(|record| &record.current_run_id);
            self.entity
                .runs
                .retain(|run_id, _| Some(run_id) == current || needed.contains(run_id));
            self.weight.forget();
        }
        if self.unknown_runs.len() > UNKNOWN_RUNS_MAX {
            self.unknown_runs.retain(|run_id| needed.contains(run_id));
        }
    }

    fn take_waiters(&mut self) -> Vec<HistoryWaiter> {
        let open = self.entity.current().filter(|run| run.is_running());
        let stays = |waiter: &HistoryWaiter| waiter.awaits_close() && open.is_some_and(|run| run.id == waiter.run_id());
        self.waiters.extract_if(.., |waiter| !stays(waiter)).collect()
    }

    fn is_needed(&self) -> bool {
        self.is_pinned() || self.waiters.iter().any(|waiter| !waiter.respond.is_closed())
    }

    /// Returns whether anything other than a history reader needs the entity to stay in memory.
    fn is_pinned(&self) -> bool {
        self.is_in_use() || self.entity.runs.values().any(|run| !run.admitted.is_empty())
    }

    fn is_in_use(&self) -> bool {
        self.in_flight
            || self.turn != Turn::Idle
            // Cancelled callers do not pin the entity.
            || self.queries.iter().any(|query| !query.respond.is_closed())
            || !self.updates.is_empty()
            || self.entity.runs.values().any(|run| run.soft_start.is_some())
    }

    /// Returns whether the entity is pinned only by admitted updates that no worker has seen and no caller waits for.
    /// Dropping such updates is safe: a failover drops them too, and a caller that comes back resends its update.
    fn is_abandoned(&self) -> bool {
        let is_known = |run: &Run| run.speculative.is_some() || run.admitted.iter().any(|update| update.sent);
        self.is_pinned() && !self.is_in_use() && !self.entity.runs.values().any(|run| is_known(run))
    }
}

/// The most recently written event batches of a run, cached so that its next task needs no disk read.
#[derive(Debug, Default)]
pub struct RecentEvents {
    run_id: String,
    /// Maps each batch's first event id to its end event id (exclusive) and its encoding.
    batches: BTreeMap<i64, (i64, Bytes)>,
    bytes: usize,
}

impl RecentEvents {
    /// Returns the encoded size of the cached event batches.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds an event batch and evicts the oldest beyond the limit. A batch of a different run clears the cache first.
    pub fn push(&mut self, written: WrittenHistory) {
        if self.run_id != written.run_id {
            *self = Self {
                run_id: written.run_id,
                ..Self::default()
            };
        }
        self.bytes += written.bytes.len();
        self.batches
            .insert(written.first_event_id, (written.end_event_id, written.bytes));
        while self.bytes > RECENT_MAX
            && let Some((_, (_, bytes))) = self.batches.pop_first()
        {
            self.bytes -= bytes.len();
        }
    }

    /// Returns the event batch that consists of the events `first..end`, if it is cached.
    pub fn batch(&self, run_id: &str, first: i64, end: i64) -> Option<&Bytes> {
        let (batch_end, bytes) = self.batches.get(&first)?;
        (self.run_id == run_id && *batch_end == end).then_some(bytes)
    }

    /// Returns a page of events `first..end` and the next page's first event id (0 on the last page), if the events are
    /// cached.
    pub fn page(&self, run_id: &str, first: i64, end: i64, max_events: i64) -> Option<(Vec<Bytes>, i64)> {
        if self.run_id != run_id {
            return None;
        }
        page_from_cache(&self.batches, first, end, max_events)
    }
}

/// A cache entry.
#[derive(Debug, Default)]
struct Entry {
    cached: Option<Box<CachedEntity>>,
    /// Set while the entity is blocked on a read or a barrier: the messages that wait for it, in order.
    waiting: Option<VecDeque<ShardMessage>>,
}

impl Entry {
    fn is_needed(&self) -> bool {
        self.waiting.is_some() || self.cached.as_ref().is_some_and(|cached| cached.is_needed())
    }
}

/// The cached entities of one shard.
#[derive(Debug)]
pub struct EntityCache {
    young: HashMap<EntityKey, Entry>,
    old: HashMap<EntityKey, Entry>,
    max: usize,
    /// Number of entries at which the young generation is full.
    full_at: usize,
    /// History readers whose entity was evicted.
    parked: HashMap<EntityKey, Vec<HistoryWaiter>>,
}

impl EntityCache {
    /// Creates a cache that keeps about `max` unpinned entities.
    pub fn new(max: usize) -> Self {
        let max = max.max(2);
        Self {
            young: HashMap::new(),
            old: HashMap::new(),
            max,
            full_at: max / 2,
            parked: HashMap::new(),
        }
    }

    /// Returns the entity's entry and marks it as recently used.
    fn get(&mut self, key: &EntityKey) -> Option<&mut Entry> {
        if !self.young.contains_key(key) {
            let entry = self.old.remove(key)?;
            self.young.insert(key.clone(), entry);
        }
        self.young.get_mut(key)
    }

    /// Returns the entity if it is in memory, and marks it as recently used.
    pub fn loaded(&mut self, key: &EntityKey) -> Option<&mut CachedEntity> {
        self.get(key)?.cached.as_deref_mut()
    }

    /// Makes a message ready if its entity is cached, or queues it if the entity is blocked. Returns the message if the
    /// entity has yet to be loaded.
    pub fn admit(&mut self, key: &EntityKey, message: ShardMessage, ready: &mut ReadyQueue) -> Option<ShardMessage> {
        match self.get(key) {
            Some(Entry {
                waiting: Some(waiting), ..
            }) if waiting.len() < WAITING_MAX || has_no_retry(&message.body) => {
                waiting.push_back(message);
            }
            Some(Entry { waiting: Some(_), .. }) => reject(message, CallError::Busy),
            Some(Entry {
                cached: Some(cached),
                waiting: None,
            }) => {
                cached.turn = cached.turn.max(Turn::Ready);
                ready.push_back(message);
            }
            Some(Entry {
                cached: None,
                waiting: None,
            })
            | None => return Some(message),
        }
        None
    }

    /// Adds an entity that has no stored rows.
    pub fn insert_new(&mut self, key: EntityKey, id: EntityId) {
        let cached = Some(Box::new(CachedEntity::new(Entity::new(id))));
        self.insert(key, Entry { cached, waiting: None });
    }

    /// Adds an entry that is blocked until [`EntityCache::finish_load`], with its first waiting message.
    pub fn insert_loading(&mut self, key: EntityKey, message: ShardMessage) {
        self.insert(
            key,
            Entry {
                cached: None,
                waiting: Some(VecDeque::from([message])),
            },
        );
    }

    /// Adds an entry that is blocked until [`EntityCache::finish_load`], although no message waits for it. Returns
    /// `false`, and does nothing, if the entity is already in memory or being loaded.
    pub fn begin_load(&mut self, key: &EntityKey) -> bool {
        if let Some(entry) = self.get(key)
            && (entry.cached.is_some() || entry.waiting.is_some())
        {
            return false;
        }
        let entry = Entry {
            cached: None,
            waiting: Some(VecDeque::new()),
        };
        self.insert(key.clone(), entry);
        true
    }

    /// Returns the entity if it is in memory and not blocked.
    pub fn unblocked(&mut self, key: &EntityKey) -> Option<&mut CachedEntity> {
        self.get(key)
            .filter(|entry| entry.waiting.is_none())?
            .cached
            .as_deref_mut()
    }

    /// Blocks an entity, so that its messages wait. Returns their queue, or `None` if the entity has no entry.
    pub fn block(&mut self, key: &EntityKey) -> Option<&mut VecDeque<ShardMessage>> {
        Some(self.get(key)?.waiting.insert(VecDeque::new()))
    }

    /// Returns a blocked entity that is in memory, and the messages that wait for it.
    pub fn blocked(&mut self, key: &EntityKey) -> Option<(&mut CachedEntity, &VecDeque<ShardMessage>)> {
        let entry = self.get(key)?;
        entry.cached.as_deref_mut().zip(entry.waiting.as_ref())
    }

    /// Unblocks an entity and returns its waiting messages, or `None` if it has no entry.
    pub fn unblock(&mut self, key: &EntityKey) -> Option<VecDeque<ShardMessage>> {
        Some(self.get(key)?.waiting.take().unwrap_or_default())
    }

    /// Stores the result of a fetch, and returns the updated entity.
    pub fn finish_load(&mut self, key: &EntityKey, loaded: Loaded) -> Option<&CachedEntity> {
        let entry = self.get(key)?;
        if let Some(entity) = loaded.entity {
            entry.cached = Some(Box::new(CachedEntity::new(entity)));
        }
        let cached = entry.cached.as_deref_mut()?;
        cached.faults.merge(loaded.faults);
        for (run_id, run) in loaded.runs {
            if let Some((run, first)) = run {
                if !run.head.is_staged {
                    cached.recent.push(first);
                }
                cached.entity.insert_run(run);
            } else {
                cached.unknown_runs.insert(run_id);
            }
        }
        cold::insert(&mut cached.entity, loaded.cold);
        Some(cached)
    }

    /// Fails every waiting message and caller, at the end of an epoch.
    pub fn fail_all(&mut self) {
        // These readers see their channels close and retry.
        self.parked.clear();
        for entry in self.young.values_mut().chain(self.old.values_mut()) {
            for message in entry.waiting.take().into_iter().flatten() {
                reject(message, CallError::NotLeader { hint: None });
            }
            let Some(cached) = &mut entry.cached else { continue };
            for query in cached.queries.drain(..) {
                drop(query.respond.send(Err(CallError::Unknown)));
            }
            for update in cached.updates.drain(..) {
                drop(update.into_respond().send(Err(CallError::NotLeader { hint: None })));
            }
            for waiter in cached.waiters.drain(..) {
                drop(waiter.respond.send(Err(CallError::NotLeader { hint: None })));
            }
        }
    }

    /// Takes the entity's long polls, except those that wait for an open run to close.
    pub fn take_waiters(&mut self, key: &EntityKey) -> Vec<HistoryWaiter> {
        let mut waiters = self.loaded(key).map_or_default(CachedEntity::take_waiters);
        if !self.parked.is_empty() {
            waiters.extend(self.parked.remove(key).into_iter().flatten());
        }
        waiters
    }

    /// Evicts unpinned entities until `bytes` are freed or none are left. Returns the bytes freed.
    pub fn evict(&mut self, bytes: usize) -> usize {
        let mut freed = 0;
        let mut is_enough = |generation: &mut HashMap<EntityKey, Entry>| {
            unload(generation, &mut self.parked, "entities", |cached| {
                let should_evict = freed < bytes && !cached.is_pinned();
                freed += if should_evict { cached.weight.bytes() } else { 0 };
                should_evict
            });
            freed >= bytes
        };
        if !is_enough(&mut self.old) {
            is_enough(&mut self.young);
            // Start a new generation, so that the next eviction can tell which entities were used in between.
            self.old.extend(self.young.drain());
            self.full_at = self.max / 2;
        }
        freed
    }

    /// Drops the requests of cancelled callers. If `evicts_abandoned` is set, also evicts the entities that are pinned
    /// only by abandoned updates (see `CachedEntity::is_abandoned`).
    pub fn sweep(&mut self, evicts_abandoned: bool) {
        for cached in self.all_loaded() {
            cached.waiters.retain(|waiter| !waiter.respond.is_closed());
            cached.queries.retain(|query| !query.respond.is_closed());
            cached.updates.retain(|update| !update.is_abandoned());
        }
        self.parked.retain(|_, waiters| {
            waiters.retain(|waiter| !waiter.respond.is_closed());
            !waiters.is_empty()
        });
        if evicts_abandoned {
            for generation in [&mut self.old, &mut self.young] {
                unload(generation, &mut self.parked, "pinned", CachedEntity::is_abandoned);
            }
        }
    }

    /// Rejects, with a retryable error, the queries and updates that pin an entity larger than `bytes`.
    pub fn reject_callers_of_large(&mut self, bytes: usize) {
        for cached in self.all_loaded().filter(|cached| cached.weight.bytes() > bytes) {
            let queries = cached.queries.drain(..).map(|query| query.respond);
            for respond in queries.chain(cached.updates.drain(..).map(WaitingUpdate::into_respond)) {
                drop(respond.send(Err(CallError::Busy)));
            }
        }
    }

    fn all_loaded(&mut self) -> impl Iterator<Item = &mut CachedEntity> {
        self.young
            .values_mut()
            .chain(self.old.values_mut())
            .filter_map(|entry| entry.cached.as_deref_mut())
    }

    fn insert(&mut self, key: EntityKey, entry: Entry) {
        self.old.remove(&key);
        self.young.insert(key, entry);
        if self.young.len() >= self.full_at {
            let full = std::mem::take(&mut self.young);
            for (key, entry) in std::mem::replace(&mut self.old, full) {
                if entry.is_needed() {
                    self.young.insert(key, entry);
                }
            }
            // Pinned entries do not count towards the size of the generation. Otherwise new entities would be evicted
            // before they are used.
            self.full_at = self.young.len() + self.max / 2;
        }
    }

    /// Returns the entities whose workflow task has a soft start.
    pub fn soft_started(&self) -> impl Iterator<Item = &Entity> {
        let cached = self
            .young
            .values()
            .chain(self.old.values())
            .filter_map(|entry| entry.cached.as_deref());
        cached
            .map(|cached| &cached.entity)
            .filter(|entity| entity.current().is_some_and(|run| run.soft_start.is_some()))
    }
}

/// Removes the unblocked entities that `should_evict` selects, and parks their history readers.
fn unload(
    generation: &mut HashMap<EntityKey, Entry>,
    parked: &mut HashMap<EntityKey, Vec<HistoryWaiter>>,
    account: &'static str,
    mut should_evict: impl FnMut(&CachedEntity) -> bool,
) {
    let before = generation.len();
    generation.retain(|key, entry| {
        let (Some(cached), None) = (&mut entry.cached, &entry.waiting) else {
            return true;
        };
        if !should_evict(cached) {
            return true;
        }
        if !cached.waiters.is_empty() {
            parked.entry(key.clone()).or_default().append(&mut cached.waiters);
        }
        false
    });
    metrics::counter!("memory_budget_evictions", "account" => account).increment((before - generation.len()) as u64);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_entries_do_not_count_towards_capacity() {
        let mut entities = EntityCache::new(8);
        let key = |id: u32| EntityKey::new("n", &id.to_string());
        for id in 0..100 {
            entities.insert(
                key(id),
                Entry {
                    cached: None,
                    waiting: Some(VecDeque::new()),
                },
            );
        }
        for id in 100..103 {
            entities.insert(key(id), Entry::default());
        }
        assert!((0..103).all(|id| entities.get(&key(id)).is_some()));
        for id in 103..1_000 {
            entities.insert(key(id), Entry::default());
        }
        assert!(
            (0..100).all(|id| entities.get(&key(id)).is_some()),
            "blocked entries stay cached"
        );
        assert!(entities.get(&key(100)).is_none(), "an unused entry is evicted");
    }

    #[tokio::test]
    async fn a_long_poll_survives_eviction_until_cancelled() {
        let mut entities = EntityCache::new(8);
        let key = EntityKey::new("n", "w");
        let mut cached = Box::new(CachedEntity {
            turn: Turn::Idle,
            ..CachedEntity::new(Entity::new(EntityId::default()))
        });
        let [stays, should_evict] = [(); 2].map(|()| {
            let (respond, caller) = crate::shard::mailbox::Responder::for_test();
            cached.waiters.push(HistoryWaiter {
                head: Default::default(),
                respond,
                deadline: tokio::time::Instant::now(),
            });
            caller
        });
        entities.insert(
            key.clone(),
            Entry {
                cached: Some(cached),
                waiting: None,
            },
        );
        entities.evict(1);
        assert!(entities.get(&key).is_none());
        drop(should_evict);
        entities.sweep(false);
        assert_eq!(entities.take_waiters(&key).len(), 1);
        drop(stays);
    }

    #[test]
    fn unknown_runs_are_bounded() {
        let mut cached = CachedEntity::new(Entity::new(EntityId::default()));
        for id in (0..1_000).map(|id| id.to_string()) {
            cached.forget_runs_except(&["0".to_owned()]);
            cached.unknown_runs.insert(id);
        }
        assert!(cached.unknown_runs.len() <= UNKNOWN_RUNS_MAX + 1);
        assert!(
            cached.unknown_runs.contains("0"),
            "the message that is being decided needs it"
        );
    }

    #[test]
    fn keeps_an_entity_until_its_ready_message_is_decided() {
        let mut entities = EntityCache::new(2);
        let key = |id: u32| EntityKey::new("n", &id.to_string());
        let cached = Some(Box::new(CachedEntity::new(Entity::new(EntityId::default()))));
        entities.insert(key(0), Entry { cached, waiting: None });
        for id in 1..100 {
            entities.insert(key(id), Entry::default());
        }
        entities.loaded(&key(0)).expect("it has a ready message").turn = Turn::Idle;
        for id in 100..200 {
            entities.insert(key(id), Entry::default());
        }
        assert!(entities.get(&key(0)).is_none());
    }
}
