//! Shards. On a shard's leader, a single actor makes all of the shard's decisions, one batch at a time.
//!
//! A [`Shard`] handle puts messages into the mailbox. While this node leads, `host` runs one actor per epoch. The actor
//! loads each message's entity, runs the state machine, adds the resulting rows to a batch, and proposes the batch to
//! Raft. Most other modules here are components of the actor, each owning one part of its in-memory state. The router
//! calls [`Shard`], and brokers reach the shards through [`Shards`].
//!
//! # Contract
//! Whenever the actor decides a message, its memory equals the applied state plus the batch that it is building.
//! A reply is sent only after its batch is applied. If the batch writes nothing, the reply waits instead for a read
//! barrier that began after the decision. The only exception is a workflow task that writes nothing and shows only
//! applied state (`actor/decide/soft.rs`).
//!
//! The first failure ends the epoch. The in-memory state is dropped, except for soft starts (`actor/hand_over.rs`).
//! Callers are told that the outcome is unknown, and a new epoch begins if this node still leads.

mod actor;
pub mod audit;
mod background;
mod backlog;
mod backpressure;
mod cache;
mod client;
pub mod clock;
mod clock_repair;
mod commit_window;
mod delivery;
mod fetch;
mod pending;
mod permits;
mod proposer;
mod wakes;

mod deadlines;

mod due_calls;
mod due_runs;
mod erase;
pub mod freshness;
pub mod history;
mod host;
mod limits;
mod mailbox;
mod memory;
mod metrics;
mod outbox;
mod quarantine;
mod queries;
mod quotas;
mod ready;
mod reindex;
mod reoffer;
mod retention;
pub mod rows;
mod sizes;
mod split;
mod start_rate;
mod status;
mod table_scan;
mod test_clock;
mod traced;
mod updates;
mod wide_batches;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bristlecone_machine::input::Properties;
use bristlecone_proto::Priority;
use bristlecone_proto::entity::{EntityId, Input, Reply, StickyUnavailable, input};
use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{
    AwaitHistory, Claim, ClaimResult, CountPermits, QueueKey, QueueSelection, SpillRequest, Undelivered,
};
use bristlecone_proto::temporal::api::history::v1::History;
use bristlecone_proto::temporal::api::workflowservice::v1::{QueryWorkflowRequest, RespondQueryTaskCompletedRequest};
use bristlecone_proto::{Required, reply};
use bristlecone_raft::Group;
use bristlecone_runtime::{Clock, Entropy, Tasks, UnixNanos, compute, measure_stage};
use bristlecone_storage::state::StateStore;
use bristlecone_storage::state::keys::{Slot, slot_of};
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

pub use self::metrics::announce_counters;
pub use backlog::{WaitingQueues, scan_queues};
pub use client::ClusterClient;
pub(crate) use clock_repair::count_future_work;
pub use due_calls::{CallEpoch, CallInFlight, CallsInFlight, Destination, DueCalls, OpenCircuits};
pub use due_runs::{DueRuns, Floors};
pub use history::EventReader;
pub(crate) use outbox::{RECEIPT_RETENTION, drop_receipt};
pub use quotas::{NoRoom, Quotas};
pub use test_clock::{TestClock, Unbalanced};
pub use wide_batches::WideBatches;

use bristlecone_base::live_charts::Statistics;
use bristlecone_base::memory::{Budget, Exhausted, Tenant, decoded_bytes, weigh, weigh_encoded};
use bristlecone_base::node_health::{Clocks, ReadFailures};
use bristlecone_base::traces::{self, Tracer};
use bristlecone_config::DynamicConfig;
use mailbox::{Body, Mailbox, QueryEvent, ReplyTo, Responder, ShardMessage};
use traced::RequestTrace;

use crate::matching::{LocalShards, Queues};
use crate::metadata::{Meta, MetaView};
use crate::visibility::Reindex;

/// Identifies an entity within its shard. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntityKey(Arc<(String, String)>);

impl EntityKey {
    /// Creates a key from a namespace id and the entity's stored id.
    pub fn new(namespace_id: &str, workflow_id: &str) -> Self {
        Self(Arc::new((namespace_id.to_string(), workflow_id.to_string())))
    }

    /// Returns the key of an entity.
    pub fn of(id: &EntityId) -> Self {
        Self::new(&id.namespace_id, &id.encoded_id)
    }

    /// Returns the id of the entity's namespace.
    pub fn namespace_id(&self) -> &str {
        &self.0.0
    }

