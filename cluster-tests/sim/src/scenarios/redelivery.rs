//! A scenario in which a message between workflows is applied, its reply is lost, and the receiver begins a new run.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, RespondWorkflowTaskCompletedRequest, StartWorkflowExecutionRequest,
    TerminateWorkflowExecutionRequest,
};
use bristlecone_storage::state::keys::slot_of;
use tokio::time::sleep;

use super::metadata::register;
use super::{TestCluster, internals, leads, poll, until};
use crate::node::SimNode;
use crate::script;
use crate::tenants::{Tenant, execution, timed};

/// Checks that the redelivered signal does not reach the new run as well.
pub(super) async fn after_new_run(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [from, to, _]) = cluster.roles().await?;
    let tenant = register(cluster, &from).await?;
    let sender = id_led_by(&from, &tenant)?;
    let receiver = id_led_by(&to, &tenant)?;
    cluster
        .api(&from)
        .start_workflow_execution(tenant.start(&sender))
        .await?;
    let task_token = poll(&cluster.api(&from), &tenant.name).await?.task_token;
    cluster
        .api(&to)
        .start_workflow_execution(tenant.start(&receiver))
        .await?;

    // The signal still arrives, but its reply does not.
    cluster.world.network.cut(&to.host, &from.host);
    let commands = vec![script::signal(&receiver, "once")];
    let completion = RespondWorkflowTaskCompletedRequest {
        task_token,
        commands,
        ..Default::default()
    };
    cluster.api(&from).respond_workflow_task_completed(completion).await?;
    let is_signaled = async || has_event(cluster, &to, &tenant, &receiver, EventType::WorkflowExecutionSignaled).await;
    until("the signal", async || matches!(is_signaled().await, Ok(true))).await?;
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

    let replied = EventType::ExternalWorkflowExecutionSignaled;
    until("the reply", async || {
        matches!(has_event(cluster, &to, &tenant, &sender, replied).await, Ok(true))
    })
    .await?;
    ensure!(!is_signaled().await?, "violated: one signal reached two runs");
    Ok(())
}

/// Returns a workflow id in a shard that `node` leads.
pub(super) fn id_led_by(node: &SimNode, tenant: &Tenant) -> anyhow::Result<String> {
    let view = internals(node)?.meta.view();
    let is_led = |id: &String| {
        view.shard_of(slot_of(&tenant.id, id))
            .is_some_and(|shard| leads(node, shard.group_id))
    };
    (0..1_000)
        .map(|number| number.to_string())
        .find(is_led)
        .context("the node leads no shard")
}

/// Returns whether the history of the current run of a workflow has an event of this type.
pub(super) async fn has_event(
    cluster: &TestCluster,
    node: &Arc<SimNode>,
    tenant: &Tenant,
    workflow_id: &str,
    event_type: EventType,
) -> anyhow::Result<bool> {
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
    Ok(history
        .unwrap_or_default()
        .events
        .iter()
        .any(|event| event.event_type() == event_type))
}
