//! Scenarios in which a message between workflows is applied, and its reply is lost. The receiver then needs its
//! receipt to recognize the redelivery.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bristlecone_engine::metadata::slots;
use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, RespondWorkflowTaskCompletedRequest, StartWorkflowExecutionRequest,
    TerminateWorkflowExecutionRequest,
};
use bristlecone_storage::state::keys::{self, EntityRow, Key, slot_of};
use bristlecone_storage::state::{Direction, Read};
use tokio::time::{sleep, timeout};

use super::erasure::erase;
use super::metadata::register;
use super::quarantine::{quarantine, release};
use super::{TestCluster, internals, leads, poll, until};
use crate::node::SimNode;
use crate::script;
use crate::tenants::{Tenant, execution, timed};

const SIGNALED: EventType = EventType::WorkflowExecutionSignaled;

/// Checks that the redelivered signal does not reach the new run as well.
pub(super) async fn after_new_run(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [from, to, _]) = cluster.roles().await?;
    let tenant = register(cluster, &from).await?;
    let (sender, [receiver]) = signal_without_reply(cluster, &tenant, &from, &to).await?;
    let terminate = TerminateWorkflowExecutionRequest {
        namespace: tenant.name.clone(),
        workflow_execution: execution(&receiver, ""),
        ..Default::default()
    };
    cluster.api(&to).terminate_workflow_execution(terminate).await?;
    let restart = StartWorkflowExecutionRequest {
        request_id: "second run".into(),
        ..tenant.start(&receiver)
    };
    cluster.api(&to).start_workflow_execution(restart).await?;
    // Wait until the connection that holds the reply has timed out.
    sleep(Duration::from_secs(10)).await;
    cluster.world.network.heal(&to.host, &from.host);

    wait_for_replies(cluster, &to, &tenant, &sender).await?;
    let is_signaled = has_event(cluster, &to, &tenant, &receiver, SIGNALED).await?;
    ensure!(!is_signaled, "violated: one signal reached two runs");
    Ok(())
}

/// Checks that a sweep keeps the receipt of a message that is still being delivered, and deletes it once it has leaked.
pub(super) async fn after_a_sweep(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [from, to, other]) = cluster.roles().await?;
    let tenant = register(cluster, &from).await?;
    let (sender, [_]) = signal_without_reply(cluster, &tenant, &from, &to).await?;
    until("a follower to store the receipt", async || receipts(&other) == 1).await?;

    let data = internals(&other)?.namespace_data;
    let swept = data.sweep_receipts(slots::ALL).await;
    swept.map_err(|rejection| anyhow!(rejection.message))?;
    ensure!(receipts(&to) == 1, "violated: exactly-once: a needed receipt is gone");

    leak_receipts(cluster, &tenant, &sender, [&from, &to, &other]).await?;
    let count_all = || [&from, &to, &other].map(|node| receipts(node));
    let all_swept = until("the periodic sweep", async || count_all() == [0; 3]);
    timeout(Duration::from_secs(150), all_swept)
        .await
        .with_context(|| format!("violated: erasure: receipts are left: {:?}", count_all()))?
}

/// Checks that an erasure does not wait for the periodic sweep, and that a quarantine delays only its own receipt.
pub(super) async fn before_an_erasure(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [from, to, other]) = cluster.roles().await?;
    let tenant = register(cluster, &from).await?;
    let (sender, [receiver, _]) = signal_without_reply(cluster, &tenant, &from, &to).await?;
    leak_receipts(cluster, &tenant, &sender, [&from, &to, &other]).await?;
    ensure!(receipts(&to) == 2, "each receiver must have a leaked receipt");
    let erase_and_expect = async |erasure_id, expected| {
        until("all members to erase", async || {
            let response = erase(cluster, &from, erasure_id).await;
            response.is_some_and(|response| response.finished.len() == 3)
        })
        .await?;
        let left = [&from, &to, &other].map(|node| receipts(node));
        ensure!(left == [expected; 3], "violated: erasure: {left:?} receipts are left");
        Ok(())
    };

    let receiver = EntityId::new(&tenant.id, &tenant.name, EntityKind::Workflow, &receiver);
    quarantine(cluster, receiver.clone()).await?;
    erase_and_expect(1, 1).await?;

    release(cluster, receiver).await?;
    erase_and_expect(2, 0).await
}

