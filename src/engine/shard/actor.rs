//! The actor: the loop that runs a shard during one epoch. It takes messages, decides them, commits a batch and sends
//! the replies. To *decide* a message is to run it against its entity and add the resulting writes to the batch.
//!
//! The actor only orchestrates. Its state is divided among components in the sibling modules, none of which can see the
//! actor. The child modules hold the operations that span several components.

mod barrier;
mod commit;
mod concurrency;
mod decide;
mod early_offers;
mod erasure;
mod hand_over;
mod hold;
mod isolate;
mod meters;
mod migration;
mod purge;
mod recover;

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::memory::Charge;
use bristlecone_machine as machine;
use bristlecone_machine::input::Lane;
use bristlecone_proto::Message;
use bristlecone_proto::entity::{Wake, import, input};
use bristlecone_proto::node::{Offer, VersionFilter};
use bristlecone_proto::raft::Extent;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_runtime::planted;
use bristlecone_runtime::{UnixNanos, compute, next_tick};
use bristlecone_storage::state::keys::Slot;
use bristlecone_storage::state::{Error, Probe, keys};
use futures::FutureExt;
use futures::future::OptionFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use self::early_offers::EarlyOffers;
use self::meters::Meters;
use super::background::{Background, Event};
use super::backlog::Backlog;
use super::cache::EntityCache;
use super::cache::Turn;
use super::clock::ShardTime;
use super::deadlines::Deadlines;
use super::delivery::OutcomeReport;
use super::due_calls::DueCalls;
use super::due_runs::DueRuns;
use super::fetch::{Fetcher, Loaded};
use super::group_commit::ShardCommits;
use super::mailbox::{Body, Mailbox, QueryEvent, ReplyTo, ShardMessage, explicit_run, reject};
use super::memory::CacheBudget;
use super::outbox::Outbox;
use super::pending::PendingBatch;
use super::permits::Permits;
use super::proposer::Proposer;
use super::quarantine::QuarantineCounter;
use super::queries::{PollerCheck, Queries};
use super::quotas::ShardQuotas;
use super::ready::ReadyQueue;
use super::reindex::ReindexQueue;
use super::reoffer::ReofferRequests;
use super::retention::Sweeper;
use super::sizes::SizeWarnings;
use super::split::SplitRequest;
use super::status::{EpochEndReason, Monitor};
use super::updates::UpdateWaits;
use super::wakes::WakeThrottle;
use super::{CallError, EntityKey, ShardContext, queries};
use crate::matching::STICKY_IDLE_TIMEOUT;
use crate::metadata::MetaView;

pub use self::hand_over::SoftStarts;
pub use self::recover::Channels;

/// Maximum number of messages that the actor takes from each lane in one pass over the mailbox.
const TAKE: [(Lane, usize); 4] = [
    (Lane::Completions, 512),
    (Lane::Changes, 256),
    (Lane::Starts, 256),
    (Lane::Reads, 256),
];
/// Backpressure: starts stay in the mailbox while this many messages are ready.
const STARTS_READY_MAX: usize = 128;
/// A step counts as short if its input and its entity use at most this much memory.
const SHORT_INPUT_BYTES: usize = 256 << 10;
const SHORT_ENTITY_BYTES: usize = 1 << 20;
/// The limit for a step that only starts, heartbeats or completes one task. Its cost depends on the size of its entity
/// only when that is checked or weighed, so the steps of a fan-out need not each move to another thread.
const SHORT_TASK_ENTITY_BYTES: usize = 8 << 20;
/// How often query and update timeouts are checked.
const EXPIRE_INTERVAL: Duration = Duration::from_millis(250);

/// The owner of a shard during one epoch.
pub struct Actor {
    ctx: Arc<ShardContext>,
    /// The shard's extent when the epoch began, and its slots.
    extent: Extent,
    slots: Range<Slot>,
    time: ShardTime,

    // Shared with the shard's handle; see `Channels`.
    mailbox: Mailbox,
    reoffer: Arc<ReofferRequests>,
    split: Arc<SplitRequest>,
    stop: watch::Receiver<bool>,
    monitor: Arc<Monitor>,

    // The path of a message, from loading its entity to committing its batch.
    background: Background,
    fetcher: Fetcher,
    /// The entities that are blocked until their cold rows can be looked up.
    cold_lookups: Vec<EntityKey>,
    entities: EntityCache,
    cache_budget: CacheBudget,
    ready: ReadyQueue,
    pending: PendingBatch,
    proposer: Proposer,
    early_offers: EarlyOffers,
    commits: ShardCommits,
    /// While a batch waits, so do the outcomes of soft starts. No worker waits for them, and they can share a write.
    delayed_outcomes: Option<Vec<OutcomeReport>>,

