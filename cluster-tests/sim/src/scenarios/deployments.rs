//! Scenarios: a deployment reports its routing and its drainage correctly.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::temporal::api::deployment::v1::{WorkerDeploymentInfo, WorkerDeploymentOptions};
use bristlecone_proto::temporal::api::enums::v1::{
    RoutingConfigUpdateState, VersioningBehavior, WorkerDeploymentVersionStatus as Status, WorkerVersioningMode,
};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkerDeploymentRequest, PollWorkflowTaskQueueRequest, RespondWorkflowTaskCompletedRequest,
    SetWorkerDeploymentCurrentVersionRequest, TerminateWorkflowExecutionRequest,
};
use tokio::time::sleep;

use super::metadata::{delete, register, until_removed};
use super::{TestCluster, internals, leads, until};
use crate::node::SimNode;
use crate::script;
use crate::tenants::{execution, timed};

const DEPLOYMENT: &str = "shop";
/// A build id that must be escaped in a visibility query.
const OLD: &str = r"it's\1";

/// Checks that a routing change stays in progress while a shard's leader cannot learn of it, and that the meta group's
/// leader completes it afterwards.
pub(super) async fn stale_leader(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [stale, meta_leader, current]) = cluster.roles().await?;
    let tenant = register(cluster, &current).await?;
    let is_propagated = async || {
        let described = describe(cluster, &current, &tenant.name).await?;
        let is_propagated = described.routing_config_update_state() == RoutingConfigUpdateState::Completed;
        let view = internals(&*cluster.leader(shard)?)?.meta.view();
        let used = view
            .deployment(&tenant.id, DEPLOYMENT)
            .and_then(|entry| entry.record.routing.as_ref());
        let used = used.map(|config| config.revision_number);
        let latest = described.routing_config.map(|config| config.revision_number);
        ensure!(
            !is_propagated || used == latest,
            "violated: deployments: {latest:?} is propagated, but a shard uses {used:?}"
        );
        anyhow::Ok(is_propagated)
    };
    set_current(cluster, &current, &tenant.name, OLD).await?;
    ensure!(
        is_propagated().await?,
        "a healthy cluster did not propagate the change before it responded"
    );

    cluster.world.network.cut_both(&stale.host, &meta_leader.host);
    set_current(cluster, &current, &tenant.name, "2").await?;
    ensure!(
        !is_propagated().await? && leads(&stale, shard),
        "the leader is not stale"
    );

    cluster.world.network.heal_both(&stale.host, &meta_leader.host);
    until("the propagation", async || matches!(is_propagated().await, Ok(true))).await?;
    delete(cluster, &current).await?;
    until_removed(&current, &tenant).await?;
    ensure!(
        internals(&current)?.meta.view().all_deployments().next().is_none(),
        "violated: a deployment is left"
    );
    Ok(())
}

/// Checks that a version keeps draining for a workflow that is pinned only after the version was replaced, also under a
/// new leader of the meta group, and that it is drained once that workflow has closed.
pub(super) async fn late_pin(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [node, _, next_leader]) = cluster.roles().await?;
    let tenant = register(cluster, &node).await?;
    let options = Some(WorkerDeploymentOptions {
        deployment_name: DEPLOYMENT.into(),
        build_id: OLD.into(),
        worker_versioning_mode: WorkerVersioningMode::Versioned.into(),
    });
    set_current(cluster, &node, &tenant.name, OLD).await?;
    cluster.api(&node).start_workflow_execution(tenant.start("w")).await?;
    let poll = PollWorkflowTaskQueueRequest {
        namespace: tenant.name.clone(),
        task_queue: Some(script::queue()),
        deployment_options: options.clone(),
        ..Default::default()
    };
    let task_token = cluster
        .api(&node)
        .poll_workflow_task_queue(timed(poll))
        .await?
        .into_inner()
        .task_token;
    ensure!(
        !task_token.is_empty(),
        "the first poll of the current version did not get the waiting task"
    );

    set_current(cluster, &node, &tenant.name, "2").await?;
    sleep(Duration::from_secs(2)).await;
    let complete = RespondWorkflowTaskCompletedRequest {
        task_token,
        deployment_options: options,
        versioning_behavior: VersioningBehavior::Pinned.into(),
        ..Default::default()
    };
    cluster.api(&node).respond_workflow_task_completed(complete).await?;
    let status = async || {
        let summaries = describe(cluster, &node, &tenant.name).await?.version_summaries;
        anyhow::Ok(summaries.last().context("the old version is missing")?.status())
    };
    sleep(Duration::from_secs(8)).await;
    cluster.transfer(META_GROUP, &next_leader).await?;
    sleep(Duration::from_secs(8)).await;
    let seen = status().await?;
    ensure!(
        seen == Status::Draining,
        "violated: deployments: a version with an open pinned workflow is {seen:?}"
    );

    let terminate = TerminateWorkflowExecutionRequest {
        namespace: tenant.name.clone(),
        workflow_execution: execution("w", ""),
        ..Default::default()
    };
    cluster.api(&node).terminate_workflow_execution(terminate).await?;
    until("the version to drain", async || {
        matches!(status().await, Ok(Status::Drained))
    })
    .await
}

pub(super) async fn set_current(
    cluster: &TestCluster,
    node: &Arc<SimNode>,
    namespace: &str,
    build_id: &str,
) -> anyhow::Result<()> {
    let request = SetWorkerDeploymentCurrentVersionRequest {
        namespace: namespace.into(),
        deployment_name: DEPLOYMENT.into(),
        build_id: build_id.into(),
        ignore_missing_task_queues: true,
        allow_no_pollers: true,
        ..Default::default()
    };
    cluster.api(node).set_worker_deployment_current_version(request).await?;
    Ok(())
}

pub(super) async fn describe(
    cluster: &TestCluster,
    node: &Arc<SimNode>,
    namespace: &str,
) -> anyhow::Result<WorkerDeploymentInfo> {
    let request = DescribeWorkerDeploymentRequest {
        namespace: namespace.into(),
        deployment_name: DEPLOYMENT.into(),
    };
    let response = cluster
        .api(node)
        .describe_worker_deployment(request)
        .await?
        .into_inner();
    response
        .worker_deployment_info
        .context("the response has no deployment")
}