/// Makes a workflow on `from` signal `N` workflows on `to`, and cuts the way of the replies. Returns the ids of the
/// sender and the receivers.
async fn signal_without_reply<const N: usize>(
    cluster: &TestCluster,
    tenant: &Tenant,
    from: &Arc<SimNode>,
    to: &Arc<SimNode>,
) -> anyhow::Result<(String, [String; N])> {
    let [sender] = ids_led_by(from, tenant)?;
    let receivers = ids_led_by(to, tenant)?;
    cluster
        .api(from)
        .start_workflow_execution(tenant.start(&sender))
        .await?;
    let task_token = poll(&cluster.api(from), &tenant.name).await?.task_token;
    for receiver in &receivers {
        cluster.api(to).start_workflow_execution(tenant.start(receiver)).await?;
    }

    cluster.world.network.cut(&to.host, &from.host);
    let completion = RespondWorkflowTaskCompletedRequest {
        task_token,
        commands: receivers
            .iter()
            .map(|receiver| script::signal(receiver, "once"))
            .collect(),
        ..Default::default()
    };
    cluster.api(from).respond_workflow_task_completed(completion).await?;
    for receiver in &receivers {
        until("the signal", async || {
            matches!(has_event(cluster, to, tenant, receiver, SIGNALED).await, Ok(true))
        })
        .await?;
    }
    Ok((sender, receivers))
}

/// Waits until the sender has recorded a reply to each of its signals.
async fn wait_for_replies(
    cluster: &TestCluster,
    node: &Arc<SimNode>,
    tenant: &Tenant,
    sender: &str,
) -> anyhow::Result<()> {
    until("the replies", async || {
        let Ok(types) = event_types(cluster, node, tenant, sender).await else {
            return false;
        };
        let count = |wanted| types.iter().filter(|found| **found == wanted).count();
        let sent = count(EventType::SignalExternalWorkflowExecutionInitiated);
        sent > 0 && count(EventType::ExternalWorkflowExecutionSignaled) == sent
    })
    .await
}

/// Lets the replies of [`signal_without_reply`] through, and restarts all nodes before their receipts are deleted.
async fn leak_receipts(
    cluster: &TestCluster,
    tenant: &Tenant,
    sender: &str,
    nodes: [&Arc<SimNode>; 3],
) -> anyhow::Result<()> {
    let [from, to, _] = nodes;
    let count = receipts(to);
    cluster.world.network.heal(&to.host, &from.host);
    wait_for_replies(cluster, to, tenant, sender).await?;
    for node in nodes {
        cluster.world.crash(node, false);
        cluster.world.start(node);
    }
    cluster.recovered().await?;

    // There is no condition to wait for: a leaked receipt is one that is still there after its retention of 12 s.
    sleep(Duration::from_secs(20)).await;
    ensure!(receipts(to) == count, "the restart has not leaked every receipt");
    Ok(())
}

/// Returns the number of receipts in a node's store.
fn receipts(node: &SimNode) -> usize {
    let store = node.store();
    let mut count = 0;
    for slot in slots::ALL {
        let scanned = store.scan(&keys::entities(slot), Direction::Forward, &mut |key, _| {
            if let Ok((_, Key::Entity { row, .. })) = Key::parse(key) {
                count += usize::from(matches!(row, EntityRow::Receipt { .. }));
            }
            ControlFlow::Continue(())
        });
        scanned.expect("the store is readable");
    }
    count
}

/// Returns `N` workflow ids in shards that `node` leads.
pub(super) fn ids_led_by<const N: usize>(node: &SimNode, tenant: &Tenant) -> anyhow::Result<[String; N]> {
    let view = internals(node)?.meta.view();
    let is_led = |id: &String| {
        view.shard_of(slot_of(&tenant.id, id))
            .is_some_and(|shard| leads(node, shard.group_id))
    };
    let candidates = (0..1_000).map(|number| number.to_string());
    let ids: Vec<String> = candidates.filter(is_led).take(N).collect();
    ids.try_into().map_err(|_| anyhow!("the node leads no shard"))
}

/// Returns whether the history of the current run of a workflow has an event of this type.
pub(super) async fn has_event(
    cluster: &TestCluster,
    node: &Arc<SimNode>,
    tenant: &Tenant,
    workflow_id: &str,
    event_type: EventType,
) -> anyhow::Result<bool> {
    let types = event_types(cluster, node, tenant, workflow_id).await?;
    Ok(types.contains(&event_type))
}

pub(super) async fn event_types(
    cluster: &TestCluster,
    node: &Arc<SimNode>,
    tenant: &Tenant,
    workflow_id: &str,
) -> anyhow::Result<Vec<EventType>> {
    let namespace = tenant.name.clone();
    let execution = execution(workflow_id, "");
    let request = GetWorkflowExecutionHistoryRequest {
        namespace,
        execution,
        ..Default::default()
    };
    let history = cluster
        .api(node)
        .get_workflow_execution_history(timed(request))
        .await?
        .into_inner()
        .history;
    let events = history.unwrap_or_default().events;
    Ok(events.iter().map(HistoryEvent::event_type).collect())
}
