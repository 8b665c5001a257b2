//! Scenarios: a node goes silent while it has prefetched workflow tasks (B-27).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::enums::v1::{EventType, WorkflowExecutionStatus};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, GetWorkflowExecutionHistoryRequest, PollWorkflowTaskQueueResponse,
    RespondWorkflowTaskCompletedRequest, StartWorkflowExecutionRequest,
};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Code;

use super::{Backlog, HANDOVER_TIME, NAMESPACE, TAKEN, signal};
use crate::node::SimNode;
use crate::scenarios::TestCluster;
use crate::script;
use crate::tenants::{execution, timed};
use crate::wire::Service;

/// At this time after a node has gone silent, the recalls of its tasks have begun, and none has timed out.
const DURING_RECALL: Duration = Duration::from_secs(1);
/// How long a request may wait for a recall, according to `docs/operations.md`.
const REQUEST_DELAY_MAX: Duration = Duration::from_secs(2);
/// Outlasts [`HANDOVER_TIME`], so that no task can come back from the silent node in time.
const LONG_OUTAGE: Duration = Duration::from_secs(6);

/// A way in which a node goes silent.
#[derive(Debug, Clone, Copy)]
enum Outage {
    Hang(Duration),
    /// The node hangs, and its connections fail while its tasks are being recalled.
    HangAndReset,
    Partition,
    PowerLoss,
}

const LONG_OUTAGES: [Outage; 4] =
    [Outage::Hang(LONG_OUTAGE), Outage::HangAndReset, Outage::Partition, Outage::PowerLoss];

/// Checks that the tasks reach another worker before their timeout, whether the node is back before its peers give up
/// on it, shortly after, or much later.
pub(in crate::scenarios) async fn handover(cluster: &TestCluster) -> anyhow::Result<()> {
    let short_hangs = [1_200, 2_500, 4_000].map(|ms| Outage::Hang(Duration::from_millis(ms)));
    for (round, outage) in short_hangs.into_iter().chain(LONG_OUTAGES).enumerate() {
        let (_, [leader, _, node]) = cluster.roles().await?;
        let (api, mut backlog) = (cluster.api(&leader), Backlog::start(cluster, &leader, &format!("q{round}")).await?);
        for _ in 0..TAKEN {
            backlog.take_and_complete_on(&cluster.api(&node), &api, "quick").await?;
        }
        let ((), left) = tokio::try_join!(outage.run(cluster, &node), backlog.finish(&api, HANDOVER_TIME))?;
        ensure!(left == 0, "violated: B-27: {left} prefetched tasks waited for a silent node ({outage:?})");
    }
    Ok(())
}

/// Checks that one completion counts if a task is taken back although a worker has it, and that a signal waits only
/// for the recall.
pub(in crate::scenarios) async fn held_tasks(cluster: &TestCluster) -> anyhow::Result<()> {
    for (round, outage) in LONG_OUTAGES.into_iter().enumerate() {
        let (_, [leader, _, node]) = cluster.roles().await?;
        let (api, backlog) = (cluster.api(&leader), Backlog::start(cluster, &leader, &format!("q{round}")).await?);
        let held = backlog.hold(&cluster.api(&node), "quick").await?;
        let second_worker = async {
            let (mut tasks, end) = (held, Instant::now() + HANDOVER_TIME);
            while let Ok(polled) = timeout_at(end, backlog.poll(&api, "second")).await {
                tasks.extend(polled.ok());
            }
            let by_workflow = group_by_workflow(tasks);
            ensure!(by_workflow.len() == backlog.open.lock().len(), "violated: B-27: tasks are missing ({outage:?})");
            ensure!(by_workflow.values().any(|tasks| tasks.len() > 1), "no held task was taken back ({outage:?})");
            let completions = by_workflow.into_iter().enumerate().map(|(number, (id, mut tasks))| {
                if number % 2 == 0 {
                    tasks.reverse();
                }
                complete_all(api.clone(), id, tasks)
            });
            try_join_all(completions).await
        };
        let signaler = async {
            sleep(DURING_RECALL).await;
            let (began, ids) = (Instant::now(), backlog.open.lock().clone());
            try_join_all(ids.iter().step_by(3).map(|id| signal(api.clone(), id))).await?;
            let waited = began.elapsed();
            ensure!(waited <= REQUEST_DELAY_MAX, "violated: B-27: a signal waited for {waited:?} ({outage:?})");
            Ok(())
        };
        tokio::try_join!(outage.run(cluster, &node), second_worker, signaler)?;
    }
    Ok(())
}

