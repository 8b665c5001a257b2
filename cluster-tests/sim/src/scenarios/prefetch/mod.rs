//! Scenarios: prefetched workflow tasks are neither stranded nor duplicated (B-27), and yield to urgent ones (B-28).

pub(super) mod silent;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::{EntityId, input};
use bristlecone_proto::temporal::api::common::v1::Priority;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::query::v1::WorkflowQuery;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, PollWorkflowTaskQueueRequest, PollWorkflowTaskQueueResponse,
    QueryWorkflowRequest, RespondWorkflowTaskCompletedRequest, SignalWorkflowExecutionRequest,
    StartWorkflowExecutionRequest,
};
use bristlecone_storage::state::keys::slot_of;
use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::concurrency::send_to_leader;
use super::{TestCluster, WAIT_TIMEOUT, internals, until};
use crate::node::SimNode;
use crate::rng::Rng;
use crate::script;
use crate::tenants::{Tenant, execution, timed};
use crate::wire::Service;

const NAMESPACE: &str = "default";
/// The size of a backlog, and the part of it that the quick worker takes before something happens.
const WORKFLOWS: usize = 120;
const TAKEN: usize = 60;
/// The workflow task timeout. Without faults, a task must change workers in half of that time.
const TASK_TIMEOUT_MS: u64 = 10_000;
const HANDOVER_TIME: Duration = Duration::from_millis(TASK_TIMEOUT_MS / 2);
/// After this time, the tasks of a worker that has stopped polling are back at the broker.
const GIVE_BACK_TIME: Duration = Duration::from_millis(500);

/// The workflows of one task queue, each of which needs one workflow task.
struct Backlog {
    tenant: Tenant,
    queue: TaskQueue,
    /// The workflows whose task has not been completed.
    open: Arc<Mutex<BTreeSet<String>>>,
    /// The tokens that workers have received.
    tokens: BTreeSet<Bytes>,
    /// The number of tasks that were started for one worker and received by another.
    passed_on: usize,
}

/// Checks that the tasks which were prefetched for a worker reach another one promptly when that worker stops polling
/// or its node shuts down, whether or not their starts have been persisted.
pub(super) async fn handover(cluster: &TestCluster) -> anyhow::Result<()> {
    let node = cluster.other(&[])?;
    let (api, other_api) = (cluster.api(&node), cluster.api(&cluster.other(&[&node])?));
    for (name, persists, shuts_down) in [("soft", false, false), ("persisted", true, false), ("shutdown", true, true)] {
        let mut backlog = Backlog::start(cluster, &node, name).await?;
        backlog.take_some(&api).await?;
        if persists {
            backlog.persist_starts(cluster).await?;
        }
        if shuts_down {
            node.request_shutdown();
        }
        let left = backlog.finish(&other_api, HANDOVER_TIME).await?;
        ensure!(left == 0, "violated: B-27: {left} prefetched tasks did not reach another worker ({name})");
        ensure!(!persists || backlog.passed_on > 0, "no task was prefetched ({name})");
    }
    Ok(())
}

/// Checks that starts are still passed on if their shard gets a new leader while they wait for a poll.
pub(super) async fn after_transfer(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [leader, node, next]) = cluster.roles().await?;
    let (api, mut backlog) = (cluster.api(&node), Backlog::start(cluster, &leader, "transferred").await?);
    backlog.take_some(&api).await?;
    backlog.persist_starts(cluster).await?;
    sleep(GIVE_BACK_TIME).await;
    cluster.transfer(shard, &next).await?;
    let left = backlog.finish(&api, HANDOVER_TIME).await?;
    ensure!(left == 0, "violated: B-27: {left} prefetched tasks did not reach another worker after a transfer");
    ensure!(backlog.passed_on > 0, "no task was prefetched");
    Ok(())
}

