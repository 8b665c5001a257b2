//! The actor: the loop that takes messages, decides them, commits a batch and sends the replies, for one epoch.
//!
//! The actor only orchestrates. Its state is divided among components in the sibling modules, none of which can see the
//! actor. The child modules hold the operations that span several components.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::{self as machine, Entity};
use bristlecone_proto::entity::{EntityId, Purge, Wake, input};
use bristlecone_proto::node::QueueKey;
use bristlecone_raft::{Epoch, Group};
use bristlecone_storage::planted::{self, Bug};
use bristlecone_storage::runtime::{Clock, UnixNanos, compute};
use bristlecone_storage::state::keys::{self, Slot};
use bristlecone_storage::state::{Probe, StateStore};
use futures::FutureExt;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::backlog::{Backlog, Refill};
use super::cache::{CachedEntity, EntityCache, Entry};
use super::commit::PendingBatch;
use super::deadlines::{self, Deadlines};
use super::erase::ErasurePlan;
use super::mailbox::{Body, Lane, Mailbox, QueryEvent, ReplyTo, Responder, ShardMessage};
use super::memory::{LOADED_BYTES_MAX, ShardMemory, weigh_entity, weigh_run};
use super::outbox::Outbox;
use super::quarantine::{Faults, Quarantined, Recount};
use super::queries::{self, Queries};
use super::ready::ReadyQueue;
use super::reoffer::ReofferRequests;
use super::retention::{self, Expired, Swept};
use super::sizes::SizeWarnings;
use super::start_rate::{self, StartRateLimiter};
use super::status::Monitor;
use super::updates::UpdateWaits;
use super::{CallError, EntityKey, ShardContext};
use crate::loader::WrittenHistory;
use crate::loader::{self, LoadError};
use crate::memory::Charge;
use crate::visibility::Repair;

/// Maximum number of messages taken from each lane at a time.
const TAKE: [(Lane, usize); 4] =
    [(Lane::Completions, 512), (Lane::Changes, 256), (Lane::Starts, 256), (Lane::Reads, 256)];
/// Backpressure: starts stay in the mailbox while this many messages are ready.
const READY_FEW: usize = 128;
/// Maximum number of entities per reader task. Several tasks run in parallel, in case the reads go to disk.
const FETCHED_AT_ONCE: usize = 32;
/// Fetches are spread over this many reader tasks before the tasks are filled up.
const READERS: usize = 8;
/// A step counts as short if its input and its entity use at most this much memory.
const SHORT_INPUT_BYTES: usize = 256 << 10;
const SHORT_ENTITY_BYTES: usize = 1 << 20;
/// Maximum number of messages that wait for one blocked entity.
const WAITING_MAX: usize = 1_024;
/// How often query and update timeouts are checked.
const EXPIRE: Duration = Duration::from_millis(250);
/// Delay before a new leader fires timers. It lets workers retry heartbeats and completions that failed during the
/// election, so healthy tasks do not time out.
pub const FAILOVER_TIMER_GRACE: Duration = Duration::from_millis(300);

/// Why an epoch ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EpochEndReason {
    /// Another node has become the leader, or an election is in progress.
    #[error("leadership lost")]
    NotLeader,
    /// A batch could not be committed, or may still commit.
    #[error("proposal rejected or outcome unknown")]
    Unknown,
    /// The store could not be read.
    #[error("storage read failed")]
    Storage,
    /// The actor was stopped so that another node can lead.
    #[error("leadership transfer requested")]
    LeadershipTransfer,
}

/// What reader tasks bring back.
#[derive(Debug)]
pub enum Event {
    /// What was fetched, what was left for another task because memory is limited, and the charge for the former.
    Loaded(Vec<(EntityKey, Result<Loaded, bristlecone_storage::state::Error>)>, Vec<Fetch>, Charge),
    Deadlines(Result<deadlines::ScanResult, bristlecone_storage::state::Error>),
    /// Runs whose retention is over, and how long it took to look for them.
    Expired(Result<Swept, bristlecone_storage::state::Error>, Duration),
    Refill(Refill, Result<(), bristlecone_storage::state::Error>),
    /// The metadata read barrier that an entity's messages wait for has passed, or failed.
    Barrier(EntityKey, bool),
    /// The same for the barrier before a retention sweep.
    SweepBarrier(bool),
    ErasurePlan(EntityKey, Result<Box<ErasurePlan>, bristlecone_storage::state::Error>),
    Quarantined(Result<Quarantined, bristlecone_storage::state::Error>),
}

