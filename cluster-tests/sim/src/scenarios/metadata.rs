//! Scenarios in which a shard leader has stale metadata: it is partitioned from the meta group's leader, but keeps its
//! shard quorum.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::node::list_remains::Table;
use bristlecone_proto::node::meta_call;
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::{EventType, NamespaceState};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::operatorservice::v1::DeleteNamespaceRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, RegisterNamespaceRequest, TerminateWorkflowExecutionRequest,
};
use bristlecone_storage::state::keys::slot_of;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::{FROZEN_KEEP_LOG_KIB, TestCluster, complete_task, internals, leads, poll, until};
use crate::node::SimNode;
use crate::options::Options;
use crate::script;
use crate::tenants::{Tenant, execution};
use crate::wire::Wire;

const NAMESPACE: &str = "tenant";
const DAY_MS: u64 = 24 * 3_600_000;

/// Checks that a child workflow is started even if the leader of its shard does not yet know the child's namespace when
/// the start message first arrives.
pub(super) async fn stale_receiver(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [stale, meta_leader, current]) = cluster.roles().await?;
    cluster.world.network.cut_both(&stale.host, &meta_leader.host);
    let tenant = register(cluster, &current).await?;
    let view = internals(&current)?.meta.view();
    let id_in = |is_wanted: &dyn Fn(u64) -> bool| {
        let fits = |id: &String| {
            view.shard_of(slot_of(&tenant.id, id))
                .is_some_and(|shard| is_wanted(shard.group_id))
        };
        (0..1_000)
            .map(|number| number.to_string())
            .find(fits)
            .context("no such shard")
    };
    let parent = id_in(&|group| leads(&current, group))?;
    let child = id_in(&|group| group == shard)?;
    cluster
        .api(&current)
        .start_workflow_execution(tenant.start(&parent))
        .await?;
    complete_task(&cluster.api(&current), NAMESPACE, vec![script::child(&child)]).await?;
    sleep(Duration::from_secs(10)).await;
    ensure!(
        leads(&stale, shard) && internals(&stale)?.meta.view().namespace(NAMESPACE).is_none(),
        "the leader is not stale"
    );

    cluster.world.network.heal_both(&stale.host, &meta_leader.host);
    let task = loop {
        let task = poll(&cluster.api(&current), NAMESPACE).await?;
        if task
            .workflow_execution
            .as_ref()
            .is_some_and(|execution| execution.workflow_id == parent)
        {
            break task;
        }
    };
    let types: Vec<EventType> = task
        .history
        .unwrap_or_default()
        .events
        .iter()
        .map(HistoryEvent::event_type)
        .collect();
    ensure!(
        types.contains(&EventType::ChildWorkflowExecutionStarted),
        "violated: the child did not start: {types:?}"
    );
    Ok(())
}

/// Checks that a shard leader that has missed an increase of the retention period does not purge a run under the old
/// period.
pub(super) async fn stale_retention(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [stale, meta_leader, current]) = cluster.roles().await?;
    let tenant = register(cluster, &current).await?;
    set_retention(&current, 20_000).await?;
    cluster
        .api(&current)
        .start_workflow_execution(tenant.start("w"))
        .await?;
    let terminate = TerminateWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: execution("w", ""),
        ..Default::default()
    };
    cluster.api(&current).terminate_workflow_execution(terminate).await?;
    cluster.world.network.cut_both(&stale.host, &meta_leader.host);
    set_retention(&current, DAY_MS).await?;
    // Wait longer than both the old retention period and the interval between sweeps.
    sleep(Duration::from_secs(90)).await;
    ensure!(leads(&stale, shard), "the leader is not stale");
    ensure!(
        exists(cluster, &current, "w").await?,
        "violated: the run was purged by its former retention"
    );

    cluster.world.network.heal_both(&stale.host, &meta_leader.host);
    set_retention(&current, 20_000).await?;
    until("sweeps to resume", async || {
        matches!(exists(cluster, &current, "w").await, Ok(false))
    })
    .await
}

