//! From a batch to its consequences: proposed or confirmed, then answered, offered, delivered.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::entity::{
    ActivityStarted, EntityId, Harden, Input, Poll, Quarantine, Reply, UndoActivityStart, UndoWorkflowTaskStart, input,
};
use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{Deliver, EventPage, OfferedTask, QueryDelivery, WorkflowDelivery, deliver};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_raft::{Decision, ProposeError};
use bristlecone_storage::planted::{self, Bug};
use bristlecone_storage::runtime::Clock;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::Slot;
use tokio::time::Instant;

use super::actor::{Actor, EpochEndReason, reject};
use super::history::{EventRange, EventReader, ReadError, find_event};
use super::mailbox::{Body, Claim, Responder, ShardMessage};
use super::metrics::BatchMetrics;
use super::{CallError, EntityKey, ShardContext, outbox};
use crate::loader::report_undecodable;

/// Number of events in the first history page that is sent with a task.
pub const PAGE_EVENTS: i64 = 256;
/// The row format that this version writes.
const FEATURE_LEVEL: u16 = 0;

/// The batch that is being built, and what happens once it is applied.
#[derive(Debug, Default)]
pub struct PendingBatch {
    pub rows: BatchBuilder,
    releases: Vec<PostCommit>,
    /// Chains that the batch changes: they stay in memory until it is applied, because the rows are
    /// older than what was decided.
    pub touched: Vec<EntityKey>,
    /// Chains whose histories grew.
    pub grown: Vec<EntityKey>,
    /// Outbox rows that were removed: sender, sequence, receiver.
    pub forgets: Vec<(EntityId, u64, EntityId)>,
    pub tally: BatchMetrics,
    /// The meta index that a fence commits; 0 if the batch has none.
    pub meta_index: u64,
}

/// Something that must not leave before the batch is applied.
#[derive(Debug)]
pub enum PostCommit {
    Reply {
        respond: Responder,
        reply: Box<Reply>,
    },
    Claim {
        claim: Box<Claim>,
        outcome: Outcome,
        delivery: Option<Delivery>,
    },
    OfferQuery(u64),
    /// A message that has to see the batch in the store.
    Requeue(Box<ShardMessage>),
    /// The batch changes the index of quarantined entities.
    CountQuarantined,
}

/// A started task on its way to a worker.
#[derive(Debug)]
pub enum Delivery {
    /// A workflow task.
    Workflow(Box<WorkflowDelivery>),
    /// An activity task.
    Activity(Box<ActivityStarted>),
    /// A direct query task.
    Query(Box<QueryDelivery>),
}

impl PendingBatch {
    pub fn defer(&mut self, release: PostCommit) {
        self.releases.push(release);
    }

    pub fn reply(&mut self, mut respond: Responder, reply: Reply) {
        if let Err(exhausted) = respond.charge_reply(&reply) {
            return drop(respond.send(Err(CallError::OverBudget(exhausted))));
        }
        self.defer(PostCommit::Reply { respond, reply: Box::new(reply) });
    }

    pub fn bytes(&self) -> usize {
        self.rows.bytes_len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.releases.is_empty() && self.meta_index == 0
    }
}

