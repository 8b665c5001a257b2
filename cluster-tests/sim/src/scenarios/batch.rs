//! Scenarios in which the node that runs a batch job is killed.

use anyhow::{Context, ensure};
use bristlecone_api::frontend::batch::job::TASK_QUEUE;
use bristlecone_base::proto_json;
use bristlecone_proto::admin::PreviewBatchRequest;
use bristlecone_proto::node::{QueueKey, TaskKind};
use bristlecone_proto::temporal::api::batch::v1::{BatchOperationDeletion, BatchOperationReset};
use bristlecone_proto::temporal::api::enums::v1::{BatchOperationState, BatchOperationType, ResetType};
use bristlecone_proto::temporal::api::workflowservice::v1::start_batch_operation_request::Operation;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CountWorkflowExecutionsRequest, DescribeBatchOperationRequest, DescribeWorkflowExecutionRequest,
    StartBatchOperationRequest, TerminateWorkflowExecutionRequest,
};
use futures::future::try_join_all;

use super::{TestCluster, complete_task, internals, until};
use crate::nemesis::admin;
use crate::run::retry_until_ok;
use crate::tenants::{Tenant, execution, timed};

/// Enough workflows for the job to need several pages.
const WORKFLOWS: i64 = 130;
const NAMESPACE: &str = "default";

/// Checks that another node finishes the job, and that each workflow is reset exactly once. This must hold although the
/// second attempt repeats the resets that the first attempt performed but did not record.
#[allow(deprecated, reason = "tools still send the reset type")]
pub(super) async fn runner_killed(cluster: &TestCluster) -> anyhow::Result<()> {
    let any = internals(&*cluster.other(&[])?)?;
    let id = any
        .meta
        .view()
        .namespace(NAMESPACE)
        .context("the namespace is unknown")?
        .record
        .id
        .clone();
    let queue = QueueKey {
        namespace_id: id.clone(),
        name: TASK_QUEUE.into(),
        kind: TaskKind::Activity.into(),
    };
    let brokers = [TaskKind::Activity, TaskKind::Workflow].map(|kind| {
        any.queues.broker_of(&QueueKey {
            kind: kind.into(),
            ..queue.clone()
        })
    });
    // Each of the job's task queues is polled by the node that hosts its broker, so one of those nodes runs the job.
    // Send requests through a different node, which will not be killed.
    let survivor = cluster
        .world
        .nodes()
        .into_iter()
        .find(|node| node.id().is_some_and(|id| !brokers.contains(&id)));
    let api = cluster.api(&survivor.context("all nodes are brokers")?);

    let tenant = Tenant {
        name: NAMESPACE.into(),
        id,
    };
    for number in 0..WORKFLOWS {
        api.clone()
            .start_workflow_execution(tenant.start(&format!("w-{number}")))
            .await?;
        complete_task(&api, NAMESPACE, Vec::new()).await?;
    }
    let reset = BatchOperationReset {
        reset_type: ResetType::FirstWorkflowTask.into(),
        ..Default::default()
    };
    let job = StartBatchOperationRequest {
        namespace: NAMESPACE.into(),
        job_id: "job".into(),
        reason: "a test".into(),
        visibility_query: "WorkflowType = 'idle'".into(),
        operation: Some(Operation::ResetOperation(reset)),
        max_operations_per_second: 10.0,
        ..Default::default()
    };
    api.clone().start_batch_operation(job).await?;

    let count = async |status: &str| {
        let query = format!("WorkflowType = 'idle' AND ExecutionStatus = '{status}'");
        let request = CountWorkflowExecutionsRequest {
            namespace: NAMESPACE.into(),
            query,
        };
        api.clone()
            .count_workflow_executions(request)
            .await
            .map_or(0, |counted| counted.into_inner().count)
    };
    let describe = async || {
        let request = DescribeBatchOperationRequest {
            namespace: NAMESPACE.into(),
            job_id: "job".into(),
        };
        api.clone()
            .describe_batch_operation(request)
            .await
            .map_or_default(tonic::Response::into_inner)
    };
    let attempt = async || {
        let request = DescribeWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            execution: execution("job", ""),
        };
        let described = api
            .clone()
            .describe_workflow_execution(request)
            .await
            .ok()?
            .into_inner();
        described.pending_activities.first().map(|activity| activity.attempt)
    };
    let is_ahead = async || count("Terminated").await > describe().await.complete_operation_count.max(20) + 3;
    until("resets that the job has not recorded", is_ahead).await?;
    let killed: Vec<_> = cluster
        .world
        .nodes()
        .into_iter()
        .filter(|node| node.id().is_some_and(|id| brokers.contains(&id)))
        .collect();
    for node in &killed {
        cluster.world.crash(node, false);
    }
    // Restart all but one of the killed nodes, because a quorum needs two nodes.
    for node in killed.iter().skip(1) {
        cluster.world.start(node);
    }
    until("the job's second attempt", async || attempt().await > Some(1)).await?;
    until("the end of the job", async || {
        describe().await.state() == BatchOperationState::Completed
    })
    .await?;

    let job = describe().await;
    let counts = [
        job.complete_operation_count,
        count("Terminated").await,
        count("Running").await,
    ];
    ensure!(
        counts == [WORKFLOWS; 3] && job.failure_operation_count == 0,
        "violated: expected one reset each: {counts:?}"
    );
    Ok(())
}

