//! Scenarios in which a node depends on another for a call or a task, and that other node fails or lags.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::node::{QueueKey, TaskKind};
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollWorkflowTaskQueueRequest, SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest,
};
use tokio::time::sleep;
use tonic::Request;

use super::metadata::register;
use super::redelivery::event_types;
use super::{TestCluster, internals, until};
use crate::node::SimNode;
use crate::tenants::{Tenant, execution, timed};

const WORKFLOW: &str = "w";

/// Checks that a forwarded signal is applied once, although its reply is lost and the frontend sends it again.
pub(super) async fn lost_reply(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [leader, _, frontend]) = cluster.roles().await?;
    let tenant = start(cluster, &frontend).await?;

    let network = &cluster.world.network;
    network.clog(&leader.host, &frontend.host);
    let lose_reply = async {
        let applied = until("the signal", async || {
            count_signals(cluster, &leader, &tenant)
                .await
                .is_ok_and(|count| count > 0)
        })
        .await;
        network.cut(&leader.host, &frontend.host);
        network.reset(&leader.host, &frontend.host);
        network.heal(&leader.host, &frontend.host);
        applied
    };
    let mut api = cluster.api(&frontend);
    let (signaled, applied) = tokio::join!(api.signal_workflow_execution(signal(&tenant)), lose_reply);
    applied?;
    signaled?;

    let count = count_signals(cluster, &leader, &tenant).await?;
    ensure!(count == 1, "violated: exactly-once: a signal was applied {count} times");
    Ok(())
}

/// Checks that a history is complete, although a node without a replica reads it from a former leader that lags.
pub(super) async fn read_from_lagging_replica(cluster: &TestCluster) -> anyhow::Result<()> {
    cluster.freeze(true).await?;
    let (shard, [preferred, next, _]) = cluster.roles().await?;
    let frontend = cluster.join().await?;
    let tenant = start(cluster, &frontend).await?;

    let replica = internals(&preferred)?.groups.group(shard);
    replica.context("the leader has no replica")?.refuse_entries(true);
    cluster.transfer(shard, &next).await?;
    cluster.api(&next).signal_workflow_execution(signal(&tenant)).await?;

    let count = count_signals(cluster, &frontend, &tenant).await?;
    ensure!(
        count == 1,
        "violated: consistency: a history omits an acknowledged signal"
    );
    Ok(())
}

/// Checks that a task is dispatched after its broker has crashed, while its shard keeps the leader that has offered it.
pub(super) async fn lost_broker(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [leader, ..]) = cluster.roles().await?;
    let tenant = register(cluster, &leader).await?;
    let queues = internals(&leader)?.queues;
    let broker_of = |name: &str| {
        queues.broker_of(&QueueKey {
            namespace_id: tenant.id.clone(),
            name: name.into(),
            kind: TaskKind::Workflow.into(),
        })
    };
    let name = (0..100)
        .map(|number| format!("queue-{number}"))
        .find(|name| Some(broker_of(name)) != leader.id())
        .context("the leader brokers every queue")?;
    let broker_id = broker_of(&name);
    let broker = cluster
        .world
        .nodes()
        .into_iter()
        .find(|node| node.id() == Some(broker_id));
    let broker = broker.context("the broker is not a node")?;

    let task_queue = Some(TaskQueue {
        name,
        ..Default::default()
    });
    let start = StartWorkflowExecutionRequest {
        task_queue: task_queue.clone(),
        ..tenant.start(WORKFLOW)
    };
    let mut api = cluster.api(&leader);
    api.start_workflow_execution(timed(start)).await?;
    // Nothing shows when the offer has arrived.
    sleep(Duration::from_secs(1)).await;
    cluster.world.crash(&broker, false);

    let poll = PollWorkflowTaskQueueRequest {
        namespace: tenant.name,
        task_queue,
        ..Default::default()
    };
    until("the task", async || {
        let polled = api.poll_workflow_task_queue(timed(poll.clone())).await;
        polled.is_ok_and(|task| !task.get_ref().task_token.is_empty())
    })
    .await
    .context("violated: liveness")
}

async fn start(cluster: &TestCluster, node: &Arc<SimNode>) -> anyhow::Result<Tenant> {
    let tenant = register(cluster, node).await?;
    let start = timed(tenant.start(WORKFLOW));
    cluster.api(node).start_workflow_execution(start).await?;
    Ok(tenant)
}

fn signal(tenant: &Tenant) -> Request<SignalWorkflowExecutionRequest> {
    timed(SignalWorkflowExecutionRequest {
        namespace: tenant.name.clone(),
        workflow_execution: execution(WORKFLOW, ""),
        signal_name: "paid".into(),
        request_id: "paid".into(),
        ..Default::default()
    })
}

async fn count_signals(cluster: &TestCluster, node: &Arc<SimNode>, tenant: &Tenant) -> anyhow::Result<usize> {
    let types = event_types(cluster, node, tenant, WORKFLOW).await?;
    let is_signal = |found: &&EventType| **found == EventType::WorkflowExecutionSignaled;
    Ok(types.iter().filter(is_signal).count())
}
