//! Rolling upgrades, rollbacks and `cluster upgrade`, with `--feature-level-max 1` standing in for an older version.
//!
//! `restarts.rs` repeats the procedure with two real versions.

use std::fs;

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::RECOVERY_TIMEOUT;
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::scrape::metric;
use bristlecone_cluster_tests::{Cluster, Node, until};
use bristlecone_proto::{FEATURE_LEVEL_MAX as NEW, FEATURE_LEVEL_MIN as OLD};
use bristlecone_storage::state::keys::META_SLOT;
use bristlecone_storage::state::{BatchBuilder, RocksOptions, RocksStore, StateStore};
use bristlecone_tier::tier;
use serde_json::Value;

use super::{assert_success, json, stdout, wait_cli_done, wait_cli_error, wait_cli_success};

const FINALIZE: &[&str] = &["upgrade", "finalize"];
/// Enough workflows to reach every shard.
const WORKFLOWS: usize = 30;

#[tier(ci)]
async fn rollback_works_until_every_member_is_upgraded_and_finalized() {
    let mut cluster = Cluster::unstarted("upgrade", 3);
    let port = free_port();
    cluster.node(1).flags.push(format!("--metrics-port={port}"));
    for number in cluster.numbers() {
        install(cluster.node(number), OLD);
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    assert!(stdout(&wait_cli_success(&cluster, 1, FINALIZE).await).contains("already at feature level 1"));
    start_workflows(&cluster, "old").await;

    // The answer is the same from an old node and from a new one.
    restart(&mut cluster, 1, NEW).await;
    restart(&mut cluster, 2, NEW).await;
    for number in [1, 3] {
        wait_cli_error(&cluster, number, FINALIZE, "(n3) supports only feature level 1").await;
    }
    until("a blocked upgrade", RECOVERY_TIMEOUT, || async {
        let output = cluster.cli(1, &["upgrade", "status"]);
        let is_blocked = output.status.code() == Some(2) && stdout(&output).contains("cannot be finalized yet");
        if is_blocked { Ok(()) } else { Err(output) }
    })
    .await;
    restart(&mut cluster, 3, NEW).await;
    start_workflows(&cluster, "upgraded").await;
    wait_status(&cluster, "ready", OLD).await;
    wait_group_levels(&cluster, OLD).await;

    // A node that has reported the new level may be rolled back while it is down.
    cluster.node(3).kill();
    wait_cli_error(&cluster, 1, FINALIZE, "(n3) does not respond").await;
    restart(&mut cluster, 3, OLD).await;
    wait_cli_error(&cluster, 1, FINALIZE, "(n3) supports only feature level 1").await;
    restart(&mut cluster, 3, NEW).await;

    // A new node joins at the old level. Once it is lost, it prevents finalizing until it is removed.
    let lost = cluster.add();
    cluster.wait_healthy().await;
    wait_status(&cluster, "ready", OLD).await;
    cluster.forget(lost);
    wait_cli_error(&cluster, 1, FINALIZE, "(n4) does not respond").await;
    wait_cli_done(&cluster, 1, &["remove", "n4", "--force"], "no node named n4").await;

    let identity = cluster.node(3).data_dir().join("identity");
    let old_identity = fs::read(&identity).expect("readable");
    let finalized = wait_cli_success(&cluster, 2, &["upgrade", "finalize", "-o", "json"]).await;
    assert_eq!(json(&finalized, 0)["feature_level"], NEW);
    wait_status(&cluster, "finalized", NEW).await;
    start_workflows(&cluster, "finalized").await;
    wait_group_levels(&cluster, NEW).await;
    wait_gauges(port).await;
    // Until the removed node has left every group, another failure could cost a quorum.
    wait_cli_success(&cluster, 1, &["health"]).await;

    // Finalizing again needs only a quorum. The old version can neither return nor join.
    cluster.node(3).kill();
    assert!(stdout(&wait_cli_success(&cluster, 1, FINALIZE).await).contains("already at feature level"));
    assert_refused(cluster.node(3), &format!("data is at feature level {NEW}")).await;
    cluster.replace(lost);
    assert_refused(cluster.node(lost), "the joining node supports only feature level 1").await;

    // With the identity file of the old level, its peers or its replicas stop it. The new version repairs the file.
    fs::write(&identity, old_identity).expect("writable");
    assert_refused(cluster.node(3), &format!("at feature level {NEW}")).await;
    restart(&mut cluster, 3, NEW).await;
    wait_status(&cluster, "finalized", NEW).await;
    let count = Api::new(&cluster.addresses()).count("").await.expect("counted");
    assert_eq!(usize::try_from(count), Ok(3 * WORKFLOWS));
}

#[tier(ci)]
async fn a_new_cluster_has_the_highest_level_and_stops_on_unknown_metadata() {
    let mut cluster = Cluster::start("levels", 1).await;
    wait_status(&cluster, "finalized", NEW).await;
    assert!(assert_success(&cluster.cli(1, &["upgrade", "status"])).contains("nothing to finalize"));
    let node = cluster.node(1);
    assert!(node.stop().await.success());
    assert_refused(node, &format!("data is at feature level {NEW}")).await;

    let store = RocksStore::open(&node.data_dir().join("state"), RocksOptions::small()).expect("the node is stopped");
    let mut rows = BatchBuilder::new();
    let unknown_table = [META_SLOT.to_be_bytes().as_slice(), &[0xEE]].concat();
    rows.put(&unknown_table, b"");
    store.write(&[rows.finish().expect("small")]).and_then(|()| store.flush()).expect("written");
    drop(store);
    install(node, NEW);
    assert_start_fails(node, &["written by a newer version"]).await;
}

/// Selects the version for the node's next start, by its highest feature level.
fn install(node: &mut Node, level: u32) {
    node.flags.retain(|flag| !flag.starts_with("--feature-level-max"));
    node.flags.extend((level != NEW).then(|| format!("--feature-level-max={level}")));
}

async fn restart(cluster: &mut Cluster, number: usize, level: u32) {
    let node = cluster.node(number);
    if node.is_running() {
        assert!(node.stop().await.success());
    }
    install(node, level);
    node.start().expect("spawn the server");
    until("the restarted node", RECOVERY_TIMEOUT, || async {
        let status = cluster.status_of(number).await?;
        let own = status.nodes.get(&status.answered_by).and_then(|reply| reply.node.as_ref());
        ensure!(own.is_some_and(|node| node.ready), "it is not ready");
        Ok(())
    })
    .await;
}

/// Starts the old version, which must exit with `message` and the remedy.
async fn assert_refused(node: &mut Node, message: &str) {
    install(node, OLD);
    assert_start_fails(node, &[message, "use a newer version"]).await;
}

async fn assert_start_fails(node: &mut Node, messages: &[&str]) {
    let earlier = node.log().len();
    node.start().expect("spawn the server");
    let status = node.wait_for_exit(RECOVERY_TIMEOUT).await;
    let log = node.log().split_off(earlier);
    assert!(!status.success() && messages.iter().all(|message| log.contains(message)), "{status}: {log}");
}

async fn start_workflows(cluster: &Cluster, prefix: &str) {
    let api = Api::new(&cluster.addresses());
    let ids: Vec<String> = (0..WORKFLOWS).map(|number| format!("{prefix}-{number}")).collect();
    let starts = ids.iter().map(|id| api.start(id, "W", "unpolled", &(), id));
    futures::future::try_join_all(starts).await.expect("started");
}

/// Waits until `upgrade status` reports `state`, with the cluster and all data directories at `level`.
async fn wait_status(cluster: &Cluster, state: &str, level: u32) {
    until(state, RECOVERY_TIMEOUT, || async {
        let output = cluster.cli(1, &["upgrade", "status", "-o", "json"]);
        let status: Value = serde_json::from_slice(&output.stdout)?;
        let is_locked = |node: &Value| node["feature_level_locked"] == level && node["feature_level_max"] == NEW;
        let nodes = status["nodes"].as_array().filter(|nodes| nodes.len() == cluster.numbers().len());
        ensure!(nodes.is_some_and(|nodes| nodes.iter().all(is_locked)), "{status}");
        ensure!(output.status.success() && status["state"] == state && status["feature_level"] == level, "{status}");
        Ok(())
    })
    .await;
}

/// Waits until every replica of every group has applied `level`.
async fn wait_group_levels(cluster: &Cluster, level: u32) {
    until("the level of every replica", RECOVERY_TIMEOUT, || async {
        let status = cluster.status().await?;
        let mut replicas = status.nodes.values().flat_map(|reply| &reply.groups);
        ensure!(replicas.all(|group| group.feature_level == level), "{:?}", status.nodes);
        Ok(())
    })
    .await;
}

/// Waits for the gauges of a node whose upgrade is finalized.
async fn wait_gauges(port: u16) {
    let meta_group = r#"raft_feature_level{group="1"}"#;
    let gauges = [("cluster_feature_level", NEW), ("node_feature_level_min", OLD), ("node_feature_level_max", NEW)];
    for (name, level) in gauges.into_iter().chain([(meta_group, NEW)]) {
        until(name, RECOVERY_TIMEOUT, || async {
            let value = metric(port, name).await;
            if value == Some(level.into()) { Ok(()) } else { Err(value) }
        })
        .await;
    }
}