    /// Returns the entity's id as it appears in storage keys.
    pub fn workflow_id(&self) -> &str {
        &self.0.1
    }

    /// Returns the entity's id, with an empty namespace name.
    pub fn to_id(&self) -> EntityId {
        EntityId {
            namespace_id: self.0.0.clone(),
            encoded_id: self.0.1.clone(),
            namespace: String::new(),
        }
    }

    /// Returns the hash slot that holds the entity.
    pub fn slot(&self) -> Slot {
        slot_of(&self.0.0, &self.0.1)
    }
}

/// Why a call to a shard failed. Only `Unknown` leaves open whether the call took effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// Not executed: this node does not lead the shard. Retry on the leader.
    #[error("not the leader")]
    NotLeader {
        /// The leader's node id, if known.
        hint: Option<u64>,
    },
    /// Not executed: the slot belongs to another shard.
    #[error("the request was sent to a shard that does not own its hash slot")]
    WrongShard,
    /// Not executed: the shard is overloaded.
    #[error("the shard is overloaded; retry later")]
    Busy,
    /// The message does not fit into the memory budget, and was not executed. Or its reply does not fit, in which case
    /// the step may still take effect, and the caller can repeat the request to get the reply.
    #[error(transparent)]
    OverBudget(Exhausted),
    /// Not executed: the entity would grow too large for the memory budget.
    #[error(
        "the pending state would take more than {} MiB of memory; send fewer payloads, or raise --memory-limit",
        .bytes_max >> 20
    )]
    StateTooLarge {
        /// The limit on the entity's payloads in memory.
        bytes_max: usize,
    },
    /// Not executed: the namespace is over a quota, or the disks are nearly full.
    #[error(transparent)]
    NoRoom(NoRoom),
    /// The call may or may not have been executed.
    #[error(
        "the shard's leader did not confirm the request, so it may or may not have taken effect; retry with the same \
         request id, or check the result first"
    )]
    Unknown,
    /// The entity is quarantined for the given reason.
    #[error("{0}")]
    Quarantined(String),
    /// Not executed: the result depends on metadata that may be stale.
    #[error("the shard's leader cannot confirm that its copy of the cluster's metadata is current; retry")]
    StaleMetadata,
    /// Not executed: the call would terminate or delete something, and its audit record cannot be written.
    #[error("the shard's leader cannot write its audit log, so it refuses terminations and deletions; see its log")]
    AuditFailed,
    /// Not executed: the call needs an audit record, and its tenant has used up its share of the log.
    #[error(
        "too many audited calls, terminations and deletions: their records exceed the tenant's share of a node's \
         audit log; retry with backoff"
    )]
    AuditShare,
}

/// The services shared by all shards of a node.
#[derive(Debug)]
pub struct ShardContext {
    /// This node's id.
    pub me: u64,
    /// The applied state of all local replicas.
    pub store: Arc<dyn StateStore>,
    /// The time source for shards: the wall clock, ignoring jumps that peers do not confirm.
    pub clocks: Arc<Clocks>,
    /// Replaces `clocks` as the source of shard time in an in-memory development server.
    pub test_clock: Option<Arc<TestClock>>,
    /// The source of step seeds and query ids.
    pub entropy: Arc<dyn Entropy>,
    /// Spawns background tasks.
    pub tasks: Tasks,
    /// This node's latest view of the cluster metadata.
    pub meta: watch::Receiver<Arc<MetaView>>,
    /// The metadata service, for read barriers and fences.
    pub metadata: Meta,
    /// The dynamic configuration.
    pub dynamic: Arc<DynamicConfig>,
    /// Sends offers to brokers and started tasks to polls.
    pub queues: Queues,
    /// Sends calls to other shards and to brokers.
    pub cluster: Arc<dyn ClusterClient>,
    /// Maximum number of entities that one shard caches, besides those that cannot be evicted.
    pub entities_max: usize,
    /// The node's memory budget.
    pub memory: Arc<Budget>,
    /// Decides which steps may add to the disks.
    pub quotas: Arc<Quotas>,
    /// Records terminations and deletions. `None` if the node has no audit log.
    pub audit: Option<Arc<dyn audit::RemovalLog>>,
    /// Receives failed reads of `store`.
    pub read_failures: ReadFailures,
    /// Records commits and runs for the live charts.
    pub statistics: Arc<Statistics>,
    /// When an epoch begins, gives the archiver its index of the closed runs that wait for archival.
    pub archiver: mpsc::UnboundedSender<Arc<DueRuns>>,
    /// When an epoch begins, gives its index of pending Nexus calls and callbacks to the outbound job, which sends
    /// them.
    pub outbound: mpsc::UnboundedSender<CallEpoch>,
    /// The destinations whose circuit breakers are open, so that this node sends them no Nexus calls or callbacks.
    pub open_circuits: Arc<OpenCircuits>,
    /// Caches the event batches that schedule many activities, from which those activities take their inputs.
    pub wide_batches: WideBatches,
    /// Replaces the measured CPU pressure, in a simulation.
    pub fixed_cpu_pressure: Option<f64>,
    /// Continues the traces of polls.
    pub tracer: Tracer,
}