/// A preview shows more closed runs than a plan can list. Older workflows then close too, and the job must spare them.
pub(super) async fn bound_to_large_preview(cluster: &TestCluster) -> anyhow::Result<()> {
    const SHOWN: i64 = 1_050;
    const LATER: i64 = 50;
    let node = cluster.other(&[])?;
    let api = cluster.api(&node);
    let tenant = Tenant {
        name: NAMESPACE.into(),
        id: String::new(),
    };
    let start = async |id: String| api.clone().start_workflow_execution(tenant.start(&id)).await;
    let terminate = async |id: String| {
        let namespace = NAMESPACE.into();
        let workflow_execution = execution(&id, "");
        let request = TerminateWorkflowExecutionRequest {
            namespace,
            workflow_execution,
            ..Default::default()
        };
        api.clone().terminate_workflow_execution(request).await
    };
    let count = async |query: &str| {
        let request = CountWorkflowExecutionsRequest {
            namespace: NAMESPACE.into(),
            query: query.into(),
        };
        let counted =
            retry_until_ok(async || api.clone().count_workflow_executions(timed(request.clone())).await).await;
        counted.map(|counted| counted.into_inner().count)
    };
    try_join_all((0..LATER).map(|number| start(format!("later-{number}")))).await?;
    for round in 0..SHOWN / LATER {
        let ids = || (0..LATER).map(|number| format!("shown-{round}-{number}"));
        try_join_all(ids().map(start)).await?;
        try_join_all(ids().map(terminate)).await?;
    }
    let preview = PreviewBatchRequest {
        namespace: NAMESPACE.into(),
        query: "ExecutionStatus = 'Terminated'".into(),
        operation: BatchOperationType::DeleteWorkflow.into(),
        ..Default::default()
    };
    let preview = admin(&cluster.world, &node)
        .preview_batch(timed(preview))
        .await?
        .into_inner();
    ensure!(
        preview.count == SHOWN,
        "violated: batch: the preview shows {} runs",
        preview.count
    );
    try_join_all((0..LATER).map(|number| terminate(format!("later-{number}")))).await?;

    let plan = proto_json::to_value(&preview.plan.context("there is no plan")?).map_err(anyhow::Error::msg)?;
    let job = StartBatchOperationRequest {
        namespace: NAMESPACE.into(),
        job_id: "job".into(),
        reason: "a test".into(),
        visibility_query: plan.to_string(),
        operation: Some(Operation::DeletionOperation(BatchOperationDeletion::default())),
        ..Default::default()
    };
    api.clone().start_batch_operation(job).await?;
    until("half of the job", async || {
        count("").await.is_ok_and(|left| left < SHOWN / 2)
    })
    .await?;
    for node in cluster.world.nodes() {
        cluster.world.crash(&node, true);
        cluster.world.start(&node);
    }
    let is_completed = async || {
        let request = DescribeBatchOperationRequest {
            namespace: NAMESPACE.into(),
            job_id: "job".into(),
        };
        let described = api.clone().describe_batch_operation(timed(request)).await;
        described.is_ok_and(|job| job.get_ref().state() == BatchOperationState::Completed)
    };
    until("the end of the job", is_completed).await?;
    let left = [count("").await?, count("WorkflowId STARTS_WITH 'later'").await?];
    ensure!(
        left == [LATER; 2],
        "violated: batch: {left:?} runs are left, in all and of those that were not shown"
    );
    Ok(())
}
