//! Tracks worker heartbeats and shutdowns. Each node keeps the heartbeats that it receives, in memory.
//!
//! The frontend calls [`WorkerRegistry`] for the RPCs that record and list workers, and for `ShutdownWorker`. A list
//! asks every member for its heartbeats. These are Temporal's worker heartbeats, not those of activities or of Raft.

use std::collections::HashMap;
use std::time::Duration;

use bristlecone_base::members::{Responses, ask_members};
use bristlecone_base::memory::{self, Account, Charge, Tenant, weigh};
use bristlecone_machine::PRESENCE_TIME;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::{
    ListWorkersRequest, QueueKey, Request, TaskKind, WorkerList, WorkerShutdown, request, response,
};
use bristlecone_proto::temporal::api::enums::v1::WorkerStatus;
use bristlecone_proto::temporal::api::worker::v1::WorkerHeartbeat;
use bristlecone_proto::temporal::api::workflowservice::v1::ShutdownWorkerRequest;
use bristlecone_proto::time::{UnixNanos, nanos};
use bristlecone_proto::{Priority, reply};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Queues;
use crate::metadata::Meta;

/// Maximum memory for one heartbeat, in bytes. A heartbeat from an SDK takes a few thousand bytes.
const HEARTBEAT_BYTES_MAX: usize = 256 << 10;
/// Minimum interval between sweeps for expired heartbeats.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// How long a heartbeat is kept.
const HEARTBEAT_TTL: Duration = Duration::from_secs(300);
/// Timeout of requests to other nodes.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Stores this node's worker heartbeats within a memory account, and collects those of the other nodes.
#[derive(Debug)]
pub struct WorkerRegistry {
    meta: Meta,
    queues: Queues,
    account: Account,
    known: Mutex<Heartbeats>,
    /// When this node started, if an earlier process may have known workers.
    restarted: Option<(Instant, UnixNanos)>,
}

#[derive(Debug, Default)]
struct Heartbeats {
    /// Keyed by namespace id and worker instance key.
    workers: HashMap<(String, String), (Instant, Box<WorkerHeartbeat>, Charge)>,
    /// When expired heartbeats were last removed. A worker gets a new key each time it starts, so the entries of old
    /// workers are never overwritten and have to be swept.
    swept_at: Option<Instant>,
}

impl WorkerRegistry {
    /// Creates an empty registry that charges its heartbeats to `account`.
    pub fn new(meta: Meta, queues: Queues, account: Account) -> Self {
        Self {
            meta,
            queues,
            account,
            known: Mutex::default(),
            restarted: None,
        }
    }

    /// Records that the node has just restarted, and has thereby lost its polls and heartbeats.
    pub fn after_restart(self) -> Self {
        Self {
            restarted: Some((Instant::now(), self.queues.wall())),
            ..self
        }
    }

    /// Stores heartbeats on this node.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if a heartbeat is too large or the namespace has used up its share of memory. The
    /// heartbeats before the failing one are kept.
    pub fn record_heartbeats(&self, namespace_id: &str, heartbeats: Vec<WorkerHeartbeat>) -> Result<(), Rejection> {
        let now = Instant::now();
        let Heartbeats { workers, swept_at } = &mut *self.known.lock();
        if swept_at.is_none_or(|at| now.duration_since(at) >= SWEEP_INTERVAL) {
            workers.retain(|_, (at, ..)| now.duration_since(*at) < HEARTBEAT_TTL);
            *swept_at = Some(now);
        }
        for heartbeat in heartbeats {
            let bytes = weigh(&heartbeat) + namespace_id.len() + heartbeat.worker_instance_key.len();
            if bytes > HEARTBEAT_BYTES_MAX {
                let text =
                    format!("a worker heartbeat takes {bytes} bytes of memory; the limit is {HEARTBEAT_BYTES_MAX}");
                return Err(reply::plain(reply::code::RESOURCE_EXHAUSTED, text));
            }
            let key = (namespace_id.to_string(), heartbeat.worker_instance_key.clone());
            if let Some((at, known, charge)) = workers.get_mut(&key) {
                charge.try_resize(bytes, Priority::Normal)?;
                *at = now;
                **known = heartbeat;
            } else {
                let charge = self
                    .account
                    .try_charge(Tenant::of(namespace_id), bytes, Priority::Normal)?;
                workers.insert(key, (now, Box::new(heartbeat), charge));
            }
        }
        Ok(())
    }