/// Checks that a deleted namespace's name cannot be reused while a stale shard leader would still accept writes to the
/// old namespace.
pub(super) async fn deletion_with_stale_leader(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [stale, meta_leader, current]) = cluster.roles().await?;
    let former = register(cluster, &current).await?;
    cluster.world.network.cut_both(&stale.host, &meta_leader.host);
    match delete(cluster, &current).await {
        Ok(()) => return start_is_not_lost(cluster, [&stale, &meta_leader, &current]).await,
        Err(status) => ensure!(
            status.code() == Code::Unavailable,
            "the deletion cannot be retried: {status}"
        ),
    }
    // The deletion has not been acknowledged, so this start is accepted and later deleted with the namespace.
    cluster
        .api(&stale)
        .start_workflow_execution(former.start("during"))
        .await?;

    cluster.world.network.heal_both(&stale.host, &meta_leader.host);
    until_removed(&current, &former).await
}

/// Checks that a namespace is not removed while a shard leader that has missed the deletion still adds runs to it.
pub(super) async fn removal_with_stale_leader(seed: u64) -> anyhow::Result<()> {
    let options = Options {
        shards: 1,
        keep_log_kib: FROZEN_KEEP_LOG_KIB,
        ..Options::draw(seed)
    };
    let cluster = TestCluster::with_options(options).await?;
    let (_, [stale, _, current]) = cluster.roles().await?;
    let former = register(&cluster, &stale).await?;
    cluster.freeze_metadata(&stale)?;
    delete_without_fence(&current, record(&stale)?).await?;
    sleep(Duration::from_secs(20)).await;
    let is_removed = internals(&current)?.meta.view().namespace_by_id(&former.id).is_none();
    let is_acknowledged = cluster
        .api(&stale)
        .start_workflow_execution(former.start("orphan"))
        .await
        .is_ok();
    ensure!(
        !(is_removed && is_acknowledged),
        "violated: a start in a removed namespace was acknowledged"
    );
    Ok(())
}

/// Checks that the removal fences the shards itself, for a later leader that has missed the deletion.
pub(super) async fn removal_before_stale_leader(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [current, meta_leader, stale]) = cluster.roles().await?;
    let former = register(cluster, &stale).await?;
    cluster.world.network.cut_both(&stale.host, &meta_leader.host);
    delete_without_fence(&current, record(&stale)?).await?;
    until_removed(&current, &former).await?;
    cluster.transfer(shard, &stale).await?;
    let attempt = cluster
        .api(&stale)
        .start_workflow_execution(former.start("orphan"))
        .await;
    ensure!(
        attempt.is_err(),
        "violated: a start in a removed namespace was acknowledged"
    );
    Ok(())
}

/// Leaves what a node leaves that dies during `DeleteNamespace`, before it has fenced the shards.
async fn delete_without_fence(node: &SimNode, namespace: record::Namespace) -> anyhow::Result<()> {
    let state = NamespaceState::Deleted.into();
    let deleted = Some(Default::default());
    let put = meta_call::Kind::PutNamespace(record::Namespace {
        state,
        deleted,
        ..namespace
    });
    let changed = internals(node)?
        .meta
        .call(put, Instant::now() + super::WAIT_TIMEOUT)
        .await;
    changed.map_err(|rejection| anyhow!(rejection.message))?;
    Ok(())
}

/// Checks that no start is lost when a node that missed the entire deletion of a namespace becomes a shard's leader.
pub(super) async fn deletion_before_stale_leader(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [current, meta_leader, stale]) = cluster.roles().await?;
    let former = register(cluster, &current).await?;
    cluster.world.network.cut_both(&stale.host, &meta_leader.host);
    delete(cluster, &current).await?;
    until_removed(&current, &former).await?;
    cluster.transfer(shard, &stale).await?;
    let attempt = cluster
        .api(&stale)
        .start_workflow_execution(former.start("orphan"))
        .await;
    ensure!(
        attempt.is_err(),
        "violated: a start in a removed namespace was acknowledged"
    );
    until("a leader that is current", async || leads(&current, shard)).await?;
    start_is_not_lost(cluster, [&stale, &meta_leader, &current]).await
}

