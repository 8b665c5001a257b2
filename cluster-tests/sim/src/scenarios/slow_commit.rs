//! While a batch is in flight, a leader with a lease delivers the workflow tasks that do not depend on it, and
//! nothing else.
//!
//! Every disk takes [`SYNC`] to sync that batch, so a response that arrives sooner cannot have waited for the batch.

use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::enums::v1::{
    EventType, HistoryEventFilterType, UpdateWorkflowExecutionLifecycleStage,
};
use bristlecone_proto::temporal::api::query::v1::WorkflowQuery;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::update::v1::{self as update, Meta, WaitPolicy};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, PollWorkflowTaskQueueRequest, QueryWorkflowRequest,
    SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest, TerminateWorkflowExecutionRequest,
    UpdateWorkflowExecutionRequest,
};
use tokio::time::{Instant, sleep, timeout};

use super::TestCluster;
use super::metadata::register;
use crate::script;
use crate::tenants::{Tenant, execution, timed};
use crate::wire::Service;

/// Shorter than an election timeout, because heartbeats wait behind a follower's sync.
const SYNC: Duration = Duration::from_millis(500);
/// Long enough for a call to reach the shard, and much shorter than the lease.
const DELIVERY: Duration = Duration::from_millis(60);
/// Longer than the lease, and shorter than a sync.
const AFTER_LEASE: Duration = Duration::from_millis(440);

/// Checks which of five waiting tasks are delivered while a signal is being committed.
pub(super) async fn delivers_only_settled_tasks(cluster: &TestCluster) -> anyhow::Result<()> {
    let (api, tenant) = connect(cluster).await?;
    for id in ["queried", "updated", "signaled", "late", "quiet"] {
        let start = StartWorkflowExecutionRequest {
            task_queue: queue(id),
            ..tenant.start(id)
        };
        api.clone().start_workflow_execution(start).await?;
    }
    let query = QueryWorkflowRequest {
        namespace: tenant.name.clone(),
        execution: execution("queried", ""),
        query: Some(WorkflowQuery {
            query_type: "state".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let meta = Some(Meta {
        update_id: "slow".into(),
        ..Default::default()
    });
    let input = Some(update::Input {
        name: "note".into(),
        ..Default::default()
    });
    let update = UpdateWorkflowExecutionRequest {
        namespace: tenant.name.clone(),
        workflow_execution: execution("updated", ""),
        wait_policy: Some(WaitPolicy {
            lifecycle_stage: UpdateWorkflowExecutionLifecycleStage::Completed.into(),
        }),
        request: Some(update::Request {
            meta,
            input,
            ..Default::default()
        }),
        ..Default::default()
    };
    let signal = SignalWorkflowExecutionRequest {
        namespace: tenant.name.clone(),
        workflow_execution: execution("signaled", ""),
        signal_name: "slow".into(),
        request_id: "slow".into(),
        ..Default::default()
    };
    let began = slow_down(cluster);
    let task = async |id, after| {
        sleep(after).await;
        poll(&api, &tenant, id).await.map(|()| began.elapsed())
    };
    let (_, _, _, quiet, signaled, queried, updated, late) = tokio::join!(
        timeout(2 * SYNC, async { api.clone().query_workflow(timed(query)).await }),
        timeout(2 * SYNC, async {
            api.clone().update_workflow_execution(timed(update)).await
        }),
        async {
            sleep(DELIVERY).await;
            api.clone().signal_workflow_execution(timed(signal)).await
        },
        task("quiet", 2 * DELIVERY),
        task("signaled", 2 * DELIVERY),
        task("queried", 2 * DELIVERY),
        task("updated", 2 * DELIVERY),
        task("late", AFTER_LEASE),
    );
    ensure!(
        signaled? >= SYNC,
        "violated: soft-starts: a worker saw a signal that was not committed"
    );
    ensure!(
        queried? >= SYNC,
        "violated: soft-starts: a query reached a worker without a barrier"
    );
    ensure!(
        updated? >= SYNC,
        "violated: soft-starts: an update reached a worker without a barrier"
    );
    ensure!(
        late? >= SYNC,
        "violated: soft-starts: a leader without a lease delivered a task at once"
    );
    ensure!(
        quiet? < SYNC,
        "a task waited for a batch that does not change its workflow"
    );
    Ok(())
}

/// Checks that a long poll gets a run's result when the batch that closes the run is committed, and no sooner.
pub(super) async fn withholds_result(cluster: &TestCluster) -> anyhow::Result<()> {
    let (api, tenant) = connect(cluster).await?;
    let run_id = api
        .clone()
        .start_workflow_execution(tenant.start("w"))
        .await?
        .into_inner()
        .run_id;
    let read = GetWorkflowExecutionHistoryRequest {
        namespace: tenant.name.clone(),
        execution: execution("w", &run_id),
        wait_new_event: true,
        history_event_filter_type: HistoryEventFilterType::CloseEvent.into(),
        ..Default::default()
    };
    let terminate = TerminateWorkflowExecutionRequest {
        namespace: tenant.name.clone(),
        workflow_execution: execution("w", ""),
        ..Default::default()
    };
    let began = slow_down(cluster);
    let ((result, took), _) = tokio::join!(
        async { (api.clone().get_workflow_execution_history(read).await, began.elapsed()) },
        async {
            sleep(DELIVERY).await;
            api.clone().terminate_workflow_execution(timed(terminate)).await
        }
    );
    let event = result?
        .into_inner()
        .history
        .unwrap_or_default()
        .events
        .pop()
        .context("the long poll got no event")?;
    ensure!(
        event.event_type() == EventType::WorkflowExecutionTerminated,
        "unexpected close event {event:?}"
    );
    ensure!(
        took >= SYNC,
        "violated: soft-starts: a client saw a result that was not committed"
    );
    Ok(())
}

/// Registers a namespace, and returns the API of a node that does not lead the shard.
async fn connect(cluster: &TestCluster) -> anyhow::Result<(Service, Tenant)> {
    let (_, [_, _, follower]) = cluster.roles().await?;
    Ok((cluster.api(&follower), register(cluster, &follower).await?))
}

/// Slows down the syncs of the next batch, and returns the current time. Disks that stayed slow would make their nodes
/// give up leadership.
fn slow_down(cluster: &TestCluster) -> Instant {
    let nodes = cluster.world.nodes();
    for node in &nodes {
        node.disk.set_sync_delay(SYNC);
    }
    tokio::spawn(async move {
        sleep(AFTER_LEASE).await;
        for node in nodes {
            node.disk.set_sync_delay(Duration::ZERO);
        }
    });
    Instant::now()
}

fn queue(name: &str) -> Option<TaskQueue> {
    Some(TaskQueue {
        name: name.into(),
        ..script::queue()
    })
}

async fn poll(api: &Service, tenant: &Tenant, name: &str) -> anyhow::Result<()> {
    let request = PollWorkflowTaskQueueRequest {
        namespace: tenant.name.clone(),
        task_queue: queue(name),
        ..Default::default()
    };
    let task = api.clone().poll_workflow_task_queue(timed(request)).await?.into_inner();
    ensure!(!task.task_token.is_empty(), "the queue {name} delivered no task");
    Ok(())
}
