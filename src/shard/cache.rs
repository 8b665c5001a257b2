//! Chains in memory: what is loaded, what is being loaded, and what waits for either.
//!
//! # Contract
//! A chain is here when it was used lately or something depends on its memory (a soft start, a waiting
//! query, an update, a reader, an effect under way). Forgetting is by generations: what was not used during the
//! time that it took to fill the current one goes. When the cache exceeds its bytes (`memory.rs`), entities are evicted
//! earlier, the older generation first; readers of their histories keep waiting without them.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use bristlecone_machine::{Entity, Run};
use bristlecone_proto::entity::EntityId;
use bytes::Bytes;

use super::history::page_from_cache;
use super::mailbox::ShardMessage;
use super::memory::Weight;
use super::quarantine::Faults;
use super::queries::{HistoryWaiter, WaitingQuery};
use super::updates::WaitingUpdate;
use super::{CallError, EntityKey};
use crate::loader::WrittenHistory;

/// Bytes of recent events kept for one chain.
const RECENT_MAX: usize = 64 << 10;
/// Runs of one chain that are kept in memory.
const RUNS_MAX: usize = 8;
/// Run ids that one entity remembers as unknown.
const UNKNOWN_RUNS_MAX: usize = 32;

/// One chain in memory.
#[derive(Debug)]
pub struct CachedEntity {
    pub entity: Entity,
    pub recent: RecentEvents,
    /// Queries that ride with the next workflow task, or are with the current one.
    pub queries: Vec<WaitingQuery>,
    /// Callers that wait for updates.
    pub updates: Vec<WaitingUpdate>,
    /// Readers that wait for more events.
    pub waiters: Vec<HistoryWaiter>,
    /// Steps of this chain that failed one after another.
    pub failures: u32,
    /// Changed by a batch that is not applied yet.
    pub in_flight: bool,
    /// A message is ready that it was loaded for: forgotten before that is decided, it would be loaded again and again.
    pub has_ready_message: bool,
    /// Run ids that were looked for and do not exist.
    pub unknown_runs: BTreeSet<String>,
    pub faults: Faults,
    /// The next message has waited for a metadata read barrier.
    pub passed_barrier: bool,
    pub weight: Weight,
}

impl CachedEntity {
    pub fn new(entity: Entity) -> Self {
        Self {
            entity,
            recent: RecentEvents::default(),
            queries: Vec::new(),
            updates: Vec::new(),
            waiters: Vec::new(),
            failures: 0,
            in_flight: false,
            has_ready_message: true,
            unknown_runs: BTreeSet::new(),
            faults: Faults::default(),
            passed_barrier: false,
            weight: Weight::default(),
        }
    }

    /// The batch that changed the chain is applied: whatever is not here can be read.
    pub fn applied(&mut self) {
        self.in_flight = false;
        self.forget_runs_except(&[]);
    }

    /// Limits the former and the unknown runs of an entity that is always in use, and therefore never evicted.
    pub fn forget_runs_except(&mut self, needed: &[String]) {
        // The rows are older than what is known here.
        if self.in_flight {
            return;
        }
        if self.entity.runs.len() > RUNS_MAX {
            let current = self.entity.record.as_ref().map(|record| &record.current_run_id);
            self.entity.runs.retain(|run_id, _| Some(run_id) == current || needed.contains(run_id));
            self.weight.forget();
        }
        if self.unknown_runs.len() > UNKNOWN_RUNS_MAX {
            self.unknown_runs.retain(|run_id| needed.contains(run_id));
        }
    }

    fn is_needed(&self) -> bool {
        self.is_pinned() || self.waiters.iter().any(|waiter| !waiter.respond.is_closed())
    }

    /// Whether something other than a reader of its history depends on the entity's memory.
    fn is_pinned(&self) -> bool {
        self.is_in_use() || self.entity.runs.values().any(|run| !run.admitted.is_empty())
    }

    fn is_in_use(&self) -> bool {
        self.in_flight
            || self.has_ready_message
            // Callers who have gone keep nothing here.
            || self.queries.iter().any(|query| !query.respond.is_closed())
            || !self.updates.is_empty()
            || self.entity.runs.values().any(|run| run.soft_start.is_some())
    }

    /// Whether it is pinned only by admitted updates that no worker has seen and no caller waits for. Losing those is
    /// what a failover does too: a caller that comes back sends its update again.
    fn is_abandoned(&self) -> bool {
        let is_known = |run: &Run| run.speculative.is_some() || run.admitted.iter().any(|update| update.sent);
        self.is_pinned() && !self.is_in_use() && !self.entity.runs.values().any(|run| is_known(run))
    }
}

