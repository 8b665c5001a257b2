//! Shards: on its leader, one actor owns a shard and takes all of its decisions, one batch after another.
//!
//! ```text
//! mailbox.rs   what waits for the actor            load.rs       rows → chain
//! host.rs      epochs: begins, ends, begins again   rows.rs       the core's rows → operations of a batch
//! actor.rs     the loop: take, decide, commit       visibility.rs rows behind listings
//! decide.rs    one input: load, step, collect       deadlines.rs  when chains have to be woken
//! commit.rs    what follows an applied batch        backlog.rs    tasks that wait, by queue
//! live.rs      chains in memory                     outbox.rs     effects on other chains
//! queries.rs   queries that wait for a worker       history.rs    reading events
//! updates.rs   callers who wait for updates         search.rs     the shard's part of a listing
//! retention.rs closed runs that are old enough to go  audit.rs, mend.rs  are rows behind listings right? make them
//! ready.rs     the work budget of a batch           start_rate.rs the rate limit for scheduled starts
//! reoffer.rs   requests to offer tasks again        memory.rs     entity weights, eviction, pinned state
//! tally.rs     what batches add to metrics          sizes.rs      warnings of workflows that grow large
//! limits.rs    what fits into a batch               quarantine.rs entities that cannot be decided
//! erase.rs     deleting without decoding            freshness.rs  waiting for current metadata
//! status.rs    whether the shard can commit
//! ```
//!
//! # Contract
//! Whenever the actor decides, its memory equals what is applied, save the batch that it is building.
//! An answer leaves when the batch that it rode with is applied, or, when the batch wrote nothing, after
//! a read barrier that began after it was decided. The first failure ends the epoch: memory is dropped,
//! callers hear «unknown», and a new epoch begins while this node still leads.
//!
//! # Depends on
//! `raft` (propose, read barrier), `storage` (rows), `machine` (decisions).

mod actor;
mod backlog;
mod cache;
mod client;
mod commit;
mod deadlines;
mod decide;
mod erase;
pub(crate) mod freshness;
pub mod history;
mod host;
mod limits;
mod mailbox;
mod memory;
mod metrics;
mod outbox;
mod quarantine;
mod queries;
mod ready;
mod reoffer;
mod repair;
mod retention;
pub mod rows;
mod sizes;
mod start_rate;
mod status;
mod updates;

use std::collections::BTreeMap;
use std::sync::Arc;

use bristlecone_proto::entity::{EntityId, Input, Reply, StickyUnavailable, input};
use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{AwaitHistory, Claim, ClaimResult, QueueKey, Undelivered};
use bristlecone_proto::temporal::api::history::v1::History;
use bristlecone_proto::temporal::api::workflowservice::v1::{QueryWorkflowRequest, RespondQueryTaskCompletedRequest};
use bristlecone_raft::Group;
use bristlecone_storage::runtime::{Entropy, Tasks, compute};
use bristlecone_storage::state::StateStore;
use bristlecone_storage::state::keys::{Slot, slot_of};
use parking_lot::RwLock;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

pub use self::metrics::announce_counters;
pub use client::ClusterClient;
pub use history::EventReader;

use crate::config::Dynamic;
use crate::health::{Clocks, ReadFailures};
use crate::matching::{LocalShards, Queues};
use crate::memory::{Budget, Exhausted, Priority, Tenant, decoded_bytes, weigh, weigh_encoded};
use crate::metadata::{Meta, MetaView};
use crate::visibility::Repair;
use mailbox::{Body, Mailbox, QueryEvent, ReplyTo, Responder, ShardMessage};

/// Names a chain within its shard; clones share the text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntityKey(Arc<(String, String)>);

impl EntityKey {
    pub fn new(namespace_id: &str, workflow_id: &str) -> Self {
        Self(Arc::new((namespace_id.to_string(), workflow_id.to_string())))
    }

    pub fn of(id: &EntityId) -> Self {
        Self::new(&id.namespace_id, &id.workflow_id)
    }

    pub fn namespace_id(&self) -> &str {
        &self.0.0
    }