impl ShardContext {
    /// Returns the length that the commit window may have, which is zero unless CPU time is scarce.
    fn allowed_commit_window(&self) -> Duration {
        if self.cpu_pressure() < commit_window::PRESSURE_MIN {
            return Duration::ZERO;
        }
        Duration::from_millis(self.dynamic.global().commits.window_ms_max.unsigned_abs())
    }

    /// Returns how scarce CPU time is, from 0 to 1.
    fn cpu_pressure(&self) -> f64 {
        if let Some(pressure) = self.fixed_cpu_pressure {
            pressure
        } else if self.test_clock.is_some() {
            // A commit in memory costs too little to be worth delaying.
            0.0
        } else if self.tasks.has_threads() {
            bristlecone_base::platform::cpu_pressure()
        } else {
            // A simulation must be deterministic, and cover both no pressure and full pressure. So alternate between
            // them every second.
            f64::from(u8::from((self.clocks.wall() / 1_000_000_000) % 2 == 0))
        }
    }

    /// Returns the time that shards follow: the wall clock, plus the time that a development server has skipped.
    pub fn time(&self) -> UnixNanos {
        self.test_clock
            .as_ref()
            .map_or_else(|| self.clocks.wall(), |clock| clock.now())
    }

    /// Returns whether this node's clock is accurate enough for it to lead shards.
    pub fn clock_is_good(&self) -> bool {
        self.clocks.is_trusted()
    }
}

/// A handle to this node's replica of a shard. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Shard {
    /// The shard's Raft group.
    pub group: Group,
    /// The node's open circuit breakers, which hold back the shard's Nexus calls and callbacks.
    pub(crate) open_circuits: Arc<OpenCircuits>,
    /// The Nexus calls and callbacks that a drain waits for.
    pub calls_in_flight: CallsInFlight,
    mailbox: Mailbox,
    memory: Arc<Budget>,
    store: Arc<dyn StateStore>,
    backpressure: Arc<backpressure::Backpressure>,
    reoffer: Arc<reoffer::ReofferRequests>,
    split: Arc<split::SplitRequest>,
    set_back: Arc<clock_repair::SetBackRequest>,
    clocks: Arc<Clocks>,
    skips_time: bool,
    leads: watch::Receiver<bool>,
    stop: Arc<watch::Sender<bool>>,
    /// The number of [`Paused`] guards. The shard is paused while there is at least one.
    pauses: Arc<AtomicUsize>,
    is_idle: watch::Receiver<bool>,
    monitor: Arc<status::Monitor>,
    tracer: Tracer,
}

/// Keeps a shard paused. The shard resumes when the last guard is dropped.
#[derive(Debug)]
pub struct Paused(Shard);

impl Drop for Paused {
    fn drop(&mut self) {
        self.0
            .stop
            .send_modify(|stop| *stop = self.0.pauses.fetch_sub(1, Ordering::Relaxed) > 1);
    }
}

impl Shard {
    /// Stops the actor, and waits for at most `wait` until it has committed its last batch and its soft starts. Call
    /// this before giving up leadership in any way, or workflow tasks may reach a second worker.
    pub async fn pause(&self, wait: Duration) -> Paused {
        self.stop.send_modify(|stop| {
            self.pauses.fetch_add(1, Ordering::Relaxed);
            *stop = true;
        });
        let paused = Paused(self.clone());
        let mut is_idle = self.is_idle.clone();
        if tokio::time::timeout(wait, is_idle.wait_for(|is_idle| *is_idle))
            .await
            .is_err()
        {
            tracing::info!(
                group = self.group.id(),
                "timed out waiting for a pausing shard to commit its last batch"
            );
        }
        paused
    }