/// Checks that a start which is passed on carries no query that must see a later signal.
pub(super) async fn query_after_signal(cluster: &TestCluster) -> anyhow::Result<()> {
    let node = cluster.other(&[])?;
    let (api, backlog) = (cluster.api(&node), Backlog::start(cluster, &node, "queried").await?);
    // The tasks are not completed, because a query of a closed workflow would be dispatched first.
    backlog.hold(&api, "quick").await?;
    backlog.persist_starts(cluster).await?;
    let open = backlog.open.lock().clone();
    try_join_all(open.iter().map(|id| signal_and_query(api.clone(), id))).await?;
    sleep(GIVE_BACK_TIME).await;
    let task = backlog.poll(&api, "second").await?;
    ensure!(started_for(&task) == Some("quick"), "no task was prefetched");
    ensure!(task.queries.is_empty(), "violated: B-27: a query was sent with a task that lacks an earlier signal");
    Ok(())
}

/// Checks that a signal takes back a prefetched task so that it includes the signal, but not a task that a worker has.
pub(super) async fn recall(cluster: &TestCluster) -> anyhow::Result<()> {
    let node = cluster.other(&[])?;
    let (api, backlog) = (cluster.api(&node), Backlog::start(cluster, &node, "recalled").await?);
    let all = backlog.open.lock().clone();
    let mut waiting = all.clone();
    for task in backlog.hold(&api, "quick").await? {
        waiting.remove(&task.workflow_execution.context("no task")?.workflow_id);
    }
    try_join_all(all.iter().map(|id| signal(api.clone(), id))).await?;
    sleep(GIVE_BACK_TIME).await;
    while !waiting.is_empty() {
        let task = backlog.poll(&api, "second").await?;
        let id = &task.workflow_execution.as_ref().context("no task")?.workflow_id;
        ensure!(waiting.remove(id), "violated: B-27: the task of {id} was taken from its worker");
        let mut events = task.history.iter().flat_map(|history| &history.events);
        let has_signal = events.any(|event| event.event_type() == EventType::WorkflowExecutionSignaled);
        ensure!(has_signal, "violated: B-27: the task of {id} lacks a signal that came before its poll");
    }
    Ok(())
}

/// Checks that a task with a higher priority overtakes the prefetched ones.
pub(super) async fn urgent_task(cluster: &TestCluster) -> anyhow::Result<()> {
    let node = cluster.other(&[])?;
    let (api, mut backlog) = (cluster.api(&node), Backlog::start(cluster, &node, "ordinary").await?);
    backlog.take_some(&api).await?;
    let priority = Some(Priority { priority_key: 1, ..Priority::default() });
    api.clone()
        .start_workflow_execution(StartWorkflowExecutionRequest { priority, ..backlog.request("urgent") })
        .await?;
    // The offer and the revocation each need one message.
    sleep(Duration::from_millis(10)).await;
    let next = backlog.take(&api, "quick").await?;
    ensure!(next.as_deref() == Some("urgent"), "violated: B-28: {next:?} was dispatched before an urgent task");
    Ok(())
}

/// Checks that no token is handed out twice and every workflow completes, if a node crashes or pauses at about the time
/// when prefetched tasks are given back.
pub(super) async fn under_faults(cluster: &TestCluster) -> anyhow::Result<()> {
    let mut rng = Rng::of(cluster.world.options.seed, "prefetch");
    for round in 0..6 {
        let nodes = cluster.world.nodes();
        let (node, victim) = (rng.pick(&nodes).context("no node")?, rng.pick(&nodes).context("no node")?);
        let mut backlog = Backlog::start(cluster, node, &format!("round{round}")).await?;
        let (api, other_api) = (cluster.api(node), cluster.api(&cluster.other(&[victim])?));
        backlog.take_some(&api).await?;
        backlog.persist_starts(cluster).await?;
        let (delay, crashes) = (rng.millis(0..=200), round % 2 == 0);
        let fault = async {
            sleep(delay).await;
            if crashes {
                cluster.world.crash(victim, false);
                cluster.world.start(victim);
            } else if victim.pause() {
                sleep(Duration::from_secs(6)).await;
                victim.resume();
            }
        };
        let (left, ()) = tokio::join!(backlog.finish(&other_api, WAIT_TIMEOUT), fault);
        ensure!(left? == 0, "violated: B-27: prefetched tasks were lost with node {}", victim.number);
        cluster.recovered().await?;
    }
    Ok(())
}

