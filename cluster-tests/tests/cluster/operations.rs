//! Cluster operations through `bristlecone cluster …`: status, join, leave, drain, remove and leadership transfer.

use std::process::Command;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, message_and_setting, payloads};
use bristlecone_cluster_tests::cluster::{META_GROUP, connect, leader_of};
use bristlecone_cluster_tests::node::{Location, StartMode, server_binary};
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_proto::admin::LeaveNodeRequest;
use bristlecone_proto::admin::leave_node_request::Step;
use bristlecone_proto::grpc::AdminServiceClient;
use bristlecone_tier::tier;

use super::{assert_error, assert_success, json, status_with_leaders, wait_cli_success};

#[tier(long, idle)]
async fn cli_prints_tables_json_and_exit_codes() {
    let mut cluster = Cluster::start("codes", 3).await;
    // The CLI also checks replication lag, so it may report health later than `Cluster::start` returns.
    let table = assert_success(&wait_cli_success(&cluster, 2, &["status"]).await);
    for address in cluster.addresses() {
        assert!(table.contains(&address), "{table}");
    }
    assert!(
        table.contains("LAST SUCCESS") && table.contains("namespace_deletion"),
        "{table}"
    );
    until_costly("a success of every job, whichever node is asked", || async {
        for node in 1..=3 {
            let status: serde_json::Value =
                serde_json::from_slice(&cluster.cli(node, &["status", "-o", "json"]).stdout)?;
            let is_ok = |job: &serde_json::Value| job["state"] == "ok" && job["last_success_seconds"].is_u64();
            let jobs = status["jobs"].as_array();
            ensure!(
                jobs.is_some_and(|jobs| jobs.len() == 8 && jobs.iter().all(is_ok)),
                "{}",
                status["jobs"]
            );
        }
        Ok(())
    })
    .await;
    let status = json(&wait_cli_success(&cluster, 2, &["status", "-o", "json"]).await, 0);
    assert_eq!(status["healthy"], true);
    let version = Command::new(server_binary())
        .args(["version", "-o", "json"])
        .output()
        .expect("run the binary");
    let version = json(&version, 0);
    assert_eq!(version["version"], status["nodes"][0]["version"]);
    assert!(
        version["commit"].as_str().is_some_and(|commit| !commit.is_empty()),
        "{version}"
    );
    assert!(
        status["nodes"]
            .as_array()
            .expect("a list")
            .iter()
            .all(|node| node["last_seen_seconds"].is_u64())
    );
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(3));
    // The meta group, and one shard per node.
    assert_eq!(status["groups"].as_array().map(Vec::len), Some(4));
    assert_eq!(
        json(&cluster.cli(1, &["members", "-o", "json"]), 0)
            .as_array()
            .map(Vec::len),
        Some(3)
    );
    let health = assert_success(&wait_cli_success(&cluster, 3, &["health"]).await);
    // A warning may follow, if the disk of the test machine is nearly full.
    assert!(
        health.starts_with("healthy\nfurther node failures tolerated: 1\n"),
        "{health}"
    );

    assert_error(&cluster.cli(1, &["drain", "n9"]), "no node named n9");
    assert_error(&cluster.cli(1, &["drain", "9"]), "no node 9");
    assert_error(&cluster.cli(1, &["remove", "n3"]), "is still running");
    super::wait_cli_error(&cluster, 1, &["leave", "n3"], "2 of the 3 running nodes").await;
    assert_error(
        &cluster.cli(1, &["transfer-leader", "--group", "99", "--to", "n1"]),
        "no group 99",
    );

    let lost = cluster.id_of(3).await;
    cluster.node(3).kill();
    until_costly("an unhealthy status", || async {
        let health = cluster.cli(1, &["health", "-o", "json"]);
        ensure!(health.status.code() == Some(2), "still healthy");
        ensure!(
            super::stdout(&health).contains(&format!("node {lost} (n3) is unreachable")),
            "{health:?}"
        );
        Ok(())
    })
    .await;
    assert_eq!(json(&cluster.cli(1, &["status", "-o", "json"]), 2)["healthy"], false);
    assert_error(&cluster.cli(3, &["status"]), "cannot connect to any node");

    // A removed node cannot come back, but a new node can reuse its address.
    status_with_leaders(&cluster).await;
    assert!(!super::stdout(&cluster.cli(1, &["status"])).contains("cluster remove"));
    assert_error(&cluster.cli(2, &["remove", "n3"]), "may come back");
    assert_success(&cluster.cli(2, &["remove", "n3", "--force"]));
    cluster.node(3).start().expect("spawn the server");
    let ended = cluster.node(3).wait_for_exit().await;
    assert!(!ended.success());
    assert!(
        cluster.node(3).log().contains("was removed"),
        "{}",
        cluster.node(3).log()
    );
    cluster.replace(3);
    cluster.node(3).start().expect("spawn the server");
    cluster.wait_healthy().await;
    assert!(cluster.id_of(3).await > lost);
}

