//! Scenario: operators pause and reset a standalone activity, and its shard gets a new leader after every step.

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::common::v1::{ActivityType, RetryPolicy};
use bristlecone_proto::temporal::api::enums::v1::ActivityExecutionStatus as Status;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeActivityExecutionRequest, PauseActivityExecutionRequest, PollActivityTaskQueueRequest,
    ResetActivityExecutionRequest, RespondActivityTaskFailedRequest, StartActivityExecutionRequest,
    UnpauseActivityExecutionRequest,
};

use super::{TestCluster, until};
use crate::clients::NAMESPACE;
use crate::script;
use crate::tenants::timed;

const ID: &str = "a";
/// Longer than the steps before it, and shorter than a scenario's wait.
const SCHEDULE_TO_CLOSE_MS: u64 = 150_000;

/// Checks that a command takes effect once however late it is retried, that a pending reset and a pause survive a
/// change of leader, and that a paused activity is not dispatched but times out.
pub(super) async fn commands_across_transfers(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [_, _, node]) = cluster.roles().await?;
    let api = cluster.api(&node);
    let transfer = async || {
        cluster
            .transfer(shard, &cluster.other(&[&cluster.leader(shard)?])?)
            .await
    };
    let namespace = || NAMESPACE.to_owned();
    let activity_id = || ID.to_owned();
    let status = async || {
        let request = DescribeActivityExecutionRequest {
            namespace: namespace(),
            activity_id: activity_id(),
            ..Default::default()
        };
        let described = api.clone().describe_activity_execution(request).await?.into_inner();
        anyhow::Ok(described.info.context("the description is empty")?.status())
    };
    let poll = async || {
        let task_queue = Some(script::queue());
        let request = PollActivityTaskQueueRequest {
            namespace: namespace(),
            task_queue,
            ..Default::default()
        };
        anyhow::Ok(api.clone().poll_activity_task_queue(timed(request)).await?.into_inner())
    };
    let pause = async |request_id: &str| {
        let ids = PauseActivityExecutionRequest {
            namespace: namespace(),
            activity_id: activity_id(),
            ..Default::default()
        };
        api.clone()
            .pause_activity_execution(PauseActivityExecutionRequest {
                request_id: request_id.into(),
                ..ids
            })
            .await?;
        transfer().await
    };

    let start = StartActivityExecutionRequest {
        namespace: namespace(),
        activity_id: activity_id(),
        activity_type: Some(ActivityType { name: "work".into() }),
        task_queue: Some(script::queue()),
        schedule_to_close_timeout: script::millis(SCHEDULE_TO_CLOSE_MS),
        retry_policy: Some(RetryPolicy {
            maximum_attempts: 1,
            ..RetryPolicy::default()
        }),
        ..Default::default()
    };
    api.clone().start_activity_execution(start).await?;
    pause("first").await?;
    let unpause = UnpauseActivityExecutionRequest {
        namespace: namespace(),
        activity_id: activity_id(),
        ..Default::default()
    };
    api.clone().unpause_activity_execution(unpause).await?;
    transfer().await?;
    pause("first").await?;
    ensure!(
        status().await? == Status::Running,
        "violated: exactly-once: a retried pause has undone an unpause"
    );

    let mut task_token = bytes::Bytes::new();
    let has_task = async || {
        task_token = poll().await.unwrap_or_default().task_token;
        !task_token.is_empty()
    };
    until("the first attempt", has_task).await?;
    pause("second").await?;
    let reset = ResetActivityExecutionRequest {
        namespace: namespace(),
        activity_id: activity_id(),
        keep_paused: true,
        ..Default::default()
    };
    api.clone().reset_activity_execution(reset).await?;
    transfer().await?;
    api.clone()
        .respond_activity_task_failed(RespondActivityTaskFailedRequest {
            task_token,
            ..Default::default()
        })
        .await?;
    transfer().await?;
    ensure!(
        poll().await?.task_token.is_empty(),
        "violated: durability: a paused activity was dispatched"
    );
    ensure!(
        status().await? == Status::Paused,
        "violated: durability: the reset or the pause was lost"
    );
    until("the timeout", async || {
        status().await.is_ok_and(|status| status == Status::TimedOut)
    })
    .await
}
