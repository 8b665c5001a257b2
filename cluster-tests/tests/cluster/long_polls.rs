//! Go and Python clients that wait with default options get their results, and no error, through faults.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::program::Program;
use bristlecone_cluster_tests::wait::{sleep_for, until};
use bristlecone_cluster_tests::{Cluster, mode};
use bristlecone_proto::grpc::WorkflowServiceClient;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, PollActivityTaskQueueRequest, QueryWorkflowRequest,
};
use bristlecone_tier::tier;
use tokio::net::{TcpListener, TcpStream};
use tonic::Request;

use super::{assert_success, status_with_leaders, wait_cli_success};

/// Longer than the Python SDK retries a call.
const BEYOND_RETRIES: Duration = Duration::from_secs(11);

#[tier(long, idle, slow, needs(go_sdk, python_sdk))]
async fn waiting_clients_outlast_leader_changes_a_lost_quorum_and_their_node() {
    let mut cluster = Cluster::secured("long-polls", 3);
    let certs = cluster.certs().clone();
    let auth = certs.read("auth.toml") + "\n[api-keys]\nmax-staleness = '1s'\n";
    std::fs::write(certs.path("auth.toml"), auth).expect("written");
    cluster.start_all();
    cluster.wait_healthy().await;
    let created =
        assert_success(&cluster.command(1, "auth", &["key", "create", "app", "--cluster", "--role", "admin"]));
    let key = created
        .split_whitespace()
        .find(|word| word.starts_with("bck_"))
        .expect("a key");
    let address = forward_to_first_available(cluster.addresses()).await;
    certs.anonymous().register(&address);
    let mut python = Program::python("waiters", &address, &[key, "awaited"]);
    python.reply().await;
    let mut go = Program::go("waiters", &address, &[key, "awaited"]);
    go.reply().await;

    let shards = status_with_leaders(&cluster).await.shards;
    for to in ["n2", "n3", "n2"] {
        sleep_for(Duration::from_secs(if mode::is_full() { 3 } else { 1 })).await;
        for group in shards.iter().map(|shard| shard.group_id.to_string()) {
            wait_cli_success(&cluster, 1, &["transfer-leader", "--group", &group, "--to", to]).await;
        }
    }

    cluster.node(2).pause();
    cluster.node(3).kill();
    python.ask("wait").await;
    let outage = if mode::is_full() {
        Duration::from_secs(75)
    } else {
        BEYOND_RETRIES
    };
    tokio::join!(
        sleep_for(outage),
        unconfirmed_key_is_only_told_to_poll_again(&cluster, key)
    );
    cluster.node(2).resume();
    cluster.node(3).start().expect("spawn the server");
    wait_cli_success(&cluster, 1, &["health"]).await;

    assert!(cluster.node(1).stop().await.success());
    // The clients have moved to node 2.
    let serves = sleep_for(BEYOND_RETRIES);
    cluster.node(1).start().expect("spawn the server");
    tokio::join!(serves, wait_cli_success(&cluster, 1, &["health"]));
    cluster.node(2).kill();
    status_with_leaders(&cluster).await;
    tokio::join!(python.finish(), go.finish());
}

/// Node 1 has no quorum, so for all it knows the key is revoked. The requests are invalid, which a handler would say.
async fn unconfirmed_key_is_only_told_to_poll_again(cluster: &Cluster, key: &str) {
    let client = || WorkflowServiceClient::new(cluster.certs().anonymous().channel(&cluster.address(1)));
    let namespace = || "default".to_owned();
    until("an unconfirmed key", || async {
        let read = GetWorkflowExecutionHistoryRequest {
            namespace: namespace(),
            ..Default::default()
        };
        let status = client()
            .get_workflow_execution_history(with_key(read, key))
            .await
            .expect_err("invalid");
        ensure!(status.message().contains("cannot confirm"), "{status}");
        Ok(())
    })
    .await;
    let query = QueryWorkflowRequest {
        namespace: namespace(),
        ..Default::default()
    };
    let status = client()
        .query_workflow(with_key(query, key))
        .await
        .expect_err("not a long poll");
    assert!(status.message().contains("cannot confirm"), "{status}");

    let task_queue = Some(TaskQueue::default());
    let poll = PollActivityTaskQueueRequest {
        namespace: namespace(),
        task_queue,
        ..Default::default()
    };
    let task = client()
        .poll_activity_task_queue(with_key(poll.clone(), key))
        .await
        .expect("an empty response");
    assert!(task.get_ref().task_token.is_empty());
    let unknown = format!("bck_{}_{}", "0".repeat(16), "0".repeat(64));
    let status = client()
        .poll_activity_task_queue(with_key(poll, &unknown))
        .await
        .expect_err("an unknown key");
    assert!(status.message().contains("cannot confirm"), "{status}");
}

fn with_key<Q>(message: Q, key: &str) -> Request<Q> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(70));
    request
        .metadata_mut()
        .insert("authorization", format!("Bearer {key}").parse().expect("ASCII"));
    request
}

/// Returns an address whose connections go to the first of `nodes` that accepts them.
async fn forward_to_first_available(nodes: Vec<String>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let nodes: Vec<std::net::SocketAddr> = nodes.iter().map(|node| node.parse().expect("an address")).collect();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            if let Ok(mut node) = TcpStream::connect(nodes.as_slice()).await {
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut node).await });
            }
        }
    });
    address
}