    pub fn workflow_id(&self) -> &str {
        &self.0.1
    }

    pub fn slot(&self) -> Slot {
        slot_of(&self.0.0, &self.0.1)
    }
}

/// Why a call to a shard brought no reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// Surely not carried out: ask the leader.
    #[error("not the leader")]
    NotLeader { hint: Option<u64> },
    /// Surely not carried out: the slot is another shard's.
    #[error("another shard owns the slot")]
    WrongShard,
    /// Surely not carried out: the shard has too much to do.
    #[error("the shard is overloaded")]
    Busy,
    /// Surely not carried out: the memory budget has no room for the message or its reply.
    #[error(transparent)]
    OverBudget(Exhausted),
    /// Surely not carried out: the entity would grow too large for the memory budget.
    #[error(
        "the pending state would take more than {} MiB of memory; send fewer payloads, or raise --memory-limit",
        .bytes_max >> 20
    )]
    StateTooLarge { bytes_max: usize },
    /// It may or may not have been carried out.
    #[error("the outcome is unknown")]
    Unknown,
    /// The entity is quarantined, for this reason.
    #[error("{0}")]
    Quarantined(String),
    /// Surely not carried out: the answer depends on metadata that may be outdated.
    #[error("the shard's leader cannot confirm that its copy of the cluster's metadata is current; retry")]
    StaleMetadata,
}

/// What every shard of a node works with.
#[derive(Debug)]
pub struct ShardContext {
    pub me: u64,
    pub store: Arc<dyn StateStore>,
    /// The time that shards go by: the wall clock, without steps that others do not confirm.
    pub clocks: Arc<Clocks>,
    pub entropy: Arc<dyn Entropy>,
    pub tasks: Tasks,
    pub meta: watch::Receiver<Arc<MetaView>>,
    /// The metadata service, for read barriers and fences.
    pub metadata: Meta,
    pub dynamic: Arc<Dynamic>,
    pub queues: Queues,
    /// Sends calls to other shards and to brokers.
    pub cluster: Arc<dyn ClusterClient>,
    /// Chains that one shard keeps in memory when nothing waits for them.
    pub entities_max: usize,
    pub memory: Arc<Budget>,
    /// Receives failed reads of `store`.
    pub read_failures: ReadFailures,
}

impl ShardContext {
    /// Whether this node's clock may decide.
    pub fn clock_is_good(&self) -> bool {
        self.clocks.is_trusted()
    }
}

/// A handle of one shard's replica on this node; clones are cheap.
#[derive(Debug, Clone)]
pub struct Shard {
    pub group: Group,
    mailbox: Mailbox,
    memory: Arc<Budget>,
    reoffer: Arc<reoffer::ReofferRequests>,
    leads: watch::Receiver<bool>,
    stop: Arc<watch::Sender<bool>>,
    monitor: Arc<status::Monitor>,
}

impl Shard {
    /// Stops (or resumes) deciding, so that the leadership can be handed over without a failed proposal.
    pub fn set_stopped(&self, stopped: bool) {
        self.stop.send_replace(stopped);
    }

    /// Sends an input to a chain and waits for the reply.
    pub async fn call(&self, entity: EntityId, input: Input, deadline: Option<Instant>) -> Result<Reply, CallError> {
        let (respond, reply) = self.responder(&entity, input_bytes(&input), Priority::of_input(&input))?;
        let body = Body::Input { input: Box::new(input), respond: ReplyTo::Caller(respond) };
        self.send(entity, body, deadline)?;
        reply.await.unwrap_or(Err(CallError::Unknown))
    }

    /// Asks a worker; the whole of a query on the shard's side.
    pub async fn query(
        &self,
        entity: EntityId,
        request: QueryWorkflowRequest,
        deadline: Instant,
    ) -> Result<Reply, CallError> {
        let (respond, reply) = self.responder(&entity, weigh(&request), Priority::Waiter)?;
        self.send(entity, Body::Query { request: Box::new(request), respond }, Some(deadline))?;
        reply.await.unwrap_or(Err(CallError::Unknown))
    }