    /// Returns whether this node has a recent heartbeat of a worker. An SDK sends heartbeats on the same connection as
    /// its polls, so they arrive at the same node.
    pub fn has_heartbeat(&self, namespace_id: &str, instance_key: &str) -> bool {
        if instance_key.is_empty() {
            return false;
        }
        let key = (namespace_id.to_owned(), instance_key.to_owned());
        self.known
            .lock()
            .workers
            .get(&key)
            .is_some_and(|(at, ..)| at.elapsed() < PRESENCE_TIME)
    }

    /// Returns copies of a namespace's heartbeats on this node, charged to the current call.
    fn local_heartbeats(&self, namespace_id: &str) -> Result<Vec<WorkerHeartbeat>, Rejection> {
        memory::hold(self.account.held(Tenant::of(namespace_id)).0)?;
        let now = Instant::now();
        let known = self.known.lock();
        let live = known
            .workers
            .iter()
            .filter(|((namespace, _), (at, ..))| namespace == namespace_id && now.duration_since(*at) < HEARTBEAT_TTL);
        Ok(live.map(|(_, (_, heartbeat, _))| (**heartbeat).clone()).collect())
    }

    /// Returns the latest heartbeat of each worker in a namespace that has not shut down. Skips unreachable nodes.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if a node has no memory for the list.
    pub async fn heartbeats(&self, namespace_id: &str) -> Result<Vec<WorkerHeartbeat>, Rejection> {
        Ok(self.list(namespace_id).await?.heartbeats)
    }

    /// Like [`WorkerRegistry::heartbeats`], but also says whether the cluster may have lost track of a worker.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if a node has no memory for the list.
    pub async fn list(&self, namespace_id: &str) -> Result<WorkerList, Rejection> {
        let mut all = self.local_heartbeats(namespace_id)?;
        let Responses { by_node, silent } =
            ask_members(self.other_members(), |node| self.remote_heartbeats(node, namespace_id)).await;
        if !silent.is_empty() {
            tracing::debug!(
                ?silent,
                "the list of workers is incomplete because some members did not respond"
            );
        }
        let mut is_incomplete =
            self.has_forgotten(namespace_id) || self.is_missing_node(|node| by_node.contains_key(&node));
        for list in by_node.into_values() {
            let list = list?;
            is_incomplete |= list.is_incomplete;
            all.extend(list.heartbeats);
        }
        let mut latest: HashMap<String, WorkerHeartbeat> = HashMap::new();
        for heartbeat in all {
            let time = |h: &WorkerHeartbeat| h.heartbeat_time.as_ref().map_or(0, nanos);
            let known = latest.get(&heartbeat.worker_instance_key);
            if known.is_none_or(|known| time(known) <= time(&heartbeat)) {
                latest.insert(heartbeat.worker_instance_key.clone(), heartbeat);
            }
        }
        let heartbeats = latest
            .into_values()
            .filter(|worker| worker.status() != WorkerStatus::Shutdown)
            .collect();
        Ok(WorkerList {
            heartbeats,
            is_incomplete,
        })
    }

    /// Returns whether this node may have lost polls or heartbeats that their workers have not repeated yet, because it
    /// has recently restarted or evicted one of the namespace's queues.
    fn has_forgotten(&self, namespace_id: &str) -> bool {
        let created = self
            .meta
            .view()
            .namespace_by_id(namespace_id)
            .and_then(|entry| entry.record.created);
        let restarted = self
            .restarted
            .filter(|(_, wall)| created.is_none_or(|created| nanos(&created) < *wall));
        let displaced = self.queues.inner.brokers.read().displaced_at(namespace_id);
        restarted
            .map(|(at, _)| at)
            .max(displaced)
            .is_some_and(|at| at.elapsed() < PRESENCE_TIME)
    }

    /// Returns whether a node that has recently served workers is missing from the responses.
    fn is_missing_node(&self, has_responded: impl Fn(u64) -> bool) -> bool {
        let members = self.queues.inner.members.read();
        let former = members
            .former
            .iter()
            .filter(|(_, at)| at.elapsed() < PRESENCE_TIME)
            .map(|(node, _)| node);
        members
            .live
            .iter()
            .chain(former)
            .any(|node| *node != self.queues.inner.me && !has_responded(*node))
    }

