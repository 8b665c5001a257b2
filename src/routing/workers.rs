//! The workers that report themselves: their latest heartbeats, kept where they arrive.

use std::collections::HashMap;
use std::time::Duration;

use bristlecone_machine::reply;
use bristlecone_proto::node::{ListWorkersRequest, QueueKey, Request, ShutWorker, TaskKind, request, response};
use bristlecone_proto::temporal::api::enums::v1::WorkerStatus;
use bristlecone_proto::temporal::api::worker::v1::WorkerHeartbeat;
use bristlecone_proto::temporal::api::workflowservice::v1::ShutdownWorkerRequest;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Cluster, Result};
use crate::memory::{self, Account, Charge, Priority, Tenant, weigh};

/// Bytes in memory of one heartbeat; those of SDKs take a few thousand.
const HEARTBEAT_BYTES_MAX: usize = 256 << 10;
/// How often expired heartbeats are looked for.
const TIDY_INTERVAL: Duration = Duration::from_secs(5);
/// A worker that has not reported for so long is forgotten.
const MEMORY: Duration = Duration::from_secs(300);
/// How long other nodes are waited for.
const ASK_TIME: Duration = Duration::from_secs(2);

/// The heartbeats that one node keeps, within an account of its memory budget.
#[derive(Debug)]
pub struct Workers {
    account: Account,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// By namespace id and worker instance key.
    workers: HashMap<(String, String), (Instant, Box<WorkerHeartbeat>, Charge)>,
    /// When those that are gone were forgotten last: each start of a worker has a key of its own.
    tidied: Option<Instant>,
}

impl Workers {
    pub fn new(account: Account) -> Self {
        Self { account, known: Mutex::default() }
    }

    fn record(&self, namespace_id: &str, heartbeats: Vec<WorkerHeartbeat>) -> Result<()> {
        let now = Instant::now();
        let Known { workers, tidied } = &mut *self.known.lock();
        if tidied.is_none_or(|at| now.duration_since(at) >= TIDY_INTERVAL) {
            workers.retain(|_, (at, ..)| now.duration_since(*at) < MEMORY);
            *tidied = Some(now);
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
                (*at, **known) = (now, heartbeat);
            } else {
                let charge = self.account.try_charge(Tenant::of(namespace_id), bytes, Priority::Normal)?;
                workers.insert(key, (now, Box::new(heartbeat), charge));
            }
        }
        Ok(())
    }

    /// Copies of a namespace's heartbeats, charged to the current call.
    fn of(&self, namespace_id: &str) -> Result<Vec<WorkerHeartbeat>> {
        memory::hold(self.account.held(Tenant::of(namespace_id)).0)?;
        let now = Instant::now();
        let known = self.known.lock();
        let live = known
            .workers
            .iter()
            .filter(|((namespace, _), (at, ..))| namespace == namespace_id && now.duration_since(*at) < MEMORY);
        Ok(live.map(|(_, (_, heartbeat, _))| (**heartbeat).clone()).collect())
    }
}

impl Cluster {
    /// Remembers what workers report of themselves, on this node.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED`: a heartbeat is too large, or the namespace has used up its share. Those before it are kept.
    pub fn record_worker_heartbeats(&self, namespace_id: &str, heartbeats: Vec<WorkerHeartbeat>) -> Result<()> {
        self.inner.workers.record(namespace_id, heartbeats)
    }

