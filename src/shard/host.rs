//! Runs one actor per epoch for as long as this node leads the shard.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::entity::{EntityId, Wake, input};
use bristlecone_raft::{Epoch, Group};
use bristlecone_storage::planted::{self, Bug};
use bristlecone_storage::runtime::Clock;
use bristlecone_storage::state::keys::{self, Slot};
use bristlecone_storage::state::{Direction, Error, Read};
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::actor::{Actor, EpochEndReason, FAILOVER_TIMER_GRACE, ShardTime, reject};
use super::backlog::Backlog;
use super::cache::EntityCache;
use super::commit::PendingBatch;
use super::deadlines::{self, Deadlines};
use super::freshness::is_behind_fence;
use super::mailbox::{Mailbox, ShardMessage};
use super::memory::ShardMemory;
use super::outbox::Outbox;
use super::queries::Queries;
use super::reoffer::ReofferRequests;
use super::retention;
use super::sizes::SizeWarnings;
use super::status::Monitor;
use super::{CallError, EntityKey, Shard, ShardContext};
use crate::loader::report_undecodable;
use crate::memory::CacheShare;

/// Runs the epochs of one replica.
pub struct Host {
    ctx: Arc<ShardContext>,
    group: Group,
    mailbox: Mailbox,
    reoffer: Arc<ReofferRequests>,
    leads: watch::Sender<bool>,
    stop: watch::Receiver<bool>,
    monitor: Arc<Monitor>,
}

/// Creates a replica's handle and the host that serves it.
pub fn new(group: Group, ctx: Arc<ShardContext>) -> (Shard, Host) {
    let mailbox = Mailbox::default();
    let reoffer = Arc::new(ReofferRequests::default());
    let (leads, leading) = watch::channel(false);
    let (stopping, stop) = watch::channel(false);
    let monitor = Arc::new(Monitor::default());
    let shard = Shard {
        group: group.clone(),
        mailbox: mailbox.clone(),
        memory: Arc::clone(&ctx.memory),
        reoffer: Arc::clone(&reoffer),
        leads: leading,
        stop: Arc::new(stopping),
        monitor: Arc::clone(&monitor),
    };
    (shard, Host { ctx, group, mailbox, reoffer, leads, stop, monitor })
}

impl Host {
    /// Runs until the group stops.
    pub async fn run(mut self) {
        let mut leadership = self.group.leadership();
        loop {
            let leads = leadership.borrow_and_update().is_local;
            // A skewed clock would fire timers early, so wait for leadership to move instead.
            if leads && !*self.stop.borrow() && self.ctx.clock_is_good() && self.has_fenced_metadata() {
                self.epoch().await;
            }
            // A sender that saw this node as leader a moment ago may still have queued a message.
            for message in self.mailbox.drain() {
                reject(message, CallError::NotLeader { hint: None });
            }
            tokio::select! {
                () = self.mailbox.arrived() => {}
                changed = leadership.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                changed = self.stop.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                // If this node still leads, start another epoch shortly.
                () = tokio::time::sleep(Duration::from_millis(20)), if leads && !*self.stop.borrow() => {}
            }
        }
    }

    fn has_fenced_metadata(&self) -> bool {
        !is_behind_fence(&self.group, &self.ctx.metadata)
    }

    async fn epoch(&mut self) {
        let epoch = match self.group.begin().await {
            Ok(epoch) => epoch,
            Err(error) => {
                tracing::debug!(group = self.group.id(), %error, "failed to begin a shard epoch");
                return;
            }
        };
        // Check again: only now is the cursor guaranteed to be current.
        if !self.has_fenced_metadata() {
            return;
        }
        let started = Instant::now();
        let Some(mut actor) = self.recover(epoch).await else { return };
        self.monitor.epoch_began();
        self.leads.send_replace(true);
        tracing::info!(
            group = self.group.id(),
            term = epoch.id().term,
            restart = epoch.id().restart,
            ready_ms = started.elapsed().as_millis(),
            "shard leadership acquired"
        );
        let over = actor.run().await;
        self.leads.send_replace(false);
        self.monitor.epoch_ended(self.group.id(), over);
        tracing::info!(group = self.group.id(), reason = %over, "shard epoch ended");
        let outcome = match over {
            EpochEndReason::LeadershipTransfer | EpochEndReason::NotLeader => {
                CallError::NotLeader { hint: self.group.leadership().borrow().leader }
            }
            EpochEndReason::Unknown | EpochEndReason::Storage => CallError::Unknown,
        };
        actor.fail(&outcome);
    }

