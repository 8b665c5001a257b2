//! A Go workflow calls a Python Nexus handler in another namespace while nodes are killed.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, check_history, result};
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::program::Program;
use bristlecone_cluster_tests::wait::{TIMEOUT, until};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::CountWorkflowExecutionsRequest;
use bristlecone_tier::tier;

/// The number of workflows that start just before each kill, and again just after it.
const ORDERS_PER_BATCH: usize = 5;

#[tier(long, slow, needs(go_sdk, python_sdk))]
async fn each_operation_has_one_outcome_while_nodes_are_killed() {
    let mut cluster = Cluster::unstarted("nexus-failover", 3);
    for number in cluster.numbers() {
        // Shorter timeouts, so that the test does not wait long for tasks that were lost with their node.
        let settings = [
            "component.nexusoperations.request.timeout=4s",
            "history.defaultWorkflowTaskTimeout=3s",
            r#"history.outboundQueue.circuitBreakerSettings={"Timeout":"1s"}"#,
        ];
        cluster
            .node(number)
            .flags
            .extend(settings.map(|setting| format!("--set={setting}")));
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let addresses = cluster.addresses();
    let others = [addresses[1].as_str(), &addresses[2]];
    let mut caller = Program::go("nexus", &addresses[0], &others);
    let mut handler = Program::python("nexus_handler", &addresses[0], &others);
    tokio::join!(caller.reply(), handler.reply());

    let api = Api::new(&addresses).with_timeouts(Duration::from_secs(5), TIMEOUT);
    let mut orders = Vec::new();
    start_batch(&api, &mut orders).await;
    api.closed(&orders[0], "").await.expect("both workers are running");
    for number in cluster
        .numbers()
        .into_iter()
        .cycle()
        .take(if is_full() { 12 } else { 2 })
    {
        start_batch(&api, &mut orders).await;
        cluster.node(number).kill();
        start_batch(&api, &mut orders).await;
        cluster.node(number).start().expect("spawn the server");
        wait_ready(&cluster, number).await;
    }

    for order in &orders {
        let outcomes: Vec<String> = result(&api.closed(order, "").await.expect("the order closes")).expect(order);
        assert_eq!(
            outcomes,
            ["quoted", "shipped", "declined"].map(|outcome| format!("{outcome} {order}"))
        );
        let events = api.history(order, "").await.expect("the history is readable");
        check_history(&events).expect(order);
        assert_eq!(
            outcome_counts(&events).into_values().collect::<Vec<_>>(),
            [1, 1, 1],
            "{order}"
        );
    }
    // However often a start was retried, the handler ran one workflow for each asynchronous operation.
    let request = CountWorkflowExecutionsRequest {
        namespace: "warehouse".into(),
        query: String::new(),
    };
    until("the handler's workflows", || async {
        let count = api.call(request.clone(), async |mut client, request| {
            client.count_workflow_executions(request).await
        });
        let count = count.await?.count;
        ensure!(
            count == 2 * orders.len() as i64,
            "{count} workflows for {} orders",
            orders.len()
        );
        Ok(())
    })
    .await;
}

/// Waits until a restarted node sees all nodes ready. Waiting for balanced leaders could take another minute, because a
/// node that starts on a busy machine may count as stalled.
async fn wait_ready(cluster: &Cluster, number: usize) {
    until("the restarted node", || async {
        let status = cluster.status_of(number).await?;
        let ready = status
            .nodes
            .values()
            .filter(|reply| reply.node.as_ref().is_some_and(|node| node.ready));
        ensure!(ready.count() == cluster.numbers().len(), "not all nodes are ready");
        Ok(())
    })
    .await;
}

async fn start_batch(api: &Api, orders: &mut Vec<String>) {
    let batch: Vec<String> = (0..ORDERS_PER_BATCH)
        .map(|index| format!("order-{}", orders.len() + index))
        .collect();
    let starts = batch
        .iter()
        .map(|order| api.start(order, "Order", "nexus-caller", order, order));
    futures::future::try_join_all(starts).await.expect("the orders start");
    orders.extend(batch);
}

/// Returns the number of closing events of each operation, by its scheduled event id.
fn outcome_counts(events: &[HistoryEvent]) -> BTreeMap<i64, usize> {
    let mut counts = BTreeMap::new();
    for event in events {
        let (scheduled, closes) = match &event.attributes {
            Some(Attributes::NexusOperationScheduledEventAttributes(_)) => (event.event_id, 0),
            Some(Attributes::NexusOperationCompletedEventAttributes(closed)) => (closed.scheduled_event_id, 1),
            Some(Attributes::NexusOperationFailedEventAttributes(closed)) => (closed.scheduled_event_id, 1),
            Some(Attributes::NexusOperationCanceledEventAttributes(closed)) => (closed.scheduled_event_id, 1),
            Some(Attributes::NexusOperationTimedOutEventAttributes(closed)) => (closed.scheduled_event_id, 1),
            _ => continue,
        };
        *counts.entry(scheduled).or_default() += closes;
    }
    counts
}
