//! How under-replication, the tolerance for failures and a lost quorum are reported.

use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::cluster::META_GROUP;
use bristlecone_cluster_tests::node::{Location, free_port};
use bristlecone_cluster_tests::scrape::{get, metric, wait_for_problem};
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_proto::temporal::api::workflowservice::v1::ListWorkflowExecutionsRequest;
use bristlecone_tier::tier;
use serde_json::Value;
use tonic::{Code, Status};

use super::{assert_error, stdout, wait_cli_done};

/// A call's deadline. An error that comes back at all has not waited for it.
const CALL_TIMEOUT: Duration = Duration::from_secs(3_600);

#[tier(long, idle)]
async fn one_node_grows_to_three_safely_and_a_lost_node_is_reported() {
    let (mut cluster, port) = unstarted_with_metrics("under-replicated");
    cluster.node(1).start().expect("spawn the server");
    let health = wait_for(&cluster, &["health"], 0, |health| summary(health) == (false, false, 0)).await;
    let note = health["redundancy_note"].as_str().expect("a note");
    assert!(note.contains("bristlecone cluster invite"), "{note}");
    wait_for_problem(port, "too-few-nodes", false).await;

    // A second node changes nothing, so the first one serves and restarts without it.
    cluster.node(2).start().expect("spawn the server");
    cluster.wait_healthy().await;
    wait_for(&cluster, &["health"], 2, |health| {
        health["problems"].to_string().contains("add a third node")
    })
    .await;
    wait_for(&cluster, &["health", "--allow-too-few-nodes"], 0, |health| {
        health["under_replicated"] == true
    })
    .await;
    cluster.node(2).kill();
    let api = Api::new(&[cluster.address(1)]);
    for id in ["g", "h", "i", "j", "k", "l"] {
        api.start(id, "W", "q", &(), id).await.expect("one node is enough");
    }
    cluster.node(1).kill();
    cluster.node(1).start().expect("spawn the server");
    wait_for(&cluster, &["status"], 2, |status| has_voters(status, 1)).await;
    api.start("m", "W", "q", &(), "m").await.expect("one node is enough");

    for number in [2, 3] {
        cluster.node(number).start().expect("spawn the server");
    }
    wait_for(&cluster, &["status"], 0, |status| has_voters(status, 3)).await;
    wait_for(&cluster, &["health"], 0, |health| summary(health) == (false, false, 1)).await;
    wait_for_metrics(port, &[("cluster_failures_tolerated", 1.0)]).await;
    wait_for_problem(port, "too-few-nodes", false).await;

    // One failure uses up the tolerance, but the cluster keeps serving.
    cluster.node(3).kill();
    for id in ["a", "b", "c", "d", "e", "f"] {
        api.start(id, "W", "q", &(), id).await.expect("two of three are enough");
    }
    wait_for(&cluster, &["health", "--allow-too-few-nodes"], 2, |health| {
        summary(health) == (false, true, 0)
    })
    .await;

    // Removing the dead node does not bring its replicas back.
    wait_cli_done(&cluster, 1, &["remove", "n3", "--force"], "no node named n3").await;
    let two = ["under-replicated: the cluster has 2 of the 3 nodes that it needs; add nodes"];
    let status = wait_for(&cluster, &["status"], 2, |status| {
        status["problems"] == Value::from(two)
    })
    .await;
    assert_eq!(summary(&status), (false, true, 0));
    wait_for_problem(port, "too-few-nodes", true).await;
    wait_for_metrics(port, &[("cluster_failures_tolerated", 0.0)]).await;
}