#[tier(long, idle)]
async fn leaders_are_transferred_and_drained() {
    let mut cluster = Cluster::start("drain", 3).await;
    let status = status_with_leaders(&cluster).await;
    for group in status.shards.iter().map(|shard| shard.group_id).chain([META_GROUP]) {
        let to = cluster.leader(group).await % 3 + 1;
        let id = cluster.id_of(to).await;
        let moved = assert_success(&cluster.cli(
            1,
            &[
                "transfer-leader",
                "--group",
                &group.to_string(),
                "--to",
                &format!("n{to}"),
            ],
        ));
        // Check the command's output, not the status: leaders are rebalanced soon afterwards.
        assert!(moved.contains(&format!("node {id} leads group {group}")), "{moved}");
    }

    // Let that rebalancing end. A drain does not see a transfer to its node that is already under way.
    cluster.wait_healthy().await;
    let node = cluster.id_of(2).await;
    let drained = json(&cluster.cli(1, &["drain", "n2", "-o", "json"]), 0);
    assert_eq!(
        (drained["node_id"].as_u64(), drained["left"].as_u64()),
        (Some(node), Some(0))
    );
    let status = status_with_leaders(&cluster).await;
    for group in status.shards.iter().map(|shard| shard.group_id).chain([META_GROUP]) {
        let (leader, _) = leader_of(&status, group).expect("a leader");
        assert_ne!(leader, node, "group {group}");
    }
    assert_success(&cluster.cli(1, &["undrain", "n2"]));
    // This also waits until leaders are balanced again.
    cluster.wait_healthy().await;

    // A node that the quorum needs cannot leave, so the command reports its progress when its timeout ends.
    cluster.node(3).kill();
    super::wait_cli_error(&cluster, 1, &["leave", "n2"], "1 of the 3 running nodes").await;
    until("the progress of a leave", || async {
        let output = cluster.cli(1, &["leave", "n2", "--force", "--timeout", "3s"]);
        if output.status.code() == Some(2) {
            Ok(())
        } else {
            Err(output)
        }
    })
    .await;
}

