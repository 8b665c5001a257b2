//! Scenario: a rollout and a rollback, while the queue's broker and a shard's leader crash.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use bristlecone_proto::node::{QueueKey, TaskKind};
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentOptions;
use bristlecone_proto::temporal::api::enums::v1::{VersioningBehavior, WorkerVersioningMode};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, PollWorkflowTaskQueueRequest, RespondWorkflowTaskCompletedRequest,
    SetWorkerDeploymentCurrentVersionRequest, SignalWorkflowExecutionRequest,
};
use tokio::time::Instant;

use super::{TestCluster, WAIT_TIMEOUT, internals};
use crate::script;
use crate::tenants::{Tenant, execution, timed};
use crate::wire::Service;

const NAMESPACE: &str = "default";
const DEPLOYMENT: &str = "shop";

/// Checks that a pinned workflow reaches no other version, that an auto-upgrade workflow follows the current version
/// even with a task that was already waiting, that its revision only grows, and that the tasks of a version without
/// workers hold back no others.
pub(super) async fn rollout(cluster: &TestCluster) -> anyhow::Result<()> {
    let node = cluster.other(&[])?;
    let id = internals(&node)?
        .meta
        .view()
        .namespace(NAMESPACE)
        .context("the namespace is unknown")?
        .record
        .id
        .clone();
    let queue = QueueKey {
        namespace_id: id.clone(),
        name: script::queue().name,
        kind: TaskKind::Workflow.into(),
    };
    let api = cluster.api(&node);
    let tenant = Tenant {
        name: NAMESPACE.into(),
        id,
    };
    let ids = |prefix: &str| {
        (0..6)
            .map(|number| format!("{prefix}-{number}"))
            .collect::<BTreeSet<_>>()
    };
    let pinned = ids("pinned");
    let upgrading = ids("upgrading");
    let all: BTreeSet<String> = pinned.union(&upgrading).cloned().collect();

    // The first poll of a version registers it.
    work(&api, "1", &BTreeSet::new()).await?;
    set_current(&api, "1").await?;
    for workflow_id in &all {
        api.clone().start_workflow_execution(tenant.start(workflow_id)).await?;
    }
    work(&api, "2", &BTreeSet::new()).await?;
    work(&api, "1", &all).await?;

    let mut revision = revision_of(&api, "upgrading-0").await?;
    for current in ["2", "1"] {
        for workflow_id in &all {
            signal(&api, workflow_id).await?;
        }
        set_current(&api, current).await?;
        if current == "2" {
            work(&api, "2", &upgrading).await?;
            crash_broker_and_leader(cluster, &queue).await?;
            work(&api, "2", &BTreeSet::new()).await?;
            work(&api, "1", &pinned).await?;
        } else {
            crash_broker_and_leader(cluster, &queue).await?;
            work(&api, "2", &BTreeSet::new()).await?;
            work(&api, "1", &all).await?;
        }
        let before = std::mem::replace(&mut revision, revision_of(&api, "upgrading-0").await?);
        ensure!(
            revision > before,
            "violated: versioning: the revision went from {before} to {revision}"
        );
    }
    Ok(())
}

/// Acts as a worker of `build_id`, until it has completed a task of each `expected` workflow and a poll stays empty.
async fn work(api: &Service, build_id: &str, expected: &BTreeSet<String>) -> anyhow::Result<()> {
    let options = WorkerDeploymentOptions {
        deployment_name: DEPLOYMENT.into(),
        build_id: build_id.into(),
        worker_versioning_mode: WorkerVersioningMode::Versioned.into(),
    };
    let poll = PollWorkflowTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: Some(script::queue()),
        deployment_options: Some(options.clone()),
        ..Default::default()
    };
    let mut left = expected.clone();
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        let task = api
            .clone()
            .poll_workflow_task_queue(timed(poll.clone()))
            .await?
            .into_inner();
        let Some(workflow_id) = task.workflow_execution.map(|execution| execution.workflow_id) else {
            if left.is_empty() {
                return Ok(());
            }
            ensure!(
                Instant::now() < end,
                "violated: versioning: version {build_id} never got the tasks of {left:?}"
            );
            continue;
        };
        ensure!(
            left.remove(&workflow_id),
            "violated: versioning: version {build_id} got a task of {workflow_id}"
        );
        let is_pinned = workflow_id.starts_with("pinned");
        let behavior = if is_pinned {
            VersioningBehavior::Pinned
        } else {
            VersioningBehavior::AutoUpgrade
        };
        let complete = RespondWorkflowTaskCompletedRequest {
            task_token: task.task_token,
            deployment_options: Some(options.clone()),
            versioning_behavior: behavior.into(),
            ..Default::default()
        };
        api.clone().respond_workflow_task_completed(complete).await?;
    }
}

async fn set_current(api: &Service, build_id: &str) -> anyhow::Result<()> {
    let request = SetWorkerDeploymentCurrentVersionRequest {
        namespace: NAMESPACE.into(),
        deployment_name: DEPLOYMENT.into(),
        build_id: build_id.into(),
        identity: "operator".into(),
        ..Default::default()
    };
    api.clone().set_worker_deployment_current_version(request).await?;
    Ok(())
}

async fn signal(api: &Service, workflow_id: &str) -> anyhow::Result<()> {
    let request = SignalWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: execution(workflow_id, ""),
        signal_name: "wake".into(),
        ..Default::default()
    };
    api.clone().signal_workflow_execution(request).await?;
    Ok(())
}

async fn revision_of(api: &Service, workflow_id: &str) -> anyhow::Result<i64> {
    let request = DescribeWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        execution: execution(workflow_id, ""),
    };
    let info = api
        .clone()
        .describe_workflow_execution(request)
        .await?
        .into_inner()
        .workflow_execution_info;
    Ok(info
        .and_then(|info| info.versioning_info)
        .context("the workflow is unversioned")?
        .revision_number)
}

/// Crashes and restarts the queue's broker, and then the leader of a shard.
async fn crash_broker_and_leader(cluster: &TestCluster, queue: &QueueKey) -> anyhow::Result<()> {
    let any = internals(&*cluster.other(&[])?)?;
    let broker = any.queues.broker_of(queue);
    let shard = any.meta.view().shards().next().context("there is no shard")?.group_id;
    drop(any);
    let broker = cluster
        .world
        .nodes()
        .into_iter()
        .find(|node| node.id() == Some(broker))
        .context("no broker")?;
    for node in [broker, cluster.leader(shard)?] {
        cluster.world.crash(&node, false);
        cluster.world.start(&node);
        cluster.recovered().await?;
    }
    Ok(())
}