/// Registers the name again, and checks that a start on the stale node either fails or lands in the new namespace.
async fn start_is_not_lost(
    cluster: &TestCluster,
    [stale, meta_leader, current]: [&Arc<SimNode>; 3],
) -> anyhow::Result<()> {
    let tenant = register(cluster, current).await?;
    let is_acknowledged = cluster
        .api(stale)
        .start_workflow_execution(tenant.start("w"))
        .await
        .is_ok();
    cluster.world.network.heal_both(&stale.host, &meta_leader.host);
    until("a response", async || exists(cluster, current, "w").await.is_ok()).await?;
    ensure!(
        is_acknowledged == exists(cluster, current, "w").await?,
        "violated: an acknowledged start is lost"
    );
    Ok(())
}

pub(super) async fn until_removed(node: &SimNode, tenant: &Tenant) -> anyhow::Result<()> {
    let internals = internals(node)?;
    until("the removal", async || {
        internals.meta.view().namespace_by_id(&tenant.id).is_none()
    })
    .await?;
    for table in [Table::Runs, Table::Entities] {
        let is_empty = internals
            .namespace_data
            .is_empty(&tenant.id, table, Instant::now() + super::WAIT_TIMEOUT)
            .await;
        ensure!(
            matches!(is_empty, Ok(true)),
            "violated: rows are left: {table:?}, {is_empty:?}"
        );
    }
    Ok(())
}

pub(super) async fn register(cluster: &TestCluster, node: &Arc<SimNode>) -> anyhow::Result<Tenant> {
    let request = RegisterNamespaceRequest {
        namespace: NAMESPACE.into(),
        workflow_execution_retention_period: script::millis(DAY_MS),
        ..Default::default()
    };
    cluster.api(node).register_namespace(request).await?;
    Ok(Tenant {
        name: NAMESPACE.into(),
        id: record(node)?.id,
    })
}

pub(super) async fn delete(cluster: &TestCluster, node: &Arc<SimNode>) -> Result<(), Status> {
    let wire = Wire {
        node: Arc::clone(node),
        call_faults: Arc::clone(&cluster.world.call_faults),
    };
    let request = DeleteNamespaceRequest {
        namespace: NAMESPACE.into(),
        ..Default::default()
    };
    OperatorServiceClient::new(wire)
        .delete_namespace(request)
        .await
        .map(drop)
}

/// Sets the retention directly, because the API's minimum is much longer than a scenario.
pub(super) async fn set_retention(node: &SimNode, millis: u64) -> anyhow::Result<()> {
    put_without_grace(
        node,
        record::Namespace {
            retention: script::millis(millis),
            ..record(node)?
        },
    )
    .await
}

/// Replaces a namespace's record, and ends the grace period if that has shortened its retention.
pub(super) async fn put_without_grace(node: &SimNode, namespace: record::Namespace) -> anyhow::Result<()> {
    let meta = internals(node)?.meta;
    let mut next = Some(namespace);
    while let Some(namespace) = next {
        let put = meta_call::Kind::PutNamespace(record::Namespace {
            retention_grace: None,
            ..namespace
        });
        let changed = meta.call(put, Instant::now() + super::WAIT_TIMEOUT).await;
        next = changed
            .map_err(|rejection| anyhow!(rejection.message))?
            .namespace
            .filter(|namespace| namespace.retention_grace.is_some());
    }
    Ok(())
}

pub(super) fn record(node: &SimNode) -> anyhow::Result<record::Namespace> {
    Ok(internals(node)?
        .meta
        .view()
        .namespace(NAMESPACE)
        .context("the namespace is unknown")?
        .record
        .clone())
}

pub(super) async fn exists(cluster: &TestCluster, node: &Arc<SimNode>, workflow_id: &str) -> Result<bool, Status> {
    let request = DescribeWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        execution: execution(workflow_id, ""),
    };
    match cluster.api(node).describe_workflow_execution(request).await {
        Err(status) if status.code() == Code::NotFound => Ok(false),
        described => described.map(|_| true),
    }
}