    /// Returns a member's heartbeats, charged to the current call. The inner error means that either node has
    /// used up its memory budget.
    async fn remote_heartbeats(&self, node: u64, namespace_id: &str) -> Result<Result<WorkerList, Rejection>, String> {
        let list = request::Kind::ListWorkers(ListWorkersRequest {
            namespace_id: namespace_id.to_string(),
        });
        match self
            .queues
            .inner
            .peers
            .ask(node, list, Instant::now() + PEER_TIMEOUT)
            .await
        {
            Ok(Some(response::Kind::Workers(list))) => {
                Ok(memory::hold(weigh(&list)).map(|()| list).map_err(Into::into))
            }
            Ok(Some(response::Kind::Failed(rejection))) if rejection.code == reply::code::RESOURCE_EXHAUSTED => {
                Ok(Err(rejection))
            }
            other => Err(bristlecone_transport::reason_of(other)),
        }
    }

    /// Ends a worker's polls of one task queue on every node, and closes its sticky queue. The worker's polls of other
    /// queues continue, because a worker also sends this request when it replaces its client and keeps running.
    pub async fn shutdown_worker(&self, namespace_id: &str, request: ShutdownWorkerRequest) {
        let mut kinds = [TaskKind::Workflow, TaskKind::Activity, TaskKind::Nexus]
            .map(i32::from)
            .to_vec();
        // `TaskKind` uses the API's enum values. An empty list means all types.
        kinds.retain(|kind| request.task_queue_types.is_empty() || request.task_queue_types.contains(kind));
        let shut = WorkerShutdown {
            namespace_id: namespace_id.to_string(),
            sticky_queue: request.sticky_task_queue,
            worker_instance_key: request.worker_instance_key,
            task_queue: request.task_queue,
            identity: request.identity,
            kinds,
        };
        let others = ask_members(self.other_members(), |node| {
            let request = Request {
                // `Peers::call` fills this in.
                timeout_ms: 0,
                trace: None,
                kind: Some(request::Kind::WorkerShutdown(shut.clone())),
            };
            self.queues.inner.peers.call(node, request, PEER_TIMEOUT)
        });
        self.serve_worker_shutdown(&shut);
        // On a node that does not respond, the polls simply expire.
        drop(others.await);
    }

    /// Applies a worker's shutdown to the polls and queues on this node.
    pub fn serve_worker_shutdown(&self, shut: &WorkerShutdown) {
        let instance = &shut.worker_instance_key;
        let queue = |name: &str, kind: i32| QueueKey {
            namespace_id: shut.namespace_id.clone(),
            name: name.to_owned(),
            kind,
        };
        let sticky = queue(&shut.sticky_queue, TaskKind::Workflow.into());
        let mut queues: Vec<QueueKey> = shut.kinds.iter().map(|kind| queue(&shut.task_queue, *kind)).collect();
        queues.push(sticky.clone());
        queues.retain(|queue| !queue.name.is_empty());
        // Without an instance key, the worker cannot be distinguished from its replacement.
        if !instance.is_empty() {
            for queue in &queues {
                self.queues.worker_gone(queue, instance);
                self.queues.forget_poller(queue, &shut.identity);
            }
        }
        self.queues.end_polls(|queue, poll| {
            let own = !instance.is_empty() && poll.worker_instance_key == *instance;
            // A sticky queue belongs to a single worker, so all polls of it can be ended.
            queues.contains(queue) && (own || *queue == sticky)
        });
        if !sticky.name.is_empty() {
            self.queues.abandon(&sticky);
        }
    }

    /// Responds to another node's request for the heartbeats that this node holds for a namespace.
    pub fn serve_list_workers(&self, namespace_id: &str) -> response::Kind {
        match self.local_heartbeats(namespace_id) {
            Ok(heartbeats) => response::Kind::Workers(WorkerList {
                heartbeats,
                is_incomplete: self.has_forgotten(namespace_id),
            }),
            Err(rejection) => response::Kind::Failed(rejection),
        }
    }

    /// Returns the ids of all members except this node.
    fn other_members(&self) -> Vec<u64> {
        let me = self.queues.inner.me;
        self.meta.view().present_nodes().filter(|node| *node != me).collect()
    }
}