    /// The latest report of every worker of a namespace that has not said that it is gone, from all nodes that answer.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED`: a node has no memory for the list.
    pub async fn worker_heartbeats(&self, namespace_id: &str) -> Result<Vec<WorkerHeartbeat>> {
        let others = self.other_members().into_iter().map(|node| {
            let list = ListWorkersRequest { namespace_id: namespace_id.to_string() };
            let request = Request { timeout_ms: 0, kind: Some(request::Kind::ListWorkers(list)) };
            self.inner.peers.call(node, request, ASK_TIME)
        });
        let mut latest: HashMap<String, WorkerHeartbeat> = HashMap::new();
        let mut answers: FuturesUnordered<_> = others.collect();
        let mut all = self.inner.workers.of(namespace_id)?;
        while let Some(answer) = answers.next().await {
            match answer.ok().and_then(|answer| answer.kind) {
                Some(response::Kind::Workers(list)) => {
                    memory::hold(weigh(&list))?;
                    all.extend(list.heartbeats);
                }
                Some(response::Kind::Failed(rejection)) if rejection.code == reply::code::RESOURCE_EXHAUSTED => {
                    return Err(rejection);
                }
                _ => {}
            }
        }
        for heartbeat in all {
            let time = |h: &WorkerHeartbeat| h.heartbeat_time.as_ref().map_or(0, bristlecone_machine::context::nanos);
            let known = latest.get(&heartbeat.worker_instance_key);
            if known.is_none_or(|known| time(known) <= time(&heartbeat)) {
                latest.insert(heartbeat.worker_instance_key.clone(), heartbeat);
            }
        }
        Ok(latest.into_values().filter(|heartbeat| heartbeat.status() != WorkerStatus::Shutdown).collect())
    }

    /// A worker says goodbye to a task queue: its parked polls there end on every node, and its sticky queue is given
    /// up. What it polls elsewhere goes on: a worker that changes its client shuts a part of itself.
    pub async fn shutdown_worker(&self, namespace_id: &str, request: ShutdownWorkerRequest) {
        let mut kinds = [TaskKind::Workflow, TaskKind::Activity, TaskKind::Nexus].map(i32::from).to_vec();
        // The numbers are the API's. Naming none means all.
        kinds.retain(|kind| request.task_queue_types.is_empty() || request.task_queue_types.contains(kind));
        let shut = ShutWorker {
            namespace_id: namespace_id.to_string(),
            sticky_queue: request.sticky_task_queue,
            worker_instance_key: request.worker_instance_key,
            task_queue: request.task_queue,
            identity: request.identity,
            kinds,
        };
        let others = self.other_members().into_iter().map(|node| {
            let request = Request { timeout_ms: 0, kind: Some(request::Kind::ShutWorker(shut.clone())) };
            self.inner.peers.call(node, request, ASK_TIME)
        });
        let others = futures::future::join_all(others);
        self.serve_shut_worker(&shut);
        // A node that does not answer ends the polls when their time is up.
        drop(others.await);
    }

    pub(super) fn serve_shut_worker(&self, shut: &ShutWorker) {
        let instance = &shut.worker_instance_key;
        let queue =
            |name: &str, kind: i32| QueueKey { namespace_id: shut.namespace_id.clone(), name: name.to_owned(), kind };
        let sticky = queue(&shut.sticky_queue, TaskKind::Workflow.into());
        let mut left: Vec<QueueKey> = shut.kinds.iter().map(|kind| queue(&shut.task_queue, *kind)).collect();
        left.push(sticky.clone());
        left.retain(|queue| !queue.name.is_empty());
        // Without a key it cannot be told from the worker that comes after it.
        if !instance.is_empty() {
            for queue in &left {
                self.inner.queues.worker_gone(queue, instance);
                self.inner.queues.forget_poller(queue, &shut.identity);
            }
        }
        self.inner.queues.end_polls(|queue, poll| {
            let own = !instance.is_empty() && poll.worker_instance_key == *instance;
            // No other worker polls a sticky queue.
            left.contains(queue) && (own || *queue == sticky)
        });
        if !sticky.name.is_empty() {
            self.inner.queues.shut(&sticky);
        }
    }

    pub(super) fn serve_list_workers(&self, namespace_id: &str) -> response::Kind {
        match self.inner.workers.of(namespace_id) {
            Ok(heartbeats) => response::Kind::Workers(bristlecone_proto::node::WorkerList { heartbeats }),
            Err(rejection) => response::Kind::Failed(rejection),
        }
    }

    /// Members other than this node.
    pub(super) fn other_members(&self) -> Vec<u64> {
        let me = self.inner.me;
        self.meta().present_members().map(|member| member.node_id).filter(|node| *node != me).collect()
    }
}