    /// Sends an input to an entity and waits for the reply.
    ///
    /// # Errors
    /// Any [`CallError`]. The state machine's rejections are replies, not errors.
    pub async fn call(&self, entity: EntityId, input: Input, deadline: Option<Instant>) -> Result<Reply, CallError> {
        let bytes = input_bytes(&input);
        let priority = Properties::of(&input).priority;
        let (respond, reply) = self.responder(&entity, bytes, priority)?;
        let pressure = if priority == Priority::Start {
            self.store.pressure()
        } else {
            0
        };
        if pressure > 0 && *self.leads.borrow() {
            let turn = self.backpressure.admit(&entity.namespace_id, bytes, pressure, deadline);
            tokio::time::sleep_until(turn.ok_or(CallError::Busy)?).await;
        }
        let body = Body::Input {
            input: Box::new(input),
            respond: ReplyTo::Caller(respond),
        };
        self.send(entity, body, deadline)?;
        reply.await.unwrap_or(Err(CallError::Unknown))
    }

    /// Dispatches a workflow query to a worker and waits for the result.
    ///
    /// # Errors
    /// As for [`Shard::call`].
    pub async fn query(
        &self,
        entity: EntityId,
        request: QueryWorkflowRequest,
        deadline: Instant,
    ) -> Result<Reply, CallError> {
        let (respond, reply) = self.responder(&entity, weigh(&request), Priority::Waiter)?;
        self.send(
            entity,
            Body::Query {
                request: Box::new(request),
                respond,
            },
            Some(deadline),
        )?;
        reply.await.unwrap_or(Err(CallError::Unknown))
    }

    /// Lists the queues that have waiting tasks in the actor's memory, and those that have long activity attempts on
    /// workers that send no worker heartbeats. Returns `None` if no actor responds in `wait`.
    pub async fn waiting_queues(&self, selection: QueueSelection, wait: Duration) -> Option<WaitingQueues> {
        tokio::time::timeout(wait, self.reoffer.request_list(selection))
            .await
            .ok()?
            .ok()
    }

    /// Submits a worker's response to a query that it received as a task of its own, and not with a workflow task.
    ///
    /// # Errors
    /// As for [`Shard::call`].
    pub async fn answer_query(
        &self,
        entity: EntityId,
        query_id: u64,
        answer: RespondQueryTaskCompletedRequest,
    ) -> Result<Reply, CallError> {
        let (respond, reply) = self.responder(&entity, weigh(&answer), Priority::Completion)?;
        self.send(
            entity,
            Body::AnswerQuery {
                query_id,
                answer: Box::new(answer),
                respond,
            },
            None,
        )?;
        reply.await.unwrap_or(Err(CallError::Unknown))
    }

    /// Waits until a run closes or has events after `head.wait_after_event_id`, and returns the end of its history.
    ///
    /// # Errors
    /// As for [`Shard::call`].
    pub async fn await_history(&self, head: AwaitHistory, deadline: Instant) -> Result<Reply, CallError> {
        let entity = match head.entity.clone().required("AwaitHistory.entity") {
            Ok(entity) => entity,
            Err(missing) => return Ok(reply::rejected(missing.into())),
        };
        let (respond, reply) = self.responder(&entity, weigh(&head), Priority::of_reader(head.wait_after_event_id))?;
        self.send(entity, Body::AwaitHistory { head, respond }, Some(deadline))?;
        reply.await.unwrap_or(Err(CallError::Unknown))
    }

    /// Reindexes visibility rows in one slot. The reindex may be partial, so audit the slot again afterwards. The reply
    /// is a rejection if some rows exceed a storage limit.
    ///
    /// # Errors
    /// Fails if this node does not lead the slot's shard, the shard is overloaded, or the outcome is unknown.
    pub async fn reindex(&self, slot: Slot, reindex: Reindex, deadline: Instant) -> Result<Reply, CallError> {
        let (respond, reply) = self.responder(&EntityId::default(), 0, Priority::Completion)?;
        let body = Body::Reindex {
            slot,
            reindex: Box::new(reindex),
            respond,
        };
        self.send(EntityId::default(), body, Some(deadline))?;
        reply.await.unwrap_or(Err(CallError::Unknown))
    }

    /// Returns whether the shard follows a [`TestClock`], which supports only one shard.
    pub fn skips_time(&self) -> bool {
        self.skips_time
    }

    /// Returns a watch that is true while this replica's actor is running.
    pub fn leads(&self) -> watch::Receiver<bool> {
        self.leads.clone()
    }