    /// A worker's answer to a query that was handed to it by itself.
    pub async fn answer_query(
        &self,
        entity: EntityId,
        query_id: u64,
        answer: RespondQueryTaskCompletedRequest,
    ) -> Result<Reply, CallError> {
        let (respond, reply) = self.responder(&entity, weigh(&answer), Priority::Completion)?;
        self.send(entity, Body::AnswerQuery { query_id, answer: Box::new(answer), respond }, None)?;
        reply.await.unwrap_or(Err(CallError::Unknown))
    }

    /// Where a run's history ends, once it has grown beyond an event.
    pub async fn await_history(&self, head: AwaitHistory, deadline: Instant) -> Result<Reply, CallError> {
        let entity = head.entity.clone().unwrap_or_default();
        let (respond, reply) = self.responder(&entity, weigh(&head), Priority::of_reader(head.wait_after_event_id))?;
        self.send(entity, Body::AwaitHistory { head, respond }, Some(deadline))?;
        reply.await.unwrap_or(Err(CallError::Unknown))
    }

    /// Makes rows behind listings right in one slot.
    pub async fn repair(&self, slot: Slot, repair: Repair, deadline: Instant) -> Result<(), CallError> {
        let (respond, reply) = self.responder(&EntityId::default(), 0, Priority::Completion)?;
        let body = Body::Repair { slot, repair: Box::new(repair), respond };
        self.send(EntityId::default(), body, Some(deadline))?;
        reply.await.unwrap_or(Err(CallError::Unknown)).map(drop)
    }

    /// Whether this replica's actor decides at the moment.
    pub fn leads(&self) -> watch::Receiver<bool> {
        self.leads.clone()
    }

    /// The way back for a message of `bytes`, which stay charged for as long as the actor keeps the message, even if its
    /// caller has gone.
    fn responder(
        &self,
        entity: &EntityId,
        bytes: usize,
        priority: Priority,
    ) -> Result<(Responder, ReplyReceiver), CallError> {
        let charge = self.memory.requests.try_charge(Tenant::of(&entity.namespace_id), MESSAGE_BYTES + bytes, priority);
        let (sender, answered) = oneshot::channel();
        Ok((Responder::new(sender, charge.map_err(CallError::OverBudget)?, Arc::clone(&self.memory)), answered))
    }

    fn send_one_way(&self, entity: EntityId, input: input::Kind) {
        let input = Input { kind: Some(input), origin: None };
        let body = Body::Input { input: Box::new(input), respond: ReplyTo::Discard };
        // What is lost here is repeated by its sender or times out.
        drop(self.send(entity, body, None));
    }

    fn send(&self, entity: EntityId, body: Body, deadline: Option<Instant>) -> Result<(), CallError> {
        if !*self.leads.borrow() {
            let leadership = *self.group.leadership().borrow();
            return Err(CallError::NotLeader { hint: leadership.leader.filter(|_| !leadership.is_local) });
        }
        self.mailbox.push(ShardMessage { entity, body, deadline }).map_err(|_| CallError::Busy)
    }
}

type ReplyReceiver = oneshot::Receiver<Result<Reply, CallError>>;

/// A message's place in a mailbox or among the waiters, and its channel.
const MESSAGE_BYTES: usize = 2 << 10;

/// Bytes that an input takes in memory while it is decided.
fn input_bytes(input: &Input) -> usize {
    match &input.kind {
        // The step decodes these histories.
        Some(input::Kind::Reset(reset)) => {
            let batches = reset.runs.iter().flat_map(|run| &run.batches);
            compute(|| batches.map(|batch| weigh_encoded::<History>(batch)).sum::<usize>())
                + reset.request.as_ref().map_or(0, weigh)
        }
        _ => decoded_bytes().unwrap_or_else(|| weigh(input)),
    }
}

/// The shards of which this node has a replica.
#[derive(Debug, Clone, Default)]
pub struct Shards {
    by_group: Arc<RwLock<BTreeMap<u64, Shard>>>,
}

