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

use super::history::covered;
use super::mailbox::Mail;
use super::memory::Weight;
use super::quarantine::Faults;
use super::queries::{Waiter, WaitingQuery};
use super::rows::WrittenHistory;
use super::updates::WaitingUpdate;
use super::{CallError, EntityKey};

/// Bytes of recent events kept for one chain.
const RECENT_MAX: usize = 64 << 10;
/// Runs of one chain that are kept in memory.
const RUNS_MAX: usize = 8;
/// Run ids that one entity remembers as unknown.
const UNKNOWN_RUNS_MAX: usize = 32;

/// One chain in memory.
#[derive(Debug)]
pub struct Live {
    pub entity: Entity,
    pub recent: Recent,
    /// Queries that ride with the next workflow task, or are with the current one.
    pub queries: Vec<WaitingQuery>,
    /// Callers that wait for updates.
    pub updates: Vec<WaitingUpdate>,
    /// Readers that wait for more events.
    pub waiters: Vec<Waiter>,
    /// Steps of this chain that failed one after another.
    pub failures: u32,
    /// Changed by a batch that is not applied yet.
    pub in_flight: bool,
    /// A message is ready that it was loaded for: forgotten before that is decided, it would be loaded again and again.
    pub awaited: bool,
    /// Run ids that were looked for and do not exist.
    pub unknown_runs: BTreeSet<String>,
    pub faults: Faults,
    /// The next message has waited for a metadata read barrier.
    pub passed_barrier: bool,
    pub weight: Weight,
}