/// A request to load an entity, or more runs of a cached entity if `runs` is set.
#[derive(Debug)]
pub struct Fetch {
    pub key: EntityKey,
    pub entity: EntityId,
    pub runs: Option<Vec<String>>,
    /// A run to load in addition to the entity's current one.
    pub also: Option<String>,
}

/// The result of a fetch.
#[derive(Debug)]
pub struct Loaded {
    entity: Option<Entity>,
    runs: Vec<(String, Option<(machine::Run, WrittenHistory)>)>,
    faults: Faults,
    /// Memory use in bytes.
    bytes: usize,
}

/// The owner of a shard during one epoch.
pub struct Actor {
    pub ctx: Arc<ShardContext>,
    pub group: Group,
    pub mailbox: Mailbox,
    pub reoffer: Arc<ReofferRequests>,
    pub slots: Range<Slot>,
    pub epoch: Epoch,
    /// Number of the last decision in this epoch.
    pub number: u64,
    pub time: ShardTime,
    /// By the wall clock: this node led at that time or later.
    pub led_at: UnixNanos,
    pub entities: EntityCache,
    pub memory: ShardMemory,
    pub fetches: Vec<Fetch>,
    /// Inputs whose chains were in memory when they were taken.
    pub ready: ReadyQueue,
    pub pending: PendingBatch,
    /// Rows behind listings that wait to be made right.
    pub repairs: VecDeque<(Slot, Box<Repair>, Responder)>,
    pub deadlines: Deadlines,
    /// Nobody is woken before.
    pub wakes_from: Instant,
    pub backlog: Backlog,
    pub outbox: Outbox,
    pub start_rate: StartRateLimiter,
    pub queries: Queries,
    pub update_waits: UpdateWaits,
    pub size_warnings: SizeWarnings,
    pub events: (mpsc::UnboundedSender<Event>, mpsc::UnboundedReceiver<Event>),
    pub expire_at: Instant,
    /// When to look for runs whose retention is over; `None` while a look is under way.
    pub sweep_at: Option<Instant>,
    /// Chains that were woken and whose wakes are not decided yet.
    pub waking: usize,
    /// Asked to hand the leadership over: no new batches.
    pub stop: watch::Receiver<bool>,
    /// Where the next retention sweep continues.
    pub sweep_after: Option<retention::Position>,
    /// The message being decided has waited for a metadata read barrier.
    pub passed_barrier: bool,
    pub monitor: Arc<Monitor>,
    pub recount: Recount,
}

/// The shard's clock. It never goes backwards, even if the wall clock is set back.
#[derive(Debug, Clone, Copy)]
pub struct ShardTime {
    now: UnixNanos,
    read_at: Instant,
}

impl ShardTime {
    /// Starts the clock at the time of the last decision in the log.
    pub fn new(last: UnixNanos) -> Self {
        Self { now: last, read_at: Instant::now() }
    }

    /// Advances the clock to `wall` and returns it. While the clock is ahead of `wall`, it advances at the monotonic rate.
    pub fn read(&mut self, wall: UnixNanos) -> UnixNanos {
        let passed = UnixNanos::try_from(self.read_at.elapsed().as_nanos()).unwrap_or(0);
        self.read_at = Instant::now();
        self.now = if wall > self.now { wall } else { self.now.saturating_add(passed) };
        self.now
    }

    /// Returns the time of the last reading.
    pub fn last(&self) -> UnixNanos {
        self.now
    }
}