    /// Reads what the actor keeps in memory: deadlines, backlogs, effects under way.
    async fn recover(&self, epoch: Epoch) -> Option<Actor> {
        let extent = self.group.extent()?;
        let slots = Slot::try_from(extent.first_slot).ok()?..Slot::try_from(extent.end_slot).ok()?;
        let mut time = ShardTime::new(epoch.time);
        let now = time.read(self.ctx.clocks.wall());
        let store = Arc::clone(&self.ctx.store);
        let range = slots.clone();
        let share = CacheShare::new(&self.ctx.memory.backlogs, self.group.id());
        let mut deadlines = Deadlines::new(CacheShare::new(&self.ctx.memory.deadlines, self.group.id()));
        let scan = deadlines.first_scan(slots.clone(), now);
        let read = self.ctx.tasks.blocking(move || Recovered::read(&*store, range, share, scan)).await;
        let recovered = match read {
            Ok(recovered) => recovered,
            Err(error) => {
                self.ctx.read_failures.report(&error);
                return None;
            }
        };
        deadlines.finish_scan(recovered.deadlines);
        let mut outbox = Outbox::default();
        let sends = if planted::has(Bug::OutboxForgotten) { Vec::new() } else { recovered.sends };
        let mut memory = ShardMemory::default();
        for (sender, sequence, send) in sends {
            memory.note_send(&self.ctx.memory, &sender, sequence, Some(&send));
            outbox.added(&sender, sequence, send);
        }
        let first_query = self.ctx.entropy.next() as u64;
        let mut actor = Actor {
            ctx: Arc::clone(&self.ctx),
            group: self.group.clone(),
            mailbox: self.mailbox.clone(),
            reoffer: Arc::clone(&self.reoffer),
            slots,
            epoch,
            number: 0,
            time,
            led_at: 0,
            size_warnings: SizeWarnings::default(),
            entities: EntityCache::new(self.ctx.entities_max),
            memory,
            fetches: Vec::new(),
            ready: Default::default(),
            pending: PendingBatch::default(),
            repairs: VecDeque::new(),
            deadlines,
            wakes_from: Instant::now() + FAILOVER_TIMER_GRACE,
            backlog: recovered.backlog,
            outbox,
            start_rate: Default::default(),
            queries: Queries::new(first_query),
            update_waits: Default::default(),
            events: mpsc::unbounded_channel(),
            expire_at: Instant::now(),
            // Not at once: a new leader has other things to do first.
            sweep_at: Some(Instant::now() + retention::SWEEP_INTERVAL),
            waking: 0,
            stop: self.stop.clone(),
            sweep_after: None,
            passed_barrier: false,
            monitor: Arc::clone(&self.monitor),
            recount: Default::default(),
        };
        actor.count_quarantined();
        // Loading such a sender fails, which quarantines it.
        for sender in recovered.corrupt_senders {
            let (namespace_id, workflow_id) = (sender.namespace_id().to_string(), sender.workflow_id().to_string());
            let entity = EntityId { namespace_id, workflow_id, namespace: String::new() };
            actor.admit(ShardMessage::one_way(entity, input::Kind::Wake(Wake {})));
            actor.waking += 1;
        }
        Some(actor)
    }
}

struct Recovered {
    backlog: Backlog,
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
        Ok(Self { backlog, deadlines, sends, corrupt_senders })
    }
}