impl Actor {
    /// Has the batch applied, or (when it writes nothing) the leadership confirmed; then lets go of
    /// what waited for that. Meanwhile further chains are fetched, but nothing is decided.
    pub async fn commit(&mut self) -> Result<(), EpochEndReason> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let PendingBatch { rows, releases, touched, grown, forgets, tally, meta_index } =
            std::mem::take(&mut self.pending);
        let asked_at = self.ctx.clocks.wall();
        let confirmed = if rows.is_empty() && meta_index == 0 {
            let (group, epoch) = (self.group.clone(), self.epoch);
            self.meanwhile(async move { group.confirm(&epoch).await.map_err(|_| EpochEndReason::Unknown) }).await
        } else {
            let mutations = rows.finish().map_err(|error| {
                tracing::error!(%error, "a batch breaks a limit");
                EpochEndReason::Unknown
            });
            match mutations {
                Ok(mutations) => self.propose(mutations, meta_index).await,
                Err(over) => Err(over),
            }
        };
        match confirmed {
            Ok(()) => {
                self.led_at = asked_at;
                tally.publish();
                for key in touched {
                    if let Some(cached) = self.entities.loaded(&key) {
                        cached.applied();
                    }
                }
                self.let_go(releases, grown, forgets);
                Ok(())
            }
            Err(over) => {
                for release in releases {
                    fail(release, &CallError::Unknown);
                }
                Err(over)
            }
        }
    }

    async fn propose(
        &mut self,
        mutations: bristlecone_storage::state::Batch,
        meta_index: u64,
    ) -> Result<(), EpochEndReason> {
        self.number += 1;
        let decision = Decision {
            number: self.number,
            time: self.time.last(),
            meta_index,
            feature_level: FEATURE_LEVEL,
            mutations,
        };
        let (group, epoch) = (self.group.clone(), self.epoch);
        let outcome = self.meanwhile(async move { group.propose(&epoch, decision).await }).await;
        if planted::has(Bug::LostMemoryApplied) && matches!(outcome, Err(ProposeError::Unknown)) {
            return Ok(());
        }
        if planted::has(Bug::HoleApplied) && outcome.is_err() && self.group.leadership().borrow().is_local {
            return Ok(());
        }
        outcome.map(|_| ()).map_err(|error| match error {
            ProposeError::NotLeader { .. } => EpochEndReason::NotLeader,
            // Nothing of a batch that is too large was written; a fresh start takes its inputs in
            // smaller ones.
            ProposeError::TooLarge { .. } | ProposeError::Refused | ProposeError::Unknown => EpochEndReason::Unknown,
        })
    }

    /// Waits for a future while messages are taken in and reader tasks report.
    async fn meanwhile<T>(&mut self, future: impl Future<Output = T>) -> T {
        tokio::pin!(future);
        loop {
            tokio::select! {
                biased;
                done = &mut future => return done,
                event = self.events.1.recv() => {
                    // A failure shows again when the actor looks the next time.
                    if let Some(event) = event
                        && let Err(over) = self.take_event(event)
                    {
                        tracing::warn!(reason = %over, "while a batch was under way");
                    }
                }
                () = self.mailbox.arrived(), if self.ready.len() < READY_MAX => self.take_mail(),
            }
            self.start_fetching();
        }
    }

    fn let_go(&mut self, releases: Vec<PostCommit>, grown: Vec<EntityKey>, forgets: Vec<(EntityId, u64, EntityId)>) {
        for release in releases {
            match release {
                // A caller that is gone needs no answer.
                PostCommit::Reply { respond, reply } => drop(respond.send(Ok(*reply))),
                PostCommit::OfferQuery(id) => self.offer_query(id),
                PostCommit::Requeue(message) => self.ready.push_back(*message),
                PostCommit::CountQuarantined => self.count_quarantined(),
                PostCommit::Claim { claim, outcome, delivery } => self.finish_claim(*claim, outcome, delivery),
            }
        }
        for (sender, sequence, target) in forgets {
            self.ctx.tasks.spawn(outbox::forget(Arc::clone(&self.ctx), sender, sequence, target));
        }
        self.wake_readers(grown);
        self.pursue();
    }

    /// Offers what waits, and sends effects on their way.
    pub fn pursue(&mut self) {
        self.pursue_backlog();
        for (sender, sequence, send) in self.take_sends() {
            let sender = EntityId {
                namespace_id: sender.namespace_id().to_string(),
                workflow_id: sender.workflow_id().to_string(),
                namespace: String::new(),
            };
            let from = outbox::Sender {
                ctx: Arc::clone(&self.ctx),
                mailbox: self.mailbox.clone(),
                group: self.group.clone(),
                epoch: self.epoch,
                led_at: self.led_at,
            };
            self.ctx.tasks.spawn(outbox::deliver(from, sender, sequence, send));
        }
    }

    /// Readers whose run has grown look again, with the next batch.
    fn wake_readers(&mut self, grown: Vec<EntityKey>) {
        for key in grown {
            for waiter in self.entities.take_waiters(&key) {
                let entity = waiter.head.entity.clone().unwrap_or_default();
                let body = Body::AwaitHistory { head: waiter.head, respond: waiter.respond };
                self.ready.push_back(ShardMessage { entity, body, deadline: Some(waiter.deadline) });
            }
        }
    }

    // ---------------------------------------------------------------- deliveries

    /// Attaches the events that the task needs if they are cached.
    pub fn with_events_at_hand(&mut self, key: &EntityKey, mut delivery: Delivery) -> Delivery {
        let Some(wanted) = delivery.wanted() else { return delivery };
        let page = self
            .entities
            .loaded(key)
            .and_then(|cached| cached.recent.page(&wanted.run_id, wanted.first, wanted.end, wanted.max_events));
        if let Some((batches, next_event_id)) = page {
            // On failure the events stay missing. The reader task then fails too, and quarantines the entity.
            drop(delivery.add_events(EventPage { batches, next_event_id }));
        }
        delivery
    }

    fn finish_claim(&self, claim: Claim, outcome: Outcome, delivery: Option<Delivery>) {
        let Claim { task, poll, backlog_count_hint, poller_delta, done, .. } = claim;
        self.deliver(task, &poll, (backlog_count_hint, poller_delta), delivery);
        // Report only after the delivery has begun, so that a stopping node that waits for the claim also waits for the
        // delivery. The task stays started even if the broker is gone.
        let _ = done.send(outcome);
    }

    fn deliver(&self, task: OfferedTask, poll: &Poll, advice: (i64, i32), delivery: Option<Delivery>) {
        let Some(mut delivery) = delivery else { return };
        let ((backlog_count_hint, poller_delta), to) = (advice, poll.node_id);
        let entity = task.entity.unwrap_or_default();
        let undo = delivery.undo(&poll.request_id);
        let envelope = Deliver {
            poll_id: poll.poll_id,
            entity: Some(entity.clone()),
            undo,
            group_id: self.group.id(),
            backlog_count_hint,
            poller_delta,
            query_id: task.query_id,
            task: None,
        };
        let queues = self.ctx.queues.clone();
        match delivery.wanted() {
            None => queues.deliver(to, Deliver { task: Some(delivery.task()), ..envelope }.into()),
            Some(wanted) => {
                let (ctx, mailbox) = (Arc::clone(&self.ctx), self.mailbox.clone());
                let starting = queues.begin_start();
                self.ctx.tasks.spawn(async move {
                    let _starting = starting;
                    let Some(page) = read(&ctx, EntityKey::of(&entity).slot(), wanted).await else {
                        return tracing::error!("failed to read the history for a task; the task will time out");
                    };
                    match delivery.add_events(page) {
                        Ok(()) => {
                            queues.deliver(to, Deliver { task: Some(delivery.task()), ..envelope }.into());
                        }
                        // If the mailbox is full, the task's next attempt fails the same way.
                        Err(reason) => {
                            drop(
                                mailbox.push(ShardMessage::one_way(
                                    entity,
                                    input::Kind::Quarantine(Quarantine { reason }),
                                )),
                            );
                        }
                    }
                });
            }
        }
    }

    /// The epoch is over: everybody who waits hears so.
    pub fn fail(&mut self, error: &CallError) {
        for release in std::mem::take(&mut self.pending).releases {
            fail(release, error);
        }
        for message in std::mem::take(&mut self.ready) {
            reject(message, CallError::NotLeader { hint: None });
        }
        for query in self.queries.drain() {
            drop(query.respond.send(Err(CallError::Unknown)));
        }
        for (_, entry) in self.entities.drain() {
            for message in entry.waiting.into_iter().flatten() {
                reject(message, CallError::NotLeader { hint: None });
            }
            let Some(cached) = entry.cached else { continue };
            for query in cached.queries {
                drop(query.respond.send(Err(CallError::Unknown)));
            }
            for update in cached.updates {
                drop(update.into_respond().send(Err(CallError::NotLeader { hint: None })));
            }
            for waiter in cached.waiters {
                drop(waiter.respond.send(Err(CallError::NotLeader { hint: None })));
            }
        }
    }

    /// Persists soft starts, so that the next leader knows about them.
    pub fn harden_all(&mut self) {
        for (run_id, id) in self.entities.soft_starts() {
            // The remaining starts are recovered from their task tokens, as after a crash.
            if self.is_batch_full() {
                break;
            }
            self.decide(ShardMessage::one_way(id, input::Kind::Harden(Harden { run_id })));
        }
    }
}