impl Shards {
    /// Starts to host a group's replica.
    pub fn open(&self, group: Group, shard_context: &Arc<ShardContext>) -> Shard {
        let (shard, host) = host::new(group, Arc::clone(shard_context));
        self.by_group.write().insert(shard.group.id(), shard.clone());
        shard_context.tasks.spawn(host.run());
        shard
    }

    pub fn close(&self, group_id: u64) -> Option<Shard> {
        self.by_group.write().remove(&group_id)
    }

    pub fn get(&self, group_id: u64) -> Option<Shard> {
        self.by_group.read().get(&group_id).cloned()
    }

    pub fn all(&self) -> Vec<Shard> {
        self.by_group.read().values().cloned().collect()
    }

    /// The local replica that holds a chain's slot.
    pub fn of_entity(&self, entity: &EntityId) -> Option<Shard> {
        let slot = u32::from(slot_of(&entity.namespace_id, &entity.workflow_id));
        let shards = self.by_group.read();
        let holds = |shard: &&Shard| shard.group.extent().is_some_and(|e| e.first_slot <= slot && slot < e.end_slot);
        shards.values().find(holds).cloned()
    }
}

impl LocalShards for Shards {
    fn group(&self, group_id: u64) -> Option<Group> {
        self.by_group.read().get(&group_id).map(|shard| shard.group.clone())
    }

    /// Brokers may have changed: every backlog is offered again.
    fn reoffer(&self) {
        for shard in self.by_group.read().values() {
            shard.reoffer.request_all();
        }
    }

    /// A broker has a poll for a queue whose offers it had no room for: the shards led here offer that queue again.
    fn reoffer_queue(&self, queue: &QueueKey) {
        for shard in self.by_group.read().values().filter(|shard| *shard.leads.borrow()) {
            shard.reoffer.request(queue);
        }
    }

    /// A broker matched a task with a poll.
    fn submit_claim(&self, claim: Claim) -> Option<oneshot::Receiver<Outcome>> {
        let (Some(shard), Some(queue), Some(task), Some(poll)) =
            (self.get(claim.group_id), claim.queue, claim.task, claim.poll)
        else {
            return None;
        };
        let (done, outcome) = oneshot::channel();
        let entity = task.entity.clone().unwrap_or_default();
        let (backlog_count_hint, poller_delta) = (claim.backlog_count_hint, claim.poller_delta);
        let claim = Box::new(mailbox::Claim { queue, task, poll, backlog_count_hint, poller_delta, done });
        let input = Box::new(claim.input());
        let body = Body::Input { input, respond: ReplyTo::Claim(claim) };
        shard.send(entity, body, None).ok().map(|()| outcome)
    }

    /// A broker could do nothing for a task.
    fn claim_result(&self, result: ClaimResult) {
        if result.outcome() != Outcome::NoPollers {
            return;
        }
        let Some((shard, task)) = self.get(result.group_id).zip(result.task) else { return };
        let entity = task.entity.unwrap_or_default();
        if task.query_id != 0 {
            drop(shard.send(
                entity,
                Body::QueryEvent { query_id: task.query_id, event: QueryEvent::StickyUnclaimed },
                None,
            ));
            return;
        }
        let unavailable = StickyUnavailable {
            run_id: task.run_id,
            scheduled_event_id: task.scheduled_event_id,
            attempt: task.attempt,
        };
        shard.send_one_way(entity, input::Kind::StickyUnavailable(unavailable));
    }

    /// Nobody has the task that was started.
    fn undelivered(&self, undelivered: Box<Undelivered>) {
        let Undelivered { entity: Some(entity), undo, query_id } = *undelivered else { return };
        let Some(shard) = self.of_entity(&entity) else { return };
        if query_id != 0 {
            // A shard that is too busy lets the query time out.
            drop(shard.send(entity, Body::QueryEvent { query_id, event: QueryEvent::Undelivered }, None));
        } else if let Some(Input { kind: Some(kind), .. }) = undo {
            shard.send_one_way(entity, kind);
        }
    }
}
