//! Loads entities and runs from the store on background *reader tasks*, so that the actor does not wait for the disk.
//!
//! # Contract
//! Each reader task reserves memory in the `entities` account of the node's memory budget. When the account is full, a
//! shard still runs one reader task at a time, so committed work always makes progress.

use std::time::Duration;

use bristlecone_base::memory::{Budget, Charge, Tenant};
use bristlecone_base::prometheus::Operation;
use bristlecone_machine as machine;
use bristlecone_machine::Entity;
use bristlecone_machine::entity::cold::{ColdId, Lookup};
use bristlecone_proto::entity::EntityId;
use bristlecone_storage::state::StateStore;
use bristlecone_storage::state::keys::Slot;
use tokio::time::Instant;

use super::EntityKey;
use super::background::{Background, Event};
use super::memory::{weigh_entity, weigh_run};
use super::quarantine::Faults;
use crate::loader::{self, LoadError, WrittenHistory};

/// Maximum number of entities per reader task. Several tasks run in parallel, in case the reads go to disk.
const FETCHES_PER_TASK_MAX: usize = 32;
/// Number of reader tasks over which queued fetches are spread. More are used only if these are full.
const READERS: usize = 8;
/// Bytes reserved for a reader task, which cannot know the size of an entity before it has read it.
const LOAD_BYTES: usize = 4 << 20;
/// A reader task returns once it has loaded this many bytes.
const LOADED_BYTES_MAX: usize = LOAD_BYTES / 2;
/// Minimum interval between loads while the account is full and other messages are ready.
const FORCED_LOAD_INTERVAL: Duration = Duration::from_millis(250);

/// A request to load an entity, or more runs of a cached entity if `runs` is set.
#[derive(Debug)]
pub struct Fetch {
    key: EntityKey,
    entity: EntityId,
    runs: Option<Vec<String>>,
    /// A run to load in addition to the entity's current one.
    also: Option<String>,
    /// The *cold rows* to look up, each with its run id. They record old signals and updates, and are not loaded with
    /// their run.
    cold: Vec<(String, ColdId)>,
}

/// The result of a fetch.
#[derive(Debug)]
pub struct Loaded {
    /// `None` if only runs were requested.
    pub entity: Option<Entity>,
    /// Each requested run with its first events, or `None` if it is missing or corrupt.
    pub runs: Vec<(String, Option<(machine::Run, WrittenHistory)>)>,
    /// The cold rows that were looked up.
    pub cold: Vec<Lookup>,
    /// Any corruption that was found.
    pub faults: Faults,
    /// Memory use in bytes.
    pub bytes: usize,
}

/// Queues fetches and distributes them over reader tasks.
#[derive(Debug)]
pub struct Fetcher {
    queued: Vec<Fetch>,
    /// Number of reader tasks in flight.
    running: usize,
    /// When a task was last started although the account was full.
    forced_at: Option<Instant>,
    loads: Operation,
}

impl Default for Fetcher {
    fn default() -> Self {
        Self {
            queued: Vec::new(),
            running: 0,
            forced_at: None,
            loads: Operation::persistence("GetWorkflowExecution"),
        }
    }
}

impl Fetcher {
    /// Queues a fetch of an entity, its current run, and the run `also`.
    pub fn request_entity(&mut self, key: EntityKey, entity: EntityId, also: Option<String>) {
        self.queued.push(Fetch {
            key,
            entity,
            runs: None,
            also,
            cold: Vec::new(),
        });
    }

    /// Queues a fetch of more runs of a cached entity.
    pub fn request_runs(&mut self, key: EntityKey, entity: EntityId, runs: Vec<String>) {
        self.queued.push(Fetch {
            key,
            entity,
            runs: Some(runs),
            also: None,
            cold: Vec::new(),
        });
    }

    /// Queues a lookup of cold rows of a cached entity, whose changes must all be applied.
    pub fn request_cold_rows(&mut self, key: EntityKey, entity: EntityId, cold: Vec<(String, ColdId)>) {
        self.queued.push(Fetch {
            key,
            entity,
            runs: Some(Vec::new()),
            also: None,
            cold,
        });
    }

    /// Starts reader tasks for the queued fetches, as far as memory allows. Each task gets several fetches, because
    /// spawning a task costs more than reading an entity from the page cache. `is_idle` means that no message is ready.
    pub fn start(&mut self, background: &Background, budget: &Budget, is_idle: bool) {
        let per_task = self.queued.len().div_ceil(READERS).min(FETCHES_PER_TASK_MAX);
        while !self.queued.is_empty()
            && let Some(charge) = self.reserve(budget, is_idle)
        {
            let fetches = self.queued.drain(..per_task.min(self.queued.len())).collect();
            let loads = self.loads.clone();
            background.read_rows(move |store| fetch_some(store, fetches, charge, &loads));
        }
    }