#[tier(long, idle)]
async fn dynamic_configuration_is_reloaded() {
    let mut cluster = Cluster::start("dynamic", 1).await;
    assert!(cluster.node(1).stop().await.success());
    let file = cluster.node(1).dir.join("dynamic.yaml");
    cluster.node(1).flags = vec!["--dynamic-config".into(), file.display().to_string()];
    std::fs::write(&file, "limit.blobSize.error: 10\n").expect("written");
    cluster.node(1).start().expect("spawn the server");
    assert_eq!(cluster.node(1).wait_for_exit().await.code(), Some(1));
    assert!(
        cluster
            .node(1)
            .log()
            .contains("line 1: limit.blobSize.error: expected a list"),
        "{}",
        cluster.node(1).log()
    );

    let limited =
        |bytes: usize| format!("limit.blobSize.error:\n- value: {bytes}\n  constraints: {{namespace: default}}\n");
    std::fs::write(&file, limited(10)).expect("written");
    cluster.node(1).start().expect("spawn the server");
    cluster.wait_healthy().await;
    let api = Api::new(&[cluster.address(1)]);
    let input = "more than ten bytes";
    let error = api
        .start("large", "W", "q", &input, "large")
        .await
        .expect_err("it is too large");
    assert_eq!(
        message_and_setting(&error),
        ("Blob data size exceeds limit.", "limit.blobSize.error")
    );
    std::fs::write(&file, limited(1_000_000)).expect("written");
    until("the new limit", || api.start("large", "W", "q", &input, "large")).await;
    // After an invalid edit, the node keeps its previous configuration.
    std::fs::write(&file, "limit.blobSize.error: 10\n").expect("written");
    cluster
        .node(1)
        .wait_for_log("failed to reload the dynamic configuration")
        .await;
    api.start("large-too", "W", "q", &input, "large-too")
        .await
        .expect("the previous limit still applies");
    // Rate limits can be set per namespace.
    std::fs::write(
        &file,
        "frontend.namespaceRPS:\n- value: 1\n  constraints: {namespace: default}\n",
    )
    .expect("written");
    let once = Api::once(&cluster.address(1));
    until("a rate limit error", || async {
        match once.describe("large").await {
            Err(status)
                if message_and_setting(&status) == ("namespace rate limit exceeded", "frontend.namespaceRPS") =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[tier(ci, idle)]
async fn nodes_join_and_leave_by_command() {
    let mut cluster = Cluster::start("join", 3).await;
    let written = start_workflows(&cluster, 20).await;

    let fourth = cluster.create(Location::local(), StartMode::Unjoined);
    cluster.node(fourth).start().expect("spawn the server");
    until_costly("the unjoined node to respond", || async {
        let output = cluster.cli(fourth, &["status"]);
        ensure!(
            super::stderr(&output).contains("belongs to no cluster yet"),
            "{output:?}"
        );
        Ok(())
    })
    .await;
    assert_error(&cluster.cli(fourth, &["join", "nonsense"]), "not HOST:PORT");
    let seed = cluster.node(2).location.internal.clone();
    let joined = json(&cluster.cli(fourth, &["join", &seed, "-o", "json"]), 0);
    assert_eq!(joined["node_id"].as_u64(), Some(cluster.id_of(fourth).await));
    // Shards have three replicas each, and some of those move to the fourth node.
    cluster.wait_healthy().await;
    assert_workflows_exist(&cluster, &written).await;

    let node = cluster.id_of(1).await;
    cluster.node(1).kill();
    super::wait_cli_error(&cluster, 2, &["leave", "n1"], "may come back").await;
    cluster.node(1).start().expect("spawn the server");
    cluster.wait_healthy().await;
    // A command that has seen its leave begin must not begin it again after `undrain`.
    let mut admin = AdminServiceClient::new(connect(&cluster.address(2)).await.expect("connected"));
    let retry = admin
        .leave_node(LeaveNodeRequest {
            node_id: node,
            force: false,
            step: Step::Wait.into(),
        })
        .await;
    assert!(
        retry
            .expect_err("the node is active")
            .message()
            .contains("was cancelled")
    );
    assert_success(&cluster.cli(2, &["leave", "n1"]));
    let ended = cluster.node(1).wait_for_exit().await;
    assert!(ended.success(), "{ended}");
    let members = json(&cluster.cli(2, &["members", "-o", "json"]), 0);
    let gone = members
        .as_array()
        .and_then(|all| all.iter().find(|member| member["id"] == node))
        .expect("listed");
    assert_eq!(gone["state"], "removed");
    cluster.forget(1);
    cluster.wait_healthy().await;
    assert_workflows_exist(&cluster, &written).await;
}

/// Starts workflows on an unpolled task queue, and returns their ids and run ids.
async fn start_workflows(cluster: &Cluster, count: usize) -> Vec<(String, String)> {
    let api = Api::new(&cluster.addresses());
    let mut written = Vec::new();
    for number in 0..count {
        let id = format!("kept-{number}");
        let run = api.start(&id, "Kept", "unpolled", &number, &id).await.expect("started");
        written.push((id, run));
    }
    written
}

/// Asserts that every running node returns all of these workflows.
async fn assert_workflows_exist(cluster: &Cluster, written: &[(String, String)]) {
    for address in cluster.addresses() {
        let api = Api::new(&[address]);
        for (number, (id, run)) in written.iter().enumerate() {
            let events = api.history(id, run).await.expect("the workflow exists");
            let started = events.first().and_then(|event| event.attributes.clone());
            let Some(
                bristlecone_proto::temporal::api::history::v1::history_event::Attributes::WorkflowExecutionStartedEventAttributes(
                    started,
                ),
            ) = started
            else {
                panic!("the history of {id} lacks a start event")
            };
            assert_eq!(started.input, Some(payloads(&number)));
        }
    }
}