/// The last batches of events that were written, so that a worker's next task needs no disk.
#[derive(Debug, Default)]
pub struct RecentEvents {
    run_id: String,
    /// By first event id: one past the last event, and the encoded batch.
    batches: BTreeMap<i64, (i64, Bytes)>,
    bytes: usize,
}

impl RecentEvents {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn push(&mut self, written: WrittenHistory) {
        if self.run_id != written.run_id {
            *self = Self { run_id: written.run_id, ..Self::default() };
        }
        self.bytes += written.bytes.len();
        self.batches.insert(written.first_event_id, (written.end_event_id, written.bytes));
        while self.bytes > RECENT_MAX
            && let Some((_, (_, bytes))) = self.batches.pop_first()
        {
            self.bytes -= bytes.len();
        }
    }

    /// The batches that hold events [first, end), when all of them are here.
    pub fn page(&self, run_id: &str, first: i64, end: i64, max_events: i64) -> Option<(Vec<Bytes>, i64)> {
        if self.run_id != run_id {
            return None;
        }
        page_from_cache(&self.batches, first, end, max_events)
    }
}

/// A chain's place in memory.
#[derive(Debug, Default)]
pub struct Entry {
    pub cached: Option<Box<CachedEntity>>,
    /// Set while a reader task fetches rows: the inputs that wait for them, in order.
    pub waiting: Option<VecDeque<ShardMessage>>,
}

impl Entry {
    fn is_needed(&self) -> bool {
        self.waiting.is_some() || self.cached.as_ref().is_some_and(|cached| cached.is_needed())
    }
}

/// The chains of one shard.
#[derive(Debug)]
pub struct EntityCache {
    young: HashMap<EntityKey, Entry>,
    old: HashMap<EntityKey, Entry>,
    max: usize,
    /// With so many chains the young generation is full.
    full_at: usize,
    /// Readers of the histories of entities that were evicted.
    parked: HashMap<EntityKey, Vec<HistoryWaiter>>,
}

impl EntityCache {
    pub fn new(max: usize) -> Self {
        let max = max.max(2);
        Self { young: HashMap::new(), old: HashMap::new(), max, full_at: max / 2, parked: HashMap::new() }
    }

    /// The chain's entry, if there is one; it counts as used.
    pub fn get(&mut self, key: &EntityKey) -> Option<&mut Entry> {
        if !self.young.contains_key(key) {
            let entry = self.old.remove(key)?;
            self.young.insert(key.clone(), entry);
        }
        self.young.get_mut(key)
    }

    pub fn loaded(&mut self, key: &EntityKey) -> Option<&mut CachedEntity> {
        self.get(key)?.cached.as_deref_mut()
    }

    /// Events of a chain were read or written.
    pub fn push_recent(&mut self, key: &EntityKey, written: WrittenHistory) {
        if let Some(cached) = self.loaded(key) {
            cached.recent.push(written);
        }
    }

    /// Takes the readers that wait for the entity's histories to grow.
    pub fn take_waiters(&mut self, key: &EntityKey) -> Vec<HistoryWaiter> {
        let mut waiters = self.loaded(key).map(|cached| std::mem::take(&mut cached.waiters)).unwrap_or_default();
        if !self.parked.is_empty() {
            waiters.extend(self.parked.remove(key).into_iter().flatten());
        }
        waiters
    }

    /// Evicts entities that are not pinned until `bytes` are freed; returns how many were.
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
            // A new generation, so that the next eviction can tell what was used since.
            self.old.extend(self.young.drain());
            self.full_at = self.max / 2;
        }
        freed
    }

    /// Drops the messages of callers that have gone; with `evicts_abandoned` also the updates that they left.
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

    /// Tells callers to retry whose queries and updates keep an entity of more than `bytes` in memory.
    pub fn reject_callers_of_large(&mut self, bytes: usize) {
        for cached in self.all_loaded().filter(|cached| cached.weight.bytes() > bytes) {
            let queries = cached.queries.drain(..).map(|query| query.respond);
            for respond in queries.chain(cached.updates.drain(..).map(WaitingUpdate::into_respond)) {
                drop(respond.send(Err(CallError::Busy)));
            }
        }
    }

    fn all_loaded(&mut self) -> impl Iterator<Item = &mut CachedEntity> {
        self.young.values_mut().chain(self.old.values_mut()).filter_map(|entry| entry.cached.as_deref_mut())
    }

    pub fn insert(&mut self, key: EntityKey, entry: Entry) {
        self.old.remove(&key);
        self.young.insert(key, entry);
        if self.young.len() >= self.full_at {
            let full = std::mem::take(&mut self.young);
            for (key, entry) in std::mem::replace(&mut self.old, full) {
                if entry.is_needed() {
                    self.young.insert(key, entry);
                }
            }
            // What is needed takes no room from new chains: they would be forgotten before their turn comes.
            self.full_at = self.young.len() + self.max / 2;
        }
    }

    /// Runs whose durable workflow tasks are soft-started: the run's id and the chain's.
    pub fn soft_starts(&self) -> Vec<(String, EntityId)> {
        let cached = self.young.values().chain(self.old.values()).filter_map(|entry| entry.cached.as_deref());
        let runs = cached.flat_map(|cached| cached.entity.runs.values().map(move |run| (cached, run)));
        runs.filter(|(_, run)| run.soft_start.is_some() && run.speculative.is_none())
            .map(|(cached, run)| (run.id.clone(), cached.entity.id.clone()))
            .collect()
    }

    /// Takes everything out.
    pub fn drain(&mut self) -> impl Iterator<Item = (EntityKey, Entry)> {
        // These readers see their channels close, and ask again.
        self.parked.clear();
        std::mem::take(&mut self.young).into_iter().chain(std::mem::take(&mut self.old))
    }
}

