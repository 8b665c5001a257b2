//! The tasks that a node has prefetched for a worker go to another worker when the first one stops polling, or
//! when that node hangs.

use std::collections::BTreeSet;

use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::{Cluster, scrape};
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollWorkflowTaskQueueRequest, StartWorkflowExecutionRequest,
};
use bytes::Bytes;
use futures::future::join_all;

use super::isolation::{call, hour, patient, queue};

const WORKFLOWS: usize = 100;
/// On a busy machine the worker may not be quick enough for prefetching, so the test tries this often.
const ROUNDS_MAX: usize = 50;

#[tokio::test(flavor = "multi_thread")]
async fn prefetched_tasks_go_to_another_worker() {
    let (cluster, metrics_port) = Cluster::start_with_metrics("prefetch", 1, 1).await;
    let api = patient(&Api::new(&cluster.addresses()));
    let is_counted = async |name| scrape::metric(metrics_port, name).await.is_some_and(|count| count > 0.0);

    let mut tokens = BTreeSet::new();
    for round in 0..ROUNDS_MAX {
        let mut waiting: BTreeSet<String> = (0..WORKFLOWS).map(|number| format!("{round}-{number}")).collect();
        join_all(waiting.iter().map(|id| start(&api, id))).await;
        for _ in 0..WORKFLOWS / 2 {
            waiting.remove(&take(&api, "quick", &mut tokens).await);
        }
        // A signal recalls a prefetched task. The others are given back after a timeout.
        for signaled in join_all(waiting.iter().step_by(2).map(|id| api.signal(id, "s", &(), id))).await {
            signaled.expect("signaled");
        }
        while !waiting.is_empty() {
            waiting.remove(&take(&api, "second", &mut tokens).await);
        }
        if is_counted("task_prefetches_used").await && is_counted("task_prefetches_returned").await {
            return;
        }
    }
    panic!("no task was prefetched and given back");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tasks_of_a_hung_node_go_to_another_worker() {
    let (mut cluster, metrics_port) = Cluster::start_with_metrics("prefetch-hung", 3, 3).await;
    let [other_api, api] = [1, 3].map(|number| patient(&Api::new(&[cluster.address(number)])));

    let (mut tokens, mut waiting) = (BTreeSet::new(), BTreeSet::new());
    let mut rounds = 0..ROUNDS_MAX;
    while scrape::metric(metrics_port, "task_prefetches_used").await.is_none_or(|count| count == 0.0) {
        let round = rounds.next().expect("no task was prefetched");
        let ids: Vec<String> = (0..WORKFLOWS).map(|number| format!("{round}-{number}")).collect();
        join_all(ids.iter().map(|id| start(&api, id))).await;
        waiting.extend(ids);
        for _ in 0..WORKFLOWS / 2 {
            waiting.remove(&take(&api, "quick", &mut tokens).await);
        }
    }
    cluster.node(3).pause();
    while !waiting.is_empty() {
        waiting.remove(&take(&other_api, "second", &mut tokens).await);
    }
}

/// Starts a workflow whose task cannot be recovered by its timeout before a poll ends.
async fn start(api: &Api, workflow_id: &str) {
    call!(
        api,
        start_workflow_execution,
        StartWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_id: workflow_id.into(),
            request_id: workflow_id.into(),
            workflow_type: Some(WorkflowType { name: "W".into() }),
            task_queue: queue("q"),
            workflow_task_timeout: hour(),
        }
    )
    .expect("started");
}

/// Polls for a task whose token is not among `tokens`, and returns its workflow id.
async fn take(api: &Api, identity: &str, tokens: &mut BTreeSet<Bytes>) -> String {
    let task = call!(
        api,
        poll_workflow_task_queue,
        PollWorkflowTaskQueueRequest { namespace: NAMESPACE.into(), task_queue: queue("q"), identity: identity.into() }
    )
    .expect("polled");
    assert!(tokens.insert(task.task_token), "two polls got the same token");
    task.workflow_execution.expect("a prefetched task was lost").workflow_id
}