/// Checks that a timer fires on time while more tasks are being recalled than a shard has wakes in flight.
pub(in crate::scenarios) async fn beside_timers(cluster: &TestCluster) -> anyhow::Result<()> {
    const WORKERS: usize = 12;
    let (_, [leader, _, node]) = cluster.roles().await?;
    let (mut api, silent_api) = (cluster.api(&leader), cluster.api(&node));
    let backlog = Backlog::with_size(cluster, &leader, "many", WORKERS * TAKEN).await?;
    try_join_all((0..WORKERS).map(async |worker| backlog.hold(&silent_api, &format!("quick{worker}")).await)).await?;
    let bystander = async {
        let request = StartWorkflowExecutionRequest {
            task_queue: Some(TaskQueue { name: "unpolled".into(), ..script::queue() }),
            workflow_run_timeout: DURING_RECALL.try_into().ok(),
            ..backlog.tenant.start("bystander")
        };
        api.start_workflow_execution(timed(request)).await?;
        sleep(DURING_RECALL + Duration::from_millis(300)).await;
        let request =
            DescribeWorkflowExecutionRequest { namespace: NAMESPACE.into(), execution: execution("bystander", "") };
        let info = api.describe_workflow_execution(timed(request)).await?.into_inner().workflow_execution_info;
        let status = info.context("no workflow")?.status();
        ensure!(status == WorkflowExecutionStatus::TimedOut, "violated: B-27: a timer waited for the recalls");
        Ok(())
    };
    tokio::try_join!(Outage::Hang(LONG_OUTAGE).run(cluster, &node), bystander).map(drop)
}

impl Outage {
    /// Makes `node` go silent, brings it back, and waits until the cluster has recovered.
    async fn run(self, cluster: &TestCluster, node: &Arc<SimNode>) -> anyhow::Result<()> {
        let (world, network) = (&cluster.world, &cluster.world.network);
        let others: Vec<_> = world.nodes().into_iter().filter(|other| other.number != node.number).collect();
        match self {
            Self::Hang(time) => {
                ensure!(node.pause(), "the node is not running");
                sleep(time).await;
                node.resume();
            }
            Self::HangAndReset => {
                ensure!(node.pause(), "the node is not running");
                sleep(DURING_RECALL).await;
                for other in &others {
                    network.reset(&node.host, &other.host);
                }
                sleep(LONG_OUTAGE).await;
                node.resume();
            }
            Self::Partition | Self::PowerLoss => {
                // A machine without power does not close its connections either.
                for other in &others {
                    network.cut_both(&node.host, &other.host);
                }
                if matches!(self, Self::PowerLoss) {
                    world.crash(node, true);
                }
                sleep(LONG_OUTAGE).await;
                for other in &others {
                    network.heal_both(&node.host, &other.host);
                }
                if matches!(self, Self::PowerLoss) {
                    world.start(node);
                }
            }
        }
        cluster.recovered().await
    }
}

/// Drops the responses of empty polls.
fn group_by_workflow(
    tasks: Vec<PollWorkflowTaskQueueResponse>,
) -> BTreeMap<String, Vec<PollWorkflowTaskQueueResponse>> {
    let mut by_workflow = BTreeMap::<_, Vec<_>>::new();
    for task in tasks {
        let Some(execution) = &task.workflow_execution else { continue };
        by_workflow.entry(execution.workflow_id.clone()).or_default().push(task);
    }
    by_workflow
}

/// Completes each delivery of a workflow's first task, and checks that the history continues the accepted one.
async fn complete_all(mut api: Service, id: String, tasks: Vec<PollWorkflowTaskQueueResponse>) -> anyhow::Result<()> {
    let mut accepted = Vec::new();
    for task in tasks {
        let request = RespondWorkflowTaskCompletedRequest { task_token: task.task_token, ..Default::default() };
        match api.respond_workflow_task_completed(timed(request)).await {
            Ok(_) => accepted.push(task.history.context("no history")?.events),
            Err(status) => ensure!(status.code() == Code::NotFound, "completing the task of {id}: {status}"),
        }
    }
    ensure!(accepted.len() == 1, "violated: B-27: {} completions of the task of {id} were accepted", accepted.len());
    let (namespace, execution) = (NAMESPACE.into(), execution(&id, ""));
    let request = GetWorkflowExecutionHistoryRequest { namespace, execution, ..Default::default() };
    let events =
        api.get_workflow_execution_history(timed(request)).await?.into_inner().history.unwrap_or_default().events;
    let is_completion = |event: &&HistoryEvent| event.event_type() == EventType::WorkflowTaskCompleted;
    ensure!(events.iter().filter(is_completion).count() == 1, "violated: B-27: {id} lacks a single completion");
    let seen = events.iter().take_while(|event| !is_completion(event));
    ensure!(seen.eq(accepted.iter().flatten()), "violated: B-27: the history of {id} differs from its worker's");
    Ok(())
}
