//! Rebuilds the actor's in-memory state from the store when an epoch begins.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bristlecone_proto::entity::{Wake, input};
use bristlecone_raft::{Epoch, Group};
use bristlecone_storage::planted;
use bristlecone_storage::planted::Bug;
use bristlecone_storage::state::keys::Slot;
use bristlecone_storage::state::{Direction, Error, Read, keys};
use prost::Message;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Actor;
use crate::loader::report_undecodable;
use crate::memory::{CacheShare, Tenant};
use crate::shard::background::Background;
use crate::shard::backlog::Backlog;
use crate::shard::cache::EntityCache;
use crate::shard::clock::ShardTime;
use crate::shard::deadlines::Deadlines;
use crate::shard::due_calls::DueCalls;
use crate::shard::due_runs::DueRuns;
use crate::shard::mailbox::{Mailbox, ShardMessage};
use crate::shard::memory::CacheBudget;
use crate::shard::outbox::Outbox;
use crate::shard::places::Places;
use crate::shard::proposer::Proposer;
use crate::shard::queries::Queries;
use crate::shard::reoffer::ReofferRequests;
use crate::shard::retention::Sweeper;
use crate::shard::status::Monitor;
use crate::shard::wakes::WakeThrottle;
use crate::shard::{EntityKey, ShardContext, deadlines};

/// The state that outlives epochs and connects each actor to the shard's handle.
#[derive(Clone)]
pub struct Channels {
    /// Incoming messages.
    pub mailbox: Mailbox,
    /// Incoming re-offer requests.
    pub reoffer: Arc<ReofferRequests>,
    /// True while the actor must stop for a leadership transfer.
    pub stop: watch::Receiver<bool>,
    /// Receives the actor's progress.
    pub monitor: Arc<Monitor>,
}

impl Actor {
    /// Creates the actor of a new epoch from the stored deadlines, tasks and outbox rows. Returns `None` if the group
    /// has no slot range or the store cannot be read.
    pub async fn recover(ctx: Arc<ShardContext>, group: Group, epoch: Epoch, channels: Channels) -> Option<Self> {
        let extent = group.extent()?;
        let slots = Slot::try_from(extent.first_slot).ok()?..Slot::try_from(extent.end_slot).ok()?;
        let mut time = ShardTime::new(epoch.time);
        let now = time.read(ctx.time());
        let store = Arc::clone(&ctx.store);
        let range = slots.clone();
        let share = CacheShare::new(&ctx.memory.backlogs, group.id());
        let mut deadlines = Deadlines::new(CacheShare::new(&ctx.memory.deadlines, group.id()));
        let scan = deadlines.first_scan(slots.clone(), now);
        let read = ctx.tasks.blocking(move || Recovered::read(&*store, range, share, scan)).await;
        let recovered = read.inspect_err(|error| ctx.read_failures.report(error)).ok()?;
        deadlines.finish_scan(recovered.deadlines);
        let mut outbox = Outbox::default();
        let sends = if planted::has(Bug::OutboxForgotten) { Vec::new() } else { recovered.sends };
        for (sender, sequence, send) in sends {
            outbox.charge(&ctx.memory, &sender, sequence, Some(&send));
            outbox.added(&sender, sequence, send);
        }
        let Channels { mailbox, reoffer, stop, monitor } = channels;
        let is_held = ctx.meta.borrow().is_held();
        let places_charge = ctx.memory.backlogs.charge(Tenant::numbered(group.id()), recovered.places.bytes());
        let mut actor = Self {
            mailbox,
            reoffer,
            stop,
            monitor,
            due_calls: Arc::new(DueCalls::new(slots.clone(), now)),
            due_runs: Arc::new(DueRuns::new(group.id(), slots.clone(), now)),
            slots,
            time,
            background: Background::new(Arc::clone(&ctx)),
            queries: Queries::new(ctx.entropy.next() as u64),
            entities: EntityCache::new(ctx.entities_max),
            cache_budget: CacheBudget::new(Arc::clone(&ctx.memory), group.id()),
            fetcher: Default::default(),
            ready: Default::default(),
            pending: Default::default(),
            proposer: Proposer::new(group, epoch),
            deadlines,
            wakes: WakeThrottle::after_failover(),
            backlog: recovered.backlog,
            places: recovered.places,
            places_charge,
            outbox,
            update_waits: Default::default(),
            sweeper: Sweeper::after_failover(Arc::clone(&ctx.dynamic)),
            repairs: Default::default(),
            quarantine_counter: Default::default(),
            size_warnings: Default::default(),
            meters: super::Meters::new(),
            meta_changes: ctx.meta.clone(),
            is_held,
            expire_at: Instant::now(),
            passed_barrier: false,
            ctx,
        };
        actor.quarantine_counter.request(&actor.background, actor.slots.clone());
        // Wake each sender with a corrupt outbox row. Loading it fails, which quarantines it.
        // The test clock may know of steps that the last epoch did not commit, and a wake corrects that.
        let tracked = actor.ctx.test_clock.as_ref().map(|clock| clock.tracked()).unwrap_or_default();
        for key in recovered.corrupt_senders.into_iter().chain(tracked) {
            actor.admit(ShardMessage::one_way(key.to_id(), input::Kind::Wake(Wake {})));
            actor.wakes.queued();
        }
        Some(actor)
    }
}

struct Recovered {
    backlog: Backlog,
    places: Places,
    deadlines: deadlines::ScanResult,
    sends: Vec<(EntityKey, u64, bristlecone_proto::entity::Send)>,
    /// Entities with an outbox row that cannot be decoded.
    corrupt_senders: BTreeSet<EntityKey>,
}

impl Recovered {
    fn read(
        store: &(impl Read + ?Sized),
        slots: Range<Slot>,
        share: CacheShare,
        scan: deadlines::Scan,
    ) -> Result<Self, Error> {
        let slots: Vec<Slot> = slots.collect();
        let backlog = Backlog::read(store, &slots, share)?;
        let places = Places::read(store, &slots)?;
        let deadlines = scan.read(store)?;
        let (mut sends, mut corrupt_senders) = (Vec::new(), BTreeSet::new());
        for slot in slots {
            store.scan(&keys::outbox(slot), Direction::Forward, &mut |key, value| {
                if let Ok((_, keys::Key::Outbox { namespace, workflow, sequence })) = keys::Key::parse(key) {
                    let sender = EntityKey::new(&namespace.to_string(), &workflow);
                    match bristlecone_proto::entity::Send::decode(value) {
                        Ok(send) => sends.push((sender, sequence, send)),
                        Err(error) => {
                            report_undecodable("outbox", &error);
                            corrupt_senders.insert(sender);
                        }
                    }
                }
                std::ops::ControlFlow::Continue(())
            })?;
        }
        // A sender's other messages must not overtake the corrupt one.
        sends.retain(|(sender, ..)| !corrupt_senders.contains(sender));
        Ok(Self { backlog, places, deadlines, sends, corrupt_senders })
    }
}
