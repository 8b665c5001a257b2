//! A scenario in which the wall clock of a shard's leader jumps ahead.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::workflowservice::v1::StartWorkflowExecutionRequest;
use tokio::time::sleep;

use super::TestCluster;
use super::metadata::register;
use super::redelivery::has_event;
use crate::script;

const RUN_TIMEOUT_MS: u64 = 600_000;
const JUMP_MS: i64 = 3_600_000;

/// Checks that the jump does not make a workflow time out early.
pub(super) async fn fires_no_timeout(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [leader, other, _]) = cluster.roles().await?;
    let tenant = register(cluster, &leader).await?;
    let workflow_run_timeout = script::millis(RUN_TIMEOUT_MS);
    let start = StartWorkflowExecutionRequest {
        workflow_run_timeout,
        ..tenant.start("waiting")
    };
    cluster.api(&leader).start_workflow_execution(start).await?;

    leader.clock.set_offset_ms(JUMP_MS);
    // Make the shard read the clock before its leader notices the skew and steps down.
    cluster
        .api(&leader)
        .start_workflow_execution(tenant.start("after the jump"))
        .await?;
    sleep(Duration::from_secs(30)).await;

    let timed_out = has_event(
        cluster,
        &other,
        &tenant,
        "waiting",
        EventType::WorkflowExecutionTimedOut,
    )
    .await?;
    ensure!(!timed_out, "violated: timers: a workflow timed out early");
    Ok(())
}