    /// The soft starts of the previous epoch whose entities are not loaded yet.
    inherited_starts: SoftStarts,
    /// The previous value of each soft start that the uncommitted batch has changed.
    starts_before_batch: HashMap<EntityKey, Option<machine::SoftStartedTask>>,
    /// The ids of the runs that imports may have added to the uncommitted batch, with their slots.
    imported_in_batch: HashSet<(Slot, String)>,

    // Mirrors of stored rows, rebuilt in every epoch.
    deadlines: Deadlines,
    backlog: Backlog,
    permits: Permits,
    /// Permits cannot be evicted, so they reduce the memory that is left for backlogs.
    permits_charge: Charge,
    outbox: Outbox,
    quotas: ShardQuotas,
    due_runs: Arc<DueRuns>,
    due_calls: Arc<DueCalls>,

    // Waiting callers and periodic work.
    queries: Queries,
    update_waits: UpdateWaits,
    wakes: WakeThrottle,
    sweeper: Sweeper,
    reindexes: ReindexQueue,
    quarantine_counter: QuarantineCounter,
    size_warnings: SizeWarnings,
    meters: Meters,

    /// The cluster is held, so the actor only responds to callers. It fires no timers, offers no tasks,
    /// sends no messages and purges no runs.
    is_held: bool,
    /// The actor is about to split the shard, so it makes no more soft starts.
    is_splitting: bool,
    /// Wakes an idle actor when the metadata changes, which may begin or end a hold, or change the routing of tasks.
    meta_changes: watch::Receiver<Arc<MetaView>>,
    /// When the epoch began.
    began: Instant,
    /// When timeouts are next checked.
    expire_at: Instant,
    /// Whether the message being decided has waited for a metadata read barrier.
    passed_barrier: bool,
}

impl Actor {
    /// Runs the actor until the epoch ends. `began` and `began_at` are the monotonic and the wall time from before the
    /// epoch's first entry was proposed.
    pub async fn run(&mut self, began: Instant, began_at: UnixNanos) -> EpochEndReason {
        self.proposer.opened(began, began_at);
        self.read_usage().await;
        self.refresh_permits();
        loop {
            self.monitor.iteration_began();
            if *self.stop.borrow() && self.inherited_starts.is_empty() {
                return self
                    .persist_soft_starts()
                    .await
                    .err()
                    .unwrap_or(EpochEndReason::LeadershipTransfer);
            }
            if let Some(split) = self
                .split
                .due(self.proposer.group())
                .filter(|_| self.inherited_starts.is_empty())
            {
                return self.end_with_split(split).await;
            }
            if self.is_newly_held() && self.inherited_starts.is_empty() {
                return self.persist_soft_starts().await.err().unwrap_or(EpochEndReason::Held);
            }
            if self.is_held && !self.ctx.meta.borrow().is_held() {
                self.is_held = false;
                self.wakes.restart_grace_period();
            }
            // Check here too, because a busy shard never reaches `wait`.
            if self.reoffer.notified().now_or_never().is_some() {
                self.offer_again();
            }
            self.take_messages();
            self.wait_for_more_messages().await;
            self.follow_frozen_namespaces();
            self.wake_due();
            self.expire();
            self.sweep_if_due();
            self.trim_cache();
            let deciding_since = Instant::now();
            self.decide_batch();
            if self.meters.decisions != [0; 2] {
                self.monitor
                    .decided(deciding_since.elapsed(), std::mem::take(&mut self.meters.decisions));
            }
            self.start_fetching();
            let idle = self.pending.is_empty();
            if let Err(reason) = self.commit().await {
                return reason;
            }
            // A reindex reads the store directly, so run it now, while no batch is pending.
            match self
                .reindexes
                .run_next(&*self.ctx.store, &self.slots, self.proposer.limits(), &mut self.pending)
            {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => return self.read_failed(&error),
            }
            if !idle {
                continue;
            }
            // Offers and messages that were recovered or read from the store do not depend on a batch.
            self.dispatch();
            if !self.ready.is_empty() || !self.mailbox.is_empty() {
                // An empty batch commits without awaiting anything, so yield to let other tasks use this thread.
                tokio::task::yield_now().await;
            } else if let Err(reason) = self.wait().await {
                return reason;
            }
        }
    }