impl Backlog {
    /// Starts the workflows on a new task queue, in a cluster whose network is fast enough for a worker to be quick.
    async fn start(cluster: &TestCluster, node: &Arc<SimNode>, name: &str) -> anyhow::Result<Self> {
        Self::with_size(cluster, node, name, WORKFLOWS).await
    }

    async fn with_size(cluster: &TestCluster, node: &Arc<SimNode>, name: &str, size: usize) -> anyhow::Result<Self> {
        let nodes = cluster.world.nodes();
        for (from, to) in nodes.iter().flat_map(|from| nodes.iter().map(move |to| (from, to))) {
            cluster.world.network.set_latency(&from.host, &to.host, Duration::ZERO..=Duration::from_millis(1));
        }
        let id = internals(node)?.meta.view().namespace(NAMESPACE).context("no namespace")?.record.id.clone();
        let ids: BTreeSet<String> = (0..size).map(|number| format!("{name}-{number}")).collect();
        let backlog = Self {
            tenant: Tenant { name: NAMESPACE.into(), id },
            queue: TaskQueue { name: name.into(), ..script::queue() },
            open: Arc::new(Mutex::new(ids.clone())),
            tokens: BTreeSet::new(),
            passed_on: 0,
        };
        let start = async |id: &String| cluster.api(node).start_workflow_execution(backlog.request(id)).await;
        try_join_all(ids.iter().map(start)).await?;
        Ok(backlog)
    }

    fn request(&self, workflow_id: &str) -> StartWorkflowExecutionRequest {
        StartWorkflowExecutionRequest {
            task_queue: Some(self.queue.clone()),
            workflow_task_timeout: script::millis(TASK_TIMEOUT_MS),
            ..self.tenant.start(workflow_id)
        }
    }

    /// Polls as the quick worker, for long enough that its node prefetches.
    async fn take_some(&mut self, api: &Service) -> anyhow::Result<()> {
        for _ in 0..TAKEN {
            self.take(api, "quick").await?;
        }
        Ok(())
    }

    /// Polls for long enough that the node prefetches, and returns the tasks without completing them.
    async fn hold(&self, api: &Service, identity: &str) -> anyhow::Result<Vec<PollWorkflowTaskQueueResponse>> {
        let mut tasks = Vec::new();
        for _ in 0..TAKEN {
            tasks.push(self.poll(api, identity).await?);
        }
        Ok(tasks)
    }

    /// Persists the soft start of each open workflow, as a leader does before a transfer.
    async fn persist_starts(&self, cluster: &TestCluster) -> anyhow::Result<()> {
        let view = internals(&*cluster.other(&[])?)?.meta.view();
        let persist = async |id: String| {
            let shard = view.shard_of(slot_of(&self.tenant.id, &id)).context("no shard")?.group_id;
            let entity = EntityId::new(&self.tenant.id, NAMESPACE, EntityKind::Workflow, &id);
            send_to_leader(cluster, shard, entity, input::Kind::PersistTaskStart(Default::default())).await
        };
        let open = self.open.lock().clone();
        try_join_all(open.into_iter().map(persist)).await.map(drop)
    }

    /// Polls as a second worker for at most `time`, and returns the number of workflows that are still open.
    async fn finish(&mut self, api: &Service, time: Duration) -> anyhow::Result<usize> {
        let (open, end) = (Arc::clone(&self.open), Instant::now() + time);
        loop {
            tokio::select! {
                biased;
                _ = timeout(end - Instant::now(), until("completions", async || open.lock().is_empty())) => break,
                taken = self.take(api, "second") => drop(taken?),
            }
        }
        Ok(open.lock().len())
    }

