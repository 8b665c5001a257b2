//! Retention by outcome, across a split, a failover and changes of the setting.

use std::time::Duration;

use anyhow::{Context, anyhow};
use bristlecone_machine::retention::KEY_PREFIX;
use bristlecone_proto::node::meta_call;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::command::v1::{Command, FailWorkflowExecutionCommandAttributes};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::CommandType;
use bristlecone_proto::temporal::api::workflowservice::v1::RespondWorkflowTaskCompletedRequest;
use tokio::time::{Instant, sleep};

use super::metadata::{record, register, set_retention};
use super::splits::{split, widest};
use super::{TestCluster, WAIT_TIMEOUT, internals, poll};
use crate::invariants::retention::Retention;
use crate::node::SimNode;
use crate::script;
use crate::wire::Service;

const SHORT: Duration = Duration::from_secs(20);
const LONG: Duration = Duration::from_secs(3_600);
/// Enough to put each outcome on both sides of a split.
const WORKFLOWS: usize = 8;

/// Each workflow continues as new, and then completes or fails. Every run must go in its own time.
pub(super) async fn by_outcome(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [_, _, node]) = cluster.roles().await?;
    let api = cluster.api(&node);
    let tenant = register(cluster, &node).await?;
    set_retention(&node, LONG.as_secs() * 1_000).await?;
    let mut retention = Retention::new(&tenant.name, LONG);
    for (outcome, period) in [("completed", SHORT), ("failed", SHORT)] {
        set(&node, &mut retention, outcome, period).await?;
    }
    for number in 0..2 * WORKFLOWS {
        api.clone()
            .start_workflow_execution(tenant.start(&number.to_string()))
            .await?;
        retention.closed(
            close(&api, &tenant.name, script::continue_as_new("", 0)).await?,
            "continued-as-new",
        );
        let (command, outcome) = if number < WORKFLOWS {
            (fail(), "failed")
        } else {
            (script::complete(""), "completed")
        };
        retention.closed(close(&api, &tenant.name, command).await?, outcome);
        if number + 1 == WORKFLOWS {
            set(&node, &mut retention, "failed", LONG).await?;
        }
    }
    split(cluster, &widest(cluster)?).await?;
    let leader = cluster.leader(shard)?;
    cluster.world.crash(&leader, true);
    cluster.world.start(&leader);
    cluster.recovered().await?;
    let api = cluster.api(&node);
    until_purged(&mut retention, &api, "completed").await?;
    set(&node, &mut retention, "continued-as-new", SHORT).await?;
    until_purged(&mut retention, &api, "continued-as-new").await
}

/// Ends once no run has this outcome, or else with a violation.
async fn until_purged(retention: &mut Retention, api: &Service, outcome: &'static str) -> anyhow::Result<()> {
    while retention.check(api).await?.contains(&outcome) {
        sleep(Duration::from_secs(10)).await;
    }
    retention.check(api).await.map(drop)
}

/// Sets a retention directly, because the API's minimum is much longer than a scenario.
async fn set(node: &SimNode, retention: &mut Retention, outcome: &'static str, period: Duration) -> anyhow::Result<()> {
    let mut namespace = record(node)?;
    namespace
        .data
        .insert(format!("{KEY_PREFIX}{outcome}"), format!("{}s", period.as_secs()));
    retention.set(outcome, period);
    let put = meta_call::Kind::PutNamespace(namespace);
    let changed = internals(node)?.meta.call(put, Instant::now() + WAIT_TIMEOUT).await;
    changed.map(drop).map_err(|rejection| anyhow!(rejection.message))
}

/// Closes the run of the next workflow task with `command`.
async fn close(api: &Service, namespace: &str, command: Command) -> anyhow::Result<WorkflowExecution> {
    let task = poll(api, namespace).await?;
    let task_token = task.task_token;
    let commands = vec![command];
    let request = RespondWorkflowTaskCompletedRequest {
        task_token,
        commands,
        ..Default::default()
    };
    api.clone().respond_workflow_task_completed(request).await?;
    task.workflow_execution.context("the task names no run")
}

fn fail() -> Command {
    let attributes = FailWorkflowExecutionCommandAttributes {
        failure: Some(Default::default()),
    };
    let attributes = Some(Attributes::FailWorkflowExecutionCommandAttributes(attributes));
    Command {
        command_type: CommandType::FailWorkflowExecution.into(),
        attributes,
        ..Command::default()
    }
}
