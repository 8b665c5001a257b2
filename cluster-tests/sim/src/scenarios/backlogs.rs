//! Work that a leader finds page by page is neither skipped nor reordered.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::admin::TransferLeaderRequest;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, GetWorkflowExecutionHistoryRequest, PollActivityTaskQueueRequest,
    RegisterNamespaceRequest, RespondActivityTaskCompletedRequest, RespondWorkflowTaskCompletedRequest,
    SignalWorkflowExecutionRequest, TerminateWorkflowExecutionRequest,
};
use bristlecone_proto::{EntityKind, record};
use bristlecone_storage::state::keys::slot_of;
use tokio::time::sleep;
use tonic::Code;

use super::metadata::register;
use super::quarantine::{quarantine, release};
use super::{TestCluster, complete_task, internals, poll, until};
use crate::nemesis::admin;
use crate::node::SimNode;
use crate::script;
use crate::tenants::{Tenant, execution, timed};
use crate::wire::Service;

/// More tasks than a new leader reads of one queue and slot at first.
const ACTIVITIES: usize = 100;
/// Workflows whose undeliverable messages fill four pages of the outbox, and the number of those messages.
const FILLERS: usize = 44;
const FILLER_MESSAGES: usize = 100;

/// Checks that a new leader dispatches every task of a long queue.
pub(super) async fn long_queue(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [leader, next, _]) = cluster.roles().await?;
    let mut api = cluster.api(&next);
    let tenant = register(cluster, &next).await?;
    api.start_workflow_execution(tenant.start("w")).await?;
    let activities = (0..ACTIVITIES)
        .map(|number| script::activity(&number.to_string(), ""))
        .collect();
    complete_task(&api, &tenant.name, activities).await?;
    // Restart the other nodes too, so that no broker remembers an offer.
    for node in cluster.world.nodes() {
        cluster.world.crash(&node, false);
    }
    for node in [&next, &cluster.other(&[&leader, &next])?] {
        cluster.world.start(node);
    }
    until("a new leader", async || cluster.leader(shard).is_ok()).await?;

    let mut completed = BTreeSet::new();
    let drained = until("all activities", async || {
        let namespace = tenant.name.clone();
        let task_queue = Some(script::queue());
        let request = PollActivityTaskQueueRequest {
            namespace,
            task_queue,
            ..Default::default()
        };
        let Ok(task) = api.poll_activity_task_queue(timed(request)).await else {
            return false;
        };
        let task = task.into_inner();
        let request = RespondActivityTaskCompletedRequest {
            task_token: task.task_token,
            ..Default::default()
        };
        if api.respond_activity_task_completed(timed(request)).await.is_ok() {
            completed.insert(task.activity_id);
        }
        completed.len() == ACTIVITIES
    });
    drained.await.context("violated: backlogs")
}

/// Checks that a message that is sent right after a change of leader stays behind an older one, which the new leader
/// finds only after several pages.
pub(super) async fn long_outbox(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [_, next, _]) = cluster.roles().await?;
    let mut api = cluster.api(&next);
    let tenant = register(cluster, &next).await?;
    let entity = |id| EntityId::new(&tenant.id, &tenant.name, EntityKind::Workflow, id);
    for id in ["receiver", "dead end"] {
        api.start_workflow_execution(tenant.start(id)).await?;
        quarantine(cluster, entity(id)).await?;
    }
    let mut fillers: Vec<String> = (0..=FILLERS).map(|number| number.to_string()).collect();
    fillers.sort_by_key(|id| slot_of(&tenant.id, id));
    let sender = fillers.pop().context("there is no sender")?;
    for id in &fillers {
        api.start_workflow_execution(tenant.start(id)).await?;
        complete_task(
            &api,
            &tenant.name,
            vec![script::signal("dead end", "filler"); FILLER_MESSAGES],
        )
        .await?;
    }
    api.start_workflow_execution(tenant.start(&sender)).await?;
    complete_task(&api, &tenant.name, vec![script::signal("receiver", "first")]).await?;
    // The old leader retries for up to a second after its epoch, unless it has backed off for longer by then.
    sleep(Duration::from_secs(4)).await;
    let namespace = tenant.name.clone();
    let workflow_execution = execution(&sender, "");
    let wake = SignalWorkflowExecutionRequest {
        namespace,
        workflow_execution,
        signal_name: "go".into(),
        ..Default::default()
    };
    api.signal_workflow_execution(wake).await?;
    let task_token = poll(&api, &tenant.name).await?.task_token;

    // Through the API, so that leadership stays there. Another leader would find both messages in order.
    let transfer = TransferLeaderRequest {
        group_id: shard,
        node_id: next.id().context("the node has no id")?,
    };
    admin(&cluster.world, &next).transfer_leader(transfer).await?;
    // This waits until the new leader serves.
    let namespace = tenant.name.clone();
    let execution = execution(&sender, "");
    api.describe_workflow_execution(timed(DescribeWorkflowExecutionRequest { namespace, execution }))
        .await?;
    // From now on the receiver takes whichever message comes first, and the new leader has not read the older one yet.
    release(cluster, entity("receiver")).await?;
    let commands = vec![script::signal("receiver", "second")];
    let completion = RespondWorkflowTaskCompletedRequest {
        task_token,
        commands,
        ..Default::default()
    };
    api.respond_workflow_task_completed(completion).await?;
    until("both signals", async || {
        received(&api, &tenant).await.is_ok_and(|names| names.len() >= 2)
    })
    .await?;
    let names = received(&api, &tenant).await?;
    ensure!(
        names == ["first", "second"],
        "violated: backlogs: the signals arrived as {names:?}"
    );
    Ok(())
}