    /// Polls once, completes the task in the background, and returns its workflow id.
    async fn take(&mut self, api: &Service, identity: &str) -> anyhow::Result<Option<String>> {
        self.take_and_complete_on(api, api, identity).await
    }

    /// Like [`Backlog::take`], but sends the completion to another node.
    async fn take_and_complete_on(
        &mut self,
        api: &Service,
        other: &Service,
        identity: &str,
    ) -> anyhow::Result<Option<String>> {
        let Ok(task) = self.poll(api, identity).await else {
            sleep(Duration::from_millis(100)).await;
            return Ok(None);
        };
        let Some(id) = task.workflow_execution.as_ref().map(|execution| execution.workflow_id.clone()) else {
            return Ok(None);
        };
        ensure!(self.tokens.insert(task.task_token.clone()), "violated: B-27: two polls got the same token for {id}");
        self.passed_on += usize::from(started_for(&task).is_some_and(|worker| worker != identity));
        tokio::spawn(complete(other.clone(), task.task_token, id.clone(), Arc::clone(&self.open)));
        Ok(Some(id))
    }

    async fn poll(&self, api: &Service, identity: &str) -> anyhow::Result<PollWorkflowTaskQueueResponse> {
        let request = PollWorkflowTaskQueueRequest {
            namespace: NAMESPACE.into(),
            task_queue: Some(self.queue.clone()),
            identity: identity.into(),
            ..Default::default()
        };
        Ok(api.clone().poll_workflow_task_queue(timed(request)).await?.into_inner())
    }
}

async fn signal(mut api: Service, workflow_id: &str) -> anyhow::Result<()> {
    let signal = SignalWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: execution(workflow_id, ""),
        signal_name: "earlier".into(),
        ..Default::default()
    };
    api.signal_workflow_execution(timed(signal)).await?;
    Ok(())
}

/// Signals a workflow, and then queries it in the background.
async fn signal_and_query(mut api: Service, workflow_id: &str) -> anyhow::Result<()> {
    let query = QueryWorkflowRequest {
        namespace: NAMESPACE.into(),
        execution: execution(workflow_id, ""),
        query: Some(WorkflowQuery { query_type: "state".into(), ..Default::default() }),
        ..Default::default()
    };
    signal(api.clone(), workflow_id).await?;
    tokio::spawn(async move { drop(api.query_workflow(timed(query)).await) });
    Ok(())
}

/// Completes a workflow. It stays open if its task has been started again.
async fn complete(mut api: Service, task_token: Bytes, workflow_id: String, open: Arc<Mutex<BTreeSet<String>>>) {
    let commands = vec![script::complete("")];
    let request = RespondWorkflowTaskCompletedRequest { task_token, commands, ..Default::default() };
    let (namespace, execution) = (NAMESPACE.to_string(), execution(&workflow_id, ""));
    let describe = DescribeWorkflowExecutionRequest { namespace, execution };
    // The outcome of a failed call is unknown, so ask the workflow.
    let mut is_closed = api.respond_workflow_task_completed(timed(request)).await.is_ok();
    while !is_closed {
        sleep(Duration::from_secs(5)).await;
        let described = api.describe_workflow_execution(timed(describe.clone())).await.ok();
        let info = described.and_then(|described| described.into_inner().workflow_execution_info);
        is_closed = info.is_some_and(|info| info.close_time.is_some());
    }
    open.lock().remove(&workflow_id);
}

/// Returns the worker identity in a task's started event.
fn started_for(task: &PollWorkflowTaskQueueResponse) -> Option<&str> {
    match task.history.as_ref()?.events.last()?.attributes.as_ref()? {
        Attributes::WorkflowTaskStartedEventAttributes(started) => Some(&started.identity),
        _ => None,
    }
}
