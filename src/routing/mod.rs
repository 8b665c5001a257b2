//! The cluster as the API sees it: calls to chains wherever they live, polls, listings, metadata.
//!
//! ```text
//! route.rs   chain → shard → leader, and again when that fails     tasks.rs   polls, and what workers get
//! updates.rs updates, resets                                       undo.rs    starts that no worker received
//! list.rs    listings and counts over all shards                   serve.rs   what other nodes ask of this one
//! check.rs   whether the rows behind listings are right            workers.rs, remains.rs
//! ```
//!
//! # Contract
//! Every method may be called on any node; it finds the leader of the shard concerned, repeats what
//! is safe to repeat within the caller's deadline, and answers when the answer is durable and
//! linearizable. Errors are [`Rejection`]s: a gRPC status with its typed detail.
//!
//! # Used by
//! `src/frontend` (one file per RPC), and the shard actors for effects on other chains.

mod check;
mod children;
mod list;
mod remains;
mod route;
mod serve;
mod tasks;
mod undo;
mod updates;
mod workers;

use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::reply;
use bristlecone_proto::entity::{
    EntityId, HistoryEnd, HistoryHead, Input, Origin, QueryTaskToken, Rejection, Reply, input, reply::Kind as ReplyKind,
};
use bristlecone_proto::node::{
    AwaitHistory, DescribeQueue, EventPage, HistoryRead, MetaReply, QueryAnswer, QueueDescription, QueueKey, Request,
    ShardControl, StatusReply, StatusRequest, TaskKind, meta_call, request, response, shard_control,
};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    QueryWorkflowRequest, QueryWorkflowResponse, RespondQueryTaskCompletedRequest,
};
use bristlecone_raft::Groups;
use bristlecone_storage::runtime::{Clock, Entropy, Tasks};
use bristlecone_storage::state::StateStore;
use bristlecone_storage::state::keys::slot_of;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

pub use serve::Server;
pub use workers::Workers;

use crate::config::{Dynamic, Settings};
use crate::health::{Clocks, Disk, Health};
use crate::matching::Queues;
use crate::memory::{self, Budget};
use crate::metadata::{Meta, MetaView};
use crate::shard::history::{EventRange, ReadError, find_event};
use crate::shard::{CallError, EventReader, ShardContext, Shards};
use crate::token::Tokens;
use crate::transport::{PeerError, Peers};
use route::{Ask, peer_failure, unavailable};
pub(crate) use route::{deadline_exceeded, overloaded};

pub type Result<T> = std::result::Result<T, Rejection>;

/// The cluster, from one node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Cluster {
    inner: Arc<Parts>,
    /// The batch job on whose behalf calls are made; 0 for none.
    batch_job: u64,
}

/// What the cluster's front is made of.
#[derive(Debug)]
pub struct Parts {
    pub me: u64,
    pub info: NodeInfo,
    pub meta: Meta,
    pub groups: GroupsHandle,
    pub shards: Shards,
    pub shard_context: Arc<ShardContext>,
    pub queues: Queues,
    pub peers: Peers,
    pub store: Arc<dyn StateStore>,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    pub tasks: Tasks,
    pub tokens: Tokens,
    pub dynamic: Arc<Dynamic>,
    pub health: Arc<Health>,
    pub clocks: Arc<Clocks>,
    pub disk: Disk,
    pub workers: Workers,
    pub memory: Arc<Budget>,
    /// One turn for each search that is short, or may be.
    pub searches: Arc<Semaphore>,
    /// One turn for each search that takes long.
    pub long_searches: Arc<Semaphore>,
}

/// The groups of the node, in a form that can be printed.
#[derive(Clone)]
pub struct GroupsHandle(pub Groups);

impl std::fmt::Debug for GroupsHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Groups")
    }
}

/// Who this node is, for people.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    pub node_id: u64,
    pub name: String,
    pub version: String,
    pub api_address: String,
    pub internal_address: String,
    pub started: Instant,
}

impl Cluster {
    pub fn new(parts: Parts) -> Self {
        Self { inner: Arc::new(parts), batch_job: 0 }
    }

    /// A handle whose calls change each workflow at most once for this batch job. A repeated operation is rejected
    /// with `ALREADY_EXISTS`.
    pub fn for_batch_job(&self, job_run_id: &str) -> Self {
        Self { inner: Arc::clone(&self.inner), batch_job: xxhash_rust::xxh3::xxh3_64(job_run_id.as_bytes()).max(1) }
    }

    /// Sends an input to a chain and waits for its reply; a `rejected` reply comes back as `Err`.
    pub async fn call(&self, entity: &EntityId, input: input::Kind, deadline: Instant) -> Result<ReplyKind> {
        let origin = (self.batch_job != 0).then(|| Origin { batch_job: self.batch_job, ..Origin::default() });
        let input = Input { kind: Some(input), origin };
        kind_of(self.ask(entity, Ask::Input(Box::new(input)), deadline).await?)
    }