/// Messages taken out of the mailbox while a batch is under way.
const READY_MAX: usize = 4_096;

fn fail(release: PostCommit, error: &CallError) {
    match release {
        PostCommit::Reply { respond, .. } => drop(respond.send(Err(error.clone()))),
        // The outcome is unknown: the task may have started.
        PostCommit::Claim { claim, .. } => drop(claim.done.send(Outcome::Unspecified)),
        PostCommit::Requeue(message) => reject(*message, CallError::NotLeader { hint: None }),
        PostCommit::OfferQuery(_) | PostCommit::CountQuarantined => {}
    }
}

/// Reads events from the store, retrying for up to five seconds.
async fn read(ctx: &ShardContext, slot: Slot, wanted: EventRange) -> Option<EventPage> {
    let reader = EventReader { store: Arc::clone(&ctx.store), tasks: ctx.tasks.clone() };
    let until = Instant::now() + Duration::from_secs(5);
    while Instant::now() < until {
        let turn = ctx.memory.history_read().await;
        match reader.read(slot, wanted.clone()).await {
            Ok(page) => return Some(page),
            Err(ReadError::Store(error)) => ctx.read_failures.report(&error),
            Err(error) => tracing::warn!(%error, "failed to read history events; retrying"),
        }
        drop(turn);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    None
}

impl Delivery {
    /// Returns the range of events that the task still needs.
    fn wanted(&self) -> Option<EventRange> {
        let (run_id, first, end, max_events) = match self {
            Self::Workflow(workflow) if workflow.events.is_none() => {
                let started = workflow.started.as_ref()?;
                let run_id = started.token.as_ref()?.run_id.clone();
                (run_id, started.first_event_id, started.next_event_id, PAGE_EVENTS)
            }
            Self::Activity(activity) if activity.scheduled.is_none() => {
                let token = activity.token.as_ref()?;
                (token.run_id.clone(), token.scheduled_event_id, token.scheduled_event_id + 1, 1)
            }
            Self::Query(query) if query.events.is_none() => (query.run_id.clone(), 1, query.next_event_id, PAGE_EVENTS),
            Self::Workflow(_) | Self::Activity(_) | Self::Query(_) => return None,
        };
        Some(EventRange { run_id, first, end, max_events, reverse: false })
    }

    /// Attaches the events that [`Delivery::wanted`] asked for.
    ///
    /// # Errors
    /// Returns the reason if an activity's input cannot be read. The activity must not run without it.
    fn add_events(&mut self, page: EventPage) -> Result<(), String> {
        match self {
            Self::Workflow(workflow) => workflow.events = Some(page),
            Self::Query(query) => query.events = Some(page),
            Self::Activity(activity) => {
                let event = activity.token.as_ref().map_or(0, |token| token.scheduled_event_id);
                let found = find_event(page, event).map_err(|error| report_undecodable("history", &error))?;
                let Some(Attributes::ActivityTaskScheduledEventAttributes(scheduled)) = found else {
                    return Err(format!("the history lacks the scheduled event {event} of an activity"));
                };
                activity.scheduled = Some(scheduled);
            }
        }
        Ok(())
    }

    fn task(self) -> deliver::Task {
        match self {
            Self::Workflow(workflow) => deliver::Task::Workflow(workflow),
            Self::Activity(activity) => deliver::Task::Activity(activity),
            Self::Query(query) => deliver::Task::Query(*query),
        }
    }

    /// Builds the input that undoes the task's start if the delivery fails.
    fn undo(&self, request_id: &str) -> Option<Input> {
        let request_id = request_id.to_string();
        let kind = match self {
            Self::Workflow(workflow) => {
                let token = workflow.started.as_ref()?.token.as_ref()?;
                input::Kind::UndoWorkflowTaskStart(UndoWorkflowTaskStart {
                    run_id: token.run_id.clone(),
                    scheduled_event_id: token.scheduled_event_id,
                    request_id,
                })
            }
            Self::Activity(activity) => {
                let token = activity.token.as_ref()?;
                input::Kind::UndoActivityStart(UndoActivityStart {
                    run_id: token.run_id.clone(),
                    scheduled_event_id: token.scheduled_event_id,
                    attempt: token.attempt,
                    request_id,
                })
            }
            // A query has no start to undo. It is offered again or times out.
            Self::Query(_) => return None,
        };
        Some(Input { kind: Some(kind), origin: None })
    }
}