    /// Returns the epoch's due calls, which the actor shares with the outbound job.
    pub fn due_calls(&self) -> Arc<DueCalls> {
        Arc::clone(&self.due_calls)
    }

    /// Returns the epoch's due runs, which the actor shares with the archiver.
    pub fn due_runs(&self) -> Arc<DueRuns> {
        Arc::clone(&self.due_runs)
    }

    /// Fails every waiting caller after the epoch has ended. Callers in the pending batch get `error`.
    pub fn fail(&mut self, error: &CallError) {
        let (_, _, effects) = self.pending.take();
        effects.fail(error);
        for message in std::mem::take(&mut self.ready) {
            reject(message, CallError::NotLeader { hint: None });
        }
        self.queries.fail_all();
        self.entities.fail_all();
        // Freeing a full cache takes hundreds of milliseconds, for which the next epoch must not wait.
        let entities = std::mem::replace(&mut self.entities, EntityCache::new(0));
        self.ctx.tasks.spawn(async { compute(|| drop(entities)) });
    }

    /// Decides ready messages until the batch has used its work budget.
    ///
    /// Short steps run in place. Before the first step that may be long, this thread's other tasks are moved to another
    /// thread, so that Raft and the peer transport never wait for the rest of the batch.
    fn decide_batch(&mut self) {
        self.ready.begin_batch();
        let full = self.proposer.limits().full;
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

    /// Returns whether a step is certain to take at most a few milliseconds. The cost of a step normally depends on the
    /// sizes of its input and its entity. Schedules are the exception, because even a small spec can need a long search
    /// for the next matching time.
    fn is_short(&mut self, message: &ShardMessage) -> bool {
        let Some(cached) = self.entities.loaded(&EntityKey::of(&message.entity)) else {
            return true;
        };
        let is_small_input = match &message.body {
            Body::Input { input, .. } if creates_schedule(input.kind.as_ref()) => false,
            Body::Input {
                respond: ReplyTo::Caller(respond),
                ..
            } => respond.charged_bytes() <= SHORT_INPUT_BYTES,
            Body::Input { input, .. } => input.encoded_len() <= SHORT_INPUT_BYTES,
            _ => true,
        };
        let bytes_max = if is_task_step(&message.body) {
            SHORT_TASK_ENTITY_BYTES
        } else {
            SHORT_ENTITY_BYTES
        };
        is_small_input && cached.entity.schedule.is_none() && cached.weight.bytes() <= bytes_max
    }

    /// Waits for a message, a background result, a deadline, or a change of leadership.
    async fn wait(&mut self) -> Result<(), EpochEndReason> {
        if self.queries.is_empty() && self.ctx.test_clock.as_ref().is_some_and(|clock| clock.try_jump()) {
            let now = self.now();
            self.due_calls.jumped(now);
            return Ok(());
        }
        self.monitor.idle();
        let wake_at = self.next_wake();
        let mut leadership = self.proposer.group().leadership();
        if !leadership.borrow_and_update().is_local {
            return Err(EpochEndReason::NotLeader);
        }
        tokio::select! {
            () = self.mailbox.arrived() => {}
            event = self.background.next_event() => {
                if let Some(event) = event {
                    self.take_event(event)?;
                }
            }
            () = sleep_until(wake_at) => {}
            () = self.reoffer.notified() => self.offer_again(),
            Ok(()) = self.meta_changes.changed() => {}
            Some(()) = OptionFuture::from(self.ctx.test_clock.as_ref().map(|clock| clock.unblocked())) => {}
            _ = self.stop.changed() => {}
            () = self.split.arrived.notified() => {}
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

        let instant =
            |due: UnixNanos| now_at + Duration::from_nanos(u64::try_from(due.saturating_sub(now)).unwrap_or(0));
        let due = self.wakes.next_due(&self.deadlines, instant);
        let send_at = self.outbox.next_send().map(instant);
        let page_at = self.outbox.next_page_at();
        let due = [
            due,
            send_at,
            page_at,
            self.backlog.next_reoffer(),
            self.sweeper.next_at(),
        ];
        let due = due.into_iter().flatten().min().filter(|_| !self.is_held);
        // Wake up periodically regardless, to advance the deadline horizon.
        let latest = next_tick(Duration::from_secs(10));
        let waits = !self.queries.is_empty() || !self.update_waits.is_empty();
        due.unwrap_or(latest)
            .min(latest)
            .min(if waits { self.expire_at } else { latest })
    }

    fn now(&mut self) -> UnixNanos {
        self.time.read(self.ctx.time())
    }

    /// Takes messages from the mailbox and admits them.
    fn take_messages(&mut self) {
        // Starts left in their lane wait behind all other work, and are shed if that takes too long.
        let takes_starts = self.ready.len() < STARTS_READY_MAX;
        let mut taken = VecDeque::new();
        let deferred = self.ready.deferred();
        for (lane, max) in TAKE
            .into_iter()
            .filter(|(lane, _)| takes_starts || *lane != Lane::Starts)
        {
            self.mailbox.take_except(&deferred, lane, max, &mut taken);
        }
        // A probe checks whether the store has no rows for an entity. One probe can serve all of these messages,
        // because only cached entities get new rows, and cached entities are never probed.
        let store = Arc::clone(&self.ctx.store);
        let mut probe = store.probe();
        for message in taken {
            // Do not load an entity for a caller that has timed out.
            if message.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                reject(message, CallError::Busy);
            } else if let Some(message) = self.start_at_once(message) {
                if let Some(message) = self.early_offers.keep_claim(message) {
                    self.admit_with(message, &mut probe);
                }
            } else {
                self.meters.cache_requests.increment(1);
            }
        }
    }

    /// Makes a message ready, or queues it until its entity is loaded or unblocked.
    fn admit(&mut self, message: ShardMessage) {
        let store = Arc::clone(&self.ctx.store);
        self.admit_with(message, &mut store.probe());
    }

    fn admit_with(&mut self, message: ShardMessage, is_surely_empty: &mut Probe<'_>) {
        if let Body::Reindex { slot, reindex, respond } = message.body {
            return self.reindexes.push(slot, reindex, respond);
        }
        let key = EntityKey::of(&message.entity);
        if !self.slots.contains(&key.slot()) {
            return reject(message, CallError::WrongShard);
        }
        self.meters.cache_requests.increment(1);
        let Some(message) = self.entities.admit(&key, message, &mut self.ready) else {
            return;
        };
        let also = explicit_run(&message.body);
        // Most starts are for a new workflow id. If the store has no rows for it, skip the reader task.
        if also.is_none() && is_surely_empty(&keys::entity_rows(key.slot(), key.namespace_id(), key.workflow_id())) {
            self.inherited_starts.remove(&key);
            self.entities.insert_new(key, message.entity.clone());
            self.ready.push_back(message);
        } else {
            self.meters.cache_misses.increment(1);
            self.fetcher.request_entity(key.clone(), message.entity.clone(), also);
            self.entities.insert_loading(key, message);
        }
    }

    fn start_fetching(&mut self) {
        self.request_cold_rows();
        self.fetcher
            .start(&self.background, &self.ctx.memory, self.ready.is_empty());
    }

    fn trim_cache(&mut self) {
        if self.cache_budget.trim(&mut self.entities) {
            // The cache is still too large. An entity with a soft start cannot be evicted, so persist the soft starts.
            // Those of speculative tasks stay, because their updates pin the entity anyway.
            let is_normal = |entity: &&machine::Entity| entity.current().is_some_and(|run| run.speculative.is_none());
            let ids: Vec<_> = self
                .entities
                .soft_started()
                .filter(is_normal)
                .map(|entity| entity.id.clone())
                .collect();
            for id in ids {
                self.admit(ShardMessage::one_way(id, hand_over::persist_start()));
            }
        }
    }

    /// Reports a failed read, and returns the reason to end the epoch with.
    fn read_failed(&self, error: &Error) -> EpochEndReason {
        self.ctx.read_failures.report(error);
        EpochEndReason::Storage
    }

    /// Passes the result of a background task to its component.
    fn take_event(&mut self, event: Event) -> Result<(), EpochEndReason> {
        match event {
            Event::Loaded(all, left, _charge) => {
                self.fetcher.finished(left);
                // A failed fetch must not leave the other entities blocked.
                let mut result = Ok(());
                for (key, loaded) in all {
                    result = result.and(self.take_loaded(&key, loaded));
                }
                result?;
            }
            Event::Deadlines(found) => {
                let found = found.map_err(|error| self.read_failed(&error))?;
                self.deadlines.finish_scan(found);
            }
            Event::Tasks(page) => self.take_task_page(page.map_err(|error| self.read_failed(&error))?),
            Event::Outbox(page) => self.take_outbox_page(page.map_err(|error| self.read_failed(&error))?),
            Event::Permits(read) => self.take_permits(*read.map_err(|error| self.read_failed(&error))?),
            Event::Usage(read) => self.quotas.finish_read(read.map_err(|error| self.read_failed(&error))?),
            Event::Expired(found, took) => self.purge(found.map_err(|error| self.read_failed(&error))?, took),
            Event::Purged => self.sweeper.page_purged(),
            Event::Refill(refill, read) => {
                self.backlog.refilled(refill);
                read.map_err(|error| self.read_failed(&error))?;
            }
            Event::Barrier(key, passed) => self.barrier_ended(&key, passed),
            Event::SweepBarrier(true) => self.sweep(),
            Event::SweepBarrier(false) => self.sweeper.postpone(),
            Event::ErasurePlan(key, erasure) => self.erasure_planned(&key, erasure)?,
            Event::Quarantined(found) => {
                self.quarantine_counter.finished(&self.background, self.slots.clone());
                self.monitor
                    .set_quarantined(found.map_err(|error| self.read_failed(&error))?);
            }
        }
        Ok(())
    }

    fn take_loaded(&mut self, key: &EntityKey, loaded: Result<Loaded, Error>) -> Result<(), EpochEndReason> {
        let Some(waiting) = self.entities.unblock(key) else {
            return Ok(());
        };
        let loaded = loaded.map_err(|error| self.read_failed(&error))?;
        let bytes = loaded.bytes;
        if let Some(cached) = self.entities.finish_load(key, loaded) {
            self.deadlines.set_soft(key, machine::deadline(&cached.entity).soft);
            self.outbox.adopt(&self.ctx.memory, key, &cached.entity);
        }
        self.restore_soft_start(key);
        self.cache_budget.reweigh(&mut self.entities, key, bytes, 0);
        let waiting: Vec<_> = waiting
            .into_iter()
            .filter_map(|message| self.start_at_once(message))
            .collect();
        if let Some(cached) = self.entities.loaded(key) {
            cached.turn = if waiting.is_empty() { Turn::Idle } else { Turn::Ready };
        }
        self.ready.extend(waiting);
        Ok(())
    }

    /// Wakes the entities that are due, and loads upcoming deadlines.
    fn wake_due(&mut self) {
        if self.is_held || self.wakes.is_in_grace_period() {
            return;
        }
        let now = self.now();
        for key in self.wakes.take_due(&mut self.deadlines, &self.ready, now) {
            self.admit(ShardMessage::one_way(key.to_id(), input::Kind::Wake(Wake {})));
        }
        if let Some(scan) = self.deadlines.next_scan(now) {
            self.background
                .read_rows(move |store| Event::Deadlines(scan.read(store)));
        }
    }

    /// Sends the backlog's pending offers and starts its refills.
    fn dispatch_backlog(&mut self) {
        let meta = Arc::clone(&self.ctx.meta.borrow());
        if self.backlog.reroute(&meta) {
            self.queries
                .untaken(|_| true)
                .into_iter()
                .for_each(|id| self.offer_query(id));
        }
        let (offers, refills) = self.backlog.take_work(self.proposer.group().id());
        for offer in offers {
            self.offer(offer);
        }
        self.report_spilled();
        let evicted = self.backlog.take_announcement();
        if !evicted.is_empty() {
            self.ctx.queues.announce_evicted(&evicted);
        }
        for mut refill in refills {
            let slots = self.slots.clone();
            self.background.read_rows(move |store| {
                let read = refill.read(store, slots);
                Event::Refill(refill, read)
            });
        }
    }

    fn offer_again(&mut self) {
        let wanted = self.reoffer.take();
        let is_round = wanted.all || wanted.confirmation;
        if is_round {
            self.refresh_permits();
        }
        self.count_permits(wanted.counts);
        if !wanted.queues.is_empty() {
            // A broker requests a queue when its limit is removed.
            self.backlog.set_limits(self.ctx.meta.borrow().concurrency_limits());
        }
        for request in wanted.spills {
            self.backlog.on_spill_request(request);
        }
        for (selection, respond) in wanted.lists {
            // The caller may have stopped waiting.
            drop(respond.send(self.backlog.list(selection, self.slots.clone(), &self.permits)));
        }
        if !planted!(OfferedOnce) {
            if !wanted.all && wanted.confirmation {
                self.backlog.send_digests();
            } else if is_round {
                self.backlog.reoffer();
            }
            for queue in &wanted.queues {
                self.backlog.reoffer_queue(queue);
                self.backlog.on_poll(queue);
            }
        }
        for id in self.queries.untaken(|queue| is_round || wanted.queues.contains(queue)) {
            self.offer_query(id);
        }
    }

    /// Sends an offer. A broker that has seen no poll of a sticky queue cannot tell a new worker from one that is gone,
    /// so the offer says whether the worker has run the workflow recently.
    fn offer(&mut self, mut offer: Offer) {
        let now = bristlecone_proto::time::RealTime(self.now());
        for task in offer.tasks.iter_mut().filter(|task| task.sticky) {
            let cached = task
                .entity
                .as_ref()
                .and_then(|id| self.entities.loaded(&EntityKey::of(id)));
            let idle = cached
                .and_then(|cached| cached.entity.runs.get(&task.run_id))
                .and_then(|run| {
                    let previous = bristlecone_proto::time::nanos(run.head.previous_started_time.as_ref()?);
                    Some(Duration::from_nanos(run.virtual_time(now).abs_diff(previous)))
                });
            task.is_poll_overdue = idle.is_none_or(|idle| idle > STICKY_IDLE_TIMEOUT);
        }
        offer.first_slot = self.slots.start.into();
        offer.end_slot = self.slots.end.into();
        self.ctx.queues.offer(offer);
    }

    fn offer_query(&mut self, id: u64) {
        let offer = self
            .queries
            .offer(id, self.proposer.group().id(), &self.ctx.meta.borrow());
        if let Some(offer) = offer {
            self.offer(offer);
        }
    }

    /// Offers a query that has left the sticky queue. Its worker appears to be gone, so this also resets the run's
    /// sticky queue for workflow tasks.
    fn offer_off_sticky(&mut self, id: u64) {
        self.offer_query(id);
        if let Some(message) = self.queries.reset_sticky_message(id) {
            self.admit(message);
        }
    }

    /// Periodically handles query and update timeouts.
    fn expire(&mut self) {
        let now = Instant::now();
        if now < self.expire_at {
            return;
        }
        self.expire_at = now + EXPIRE_INTERVAL;
        let expired = self.queries.expire(now, &self.ctx.meta.borrow());
        for id in expired.off_sticky {
            self.offer_off_sticky(id);
        }
        for check in expired.untaken {
            self.ctx
                .tasks
                .spawn(check_for_pollers(Arc::clone(&self.ctx), self.mailbox.clone(), check));
        }
        self.update_waits.expire(&mut self.entities, &mut self.pending, now);
    }
}

fn creates_schedule(kind: Option<&input::Kind>) -> bool {
    match kind {
        Some(input::Kind::Import(it)) => matches!(it.kind, Some(import::Kind::Schedule(_))),
        kind => matches!(kind, Some(input::Kind::CreateSchedule(_))),
    }
}

/// Returns whether the message concerns a single task, so that its step does not visit the run's other rows.
fn is_task_step(body: &Body) -> bool {
    use input::Kind;
    let Body::Input { input, .. } = body else { return false };
    match &input.kind {
        Some(
            Kind::StartWorkflowTask(_)
            | Kind::StartActivity(_)
            | Kind::HeartbeatActivity(_)
            | Kind::CompleteActivity(_)
            | Kind::FailActivity(_),
        ) => true,
        // Other commands may close the run.
        Some(Kind::CompleteWorkflowTask(complete)) => complete.request.as_ref().is_some_and(|request| {
            let mut commands = request.commands.iter().map(|command| &command.attributes);
            !machine::is_page(request)
                && commands.all(|command| matches!(command, Some(Attributes::ScheduleActivityTaskCommandAttributes(_))))
        }),
        _ => false,
    }
}

/// Asks the broker whether a query's queue has pollers, so that the query can fail early if it has none.
async fn check_for_pollers(ctx: Arc<ShardContext>, mailbox: Mailbox, check: PollerCheck) {
    let PollerCheck {
        query_id,
        entity,
        queue,
        version,
    } = check;
    let by = Instant::now() + queries::NO_POLLER_MARGIN;
    let is_drained = version.is_none();
    let filter = version.map(|version| VersionFilter {
        version,
        ..VersionFilter::default()
    });
    let Ok(described) = ctx.cluster.describe_queue(queue, filter, by).await else {
        return;
    };
    let has_pollers = if is_drained {
        !described.pollers.is_empty()
    } else {
        described.polled_recently
    };
    if !has_pollers {
        // If the mailbox is full, the query times out.
        drop(mailbox.push(ShardMessage {
            entity,
            body: Body::QueryEvent {
                query_id,
                event: QueryEvent::NotPolled,
            },
            deadline: None,
        }));
    }
}