/// Checks that retention purges the runs of every namespace in a slot.
pub(super) async fn shared_slot(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [node, ..]) = cluster.roles().await?;
    let mut api = cluster.api(&node);
    let mut runs = Vec::new();
    for name in ["one", "two", "three"] {
        let tenant = register_with_short_retention(cluster.api(&node), &node, name).await?;
        let id = (0..100_000)
            .map(|number| number.to_string())
            .find(|id| slot_of(&tenant.id, id) == 0);
        let id = id.context("no id hashes to the slot")?;
        api.start_workflow_execution(tenant.start(&id)).await?;
        let namespace = tenant.name;
        let workflow_execution = execution(&id, "");
        runs.push(DescribeWorkflowExecutionRequest {
            namespace: name.into(),
            execution: workflow_execution.clone(),
        });
        let terminate = TerminateWorkflowExecutionRequest {
            namespace,
            workflow_execution,
            ..Default::default()
        };
        api.terminate_workflow_execution(terminate).await?;
    }
    // Long enough for one sweep after the retention period, but not for one per namespace.
    sleep(Duration::from_secs(70)).await;
    for run in runs {
        let described = api.describe_workflow_execution(run.clone()).await;
        let is_purged = described.is_err_and(|status| status.code() == Code::NotFound);
        ensure!(
            is_purged,
            "violated: backlogs: the run of namespace {} was not purged",
            run.namespace
        );
    }
    Ok(())
}

/// Returns the names of the signals in the receiver's history.
async fn received(api: &Service, tenant: &Tenant) -> anyhow::Result<Vec<String>> {
    let namespace = tenant.name.clone();
    let execution = execution("receiver", "");
    let request = GetWorkflowExecutionHistoryRequest {
        namespace,
        execution,
        ..Default::default()
    };
    let history = api
        .clone()
        .get_workflow_execution_history(timed(request))
        .await?
        .into_inner()
        .history;
    let names = history
        .unwrap_or_default()
        .events
        .into_iter()
        .filter_map(|event| match event.attributes {
            Some(Attributes::WorkflowExecutionSignaledEventAttributes(signaled)) => Some(signaled.signal_name),
            _ => None,
        });
    Ok(names.collect())
}

async fn register_with_short_retention(mut api: Service, node: &SimNode, name: &str) -> anyhow::Result<Tenant> {
    let workflow_execution_retention_period = script::millis(24 * 3_600_000);
    let namespace = name.to_string();
    api.register_namespace(RegisterNamespaceRequest {
        namespace,
        workflow_execution_retention_period,
        ..Default::default()
    })
    .await?;
    let meta = internals(node)?.meta;
    let known = meta
        .view()
        .namespace(name)
        .context("the namespace is unknown")?
        .record
        .clone();
    let tenant = Tenant {
        name: name.into(),
        id: known.id.clone(),
    };
    super::metadata::put_without_grace(
        node,
        record::Namespace {
            retention: script::millis(1_000),
            ..known
        },
    )
    .await?;
    Ok(tenant)
}
