//! The activities of a fan-out get their own inputs, and do not each read the event batch that scheduled them.

use std::collections::BTreeSet;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, payloads};
use bristlecone_cluster_tests::scrape;
use bristlecone_proto::temporal::api::command::v1::{Command, command};
use bristlecone_proto::temporal::api::common::v1::Payloads;
use bristlecone_tier::tier;
use futures::future::join_all;

use super::isolation::{complete, poll_activity, poll_workflow, schedule_activity};

/// Together, the inputs are too large for the entity's cache of recent events.
const ACTIVITIES: usize = 100;
const INPUT_BYTES: usize = 1 << 10;
const POLLERS: usize = 50;

#[tier(ci)]
async fn activities_share_one_read_of_their_batch() {
    let (cluster, metrics_port) = Cluster::start_with_metrics("fan-out", 1, 1).await;
    let api = Api::new(&cluster.addresses());
    api.start("wide", "W", "q", &(), "wide").await.expect("started");
    let task = poll_workflow(&api, NAMESPACE, "q").await;
    complete(
        &api,
        NAMESPACE,
        task.task_token,
        (0..ACTIVITIES).map(|id| schedule(&id.to_string())).collect(),
    )
    .await;

    let mut ids = BTreeSet::new();
    for _ in 0..ACTIVITIES / POLLERS {
        for task in join_all((0..POLLERS).map(|_| poll_activity(&api, NAMESPACE, "q"))).await {
            assert_eq!(task.input, Some(input_of(&task.activity_id)));
            ids.insert(task.activity_id);
        }
    }
    assert_eq!(ids.len(), ACTIVITIES);
    let metrics = scrape::get(metrics_port, "/metrics").await.expect("metrics");
    let is_reads = |line: &&str| line.starts_with("persistence_requests{") && line.contains("ReadHistoryBranch");
    let reads: Option<usize> = metrics
        .lines()
        .find(is_reads)
        .and_then(|line| line.rsplit(' ').next()?.parse().ok());
    // A stall lets the cached batch expire, which costs another read.
    assert!(reads.is_some_and(|reads| (1..10).contains(&reads)), "{reads:?} reads");
}

fn schedule(id: &str) -> Command {
    let mut schedule = schedule_activity(id, "q");
    if let Some(command::Attributes::ScheduleActivityTaskCommandAttributes(attributes)) = &mut schedule.attributes {
        attributes.input = Some(input_of(id));
    }
    schedule
}

fn input_of(id: &str) -> Payloads {
    payloads(&format!("{id:-<INPUT_BYTES$}"))
}
