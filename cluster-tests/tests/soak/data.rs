//! The data that makes moves and backups slow: open workflows whose inputs cannot be compressed.

use bristlecone_cluster_tests::api::{Api, start_request};
use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::StartWorkflowExecutionRequest;
use futures::{StreamExt, stream};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const INPUT_BYTES: usize = 100_000;
const WORKFLOWS_PER_MEGABYTE: u64 = 10;
const CONCURRENCY: usize = 8;

pub async fn store(api: &Api, megabytes: u64) {
    let start = |number| async move {
        let request = start_request(&id(number), "Data", "unpolled", &(), &id(number));
        let request = StartWorkflowExecutionRequest {
            input: Some(input(number)),
            ..request
        };
        api.start_with(request).await.expect("the data is stored");
    };
    stream::iter(0..megabytes * WORKFLOWS_PER_MEGABYTE)
        .for_each_concurrent(CONCURRENCY, start)
        .await;
}

/// Reads back everything that [`store`] has written.
pub async fn verify(api: &Api, megabytes: u64) {
    let verify = |number| async move {
        let events = api
            .history(&id(number), "")
            .await
            .unwrap_or_else(|status| panic!("{}: {status}", id(number)));
        let first = events.into_iter().next().and_then(|event| event.attributes);
        let is_intact = matches!(first, Some(Attributes::WorkflowExecutionStartedEventAttributes(started))
            if started.input == Some(input(number)));
        assert!(is_intact, "the input of {} has changed", id(number));
    };
    stream::iter(0..megabytes * WORKFLOWS_PER_MEGABYTE)
        .for_each_concurrent(CONCURRENCY, verify)
        .await;
}

/// Checks that a list and a count have each workflow of [`store`] once.
pub async fn verify_lists(api: &Api, megabytes: u64) {
    let query = "WorkflowType = 'Data'";
    let count = megabytes * WORKFLOWS_PER_MEGABYTE;
    let runs = api
        .list(query)
        .await
        .expect("listed")
        .into_iter()
        .filter_map(|info| info.execution);
    let mut listed: Vec<String> = runs.map(|run| run.workflow_id).collect();
    let mut stored: Vec<String> = (0..count).map(id).collect();
    listed.sort();
    stored.sort();
    assert!(
        listed == stored,
        "a list has {} of {count} workflows, or some twice",
        listed.len()
    );
    assert_eq!(api.count(query).await.expect("counted"), count as i64);
}

fn id(number: u64) -> String {
    format!("data-{number}")
}

fn input(number: u64) -> Payloads {
    let mut data = vec![0u8; INPUT_BYTES];
    StdRng::seed_from_u64(number).fill(data.as_mut_slice());
    Payloads {
        payloads: vec![Payload {
            data: data.into(),
            ..Payload::default()
        }],
    }
}
