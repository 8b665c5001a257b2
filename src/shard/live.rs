//! Chains in memory: what is loaded, what is being loaded, and what waits for either.
//!
//! # Contract
//! A chain is here when it was used lately or something depends on its memory (a soft start, a waiting
//! query, an update, a reader, an effect under way). Forgetting is by generations: what was not used during the
//! time that it took to fill the current one goes.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use bristlecone_machine::Chain;
use bristlecone_proto::chain::ChainId;
use bytes::Bytes;
use prost::Message;

use super::ChainKey;
use super::history::covered;
use super::mailbox::Mail;
use super::quarantine::Faults;
use super::queries::{Waiter, WaitingQuery};
use super::rows::WrittenHistory;
use super::updates::WaitingUpdate;

/// Bytes of recent events kept for one chain.
const RECENT_MAX: usize = 64 << 10;
/// Runs of one chain that are kept in memory.
const RUNS_MAX: usize = 8;
/// With so many bytes of events a generation of chains is full, however few they are: what a run was started with stays
/// with it, and may be long.
const GENERATION_BYTES: usize = 32 << 20;

/// One chain in memory.
#[derive(Debug)]
pub struct Live {
    pub chain: Chain,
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
}

impl Live {
    pub fn new(chain: Chain) -> Self {
        Self {
            chain,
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
        }
    }

    /// The batch that changed the chain is applied: whatever is not here can be read.
    pub fn applied(&mut self) {
        self.in_flight = false;
        if self.chain.runs.len() > RUNS_MAX {
            // A chain that is always in use is never forgotten, so its former runs have to be.
            let current = self.chain.record.as_ref().map(|record| &record.current_run_id);
            self.chain.runs.retain(|run_id, _| Some(run_id) == current);
            self.unknown_runs.clear();
        }
    }

    fn is_needed(&self) -> bool {
        self.in_flight
            || self.awaited
            // Callers who have gone keep nothing here.
            || self.queries.iter().any(|query| !query.respond.is_closed())
            || self.waiters.iter().any(|waiter| !waiter.respond.is_closed())
            || !self.updates.is_empty()
            || self.chain.runs.values().any(|run| run.soft_start.is_some() || !run.admitted.is_empty())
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
    fn bytes(&self) -> usize {
        let Some(live) = &self.live else { return 0 };
        let started = live.chain.runs.values().map(|run| run.started.encoded_len());
        started.sum::<usize>() + live.recent.bytes
    }

    fn is_needed(&self) -> bool {
        self.waiting.is_some() || self.live.as_ref().is_some_and(|live| live.is_needed())
    }
}

/// The chains of one shard.
#[derive(Debug)]
pub struct Chains {
    young: HashMap<ChainKey, Entry>,
    old: HashMap<ChainKey, Entry>,
    max: usize,
    /// With so many chains the young generation is full.
    full_at: usize,
    /// Of events that came into the young generation.
    bytes: usize,
}

impl Chains {
    pub fn new(max: usize) -> Self {
        let max = max.max(2);
        Self { young: HashMap::new(), old: HashMap::new(), max, full_at: max / 2, bytes: 0 }
    }

    /// The chain's entry, if there is one; it counts as used.
    pub fn get(&mut self, key: &ChainKey) -> Option<&mut Entry> {
        if !self.young.contains_key(key) {
            let entry = self.old.remove(key)?;
            self.bytes += entry.bytes();
            self.young.insert(key.clone(), entry);
        }
        self.young.get_mut(key)
    }

    pub fn loaded(&mut self, key: &ChainKey) -> Option<&mut Live> {
        self.get(key)?.live.as_deref_mut()
    }

    /// Events of a chain were read or written.
    pub fn push_recent(&mut self, key: &ChainKey, written: WrittenHistory) {
        let Some(live) = self.loaded(key) else { return };
        // What a run was started with stays; of what follows only as much as is recent.
        let started = if written.first_event_id == 1 { written.bytes.len() } else { 0 };
        let before = live.recent.bytes;
        live.recent.push(written);
        let grown = live.recent.bytes.saturating_sub(before);
        self.bytes += started.max(grown);
    }

    pub fn insert(&mut self, key: ChainKey, entry: Entry) {
        self.old.remove(&key);
        self.young.insert(key, entry);
        if self.young.len() >= self.full_at || self.bytes >= GENERATION_BYTES {
            self.bytes = 0;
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
    pub fn soft_starts(&self) -> Vec<(String, ChainId)> {
        let live = self.young.values().chain(self.old.values()).filter_map(|entry| entry.live.as_deref());
        let runs = live.flat_map(|live| live.chain.runs.values().map(move |run| (live, run)));
        runs.filter(|(_, run)| run.soft_start.is_some() && run.speculative.is_none())
            .map(|(live, run)| (run.id.clone(), live.chain.id.clone()))
            .collect()
    }

    /// Takes everything out.
    pub fn drain(&mut self) -> impl Iterator<Item = (ChainKey, Entry)> {
        std::mem::take(&mut self.young).into_iter().chain(std::mem::take(&mut self.old))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_needed_takes_no_room_from_what_is_new() {
        let mut chains = Chains::new(8);
        let key = |id: u32| ChainKey::new("n", &id.to_string());
        for id in 0..100 {
            chains.insert(key(id), Entry { live: None, waiting: Some(VecDeque::new()) });
        }
        for id in 100..103 {
            chains.insert(key(id), Entry::default());
        }
        assert!((0..103).all(|id| chains.get(&key(id)).is_some()));
        for id in 103..1_000 {
            chains.insert(key(id), Entry::default());
        }
        assert!((0..100).all(|id| chains.get(&key(id)).is_some()), "somebody waits for them");
        assert!(chains.get(&key(100)).is_none(), "it was not used for long");
    }

    #[test]
    fn what_was_loaded_for_a_message_stays_until_that_is_decided() {
        let mut chains = Chains::new(2);
        let key = |id: u32| ChainKey::new("n", &id.to_string());
        let live = Some(Box::new(Live::new(Chain::new(ChainId::default()))));
        chains.insert(key(0), Entry { live, waiting: None });
        for id in 1..100 {
            chains.insert(key(id), Entry::default());
        }
        chains.loaded(&key(0)).expect("it is awaited").awaited = false;
        for id in 100..200 {
            chains.insert(key(id), Entry::default());
        }
        assert!(chains.get(&key(0)).is_none());
    }
}