    /// Delivers an outbox row: any reply, a rejection too, is an answer.
    ///
    /// # Errors
    /// The cluster's own rejections: the outcome is unknown or nothing was done.
    pub async fn deliver(&self, entity: &EntityId, mut input: Input, deadline: Instant) -> Result<Reply> {
        if let Some(input::Kind::Reset(reset)) = &mut input.kind
            && let Err(rejection) = self.read_histories(entity, reset, deadline).await
        {
            let is_unknown = matches!(
                rejection.code,
                reply::code::UNAVAILABLE | reply::code::DEADLINE_EXCEEDED | reply::code::RESOURCE_EXHAUSTED
            );
            return if is_unknown { Err(rejection) } else { Ok(reply::rejected(rejection)) };
        }
        let mut reply = self.ask(entity, Ask::Input(Box::new(input)), deadline).await?;
        if let Some(ReplyKind::ChildOutcome(outcome)) = &mut reply.kind {
            // Boxed because it is rare, and would enlarge the future of every delivery.
            Box::pin(self.read_child_outcome(entity, outcome, deadline)).await?;
        }
        Ok(reply)
    }

    /// Where a run's history ends. With `wait_after`, answers when `next_event_id` exceeds it, the run is
    /// closed, or the deadline has passed (then with the current end).
    pub async fn history_end(
        &self,
        entity: &EntityId,
        head: HistoryHead,
        wait_after: Option<i64>,
        deadline: Instant,
    ) -> Result<HistoryEnd> {
        let wait_after_event_id = wait_after.unwrap_or(0);
        let head = AwaitHistory {
            entity: Some(entity.clone()),
            head: Some(head),
            wait_after_event_id,
            group_id: 0,
            generation: 0,
        };
        let now = AwaitHistory { wait_after_event_id: 0, ..head.clone() };
        let limit = if wait_after.is_some() { deadline } else { deadline.max(Instant::now() + ASK_TIME) };
        let reply = match timeout_at(limit, self.ask(entity, Ask::AwaitHistory(head), deadline + ASK_TIME)).await {
            Ok(reply) => reply?,
            Err(_) => self.ask(entity, Ask::AwaitHistory(now), Instant::now() + ASK_TIME).await?,
        };
        match kind_of(reply)? {
            ReplyKind::HistoryEnd(end) => Ok(end),
            other => Err(nonsense(&other)),
        }
    }

    /// Whole batches with events in [first, end), oldest first (newest first with `reverse`), up to
    /// `max_events` or 2 MiB. `next_event_id` of the page is where to go on (reverse: the new `end`); 0
    /// when nothing is left.
    #[expect(clippy::too_many_arguments, reason = "they are the request")]
    pub async fn read_events(
        &self,
        entity: &EntityId,
        run_id: &str,
        first: i64,
        end: i64,
        max_events: u32,
        reverse: bool,
        deadline: Instant,
    ) -> Result<EventPage> {
        let read = HistoryRead {
            entity: Some(entity.clone()),
            run_id: run_id.to_string(),
            first_event_id: first,
            end_event_id: end,
            max_events,
            reverse,
            group_id: 0,
            generation: 0,
        };
        loop {
            let view = self.meta();
            let shard = view.shard_of(slot_of(&entity.namespace_id, &entity.workflow_id));
            let leader = shard.and_then(|shard| self.leader_of(shard));
            let answer = match leader {
                Some(node) if node == self.inner.me => {
                    self.read_events_here(&read).await.ok().map(response::Kind::History)
                }
                Some(node) => match self.inner.peers.ask(node, request::Kind::History(read.clone()), deadline).await {
                    Err(error @ PeerError::TimedOut { sent: true }) => return Err(peer_failure(&error)),
                    answer => answer.ok().flatten(),
                },
                None => None,
            };
            match answer {
                Some(response::Kind::History(page)) => {
                    memory::hold(page.encoded_len())?;
                    return Ok(page);
                }
                Some(response::Kind::Failed(rejection)) if rejection.code == reply::code::RESOURCE_EXHAUSTED => {
                    return Err(rejection);
                }
                // A node that leads no more may be behind: then the leader is asked once it is known.
                _ => {}
            }
            if Instant::now() + READ_PAUSE >= deadline {
                return Err(unavailable("the history cannot be read at the moment"));
            }
            // Of a run that was deleted nobody will ever have the events.
            let run = WorkflowExecution { workflow_id: entity.workflow_id.clone(), run_id: run_id.to_string() };
            let head = HistoryHead { execution: Some(run), ..HistoryHead::default() };
            if let Err(gone) = self.history_end(entity, head, None, deadline).await
                && gone.code == reply::code::NOT_FOUND
            {
                return Err(gone);
            }
            tokio::time::sleep(READ_PAUSE).await;
        }
    }