    /// Creates the reply channel for a message, and charges the message's `bytes` to the memory budget. The charge
    /// lasts for as long as the actor keeps the message, even if the caller has stopped waiting.
    fn responder(
        &self,
        entity: &EntityId,
        bytes: usize,
        priority: Priority,
    ) -> Result<(Responder, ReplyReceiver), CallError> {
        let charge = self
            .memory
            .requests
            .try_charge(Tenant::of(&entity.namespace_id), MESSAGE_BYTES + bytes, priority);
        let (sender, answered) = oneshot::channel();
        let trace = traces::parent().map(|parent| RequestTrace::new(parent, self.group.id()));
        Ok((
            Responder::new(
                sender,
                charge.map_err(CallError::OverBudget)?,
                Arc::clone(&self.memory),
                trace,
            ),
            answered,
        ))
    }

    fn send_one_way(&self, entity: EntityId, input: input::Kind) {
        let input = Input {
            kind: Some(input),
            origin: None,
        };
        let body = Body::Input {
            input: Box::new(input),
            respond: ReplyTo::Discard,
        };
        // Ignore a failure to queue the message: either its sender retries, or the task's timeout recovers the task.
        drop(self.send(entity, body, None));
    }

    fn send(&self, entity: EntityId, body: Body, deadline: Option<Instant>) -> Result<(), CallError> {
        if !*self.leads.borrow() {
            let leadership = *self.group.leadership().borrow();
            return Err(CallError::NotLeader {
                hint: if leadership.is_local { None } else { leadership.leader },
            });
        }
        self.mailbox
            .push(ShardMessage { entity, body, deadline })
            .map_err(|_| CallError::Busy)
    }
}

type ReplyReceiver = oneshot::Receiver<Result<Reply, CallError>>;

/// Overhead of a queued or waiting message, including its reply channel.
const MESSAGE_BYTES: usize = 2 << 10;

/// Returns the bytes of memory that an input needs while it is decided.
fn input_bytes(input: &Input) -> usize {
    match &input.kind {
        // The step decodes the histories of a reset, so count their size when decoded.
        Some(input::Kind::Reset(reset)) => {
            let batches = reset.runs.iter().flat_map(|run| &run.batches);
            compute(|| batches.map(|batch| weigh_encoded::<History>(batch)).sum::<usize>())
                + reset.request.as_ref().map_or(0, weigh)
        }
        _ => decoded_bytes().unwrap_or_else(|| weigh(input)),
    }
}

/// The shards that have a replica on this node.
#[derive(Debug, Clone, Default)]
pub struct Shards {
    by_group: Arc<RwLock<BTreeMap<u64, Shard>>>,
    backpressure: Arc<backpressure::Backpressure>,
}

impl Shards {
    /// Registers a group's replica and spawns the task that runs its epochs.
    pub fn open(&self, group: Group, shard_context: &Arc<ShardContext>) -> Shard {
        let paused_at = self
            .by_group
            .read()
            .values()
            .find_map(|parent| parent.split.paused_for(group.id()));
        let (shard, host) = host::new(
            group,
            Arc::clone(shard_context),
            Arc::clone(&self.backpressure),
            paused_at,
        );
        self.by_group.write().insert(shard.group.id(), shard.clone());
        shard_context.tasks.spawn(measure_stage("shard_actor", host.run()));
        shard
    }

    /// Unregisters a replica and returns its handle.
    pub fn close(&self, group_id: u64) -> Option<Shard> {
        self.by_group.write().remove(&group_id)
    }

    /// Returns the local replica of a group.
    pub fn get(&self, group_id: u64) -> Option<Shard> {
        self.by_group.read().get(&group_id).cloned()
    }

    /// Returns all local replicas.
    pub fn all(&self) -> Vec<Shard> {
        self.by_group.read().values().cloned().collect()
    }

    /// Returns the local replica that holds an entity's slot.
    pub fn of_entity(&self, entity: &EntityId) -> Option<Shard> {
        self.of_slot(slot_of(&entity.namespace_id, &entity.encoded_id), 0)
    }

    /// Returns the local replica that holds a slot. That is usually the group `expected`, but a caller's shard map may
    /// be older or newer than this node's replicas. Pass 0 if no group is expected.
    pub fn of_slot(&self, slot: Slot, expected: u64) -> Option<Shard> {
        let slot = u32::from(slot);
        let shards = self.by_group.read();
        let holds = |shard: &&Shard| {
            shard
                .group
                .extent()
                .is_some_and(|e| e.first_slot <= slot && slot < e.end_slot)
        };
        shards
            .get(&expected)
            .into_iter()
            .chain(shards.values())
            .find(holds)
            .cloned()
    }
}

