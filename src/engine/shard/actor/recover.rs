//! Rebuilds the actor's in-memory state from the store when an epoch begins.
//!
//! # Contract
//! The actor reads nothing before it serves requests, so a failover takes the same time with any backlog. Entities are
//! loaded on demand, and no step depends on the *mirrors*, which are the in-memory copies of deadline, task, outbox and
//! permit rows. Blocking tasks fill the mirrors in the background, and each mirror's module says how it merges their
//! results with newer changes.

use std::sync::Arc;

use bristlecone_base::memory::{CacheShare, Tenant};
use bristlecone_proto::entity::{Wake, input};
use bristlecone_raft::{Epoch, Group};
use bristlecone_storage::state::keys::Slot;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::{Actor, Batch, Loading, Meters, Mirrors, Phase, Upkeep, WaitingCallers};
use crate::shard::background::{Background, Event};
use crate::shard::backlog::{Backlog, TaskPage};
use crate::shard::cache::EntityCache;
use crate::shard::clock::ShardTime;
use crate::shard::clock_repair::SetBackRequest;
use crate::shard::commit_window::CommitWindow;
use crate::shard::deadlines::Deadlines;
use crate::shard::due_calls::DueCalls;
use crate::shard::due_runs::DueRuns;
use crate::shard::mailbox::{Mailbox, ShardMessage};
use crate::shard::memory::CacheBudget;
use crate::shard::outbox::{Outbox, namespaces_with_messages};
use crate::shard::permits::Permits;
use crate::shard::proposer::Proposer;
use crate::shard::queries::Queries;
use crate::shard::reoffer::ReofferRequests;
use crate::shard::retention::Sweeper;
use crate::shard::split::SplitRequest;
use crate::shard::status::Monitor;
use crate::shard::wakes::WakeThrottle;
use crate::shard::{EntityKey, ShardContext, quotas};

/// The state that outlives epochs and connects each actor to the shard's handle.
#[derive(Clone)]
pub struct Channels {
    /// Incoming messages.
    pub mailbox: Mailbox,
    /// Incoming requests that concern task queues, such as a broker's request to offer tasks again.
    pub reoffer: Arc<ReofferRequests>,
    /// The split that the metadata asks this shard to make, if any.
    pub split: Arc<SplitRequest>,
    /// An operator's request to set the shard's time back, if any.
    pub set_back: Arc<SetBackRequest>,
    /// True while the actor must stop for a leadership transfer.
    pub stop: watch::Receiver<bool>,
    /// Receives the actor's progress.
    pub monitor: Arc<Monitor>,
}

impl Actor {
    /// Creates the actor of a new epoch, and starts reading the stored rows. Returns `None` if the group has no slot
    /// range.
    pub fn recover(ctx: Arc<ShardContext>, group: Group, epoch: Epoch, channels: Channels) -> Option<Self> {
        let extent = group.extent()?;
        let slots = Slot::try_from(extent.first_slot).ok()?..Slot::try_from(extent.end_slot).ok()?;
        let mut time = ShardTime::new(epoch.time);
        let now = time.read(ctx.time());

        let backlog = Backlog::unread(slots.clone(), CacheShare::new(&ctx.memory.backlogs, group.id()));
        let mut deadlines = Deadlines::new(CacheShare::new(&ctx.memory.deadlines, group.id()));
        deadlines.set_frozen(ctx.meta.borrow().frozen_namespaces(), &slots);
        let scan = deadlines.first_scan(slots.clone(), now);
        let outbox = Outbox::new(Arc::clone(&ctx.memory), slots.clone());
        let phase = Phase::new(ctx.meta.borrow().is_held());
        let permits_charge = ctx.memory.backlogs.charge(Tenant::numbered(group.id()), 0);
        let mirrors = Mirrors {
            deadlines,
            backlog,
            permits: Permits::unread(),
            permits_charge,
            outbox,
            quotas: ctx.quotas.lead(extent, epoch.id().term),
            due_runs: Arc::new(DueRuns::new(group.id(), slots.clone(), now)),
            due_calls: Arc::new(DueCalls::new(slots.clone(), now)),
        };

        let mut actor = Self {
            extent,
            slots,
            time,
            began: Instant::now(),
            phase,
            channels,
            meta_changes: ctx.meta.clone(),
            background: Background::new(Arc::clone(&ctx)),
            loading: Loading {
                fetcher: Default::default(),
                cold_lookups: Vec::new(),
                cache_budget: CacheBudget::new(Arc::clone(&ctx.memory), group.id()),
            },
            entities: EntityCache::new(ctx.entities_max),
            ready: Default::default(),
            batch: Batch {
                pending: Default::default(),
                early_offers: Default::default(),
                window: CommitWindow::new(Instant::now()),
                starts_before: Default::default(),
                imported_runs: Default::default(),
            },
            proposer: Proposer::new(group, epoch),
            mirrors,
            waiting: WaitingCallers {
                queries: Queries::new(ctx.entropy.next() as u64),
                update_waits: Default::default(),
                expire_at: Instant::now(),
            },
            upkeep: Upkeep {
                wakes: WakeThrottle::after_failover(),
                sweeper: Sweeper::after_failover(Arc::clone(&ctx.dynamic)),
                reindexes: Default::default(),
                quarantine_counter: Default::default(),
                size_warnings: Default::default(),
                limit_log: Default::default(),
                clock_repair: Default::default(),
            },
            meters: Meters::new(),
            ctx,
        };

        actor
            .upkeep
            .quarantine_counter
            .request(&actor.background, actor.slots.clone());
        actor
            .background
            .read_rows(move |store| Event::Deadlines(scan.read(store)));
        let slots: Vec<Slot> = actor.slots.clone().collect();
        actor
            .background
            .read_rows(move |store| Event::Permits(Permits::read(store, &slots).map(Box::new)));
        let slots = actor.slots.clone();
        actor
            .background
            .read_rows(move |store| Event::OutboxNamespaces(namespaces_with_messages(store, slots)));
        actor.resume_clock_repair();

        // The test clock may know of steps that the last epoch did not commit, so wake each entity that it tracks. The
        // wake's step tells the clock the entity's real state.
        for key in actor.ctx.test_clock.as_ref().map_or_default(|clock| clock.tracked()) {
            actor.wake_now(&key);
        }
        Some(actor)
    }