#[tier(long, idle)]
async fn a_lost_quorum_is_reported_everywhere() {
    let (mut cluster, port) = unstarted_with_metrics("quorum-lost");
    cluster.start_all();
    wait_for(&cluster, &["health"], 0, |_| true).await;
    // The hard case is a survivor that was a leader.
    super::wait_cli_success(
        &cluster,
        1,
        &["transfer-leader", "--group", &META_GROUP.to_string(), "--to", "n1"],
    )
    .await;
    until("the idle leader to sleep", || async {
        let sleeping = metric(port, "raft_sleeping_groups").await;
        if sleeping >= Some(1.0) { Ok(()) } else { Err(sleeping) }
    })
    .await;
    // One node closes its connections, and the other only falls silent.
    cluster.node(2).kill();
    cluster.node(3).pause();

    wait_for_problem(port, "quorum-lost", true).await;
    let mut expected = vec![("cluster_unreachable_nodes".to_string(), 2.0)];
    for group in META_GROUP..=4 {
        for (name, value) in [
            ("raft_quorum_lost", 1.0),
            ("raft_is_leader", 0.0),
            ("raft_voters_live", 1.0),
        ] {
            expected.push((format!("{name}{{group=\"{group}\"}}"), value));
        }
    }
    wait_for_metrics(port, &expected).await;
    until("the reason in /readyz", || async {
        // Another task updates readiness, so it can lag behind the metrics.
        let response = get(port, "/readyz").await;
        ensure!(
            response
                .as_ref()
                .is_err_and(|error| error.to_string().contains("quorum lost")),
            "{response:?}"
        );
        Ok(())
    })
    .await;
    cluster.node(1).wait_for_log("quorum lost").await;

    let status = wait_for(&cluster, &["status"], 4, |status| summary(status) == (true, true, 0)).await;
    assert_eq!(
        (&status["nodes"][0]["health"], &status["nodes"][0]["leads"]),
        (&"no-quorum".into(), &0.into())
    );
    std::thread::scope(|scope| {
        // A drain retries until its timeout, so run the other commands meanwhile.
        scope.spawn(|| assert_error(&cluster.cli(1, &["drain", "n2", "--timeout=10s"]), "quorum lost"));
        for command in ["status", "health"] {
            let output = cluster.cli(1, &[command]);
            assert_eq!(output.status.code(), Some(4), "{output:?}");
            assert!(
                stdout(&output).contains("quorum lost: the metadata group has 1 of 3 voters"),
                "{output:?}"
            );
        }
        assert_error(&cluster.cli(1, &["remove", "n2"]), "quorum lost");
    });

    let api = Api::once(&cluster.address(1)).with_timeouts(CALL_TIMEOUT, Duration::ZERO);
    assert_quorum_lost(api.start("w", "W", "q", &(), "w").await, Code::Unavailable);
    assert_quorum_lost(api.list("").await, Code::Unavailable);
    let request = ListWorkflowExecutionsRequest {
        namespace: NAMESPACE.to_string(),
        ..Default::default()
    };
    let from_cli = api.call(request, |mut client, mut request| async move {
        request
            .metadata_mut()
            .insert("client-name", "temporal-cli".parse().expect("a header value"));
        client.list_workflow_executions(request).await
    });
    assert_quorum_lost(from_cli.await, Code::FailedPrecondition);

    let joiner = cluster.add_at(Location::local());
    cluster.node(joiner).wait_for_log("quorum lost").await;
    cluster.forget(joiner);

    cluster.node(3).resume();
    Api::new(&[cluster.address(1)])
        .start("w", "W", "q", &(), "w")
        .await
        .expect("the quorum is back");
    until("readiness", || get(port, "/readyz")).await;
}

#[tier(ci, idle)]
async fn a_development_server_is_healthy_alone() {
    let (mut cluster, port) = unstarted_with_metrics("alone");
    let node = cluster.node(1);
    node.start_command(node.dev_command(), |_| {})
        .expect("spawn the server");
    wait_for(&cluster, &["health"], 0, |health| summary(health) == (false, false, 0)).await;
    for kind in ["too-few-nodes", "quorum-lost", "backup-not-scheduled"] {
        wait_for_problem(port, kind, false).await;
    }
}

/// Creates three nodes, and returns the metrics port of the first.
fn unstarted_with_metrics(name: &str) -> (Cluster, u16) {
    let mut cluster = Cluster::unstarted(name, 3);
    let port = free_port();
    cluster.node(1).flags.push(format!("--metrics-port={port}"));
    (cluster, port)
}

/// Repeats a `cluster` command on node 1 until it exits with `code` and its JSON output is as expected.
async fn wait_for(cluster: &Cluster, command: &[&str], code: i32, is_expected: impl Fn(&Value) -> bool) -> Value {
    until_costly(&format!("{command:?} to exit with {code}"), || async {
        let output = cluster.cli(1, &[command, &["-o", "json"]].concat());
        let report = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
        ensure!(
            output.status.code() == Some(code) && is_expected(&report),
            "{}: {report}",
            output.status
        );
        Ok(report)
    })
    .await
}

/// Returns whether the quorum is lost, whether the cluster is under-replicated, and the failures that it tolerates.
fn summary(report: &Value) -> (bool, bool, u64) {
    let flag = |name: &str| report[name].as_bool().expect("a boolean");
    (
        flag("quorum_lost"),
        flag("under_replicated"),
        report["failures_tolerated"].as_u64().expect("a number"),
    )
}

/// Returns whether every group in the output of `cluster status` has a leader and `count` voters.
fn has_voters(status: &Value, count: usize) -> bool {
    let groups = status["groups"].as_array().expect("an array");
    let is_as_expected =
        |group: &Value| !group["leader"].is_null() && group["voters"].as_array().map(Vec::len) == Some(count);
    groups.iter().all(is_as_expected)
}

async fn wait_for_metrics(port: u16, expected: &[(impl AsRef<str>, f64)]) {
    for (name, value) in expected {
        until_costly(&format!("{} to be {value}", name.as_ref()), || async {
            let found = metric(port, name.as_ref()).await;
            if found == Some(*value) { Ok(()) } else { Err(found) }
        })
        .await;
    }
}

#[track_caller]
fn assert_quorum_lost<T: std::fmt::Debug>(outcome: Result<T, Status>, code: Code) {
    let status = outcome.expect_err("there is no quorum");
    assert!(
        status.code() == code && status.message().starts_with("quorum lost"),
        "{status:?}"
    );
}