/// Removes the entities that `should_evict` picks, unless they are being loaded, and parks their readers.
fn unload(
    generation: &mut HashMap<EntityKey, Entry>,
    parked: &mut HashMap<EntityKey, Vec<HistoryWaiter>>,
    account: &'static str,
    mut should_evict: impl FnMut(&CachedEntity) -> bool,
) {
    let before = generation.len();
    generation.retain(|key, entry| {
        let (Some(cached), None) = (&mut entry.cached, &entry.waiting) else { return true };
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
    fn what_is_needed_takes_no_room_from_what_is_new() {
        let mut entities = EntityCache::new(8);
        let key = |id: u32| EntityKey::new("n", &id.to_string());
        for id in 0..100 {
            entities.insert(key(id), Entry { cached: None, waiting: Some(VecDeque::new()) });
        }
        for id in 100..103 {
            entities.insert(key(id), Entry::default());
        }
        assert!((0..103).all(|id| entities.get(&key(id)).is_some()));
        for id in 103..1_000 {
            entities.insert(key(id), Entry::default());
        }
        assert!((0..100).all(|id| entities.get(&key(id)).is_some()), "somebody waits for them");
        assert!(entities.get(&key(100)).is_none(), "it was not used for long");
    }

    #[tokio::test]
    async fn a_reader_outlives_the_eviction_of_its_entity_until_its_caller_goes() {
        let (mut entities, key) = (EntityCache::new(8), EntityKey::new("n", "w"));
        let mut cached =
            Box::new(CachedEntity { has_ready_message: false, ..CachedEntity::new(Entity::new(EntityId::default())) });
        let [stays, should_evict] = [(); 2].map(|()| {
            let (respond, caller) = crate::shard::mailbox::Responder::for_test();
            cached.waiters.push(HistoryWaiter {
                head: Default::default(),
                respond,
                deadline: tokio::time::Instant::now(),
            });
            caller
        });
        entities.insert(key.clone(), Entry { cached: Some(cached), waiting: None });
        entities.evict(1);
        assert!(entities.get(&key).is_none());
        drop(should_evict);
        entities.sweep(false);
        assert_eq!(entities.take_waiters(&key).len(), 1);
        drop(stays);
    }

    #[test]
    fn unknown_runs_are_not_remembered_without_limit() {
        let mut cached = CachedEntity::new(Entity::new(EntityId::default()));
        for id in (0..1_000).map(|id| id.to_string()) {
            cached.forget_runs_except(&["0".to_owned()]);
            cached.unknown_runs.insert(id);
        }
        assert!(cached.unknown_runs.len() <= UNKNOWN_RUNS_MAX + 1);
        assert!(cached.unknown_runs.contains("0"), "the message that is being decided needs it");
    }

    #[test]
    fn what_was_loaded_for_a_message_stays_until_that_is_decided() {
        let mut entities = EntityCache::new(2);
        let key = |id: u32| EntityKey::new("n", &id.to_string());
        let cached = Some(Box::new(CachedEntity::new(Entity::new(EntityId::default()))));
        entities.insert(key(0), Entry { cached, waiting: None });
        for id in 1..100 {
            entities.insert(key(id), Entry::default());
        }
        entities.loaded(&key(0)).expect("it is awaited").has_ready_message = false;
        for id in 100..200 {
            entities.insert(key(id), Entry::default());
        }
        assert!(entities.get(&key(0)).is_none());
    }
}
