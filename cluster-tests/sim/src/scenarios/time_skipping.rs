//! No timer is early in its run's virtual time, and a skip affects no unrelated run.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::common::v1::TimeSkippingConfig;
use bristlecone_proto::temporal::api::enums::v1::CommandType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondWorkflowTaskCompletedRequest, StartWorkflowExecutionRequest,
};
use bristlecone_runtime::Clock;
use prost_types::Timestamp;

use super::metadata::register;
use super::{TestCluster, poll};
use crate::script;

/// The id and script of a workflow that waits for 30 days and then for an hour, in each of two runs.
const SKIPPER: (&str, &str) = ("skipper", "T2592000000 T3600000 R1");
/// A workflow in the same shard that waits for a minute, and does not skip.
const BYSTANDER: (&str, &str) = ("bystander", "T60000");
/// How far an event's time may be ahead of another node's clock, in nanoseconds.
const CLOCK_SKEW_MAX: i64 = 1_100_000_000;

/// Runs both workflows to their end, and moves the shard's leadership after each of the skipper's tasks.
pub(super) async fn beside_a_bystander(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [_, _, node]) = cluster.roles().await?;
    let tenant = register(cluster, &node).await?;
    let mut api = cluster.api(&node);
    let skips = TimeSkippingConfig {
        enabled: true,
        ..TimeSkippingConfig::default()
    };
    for ((id, steps), time_skipping_config) in [(BYSTANDER, None), (SKIPPER, Some(skips))] {
        let input = Some(script::payload(steps));
        let start = StartWorkflowExecutionRequest {
            input,
            time_skipping_config,
            ..tenant.start(id)
        };
        api.start_workflow_execution(start).await?;
    }
    let mut open = 2;
    while open > 0 {
        let task = poll(&api, &tenant.name).await?;
        let id = task
            .workflow_execution
            .context("the task has no execution")?
            .workflow_id;
        let events = task.history.unwrap_or_default().events;
        let skipped = check_history(&id, &events, node.clock.wall())?;
        ensure!(
            id == SKIPPER.0 || skipped == 0,
            "violated: time-skipping: {id} has skipped time"
        );
        let commands = script::decide(&id, &events);
        open -= commands
            .iter()
            .filter(|command| command.command_type() == CommandType::CompleteWorkflowExecution)
            .count();
        let completion = RespondWorkflowTaskCompletedRequest {
            task_token: task.task_token,
            commands,
            ..Default::default()
        };
        api.respond_workflow_task_completed(completion).await?;
        if id == SKIPPER.0 {
            cluster
                .transfer(shard, &cluster.other(&[&cluster.leader(shard)?])?)
                .await?;
        }
    }
    Ok(())
}

/// Checks that no timer fired early, and that no event is further ahead of `now` than the history accounts for. Returns
/// the nanoseconds that the run has skipped or inherited.
fn check_history(id: &str, events: &[HistoryEvent], now: i64) -> anyhow::Result<i64> {
    let mut skipped = 0;
    let mut due = BTreeMap::new();
    for event in events {
        let at = nanos(event.event_time);
        let event_id = event.event_id;
        if let Some(Attributes::WorkflowExecutionStartedEventAttributes(a)) = &event.attributes {
            skipped = length(
                a.time_skipping_state_propagation
                    .and_then(|state| state.initial_skipped_duration),
            );
        }
        ensure!(
            at - skipped <= now + CLOCK_SKEW_MAX,
            "violated: time-skipping: event {event_id} of {id} is in the future"
        );
        match &event.attributes {
            Some(Attributes::WorkflowExecutionTimeSkippingTransitionedEventAttributes(a)) => {
                skipped += nanos(a.target_time) - at;
            }
            Some(Attributes::TimerStartedEventAttributes(a)) => {
                due.insert(event_id, at + length(a.start_to_fire_timeout));
            }
            Some(Attributes::TimerFiredEventAttributes(a)) => {
                let is_due = due.get(&a.started_event_id).is_some_and(|due| *due <= at);
                ensure!(
                    is_due,
                    "violated: time-skipping: timer {} of {id} fired early",
                    a.timer_id
                );
            }
            _ => {}
        }
    }
    Ok(skipped)
}

fn nanos(time: Option<Timestamp>) -> i64 {
    time.map_or(0, |time| time.seconds * 1_000_000_000 + i64::from(time.nanos))
}

fn length(duration: Option<prost_types::Duration>) -> i64 {
    duration.map_or(0, |duration| {
        duration.seconds * 1_000_000_000 + i64::from(duration.nanos)
    })
}
