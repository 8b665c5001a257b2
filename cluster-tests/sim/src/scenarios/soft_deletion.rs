//! A soft-deleted namespace fires no timer and loses no run, and its restore fires the timers that became due. Its
//! timeouts fire only after the grace period, also under another leader.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::operatorservice::v1::{RestoreNamespaceRequest, SoftDeleteNamespaceRequest};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, StartWorkflowExecutionRequest, TerminateWorkflowExecutionRequest,
};
use bristlecone_runtime::Clock;
use tokio::time::sleep;

use super::metadata::{exists, register, set_retention};
use super::{TestCluster, complete_task};
use crate::script;
use crate::tenants::execution;
use crate::wire::Wire;

/// The first timer is in its leader's memory at the deletion. The second becomes due under the next leader.
const TIMERS: [(&str, u64); 2] = [("near", 20_000), ("far", 150_000)];
/// The default grace period after a restore, in seconds.
const GRACE: i64 = 30;
const HOUR_MS: u64 = 3_600_000;
/// How far another node's clock may be behind, in seconds.
const CLOCK_SKEW_MAX: i64 = 2;

pub(super) async fn stops_and_resumes(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [_, _, node]) = cluster.roles().await?;
    let tenant = register(cluster, &node).await?;
    let mut api = cluster.api(&node);
    let namespace = || tenant.name.clone();
    for (id, ms) in TIMERS {
        api.start_workflow_execution(tenant.start(id)).await?;
        complete_task(&api, &tenant.name, vec![script::timer("t", ms)]).await?;
    }
    api.start_workflow_execution(tenant.start("closed")).await?;
    let workflow_execution = execution("closed", "");
    api.terminate_workflow_execution(TerminateWorkflowExecutionRequest {
        namespace: namespace(),
        workflow_execution,
        ..Default::default()
    })
    .await?;

    let workflow_run_timeout = script::millis(20_000);
    api.start_workflow_execution(StartWorkflowExecutionRequest {
        workflow_run_timeout,
        ..tenant.start("late")
    })
    .await?;

    let wire = Wire {
        node: Arc::clone(&node),
        call_faults: Arc::clone(&cluster.world.call_faults),
    };
    let mut operator = OperatorServiceClient::new(wire);
    operator
        .soft_delete_namespace(SoftDeleteNamespaceRequest {
            namespace: namespace(),
            ..Default::default()
        })
        .await?;
    set_retention(&node, 1_000).await?;
    sleep(Duration::from_secs(100)).await;
    cluster
        .transfer(shard, &cluster.other(&[&cluster.leader(shard)?])?)
        .await?;
    sleep(Duration::from_secs(100)).await;
    set_retention(&node, HOUR_MS).await?;

    let restored = node.clock.wall() / 1_000_000_000;
    operator
        .restore_namespace(RestoreNamespaceRequest {
            namespace: namespace(),
            ..Default::default()
        })
        .await?;
    ensure!(
        exists(cluster, &node, "closed").await?,
        "violated: soft-deletion: retention removed a run"
    );
    sleep(Duration::from_secs(5)).await;
    cluster
        .transfer(shard, &cluster.other(&[&cluster.leader(shard)?])?)
        .await?;
    sleep(Duration::from_secs(35)).await;
    let timers = TIMERS.map(|(id, _)| (id, EventType::TimerFired, restored));
    for (id, expected, due) in
        timers
            .into_iter()
            .chain([("late", EventType::WorkflowExecutionTimedOut, restored + GRACE)])
    {
        let read = GetWorkflowExecutionHistoryRequest {
            namespace: namespace(),
            execution: execution(id, ""),
            ..Default::default()
        };
        let events = api
            .get_workflow_execution_history(read)
            .await?
            .into_inner()
            .history
            .unwrap_or_default()
            .events;
        let fired = events
            .iter()
            .find(|event| event.event_type() == expected)
            .and_then(|event| event.event_time);
        ensure!(
            fired.is_some_and(|fired| (due - CLOCK_SKEW_MAX..due + 5).contains(&fired.seconds)),
            "violated: soft-deletion: {id} has {expected:?} at {fired:?}, and the restore was at {restored}"
        );
    }
    Ok(())
}