    /// What one event tells; `None` when it is not there, or not any more.
    async fn read_event(
        &self,
        entity: &EntityId,
        run_id: &str,
        event_id: i64,
        deadline: Instant,
    ) -> Result<Option<Attributes>> {
        let page = self.read_events(entity, run_id, event_id, event_id + 1, 1, false, deadline).await?;
        find_event(page, event_id).map_err(|error| tasks::damaged(&error))
    }

    async fn read_events_here(&self, read: &HistoryRead) -> Result<EventPage> {
        let entity = read.entity.clone().unwrap_or_default();
        let reader = EventReader { store: Arc::clone(&self.inner.store), tasks: self.inner.tasks.clone() };
        let wanted = EventRange {
            run_id: read.run_id.clone(),
            first: read.first_event_id,
            end: read.end_event_id,
            max_events: i64::from(read.max_events.max(1)),
            reverse: read.reverse,
        };
        let slot = slot_of(&entity.namespace_id, &entity.workflow_id);
        let _turn = self.inner.memory.history_read().await;
        reader.read(slot, wanted).await.map_err(|error| match error {
            ReadError::Store(error) => self.unreadable(&error),
            ReadError::Behind => unavailable(&error.to_string()),
        })
    }

    /// Reports a failed read of this node's store, which ends the node if a file is corrupt. Returns the rejection
    /// for the caller, who can retry on the next leader.
    fn unreadable(&self, error: &bristlecone_storage::state::Error) -> Rejection {
        self.inner.shard_context.unreadable(error);
        unavailable(&error.to_string())
    }

    /// The whole of a query: routed, handed to a worker, answered.
    pub async fn query(
        &self,
        entity: &EntityId,
        request: QueryWorkflowRequest,
        deadline: Instant,
    ) -> Result<QueryWorkflowResponse> {
        match self.call(entity, input::Kind::Query(request), deadline).await? {
            ReplyKind::Query(response) => Ok(response),
            other => Err(nonsense(&other)),
        }
    }

    /// A worker's answer to a query that it got by itself.
    pub async fn respond_query(
        &self,
        token: QueryTaskToken,
        request: RespondQueryTaskCompletedRequest,
        deadline: Instant,
    ) -> Result<()> {
        let node = token.node_id;
        let answer = QueryAnswer {
            query_id: token.query_id,
            request: Some(request),
            entity: Some(EntityId {
                namespace_id: token.namespace_id,
                workflow_id: token.workflow_id,
                namespace: String::new(),
            }),
        };
        let answered = if node == self.inner.me {
            self.serve_query_answer(answer).await
        } else {
            let answer = self.inner.peers.ask(node, request::Kind::QueryAnswer(answer), deadline).await;
            match answer {
                Err(error @ (PeerError::Busy(_) | PeerError::TimedOut { sent: true })) => {
                    return Err(peer_failure(&error));
                }
                answer => answer.ok().flatten().unwrap_or_else(query_gone),
            }
        };
        match answered {
            response::Kind::Reply(reply) => kind_of(reply).map(|_| ()),
            response::Kind::Failed(rejection) => Err(rejection),
            _ => Err(reply::not_found(QUERY_GONE)),
        }
    }

    async fn serve_query_answer(&self, answer: QueryAnswer) -> response::Kind {
        let entity = answer.entity.unwrap_or_default();
        let Some(shard) = self.inner.shards.of_entity(&entity) else { return query_gone() };
        match shard.answer_query(entity, answer.query_id, answer.request.unwrap_or_default()).await {
            Ok(reply) => response::Kind::Reply(reply),
            Err(CallError::OverBudget(exhausted)) => response::Kind::Failed(exhausted.into()),
            Err(error @ CallError::Busy) => response::Kind::Failed(overloaded(&error.to_string())),
            // Whoever led the shard when the query was asked does not any more: the query has failed.
            Err(_) => query_gone(),
        }
    }

    pub async fn describe_queue(
        &self,
        namespace_id: &str,
        name: &str,
        kind: TaskKind,
        deadline: Instant,
    ) -> Result<QueueDescription> {
        let queue = QueueKey { namespace_id: namespace_id.to_string(), name: name.to_string(), kind: kind.into() };
        let broker = self.inner.queues.broker_of(&queue);
        if broker == self.inner.me {
            return Ok(self.inner.queues.describe(&queue));
        }
        let describe = request::Kind::DescribeQueue(DescribeQueue { queue: Some(queue) });
        match self.inner.peers.ask(broker, describe, deadline).await {
            Ok(Some(response::Kind::Queue(description))) => Ok(description),
            Ok(_) => Err(unavailable("the task queue's broker gave no answer")),
            Err(error) => Err(peer_failure(&error)),
        }
    }