    /// Starts to read the counters of quota usage. Waits only until the reader has taken its snapshot of the store, so
    /// that the snapshot contains no step of this epoch. Those steps are counted separately.
    pub(super) async fn read_usage(&self) {
        let slots = self.slots.clone();
        let (opened, is_open) = oneshot::channel::<()>();
        self.background.read_rows(move |store| {
            let view = store.view();
            drop(opened);
            Event::Usage(quotas::read(&*view, slots))
        });
        drop(is_open.await);
    }

    /// Requests the next pages of task and outbox rows, and loads the senders of spilled outbox messages. Call this
    /// only when the batch has no unapplied rows.
    pub(super) fn continue_recovery(&mut self) {
        if let Some(page) = self.mirrors.backlog.next_page() {
            self.background.read_rows(move |store| Event::Tasks(page.read(store)));
        }
        for page in self.mirrors.outbox.next_pages() {
            self.background.read_rows(move |store| Event::Outbox(page.read(store)));
        }

        let mut is_loading = false;
        for sender in self.mirrors.outbox.next_senders() {
            if self.entities.begin_load(&sender) {
                self.loading
                    .fetcher
                    .request_entity(sender.clone(), sender.to_id(), None);
                is_loading = true;
            } else {
                self.queue_spilled_messages(&sender);
            }
        }
        if is_loading {
            self.start_fetching();
        }
    }

    /// Adds the tasks of a page. After the last page, reports how long the recovery of all tasks took.
    pub(super) fn take_task_page(&mut self, page: TaskPage) {
        self.mirrors.backlog.add_page(page);
        if !self.mirrors.backlog.is_recovering() {
            let group = self.proposer.group().id();
            let elapsed = self.began.elapsed();
            tracing::info!(group, elapsed_ms = elapsed.as_millis(), "shard tasks recovered");
            metrics::histogram!("sharditem_acquisition_latency", "service_name" => "history").record(elapsed);
        }
    }

    /// Queues an entity's spilled outbox messages, if it is their turn and the entity is in memory.
    pub(super) fn queue_spilled_messages(&mut self, sender: &EntityKey) {
        if !self.mirrors.outbox.has_turn(sender) {
            return;
        }
        let Some(cached) = self.entities.loaded(sender) else {
            return;
        };
        if cached.quarantine_reason().is_none() {
            return self.mirrors.outbox.take_turn(sender, &cached.entity);
        }

        // The messages wait for the end of the quarantine. If the load has only just found the sender corrupt, a wake
        // adds it to the quarantine index.
        self.mirrors.outbox.end_turn(sender);
        if !cached.faults.is_indexed() {
            self.wake_now(sender);
        }
    }

    /// Takes over the stored permits, and then tells their brokers of the new leader.
    pub(super) fn take_permits(&mut self, read: Permits) {
        // A batch may be in flight, so leave the brokers' postponed count requests to the actor's loop. Each request
        // writes a row, and its report must not be sent until that row is committed.
        for request in self.mirrors.permits.finish_read(read) {
            self.channels.reoffer.request_count(&request);
        }
        if self.mirrors.permits.bytes() > 0 {
            self.channels.reoffer.request_all();
        }
    }

    fn wake_now(&mut self, key: &EntityKey) {
        self.admit(ShardMessage::one_way(key.to_id(), input::Kind::Wake(Wake {})));
        self.upkeep.wakes.queued();
    }
}