impl Actor {
    /// Runs the actor until the epoch ends.
    pub async fn run(&mut self) -> EpochEndReason {
        // Confirm leadership first, so that the recovered outbox can be sent right away.
        let asked_at = self.ctx.clocks.wall();
        if self.group.confirm(&self.epoch).await.is_err() {
            return EpochEndReason::Unknown;
        }
        self.led_at = asked_at;
        loop {
            self.monitor.iteration_began();
            if *self.stop.borrow() {
                self.harden_all();
                return self.commit().await.err().unwrap_or(EpochEndReason::LeadershipTransfer);
            }
            // Check here too, because a busy shard never reaches `wait`.
            if self.reoffer.notified().now_or_never().is_some() {
                self.offer_again();
            }
            self.take_mail();
            self.wake_due();
            self.expire();
            self.trim_cache();
            self.decide_batch();
            self.start_fetching();
            let idle = self.pending.is_empty();
            if let Err(over) = self.commit().await {
                return over;
            }
            // A repair reads the store directly, so run it now, while no batch is pending.
            if let Some((slot, repair, respond)) = self.repairs.pop_front() {
                if let Err(over) = self.repair(slot, &repair, respond) {
                    return over;
                }
                continue;
            }
            if !idle {
                continue;
            }
            // Offers and messages that were recovered or read from the store do not depend on a batch.
            self.pursue();
            if !self.ready.is_empty() || !self.mailbox.is_empty() {
                // The empty batch awaited nothing, so let other tasks use this thread.
                tokio::task::yield_now().await;
            } else if let Err(over) = self.wait().await {
                return over;
            }
        }
    }

    /// Decides ready messages until the batch has used its work budget.
    ///
    /// Short steps run in place. From the first step that may be long, the rest of the batch runs with this thread's
    /// other tasks moved to another thread, so that Raft and the peer transport never wait for it.
    fn decide_batch(&mut self) {
        self.ready.begin_batch();
        let full = self.batch_limits().full;
        while let Some(message) = self.ready.next(self.pending.bytes(), full, Instant::now()) {
            if !self.is_short(&message) {
                return compute(|| {
                    self.decide(message);
                    while let Some(message) = self.ready.next(self.pending.bytes(), full, Instant::now()) {
                        self.decide(message);
                    }
                });
            }
            self.decide(message);
        }
    }

    /// Returns whether a step is certain to take at most a few milliseconds. Its cost follows from the sizes of its input
    /// and its entity, except for a schedule, where a small spec can need a long search.
    fn is_short(&mut self, message: &ShardMessage) -> bool {
        let Some(cached) = self.entities.loaded(&EntityKey::of(&message.entity)) else { return true };
        let is_small_input = match &message.body {
            Body::Input { input, .. } if matches!(input.kind, Some(input::Kind::CreateSchedule(_))) => false,
            Body::Input { respond: ReplyTo::Caller(respond), .. } => respond.charged_bytes() <= SHORT_INPUT_BYTES,
            Body::Input { input, .. } => input.encoded_len() <= SHORT_INPUT_BYTES,
            _ => true,
        };
        is_small_input && cached.entity.schedule.is_none() && cached.weight.bytes() <= SHORT_ENTITY_BYTES
    }

    /// Takes the outbox rows that may be sent now.
    pub fn take_sends(&mut self) -> Vec<start_rate::Row> {
        let (rows, now) = (self.outbox.take_ready(), self.now());
        let rate_of = |namespace: &str| self.ctx.dynamic.of(namespace).core.schedule_starts_per_second;
        let exists = |(sender, sequence, _): &start_rate::Row| self.outbox.contains(sender, *sequence);
        self.start_rate.admit(rows, (&self.slots, now), rate_of, exists)
    }

    /// Waits for a message, a background result, a deadline, or a change of leadership.
    async fn wait(&mut self) -> Result<(), EpochEndReason> {
        self.monitor.idle();
        let wake_at = self.next_wake();
        let mut leadership = self.group.leadership();
        if !leadership.borrow_and_update().is_local {
            return Err(EpochEndReason::NotLeader);
        }
        tokio::select! {
            () = self.mailbox.arrived() => {}
            event = self.events.1.recv() => {
                if let Some(event) = event {
                    self.take_event(event)?;
                }
            }
            () = sleep_until(wake_at) => {}
            () = self.reoffer.notified() => self.offer_again(),
            _ = self.stop.changed() => {}
            changed = leadership.changed() => {
                if changed.is_err() || !leadership.borrow().is_local {
                    return Err(EpochEndReason::NotLeader);
                }
            }
        }
        Ok(())
    }