    /// Metadata as this node knows it: local and without I/O.
    pub fn meta(&self) -> Arc<MetaView> {
        self.inner.meta.view()
    }

    /// Changes metadata through the meta group's leader; answered when applied there and here.
    pub async fn meta_call(&self, call: meta_call::Kind, deadline: Instant) -> Result<MetaReply> {
        self.inner.meta.call(call, deadline).await
    }

    pub fn tokens(&self) -> &Tokens {
        &self.inner.tokens
    }

    /// The settings that hold where no namespace is asked for.
    pub fn settings(&self) -> Arc<Settings> {
        self.inner.dynamic.all()
    }

    /// The settings of a namespace.
    pub fn settings_of(&self, namespace: &str) -> Arc<Settings> {
        self.inner.dynamic.of(namespace)
    }

    pub fn node(&self) -> &NodeInfo {
        &self.inner.info
    }

    pub fn parts(&self) -> &Parts {
        &self.inner
    }

    /// A fresh uuid.
    pub fn new_id(&self) -> String {
        uuid::Builder::from_random_bytes(self.inner.entropy.next().to_be_bytes()).into_uuid().to_string()
    }

    /// The wall clock, Unix nanoseconds.
    pub fn wall(&self) -> i64 {
        self.inner.clock.wall()
    }

    /// The status of a member, this node included; `None` when it gives no answer.
    pub async fn status_of(&self, node_id: u64, time: Duration) -> Option<StatusReply> {
        if node_id == self.inner.me {
            return Some(self.status_here());
        }
        let request = Request { timeout_ms: 0, kind: Some(request::Kind::Status(StatusRequest {})) };
        match self.inner.peers.call(node_id, request, time).await.ok()?.kind {
            Some(response::Kind::Status(status)) => Some(status),
            _ => None,
        }
    }

    /// Hands the leadership of a group to one of its replicas, whoever leads it now.
    pub async fn transfer_leader(&self, group_id: u64, to: u64, deadline: Instant) -> Result<()> {
        let group = self.inner.groups.0.group(group_id);
        let known = group.and_then(|group| group.leadership().borrow().leader);
        let leader = known.or_else(|| self.meta().shard(group_id).map(|shard| shard.preferred_leader));
        let Some(leader) = leader else { return Err(unavailable("the group has no leader at the moment")) };
        if leader == self.inner.me {
            return self.hand_over(group_id, to).await;
        }
        let control = ShardControl { group_id, kind: Some(shard_control::Kind::TransferTo(to)) };
        match self.inner.peers.ask(leader, request::Kind::ShardControl(control), deadline).await {
            Ok(Some(response::Kind::Done(_))) => Ok(()),
            Ok(Some(response::Kind::Failed(rejection))) => Err(rejection),
            Ok(_) => Err(unavailable("the leader gave no answer")),
            Err(error) => Err(peer_failure(&error)),
        }
    }
}

impl crate::shard::ClusterClient for Cluster {
    fn deliver<'a>(
        &'a self,
        target: &'a EntityId,
        input: Input,
        deadline: Instant,
    ) -> futures::future::BoxFuture<'a, Result<Reply>> {
        Box::pin(Cluster::deliver(self, target, input, deadline))
    }

    fn describe_queue(
        &self,
        queue: QueueKey,
        deadline: Instant,
    ) -> futures::future::BoxFuture<'_, Result<QueueDescription>> {
        Box::pin(async move {
            Cluster::describe_queue(self, &queue.namespace_id, &queue.name, queue.kind(), deadline).await
        })
    }
}

/// How long an internal question may take beyond its caller's own deadline.
const ASK_TIME: Duration = Duration::from_secs(2);
const READ_PAUSE: Duration = Duration::from_millis(50);
const QUERY_GONE: &str = "query task not found, or already expired";

fn query_gone() -> response::Kind {
    response::Kind::Failed(reply::not_found(QUERY_GONE))
}

fn kind_of(reply: Reply) -> Result<ReplyKind> {
    match reply.kind {
        Some(ReplyKind::Rejected(rejection)) => Err(rejection),
        Some(kind) => Ok(kind),
        None => Err(reply::plain(reply::code::INTERNAL, "an empty reply")),
    }
}

fn nonsense(reply: &ReplyKind) -> Rejection {
    tracing::error!(?reply, "a reply of the wrong kind");
    reply::plain(reply::code::INTERNAL, "a reply of the wrong kind")
}