impl Live {
    pub fn new(entity: Entity) -> Self {
        Self {
            entity,
            recent: Recent::default(),
            queries: Vec::new(),
            updates: Vec::new(),
            waiters: Vec::new(),
            failures: 0,
            in_flight: false,
            awaited: true,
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
            || self.awaited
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
pub struct Recent {
    run_id: String,
    /// By first event id: one past the last event, and the encoded batch.
    batches: BTreeMap<i64, (i64, Bytes)>,
    bytes: usize,
}

impl Recent {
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
        covered(&self.batches, first, end, max_events)
    }
}

/// A chain's place in memory.
#[derive(Debug, Default)]
pub struct Entry {
    pub live: Option<Box<Live>>,
    /// Set while a reader task fetches rows: the inputs that wait for them, in order.
    pub waiting: Option<VecDeque<Mail>>,
}

impl Entry {
    fn is_needed(&self) -> bool {
        self.waiting.is_some() || self.live.as_ref().is_some_and(|live| live.is_needed())
    }
}

/// The chains of one shard.
#[derive(Debug)]
pub struct Entities {
    young: HashMap<EntityKey, Entry>,
    old: HashMap<EntityKey, Entry>,
    max: usize,
    /// With so many chains the young generation is full.
    full_at: usize,
    /// Readers of the histories of entities that were evicted.
    parked: HashMap<EntityKey, Vec<Waiter>>,
}

impl Entities {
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

    pub fn loaded(&mut self, key: &EntityKey) -> Option<&mut Live> {
        self.get(key)?.live.as_deref_mut()
    }

    /// Events of a chain were read or written.
    pub fn push_recent(&mut self, key: &EntityKey, written: WrittenHistory) {
        if let Some(live) = self.loaded(key) {
            live.recent.push(written);
        }
    }

    /// Takes the readers that wait for the entity's histories to grow.
    pub fn take_waiters(&mut self, key: &EntityKey) -> Vec<Waiter> {
        let mut waiters = self.loaded(key).map(|live| std::mem::take(&mut live.waiters)).unwrap_or_default();
        if !self.parked.is_empty() {
            waiters.extend(self.parked.remove(key).into_iter().flatten());
        }
        waiters
    }

    /// Evicts entities that are not pinned until `bytes` are freed; returns how many were.
    pub fn evict(&mut self, bytes: usize) -> usize {
        let mut freed = 0;
        let mut is_enough = |generation: &mut HashMap<EntityKey, Entry>| {
            unload(generation, &mut self.parked, "entities", |live| {
                let goes = freed < bytes && !live.is_pinned();
                freed += if goes { live.weight.bytes() } else { 0 };
                goes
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
        for live in self.lives() {
            live.waiters.retain(|waiter| !waiter.respond.is_closed());
            live.queries.retain(|query| !query.respond.is_closed());
            live.updates.retain(|update| !update.is_abandoned());
        }
        self.parked.retain(|_, waiters| {
            waiters.retain(|waiter| !waiter.respond.is_closed());
            !waiters.is_empty()
        });
        if evicts_abandoned {
            for generation in [&mut self.old, &mut self.young] {
                unload(generation, &mut self.parked, "pinned", Live::is_abandoned);
            }
        }
    }

    /// Tells callers to retry whose queries and updates keep an entity of more than `bytes` in memory.
    pub fn reject_callers_of_large(&mut self, bytes: usize) {
        for live in self.lives().filter(|live| live.weight.bytes() > bytes) {
            let queries = live.queries.drain(..).map(|query| query.respond);
            for respond in queries.chain(live.updates.drain(..).map(WaitingUpdate::into_respond)) {
                drop(respond.send(Err(CallError::Busy)));
            }
        }
    }

    fn lives(&mut self) -> impl Iterator<Item = &mut Live> {
        self.young.values_mut().chain(self.old.values_mut()).filter_map(|entry| entry.live.as_deref_mut())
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
        let live = self.young.values().chain(self.old.values()).filter_map(|entry| entry.live.as_deref());
        let runs = live.flat_map(|live| live.entity.runs.values().map(move |run| (live, run)));
        runs.filter(|(_, run)| run.soft_start.is_some() && run.speculative.is_none())
            .map(|(live, run)| (run.id.clone(), live.entity.id.clone()))
            .collect()
    }

    /// Takes everything out.
    pub fn drain(&mut self) -> impl Iterator<Item = (EntityKey, Entry)> {
        // These readers see their channels close, and ask again.
        self.parked.clear();
        std::mem::take(&mut self.young).into_iter().chain(std::mem::take(&mut self.old))
    }
}

/// Removes the entities that `goes` picks, unless they are being loaded, and parks their readers.
fn unload(
    generation: &mut HashMap<EntityKey, Entry>,
    parked: &mut HashMap<EntityKey, Vec<Waiter>>,
    account: &'static str,
    mut goes: impl FnMut(&Live) -> bool,
) {
    let before = generation.len();
    generation.retain(|key, entry| {
        let (Some(live), None) = (&mut entry.live, &entry.waiting) else { return true };
        if !goes(live) {
            return true;
        }
        if !live.waiters.is_empty() {
            parked.entry(key.clone()).or_default().append(&mut live.waiters);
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
        let mut entities = Entities::new(8);
        let key = |id: u32| EntityKey::new("n", &id.to_string());
        for id in 0..100 {
            entities.insert(key(id), Entry { live: None, waiting: Some(VecDeque::new()) });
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
        let (mut entities, key) = (Entities::new(8), EntityKey::new("n", "w"));
        let mut live = Box::new(Live { awaited: false, ..Live::new(Entity::new(EntityId::default())) });
        let [stays, goes] = [(); 2].map(|()| {
            let (respond, caller) = crate::shard::mailbox::Answer::for_test();
            live.waiters.push(Waiter { head: Default::default(), respond, deadline: tokio::time::Instant::now() });
            caller
        });
        entities.insert(key.clone(), Entry { live: Some(live), waiting: None });
        entities.evict(1);
        assert!(entities.get(&key).is_none());
        drop(goes);
        entities.sweep(false);
        assert_eq!(entities.take_waiters(&key).len(), 1);
        drop(stays);
    }

    #[test]
    fn unknown_runs_are_not_remembered_without_limit() {
        let mut live = Live::new(Entity::new(EntityId::default()));
        for id in (0..1_000).map(|id| id.to_string()) {
            live.forget_runs_except(&["0".to_owned()]);
            live.unknown_runs.insert(id);
        }
        assert!(live.unknown_runs.len() <= UNKNOWN_RUNS_MAX + 1);
        assert!(live.unknown_runs.contains("0"), "the message that is being decided needs it");
    }

    #[test]
    fn what_was_loaded_for_a_message_stays_until_that_is_decided() {
        let mut entities = Entities::new(2);
        let key = |id: u32| EntityKey::new("n", &id.to_string());
        let live = Some(Box::new(Live::new(Entity::new(EntityId::default()))));
        entities.insert(key(0), Entry { live, waiting: None });
        for id in 1..100 {
            entities.insert(key(id), Entry::default());
        }
        entities.loaded(&key(0)).expect("it is awaited").awaited = false;
        for id in 100..200 {
            entities.insert(key(id), Entry::default());
        }
        assert!(entities.get(&key(0)).is_none());
    }
}