    fn next_wake(&mut self) -> Instant {
        let now = self.now();
        let now_at = Instant::now();
        // While too many are on their way, what becomes of them is waited for.
        let instant =
            |due: UnixNanos| now_at + Duration::from_nanos(u64::try_from(due.saturating_sub(now)).unwrap_or(0));
        let due = self.deadlines.next().filter(|_| self.waking < deadlines::WAKES_MAX);
        let due = due.map(|due| instant(due).max(self.wakes_from));
        let due = [due, self.start_rate.next().map(instant), self.backlog.next_reoffer()].into_iter().flatten().min();
        // The horizon has to be moved now and then in any case.
        let latest = now_at + Duration::from_secs(10);
        let waits = !self.queries.is_empty() || !self.update_waits.is_empty();
        due.unwrap_or(latest).min(latest).min(if waits { self.expire_at } else { latest })
    }

    pub fn now(&mut self) -> UnixNanos {
        self.time.read(self.ctx.clocks.wall())
    }

    /// Takes messages from the mailbox and admits them.
    pub fn take_mail(&mut self) {
        // Starts left in their lane wait behind all other work, and are shed if that takes too long.
        let has_room = self.ready.len() < READY_FEW;
        let mut taken = VecDeque::new();
        let deferred = self.ready.deferred();
        for (lane, max) in TAKE.into_iter().filter(|(lane, _)| has_room || *lane != Lane::Starts) {
            self.mailbox.take_except(&deferred, lane, max, &mut taken);
        }
        // One probe can serve all messages: only cached entities get new rows, and those are never probed.
        let store = Arc::clone(&self.ctx.store);
        let mut probe = store.probe();
        for message in taken {
            // Do not load an entity for a caller that has timed out.
            if message.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                reject(message, CallError::Busy);
            } else {
                self.admit_with(message, &mut probe);
            }
        }
    }

    /// Makes a message ready, or queues it until its entity is loaded or unblocked.
    pub fn admit(&mut self, message: ShardMessage) {
        let store = Arc::clone(&self.ctx.store);
        self.admit_with(message, &mut store.probe());
    }

    fn admit_with(&mut self, message: ShardMessage, probe: &mut Probe<'_>) {
        if let Body::Repair { slot, repair, respond } = message.body {
            return self.repairs.push_back((slot, repair, respond));
        }
        let key = EntityKey::of(&message.entity);
        if !self.slots.contains(&key.slot()) {
            return reject(message, CallError::WrongShard);
        }
        match self.entities.get(&key) {
            Some(Entry { waiting: Some(waiting), .. }) if waiting.len() < WAITING_MAX || comes_once(&message.body) => {
                waiting.push_back(message);
            }
            Some(Entry { waiting: Some(_), .. }) => reject(message, CallError::Busy),
            Some(Entry { cached: Some(cached), waiting: None }) => {
                cached.has_ready_message = true;
                self.ready.push_back(message);
            }
            Some(Entry { cached: None, waiting: None }) | None => self.admit_first(key, message, probe),
        }
    }

    fn admit_first(&mut self, key: EntityKey, message: ShardMessage, is_surely_empty: &mut Probe<'_>) {
        let also = explicit_run(&message.body);
        // Most starts are for a new workflow id. If the store has no rows for it, skip the reader task.
        if also.is_none() && is_surely_empty(&keys::entity_rows(key.slot(), key.namespace_id(), key.workflow_id())) {
            let cached = Some(Box::new(CachedEntity::new(Entity::new(message.entity.clone()))));
            self.entities.insert(key, Entry { cached, waiting: None });
            self.ready.push_back(message);
        } else {
            self.fetches.push(Fetch { key: key.clone(), entity: message.entity.clone(), runs: None, also });
            self.entities.insert(key, Entry { cached: None, waiting: Some(VecDeque::from([message])) });
        }
    }

    /// Has reader tasks fetch what is wanted, several chains each: a task costs more than to read a chain that lies
    /// in the page cache.
    pub fn start_fetching(&mut self) {
        let at_once = self.fetches.len().div_ceil(READERS).min(FETCHED_AT_ONCE);
        while !self.fetches.is_empty()
            && let Some(charge) = self.begin_load()
        {
            let some = self.fetches.drain(..at_once.min(self.fetches.len())).collect();
            self.read_rows(move |store| fetch_some(store, some, charge));
        }
    }

    /// Has a reader task look at the rows; what it finds comes back as an event.
    pub fn read_rows(&self, read: impl FnOnce(&dyn StateStore) -> Event + Send + 'static) {
        let (store, events, tasks) = (Arc::clone(&self.ctx.store), self.events.0.clone(), self.ctx.tasks.clone());
        self.ctx.tasks.spawn(async move {
            let event = tasks.blocking(move || read(&*store)).await;
            // The epoch may be over.
            drop(events.send(event));
        });
    }

    pub fn storage(&self, error: &bristlecone_storage::state::Error) -> EpochEndReason {
        self.ctx.read_failures.report(error);
        EpochEndReason::Storage
    }

    pub fn take_event(&mut self, event: Event) -> Result<(), EpochEndReason> {
        match event {
            Event::Loaded(all, left, _charge) => {
                self.memory.end_load();
                self.fetches.extend(left);
                // One that cannot be read keeps none of the others waiting.
                let mut over = Ok(());
                for (key, loaded) in all {
                    over = over.and(self.take_loaded(&key, loaded));
                }
                over?;
            }
            Event::Deadlines(found) => {
                let found = found.map_err(|error| self.storage(&error))?;
                self.deadlines.finish_scan(found);
            }
            Event::Expired(found, took) => {
                let found = found.map_err(|error| self.storage(&error))?;
                let rest = (took * retention::PAUSE_FACTOR).clamp(retention::SWEEP_INTERVAL, retention::PAUSE_MAX);
                let pause = if found.next.is_none() { rest } else { retention::CONTINUE_DELAY };
                self.sweep_after = found.next;
                self.sweep_at = Some(Instant::now() + pause);
                for Expired { entity, run_id } in found.expired {
                    self.admit(ShardMessage::one_way(entity, input::Kind::Purge(Purge { run_id })));
                }
            }
            Event::Refill(refill, read) => {
                self.backlog.refilled(refill);
                read.map_err(|error| self.storage(&error))?;
            }
            Event::Barrier(key, passed) => self.barrier_ended(&key, passed),
            Event::SweepBarrier(true) => self.sweep(),
            Event::SweepBarrier(false) => self.sweep_at = Some(Instant::now() + retention::SWEEP_INTERVAL),
            Event::ErasurePlan(key, erasure) => self.erasure_planned(&key, erasure)?,
            Event::Quarantined(found) => self.quarantined_counted(found)?,
        }
        Ok(())
    }

    fn take_loaded(
        &mut self,
        key: &EntityKey,
        loaded: Result<Loaded, bristlecone_storage::state::Error>,
    ) -> Result<(), EpochEndReason> {
        let Some(entry) = self.entities.get(key) else { return Ok(()) };
        let waiting = entry.waiting.take().unwrap_or_default();
        match loaded {
            Ok(Loaded { entity, runs, faults, bytes }) => {
                if let Some(entity) = entity {
                    entry.cached = Some(Box::new(CachedEntity::new(entity)));
                }
                let mut read = Vec::new();
                if let Some(cached) = entry.cached.as_deref_mut() {
                    cached.has_ready_message = !waiting.is_empty();
                    cached.faults.merge(faults);
                    for (run_id, run) in runs {
                        match run {
                            Some((run, first)) => {
                                cached.entity.runs.insert(run_id, Arc::new(run));
                                read.push(first);
                            }
                            None => {
                                cached.unknown_runs.insert(run_id);
                            }
                        }
                    }
                    let soft = machine::deadline(&cached.entity).soft;
                    self.deadlines.set_soft(key, soft);
                }
                for first in read {
                    self.entities.push_recent(key, first);
                }
                self.reweigh(key, bytes, 0);
            }
            Err(error) => return Err(self.storage(&error)),
        }
        self.ready.extend(waiting);
        Ok(())
    }

    /// Wakes the chains that are due, and keeps the near future in memory.
    fn wake_due(&mut self) {
        if Instant::now() < self.wakes_from {
            return;
        }
        let now = self.now();
        // Wakes that wait among the messages of a deferred namespace must not hold up the timers of others.
        let has_room = self.waking < deadlines::WAKES_MAX + self.ready.deferred_len();
        let due = if has_room { self.deadlines.due(now, &self.ready.deferred()) } else { Vec::new() };
        self.waking += due.len();
        for key in due {
            let entity = EntityId {
                namespace_id: key.namespace_id().to_string(),
                workflow_id: key.workflow_id().to_string(),
                namespace: String::new(),
            };
            self.admit(ShardMessage::one_way(entity, input::Kind::Wake(Wake {})));
        }
        if let Some(scan) = self.deadlines.next_scan(now) {
            self.read_rows(move |store| Event::Deadlines(scan.read(store)));
        }
    }

    /// Sends the backlog's pending offers and starts its refills.
    pub fn pursue_backlog(&mut self) {
        let (offers, refills) = self.backlog.take_work(self.group.id());
        for offer in offers {
            self.ctx.queues.offer(offer);
        }
        let evicted = self.backlog.take_announcement();
        if !evicted.is_empty() {
            self.ctx.queues.announce_evicted(&evicted);
        }
        for mut refill in refills {
            let slots = self.slots.clone();
            self.read_rows(move |store| {
                let read = refill.read(store, slots);
                Event::Refill(refill, read)
            });
        }
    }

    /// Has a reader task look for runs whose retention is over.
    fn sweep(&mut self) {
        let now = self.now();
        let slots: Vec<Slot> = self.slots.clone().collect();
        let meta = self.ctx.meta.borrow().clone();
        let retentions =
            meta.namespaces().map(|entry| (entry.record.id.clone(), entry.for_machine.retention)).collect();
        let after = self.sweep_after.clone();
        self.read_rows(move |store| {
            let begun = Instant::now();
            let found = retention::sweep(store, &slots, &retentions, now, after.as_ref());
            Event::Expired(found, begun.elapsed())
        });
    }

    fn offer_again(&mut self) {
        let wanted = self.reoffer.take();
        if !planted::has(Bug::OfferedOnce) {
            if wanted.all {
                self.backlog.reoffer();
            }
            for queue in &wanted.queues {
                self.backlog.reoffer_queue(queue);
                self.backlog.on_poll(queue);
            }
        }
        for id in self.queries.untaken(|queue| wanted.all || wanted.queues.contains(queue)) {
            self.offer_query(id);
        }
    }

    pub fn offer_query(&self, id: u64) {
        if let Some(offer) = self.queries.offer(id, self.group.id()) {
            self.ctx.queues.offer(offer);
        }
    }

    fn expire(&mut self) {
        let now = Instant::now();
        if now < self.expire_at {
            return;
        }
        self.expire_at = now + EXPIRE;
        if self.sweep_at.is_some_and(|at| at <= now) {
            self.sweep_at = None;
            // The retention may have been extended and a purge is irreversible, so refresh the metadata first.
            if planted::has(Bug::StaleRetention) {
                self.sweep();
            } else {
                self.after_barrier(Event::SweepBarrier);
            }
        }
        let expired = self.queries.expire(now);
        for id in expired.off_sticky {
            self.offer_off_sticky(id);
        }
        for (query_id, entity, queue) in expired.untaken {
            let asking = ask_for_polls(Arc::clone(&self.ctx), self.mailbox.clone(), entity, query_id, queue);
            self.ctx.tasks.spawn(asking);
        }
        self.expire_updates(now);
    }
}

