//! Concurrency limits on a real cluster: the CLI, the metrics, and the loss of a node that is broker and leader.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::cluster::{leader_of, shard_of};
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::wait::until;
use bristlecone_cluster_tests::{Cluster, scrape};
use bristlecone_proto::EntityKind;
use bristlecone_proto::temporal::api::common::v1::{ActivityType, Priority};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeActivityExecutionRequest, PollActivityTaskQueueRequest, StartActivityExecutionRequest,
    TerminateActivityExecutionRequest,
};
use bristlecone_tier::tier;
use serde_json::{Value, json};

use super::{assert_error, status_with_leaders, stdout};

pub(super) const QUEUE: &str = "exports";

/// The fairness key of each activity that has been scheduled and not terminated, by activity id.
pub(super) type Open = BTreeMap<String, &'static str>;

#[tier(long)]
async fn limits_hold_when_the_broker_and_a_shard_leader_are_killed() {
    let mut cluster = Cluster::unstarted("concurrency", 3);
    let ports = [free_port(), free_port(), free_port()];
    for (number, port) in (1..).zip(ports) {
        cluster
            .node(number)
            .flags
            .extend(["--metrics-port".to_string(), port.to_string()]);
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let too_high = cluster.command(1, "task-queue", &["limit", "set", "-t", QUEUE, "--max", "150001"]);
    assert_error(&too_high, "at most 150000");
    let set = [
        "set",
        "-t",
        QUEUE,
        "--max",
        "4",
        "--per-key",
        "1",
        "--key",
        "big=2",
        "--reason",
        "fragile API",
    ];
    assert_eq!(limit(&cluster, 1, &set).await["limit"]["keys"], json!({ "big": 2 }));

    let broker_id = describe(&cluster, 1, |_| true).await["broker"].as_u64();
    let status = status_with_leaders(&cluster).await;
    let broker = (1..=3)
        .find(|number| Some(cluster.id_in_status(&status, *number)) == broker_id)
        .expect("a member");
    let survivor = broker % 3 + 1;
    let api = Api::new(&cluster.addresses());
    let namespace_id = api.namespace_id().await.expect("described");
    // Prefer the shards that the broker leads, so that one kill loses both the ledger and the counts behind it.
    let mut ids: Vec<String> = (0..100).map(|number| format!("a{number}")).collect();
    ids.sort_by_key(|id| {
        leader_of(
            &status,
            shard_of(&status, &namespace_id, &EntityKind::Activity.encode(id)),
        )
        .map(|(id, _)| id)
            != broker_id
    });
    let mut open: Open = ids
        .into_iter()
        .zip(["big", "big", "big", "big", "big", "small", "small", "small"])
        .collect();
    for (id, key) in &open {
        schedule(&api, id, key).await;
    }
    let workers: Vec<_> = Api::per_node(&cluster.addresses())
        .into_iter()
        .map(|api| tokio::spawn(work(api)))
        .collect();

    expect_running(&api, &open, [2, 1]).await;
    describe(&cluster, 2, |state| {
        let first = &state["keys"][0];
        let has_counts = state["running"] == 3 && state["waiting"] == 5 && state["keys_at_limit"] == 2;
        has_counts && state["throttled_by"].is_null() && first["key"] == "big" && first["throttled_by"] == "key-limit"
    })
    .await;
    until("the text output and the gauges", || async {
        let text = stdout(&cluster.command(1, "task-queue", &["limit", "describe", "-t", QUEUE]));
        ensure!(text.contains("fragile API") && text.contains("key-limit"), "{text}");
        let gauge = format!("concurrency_limit_running{{namespace=\"{NAMESPACE}\",taskqueue=\"{QUEUE}\"}} 3");
        let pages = futures::future::try_join_all(ports.map(|port| scrape::get(port, "/metrics"))).await?;
        ensure!(pages.iter().any(|page| page.contains(&gauge)), "no node has {gauge}");
        Ok(())
    })
    .await;

    cluster.node(broker).kill();
    describe(&cluster, survivor, |state| {
        state["broker"].as_u64() != broker_id && state["running"] == 3
    })
    .await;
    for id in expect_running(&api, &open, [2, 1]).await {
        terminate(&api, &id).await;
        open.remove(&id);
    }
    expect_running(&api, &open, [2, 1]).await;

    limit(&cluster, survivor, &["unset", "-t", QUEUE, "--per-key"]).await;
    expect_running(&api, &open, [2, 2]).await;
    describe(&cluster, survivor, |state| state["throttled_by"] == "total-limit").await;
    assert_eq!(limit(&cluster, survivor, &["list"]).await[0]["limit"]["max"], 4);
    assert_eq!(
        limit(&cluster, survivor, &["unset", "-t", QUEUE, "--all"]).await["limit"],
        Value::Null
    );
    expect_running(&api, &open, [3, 2]).await;
    assert_eq!(limit(&cluster, survivor, &["list"]).await, json!([]));
    workers.iter().for_each(tokio::task::JoinHandle::abort);
}

/// Repeats a `task-queue limit` command until it succeeds, and returns its JSON output.
pub(super) async fn limit(cluster: &Cluster, number: usize, arguments: &[&str]) -> Value {
    until(&arguments.join(" "), || async {
        let output = cluster.command(number, "task-queue", &[&["limit"], arguments, &["-o", "json"]].concat());
        ensure!(output.status.success(), "{output:?}");
        Ok(serde_json::from_slice(&output.stdout)?)
    })
    .await
}

/// Waits until the queue's status meets a condition, and returns it.
async fn describe(cluster: &Cluster, number: usize, holds: impl Fn(&Value) -> bool) -> Value {
    until("the queue's status", || async {
        let state = limit(cluster, number, &["describe", "-t", QUEUE]).await["status"].take();
        if holds(&state) { Ok(state) } else { Err(state) }
    })
    .await
}

/// Waits until the keys `big` and `small` have these numbers of running attempts, and returns their activity ids. No
/// attempt ends meanwhile, so a higher number is a violation.
pub(super) async fn expect_running(api: &Api, open: &Open, expected: [usize; 2]) -> Vec<String> {
    until("the running attempts", || async {
        // One pass can see both a start that is then undone, because its poll is gone, and the start that replaces it.
        let running = started(api, open).await?;
        ensure!(running == started(api, open).await?, "the attempts are changing");
        let counts = ["big", "small"].map(|key| running.iter().filter(|id| open[*id] == key).count());
        assert!(
            counts[0] <= expected[0] && counts[1] <= expected[1],
            "{counts:?} attempts exceed {expected:?}"
        );
        ensure!(counts == expected, "{counts:?} attempts are running");
        Ok(running)
    })
    .await
}

/// Returns the ids of the activities that have started.
async fn started(api: &Api, open: &Open) -> anyhow::Result<Vec<String>> {
    let mut started = Vec::new();
    for id in open.keys() {
        let request = DescribeActivityExecutionRequest {
            namespace: NAMESPACE.into(),
            activity_id: id.clone(),
            ..Default::default()
        };
        let described = api.call(request, |mut client, request| async move {
            client.describe_activity_execution(request).await
        });
        if described
            .await?
            .info
            .is_some_and(|info| info.last_started_time.is_some())
        {
            started.push(id.clone());
        }
    }
    Ok(started)
}

fn queue() -> Option<TaskQueue> {
    Some(TaskQueue {
        name: QUEUE.into(),
        ..TaskQueue::default()
    })
}

pub(super) async fn schedule(api: &Api, id: &str, fairness_key: &str) {
    let request = StartActivityExecutionRequest {
        namespace: NAMESPACE.into(),
        request_id: id.into(),
        activity_id: id.into(),
        activity_type: Some(ActivityType { name: "Export".into() }),
        task_queue: queue(),
        start_to_close_timeout: Duration::from_secs(3_600).try_into().ok(),
        priority: Some(Priority {
            fairness_key: fairness_key.into(),
            ..Priority::default()
        }),
        ..Default::default()
    };
    let started = api.call(request, |mut client, request| async move {
        client.start_activity_execution(request).await
    });
    started.await.expect("scheduled");
}

pub(super) async fn terminate(api: &Api, id: &str) {
    let request = TerminateActivityExecutionRequest {
        namespace: NAMESPACE.into(),
        activity_id: id.into(),
        request_id: id.into(),
        ..Default::default()
    };
    let ended = api.call(request, |mut client, request| async move {
        client.terminate_activity_execution(request).await
    });
    ended.await.expect("terminated");
}

/// Takes every task that it is given, and completes none.
pub(super) async fn work(api: Api) {
    let request = PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: queue(),
        ..Default::default()
    };
    while api
        .call(request.clone(), |mut client, request| async move {
            client.poll_activity_task_queue(request).await
        })
        .await
        .is_ok()
    {}
}