    /// Records that a reader task has returned, and requeues the fetches that it postponed.
    pub fn finished(&mut self, postponed: Vec<Fetch>) {
        self.running = self.running.saturating_sub(1);
        self.queued.extend(postponed);
    }

    /// Reserves memory for one more reader task. Returns `None` only if a running task or a ready message guarantees
    /// that the actor will try again.
    fn reserve(&mut self, budget: &Budget, is_idle: bool) -> Option<Charge> {
        let account = &budget.entities;
        if account.used() + LOAD_BYTES > account.capacity() {
            let is_due = self.forced_at.is_none_or(|at| at.elapsed() >= FORCED_LOAD_INTERVAL);
            if self.running > 0 || !(is_due || is_idle) {
                return None;
            }
            self.forced_at = Some(Instant::now());
        }
        self.running += 1;
        Some(account.charge(Tenant::NONE, LOAD_BYTES))
    }
}

fn fetch_some(store: &dyn StateStore, fetches: Vec<Fetch>, mut charge: Charge, loads: &Operation) -> Event {
    let mut fetches = fetches.into_iter();
    let mut all = Vec::new();
    let mut bytes = 0;
    while bytes < LOADED_BYTES_MAX
        && let Some(one) = fetches.next()
    {
        let began = Instant::now();
        let (key, loaded) = fetch(store, one);
        loads.record(began.elapsed(), loaded.is_err());
        bytes += loaded.as_ref().map_or(0, |loaded| loaded.bytes);
        all.push((key, loaded));
    }
    charge.resize(bytes);
    Event::Loaded(all, fetches.collect(), charge)
}

fn fetch(store: &dyn StateStore, fetch: Fetch) -> (EntityKey, Result<Loaded, bristlecone_storage::state::Error>) {
    let Fetch {
        key,
        entity,
        runs,
        also,
        cold,
    } = fetch;
    let loaded = match fetch_rows(store, key.slot(), &entity, runs, also, cold) {
        Ok(loaded) => Ok(loaded),
        Err(LoadError::Store(error)) => Err(error),
        // Keep only the entity record, which is enough to quarantine and delete the entity.
        Err(LoadError::Corrupt(reason)) => loader::record(store, key.slot(), &entity).map(|record| Loaded {
            entity: Some(Entity {
                record,
                ..Entity::new(entity)
            }),
            runs: Vec::new(),
            cold: Vec::new(),
            faults: Faults::corrupt(reason),
            bytes: 0,
        }),
    };
    let loaded = loaded.and_then(|mut loaded| {
        if let Some(entity) = &loaded.entity {
            loaded.faults.look_up_index(store, key.slot(), entity)?;
        }
        Ok(loaded)
    });
    (key, loaded)
}

fn fetch_rows(
    store: &dyn StateStore,
    slot: Slot,
    id: &EntityId,
    runs: Option<Vec<String>>,
    also: Option<String>,
    cold: Vec<(String, ColdId)>,
) -> Result<Loaded, LoadError> {
    let (entity, run_ids) = match runs {
        Some(runs) => (None, runs),
        None => {
            let entity = loader::entity(store, slot, id)?;
            let current = entity.record.as_ref().map(|record| record.current_run_id.clone());
            let mut run_ids: Vec<String> = current.into_iter().filter(|run| !run.is_empty()).collect();
            run_ids.extend(also.filter(|run| !run.is_empty() && !run_ids.contains(run)));
            (Some(entity), run_ids)
        }
    };
    let current = entity
        .as_ref()
        .and_then(|entity| entity.record.as_ref())
        .map(|record| &record.current_run_id);
    let mut runs = Vec::with_capacity(run_ids.len());
    let mut faults = Faults::default();
    for run_id in run_ids {
        let is_current = current == Some(&run_id);
        let run = match loader::run(store, slot, id, &run_id) {
            Ok(None) if is_current => return Err(LoadError::Corrupt(format!("the current run {run_id} is missing"))),
            // A corrupt closed run does not affect the current one.
            Err(LoadError::Corrupt(reason)) if !is_current => {
                faults.corrupt_runs.insert(run_id.clone(), reason);
                None
            }
            run => run?,
        };
        runs.push((run_id, run));
    }
    let run_bytes = runs
        .iter()
        .filter_map(|(_, run)| run.as_ref())
        .map(|(run, _)| weigh_run(run));
    let bytes = entity.as_ref().map_or(0, weigh_entity) + run_bytes.sum::<usize>();
    let look_up =
        |(run_id, id): (String, ColdId)| loader::cold_row(store, slot, &run_id, &id).map(|row| (run_id, id, row));
    let cold = cold.into_iter().map(look_up).collect::<Result<_, _>>()?;
    Ok(Loaded {
        entity,
        runs,
        cold,
        faults,
        bytes,
    })
}