/// Asks the broker whether a query's queue has pollers, so that the query can fail early if it has none.
async fn ask_for_polls(ctx: Arc<ShardContext>, mailbox: Mailbox, entity: EntityId, query_id: u64, queue: QueueKey) {
    let by = Instant::now() + queries::NO_POLLER_MARGIN;
    let described = ctx.cluster.describe_queue(queue, by).await;
    if described.is_ok_and(|described| !described.polled_lately) {
        // If the mailbox is full, the query times out.
        drop(mailbox.push(ShardMessage {
            entity,
            body: Body::QueryEvent { query_id, event: QueryEvent::NotPolled },
            deadline: None,
        }));
    }
}

fn fetch_some(store: &dyn StateStore, fetches: Vec<Fetch>, mut charge: Charge) -> Event {
    let mut fetches = fetches.into_iter();
    let (mut all, mut bytes) = (Vec::new(), 0);
    while bytes < LOADED_BYTES_MAX
        && let Some(one) = fetches.next()
    {
        let (key, loaded) = fetch(store, one);
        bytes += loaded.as_ref().map_or(0, |loaded| loaded.bytes);
        all.push((key, loaded));
    }
    charge.resize(bytes);
    Event::Loaded(all, fetches.collect(), charge)
}

fn fetch(store: &dyn StateStore, fetch: Fetch) -> (EntityKey, Result<Loaded, bristlecone_storage::state::Error>) {
    let Fetch { key, entity, runs, also } = fetch;
    let loaded = match fetch_rows(store, key.slot(), &entity, runs, also) {
        Ok(loaded) => Ok(loaded),
        Err(LoadError::Store(error)) => Err(error),
        // Keep only the entity record, which is enough to quarantine and delete the entity.
        Err(LoadError::Corrupt(reason)) => loader::record(store, key.slot(), &entity).map(|record| Loaded {
            entity: Some(Entity { record, ..Entity::new(entity) }),
            runs: Vec::new(),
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
    let current = entity.as_ref().and_then(|entity| entity.record.as_ref()).map(|record| &record.current_run_id);
    let (mut runs, mut faults) = (Vec::with_capacity(run_ids.len()), Faults::default());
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
    let run_bytes = runs.iter().filter_map(|(_, run)| run.as_ref()).map(|(run, _)| weigh_run(run));
    let bytes = entity.as_ref().map_or(0, weigh_entity) + run_bytes.sum::<usize>();
    Ok(Loaded { entity, runs, faults, bytes })
}

/// Returns whether the message is a wake or an outbox reply. No caller retries those, so they are exempt from the limit.
fn comes_once(body: &Body) -> bool {
    use input::Kind::{Answer, Wake};
    matches!(body, Body::Input { input, .. } if matches!(input.kind, Some(Wake(_) | Answer(_))))
}

/// Returns whether the message is a timer wake.
pub fn is_wake(body: &Body) -> bool {
    matches!(body, Body::Input { input, .. } if matches!(input.kind, Some(input::Kind::Wake(_))))
}

/// Returns the run that the message names, if any, so that it can be loaded together with the entity.
pub fn explicit_run(body: &Body) -> Option<String> {
    match body {
        Body::Input { input, .. } => machine::entity::load::runs_needed(input, None).into_iter().next(),
        Body::Query { request, .. } => request.execution.as_ref().map(|execution| execution.run_id.clone()),
        Body::AwaitHistory { head, .. } => {
            head.head.as_ref().and_then(|head| head.execution.as_ref()).map(|execution| execution.run_id.clone())
        }
        Body::AnswerQuery { .. } | Body::QueryEvent { .. } | Body::Repair { .. } => None,
    }
}

/// Fails a message that was not executed.
pub fn reject(message: ShardMessage, error: CallError) {
    match message.body {
        Body::Input { respond: ReplyTo::Caller(respond), .. }
        | Body::Query { respond, .. }
        | Body::AnswerQuery { respond, .. }
        | Body::AwaitHistory { respond, .. }
        | Body::Repair { respond, .. } => drop(respond.send(Err(error))),
        // Dropping a claim's channel makes the broker retry it.
        Body::Input { respond: ReplyTo::Claim(_) | ReplyTo::Discard, .. } | Body::QueryEvent { .. } => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn shard_time_never_runs_backwards_and_does_not_rush_after_the_wall_was_set_back() {
        let mut time = ShardTime::new(1_000);
        assert_eq!(time.read(5_000), 5_000);
        tokio::time::advance(Duration::from_nanos(300)).await;
        assert_eq!(time.read(10), 5_300);
        tokio::time::advance(Duration::from_nanos(100)).await;
        assert_eq!(time.read(310), 5_400);
        assert_eq!(time.read(9_000), 9_000);
    }
}
