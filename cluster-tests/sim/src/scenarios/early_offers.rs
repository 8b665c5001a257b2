//! Tasks are offered before their batch is applied. That does no harm if the batch fails or is slow.

use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::command::v1::Command;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollActivityTaskQueueRequest, RespondWorkflowTaskCompletedRequest,
};
use bristlecone_storage::state::keys::slot_of;
use tokio::time::{sleep, timeout};
use tonic::Request;

use super::metadata::register;
use super::{TestCluster, internals, poll};
use crate::script;
use crate::tenants::{Tenant, timed};
use crate::wire::Service;

/// Long enough for a poll or an offer to reach its broker.
const DELIVERY: Duration = Duration::from_millis(100);
/// Much shorter than the interval at which lost offers and polls are repeated.
const PROMPTLY: Duration = Duration::from_secs(2);
/// A call with this timeout is not retried by the server.
const ONE_ATTEMPT: Duration = Duration::from_millis(15);
/// Longer than claims wait for a commit.
const SLOW_COMMIT: Duration = Duration::from_secs(1);

/// A completion fails after its activity was offered. The next one gives that event id to an activity of another queue.
pub(super) async fn from_failed_batch(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [leader, ..]) = cluster.roles().await?;
    let mut api = cluster.api(&leader);
    let tenant = register(cluster, &leader).await?;
    api.start_workflow_execution(tenant.start("w")).await?;
    let task_token = poll(&api, &tenant.name).await?.task_token;
    let completion = |queue: &str| RespondWorkflowTaskCompletedRequest {
        task_token: task_token.clone(),
        commands: vec![activity_on(queue)],
        ..Default::default()
    };

    // An epoch that the actor knows nothing of makes its next batch fail.
    internals(&leader)?
        .groups
        .group(shard)
        .context("no replica")?
        .begin()
        .await?;
    let mut failing = Request::new(completion("first"));
    failing.set_timeout(ONE_ATTEMPT);
    ensure!(
        api.respond_workflow_task_completed(failing).await.is_err(),
        "the batch did not fail"
    );
    sleep(DELIVERY).await;
    api.respond_workflow_task_completed(timed(completion("second"))).await?;

    let is_misdelivered = gets_activity(&api, &tenant, "first", PROMPTLY).await?;
    ensure!(
        !is_misdelivered,
        "violated: early-offers: an activity went to a worker of another queue"
    );
    ensure!(
        gets_activity(&api, &tenant, "second", PROMPTLY).await?,
        "violated: early-offers: an activity is stuck"
    );
    Ok(())
}

/// The only poll is matched with a task of a slow commit. It gets another shard's task instead.
pub(super) async fn during_slow_commit(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [leader, ..]) = cluster.roles().await?;
    let api = cluster.api(&leader);
    let tenant = register(cluster, &leader).await?;
    let view = internals(&leader)?.meta.view();
    let is_slow = |id: &String| {
        view.shard_of(slot_of(&tenant.id, id))
            .is_some_and(|owner| owner.group_id == shard)
    };
    let ids = || (0..100).map(|number| format!("w-{number}"));
    let (slow, quick) = ids()
        .find(is_slow)
        .zip(ids().find(|id| !is_slow(id)))
        .context("one shard has all")?;
    let start = async |id: &str, after: Duration| {
        sleep(after).await;
        api.clone()
            .start_workflow_execution(timed(tenant.start(id)))
            .await
            .map(drop)
    };

    internals(&leader)?
        .groups
        .group(shard)
        .context("no replica")?
        .pause_proposals(SLOW_COMMIT);
    let (first, slow_start, quick_start) =
        tokio::join!(biased; poll(&api, &tenant.name), start(&slow, DELIVERY), start(&quick, 2 * DELIVERY));
    slow_start.and(quick_start)?;
    let first = first?.workflow_execution.unwrap_or_default().workflow_id;
    ensure!(
        first == quick,
        "violated: early-offers: a poll waited for a slow commit although another task was ready"
    );
    let second = timeout(PROMPTLY, poll(&api, &tenant.name)).await;
    second
        .context("violated: early-offers: a released task was not offered again")?
        .map(drop)
}

/// Returns a command that schedules an activity on `queue`, with that name as its id.
pub(super) fn activity_on(queue: &str) -> Command {
    let mut command = script::activity(queue, "");
    if let Some(Attributes::ScheduleActivityTaskCommandAttributes(activity)) = &mut command.attributes {
        activity.task_queue = Some(TaskQueue {
            name: queue.into(),
            ..script::queue()
        });
    }
    command
}

/// Returns whether a single poll of `queue` gets an activity in time.
pub(super) async fn gets_activity(
    api: &Service,
    tenant: &Tenant,
    queue: &str,
    within: Duration,
) -> anyhow::Result<bool> {
    let task_queue = Some(TaskQueue {
        name: queue.into(),
        ..script::queue()
    });
    let request = PollActivityTaskQueueRequest {
        namespace: tenant.name.clone(),
        task_queue,
        ..Default::default()
    };
    let mut api = api.clone();
    let Ok(task) = timeout(within, api.poll_activity_task_queue(timed(request))).await else {
        return Ok(false);
    };
    Ok(!task?.get_ref().task_token.is_empty())
}