impl LocalShards for Shards {
    fn group(&self, group_id: u64) -> Option<Group> {
        self.by_group.read().get(&group_id).map(|shard| shard.group.clone())
    }

    fn group_of(&self, entity: &EntityId) -> Option<Group> {
        self.of_entity(entity).map(|shard| shard.group)
    }

    fn confirm_offers(&self) {
        for shard in self.by_group.read().values() {
            shard.reoffer.request_confirmation();
        }
    }

    /// Re-offers every backlog, because the brokers may have changed.
    fn reoffer(&self) {
        for shard in self.by_group.read().values() {
            shard.reoffer.request_all();
        }
    }

    fn reoffer_queue(&self, queue: &QueueKey, group_id: Option<u64>) {
        for (id, shard) in &*self.by_group.read() {
            if group_id.is_none_or(|wanted| wanted == *id) && *shard.leads.borrow() {
                shard.reoffer.request(queue);
            }
        }
    }

    fn count_permits(&self, request: &CountPermits) {
        for (group_id, shard) in &*self.by_group.read() {
            if permits::is_asked_to_count(request, *group_id) && *shard.leads.borrow() {
                shard.reoffer.request_count(request);
            }
        }
    }

    fn spill(&self, request: SpillRequest) {
        if let Some(shard) = self
            .by_group
            .read()
            .get(&request.group_id)
            .filter(|shard| *shard.leads.borrow())
        {
            shard.reoffer.request_spill(request);
        }
    }

    /// Asks a shard to start a task that a broker matched with a poll.
    fn submit_claim(&self, claim: Claim) -> Option<oneshot::Receiver<Outcome>> {
        // An offer outlives a split, so find the shard by the entity's slot. But a ticket (the broker's permission to
        // start a task under a concurrency limit) is valid only in the shard for which it was issued, so a claim with a
        // ticket must not go to another shard.
        let entity = claim.task.as_ref()?.entity.clone()?;
        let shard = self.of_slot(slot_of(&entity.namespace_id, &entity.encoded_id), claim.group_id);
        let shard = shard.filter(|shard| claim.ticket.is_none() || shard.group.id() == claim.group_id);
        let (Some(shard), Some(queue), Some(task), Some(poll)) = (shard, claim.queue, claim.task, claim.poll) else {
            return None;
        };
        let (done, outcome) = oneshot::channel();
        let backlog_count_hint = claim.backlog_count_hint;
        let poller_delta = claim.poller_delta;
        let trace = shard
            .tracer
            .follow(poll.trace.as_deref())
            .map(|parent| RequestTrace::new(parent, claim.group_id));
        let claim = Box::new(mailbox::Claim {
            queue,
            task,
            poll,
            backlog_count_hint,
            poller_delta,
            ticket: claim.ticket,
            trace,
            done,
        });
        let input = Box::new(claim.input());
        let body = Body::Input {
            input,
            respond: ReplyTo::Claim(claim),
        };
        shard.send(entity, body, None).ok().map(|()| outcome)
    }

    /// Handles a broker's report that no worker polls a task's sticky queue.
    fn claim_result(&self, result: ClaimResult) {
        if result.outcome() != Outcome::NoPollers {
            return;
        }
        let Some(task) = result.task else { return };
        let entity = match task.entity.required("OfferedTask.entity") {
            Ok(entity) => entity,
            Err(error) => return tracing::error!(%error, "ignoring an invalid claim result from a broker"),
        };
        let slot = slot_of(&entity.namespace_id, &entity.encoded_id);
        let Some(shard) = self.of_slot(slot, result.group_id) else {
            return;
        };
        if task.query_id != 0 {
            drop(shard.send(
                entity,
                Body::QueryEvent {
                    query_id: task.query_id,
                    event: QueryEvent::StickyUnclaimed,
                },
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

    /// Undoes the start of a task that did not reach its worker.
    fn undelivered(&self, undelivered: Box<Undelivered>) {
        let Undelivered {
            entity: Some(entity),
            undo,
            query_id,
        } = *undelivered
        else {
            return;
        };
        let Some(shard) = self.of_entity(&entity) else { return };
        if query_id != 0 {
            // If the mailbox is full, the query times out.
            drop(shard.send(
                entity,
                Body::QueryEvent {
                    query_id,
                    event: QueryEvent::Undelivered,
                },
                None,
            ));
        } else if let Some(Input { kind: Some(kind), .. }) = undo {
            shard.send_one_way(entity, kind);
        }
    }
}
