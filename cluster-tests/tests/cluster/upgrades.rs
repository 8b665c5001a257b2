//! Rolling upgrades, rollbacks and `cluster upgrade`, and the refusal of data below the baseline feature level.
//!
//! `--test-feature-level` simulates the next version. `restarts.rs` repeats the upgrade under load, and
//! `cluster-tests/upgrades` begins with the binary and the data of an earlier commit.

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::node::{free_port, server_binary};
use bristlecone_cluster_tests::scrape::metric;
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_cluster_tests::{Cluster, Node};
use bristlecone_proto::{FEATURE_LEVEL_MAX as OLD, FEATURE_LEVEL_MIN, FEATURE_LEVEL_TEST as NEW, Message, record};
use bristlecone_storage::state::keys::{EntityRow, Key, META_SLOT};
use bristlecone_storage::state::{BatchBuilder, Direction, KeyRange, Read, RocksOptions, RocksStore, StateStore};
use bristlecone_tier::tier;
use serde_json::Value;

use super::{assert_success, json, stderr, stdout, wait_cli_done, wait_cli_error, wait_cli_success};

const FINALIZE: &[&str] = &["upgrade", "finalize"];
/// Enough workflows to reach every shard.
const WORKFLOWS: usize = 30;

#[tier(long)]
async fn rollback_works_until_every_member_is_upgraded_and_finalized() {
    let mut cluster = Cluster::unstarted("upgrade", 3);
    let port = free_port();
    cluster.node(1).flags.push(format!("--metrics-port={port}"));
    cluster.start_all();
    cluster.wait_healthy().await;
    assert!(
        stdout(&wait_cli_success(&cluster, 1, FINALIZE).await).contains(&format!("already at feature level {OLD}"))
    );
    start_workflows(&cluster, "old").await;

    // The answer is the same from an old node and from a new one.
    restart(&mut cluster, 1, NEW).await;
    restart(&mut cluster, 2, NEW).await;
    start_workflows(&cluster, "mixed").await;
    let only_old = format!("supports only feature level {OLD}");
    for number in [1, 3] {
        wait_cli_error(&cluster, number, FINALIZE, &format!("(n3) {only_old}")).await;
    }
    until_costly("a blocked upgrade", || async {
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
    assert!(cluster.node(3).stop().await.success());
    assert_eq!(count_records(cluster.node(3)).in_test_format, 0);
    wait_cli_error(&cluster, 1, FINALIZE, "(n3) does not respond").await;
    restart(&mut cluster, 3, OLD).await;
    wait_cli_error(&cluster, 1, FINALIZE, &format!("(n3) {only_old}")).await;
    start_workflows(&cluster, "rolled-back").await;
    restart(&mut cluster, 3, NEW).await;

    // A new node joins at the old level. Once it is lost, it prevents finalizing until it is removed.
    let lost = cluster.add();
    cluster.wait_healthy().await;
    restart(&mut cluster, lost, NEW).await;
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
    assert_refused(cluster.node(lost), &format!("the joining node {only_old}")).await;

    // With the identity file of the old level, its peers or its replicas stop it. The new version repairs the file.
    fs::write(&identity, old_identity).expect("writable");
    assert_refused(cluster.node(3), &format!("at feature level {NEW}")).await;
    restart(&mut cluster, 3, NEW).await;
    wait_status(&cluster, "finalized", NEW).await;
    let count = Api::new(&cluster.addresses()).count("").await.expect("counted");
    assert_eq!(usize::try_from(count), Ok(5 * WORKFLOWS));
    assert!(cluster.node(3).stop().await.success());
    let records = count_records(cluster.node(3));
    assert!(
        records.in_test_format > 0 && records.in_test_format < records.all,
        "{records:?}"
    );
}

#[tier(ci, idle)]
async fn a_new_cluster_has_the_highest_level_and_stops_on_unknown_metadata() {
    let mut cluster = Cluster::unstarted("levels", 1);
    cluster.node(1).install(NEW);
    cluster.start_all();
    cluster.wait_healthy().await;
    wait_status(&cluster, "finalized", NEW).await;
    assert!(assert_success(&cluster.cli(1, &["upgrade", "status"])).contains("nothing to finalize"));
    let node = cluster.node(1);
    assert!(node.stop().await.success());
    let before = contents(&node.data_dir());
    assert_refused(node, &format!("data is at feature level {NEW}")).await;
    assert!(
        contents(&node.data_dir()) == before,
        "the old version changed the data directory"
    );

    let store = RocksStore::open(&node.data_dir().join("state"), RocksOptions::small()).expect("the node is stopped");
    let mut rows = BatchBuilder::new();
    let unknown_table = [META_SLOT.to_be_bytes().as_slice(), &[0xEE]].concat();
    rows.put(&unknown_table, b"");
    store
        .write(&[rows.finish().expect("small")])
        .and_then(|()| store.flush())
        .expect("written");
    drop(store);
    node.install(NEW);
    assert_start_fails(node, &["written by a newer version"]).await;
}

#[tier(ci, idle)]
async fn every_command_refuses_a_directory_below_the_baseline_and_leaves_it_untouched() {
    let mut cluster = Cluster::start("baseline", 1).await;
    let node = cluster.node(1);
    assert!(node.stop().await.success());
    let dir = node.data_dir();
    let level = FEATURE_LEVEL_MIN - 1;
    set_locked_level(&dir, level);
    let before = contents(&dir);

    let data_dir = dir.display().to_string();
    let backups = node.dir.join("backups");
    fs::create_dir(&backups).expect("writable");
    let uri = format!("file://{}", backups.display());
    let offline = |arguments: &[&str]| {
        let mut command = Command::new(server_binary());
        command.args(arguments).args(["--data-dir", &data_dir]);
        command
    };
    for mut command in [
        node.command(),
        node.dev_command(),
        offline(&["backup", "restore", "--from", &uri]),
        offline(&["cluster", "recover", "--confirm", "--to", &uri]),
        offline(&["debug", "rows"]),
        offline(&["doctor", "-o", "json"]),
    ] {
        let output = command.output().expect("run the command");
        let text = stdout(&output) + &stderr(&output);
        let is_explained = text.contains(&format!("is at feature level {level}")) && text.contains("no release");
        assert!(!output.status.success() && is_explained, "{command:?}: {text}");
        assert!(contents(&dir) == before, "{command:?} changed the data directory");
    }
}

/// Rewrites the feature level in the identity file, whose layout `src/node/identity/mod.rs` describes.
fn set_locked_level(dir: &Path, feature_level: u32) {
    let path = dir.join("identity");
    let file = fs::read(&path).expect("readable");
    let identity = record::NodeIdentity::decode(&file[12..]).expect("an identity");
    let body = record::NodeIdentity {
        feature_level,
        ..identity
    }
    .encode_to_vec();
    fs::write(path, [&file[..8], &crc32c::crc32c(&body).to_le_bytes(), &body].concat()).expect("writable");
}

/// Returns everything below `dir`: the bytes of each file, and `None` for each directory.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("readable").path();
        if path.is_dir() {
            found.extend(contents(&path));
            found.insert(path, None);
        } else {
            let bytes = fs::read(&path).expect("readable");
            found.insert(path, Some(bytes));
        }
    }
    found
}

/// The numbers of entity records in a store.
#[derive(Debug, Default)]
struct Records {
    all: usize,
    in_test_format: usize,
}

/// Counts the entity records of a node that has stopped gracefully, and so has flushed them.
fn count_records(node: &Node) -> Records {
    let store = RocksStore::open_read_only(&node.data_dir().join("state"), RocksOptions::small()).expect("a store");
    let mut records = Records::default();
    let scanned = store.scan(&KeyRange::all(), Direction::Forward, &mut |key, value| {
        if let Ok((
            _,
            Key::Entity {
                row: EntityRow::Record, ..
            },
        )) = Key::parse(key)
        {
            records.all += 1;
            records.in_test_format += usize::from(record::Entity::decode(value).expect("a record").is_test_format);
        }
        ControlFlow::Continue(())
    });
    scanned.expect("readable");
    assert!(records.all > 0);
    records
}

async fn restart(cluster: &mut Cluster, number: usize, level: u32) {
    let node = cluster.node(number);
    if node.is_running() {
        assert!(node.stop().await.success());
    }
    node.install(level);
    node.start().expect("spawn the server");
    until_costly("the restarted node", || async {
        let status = cluster.status_of(number).await?;
        let own = status
            .nodes
            .get(&status.answered_by)
            .and_then(|reply| reply.node.as_ref());
        ensure!(own.is_some_and(|node| node.ready), "it is not ready");
        Ok(())
    })
    .await;
}

/// Starts the old version, which must exit with `message` and the remedy.
async fn assert_refused(node: &mut Node, message: &str) {
    node.install(OLD);
    assert_start_fails(node, &[message, "use a newer version"]).await;
}

async fn assert_start_fails(node: &mut Node, messages: &[&str]) {
    let earlier = node.log().len();
    node.start().expect("spawn the server");
    let status = node.wait_for_exit().await;
    let log = node.log().split_off(earlier);
    assert!(
        !status.success() && messages.iter().all(|message| log.contains(message)),
        "{status}: {log}"
    );
}

async fn start_workflows(cluster: &Cluster, prefix: &str) {
    let api = Api::new(&cluster.addresses());
    let ids: Vec<String> = (0..WORKFLOWS).map(|number| format!("{prefix}-{number}")).collect();
    let starts = ids.iter().map(|id| api.start(id, "W", "unpolled", &(), id));
    futures::future::try_join_all(starts).await.expect("started");
}

/// Waits until `upgrade status` reports `state`, with the cluster and all data directories at `level`.
async fn wait_status(cluster: &Cluster, state: &str, level: u32) {
    until_costly(state, || async {
        let output = cluster.cli(1, &["upgrade", "status", "-o", "json"]);
        let status: Value = serde_json::from_slice(&output.stdout)?;
        let is_locked = |node: &Value| node["feature_level_locked"] == level && node["feature_level_max"] == NEW;
        let nodes = status["nodes"]
            .as_array()
            .filter(|nodes| nodes.len() == cluster.numbers().len());
        ensure!(nodes.is_some_and(|nodes| nodes.iter().all(is_locked)), "{status}");
        ensure!(
            output.status.success() && status["state"] == state && status["feature_level"] == level,
            "{status}"
        );
        Ok(())
    })
    .await;
}

/// Waits until every replica of every group has applied `level`.
async fn wait_group_levels(cluster: &Cluster, level: u32) {
    until_costly("the level of every replica", || async {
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
    let gauges = [
        ("cluster_feature_level", NEW),
        ("node_feature_level_min", FEATURE_LEVEL_MIN),
        ("node_feature_level_max", NEW),
    ];
    for (name, level) in gauges.into_iter().chain([(meta_group, NEW)]) {
        until(name, || async {
            let value = metric(port, name).await;
            if value == Some(level.into()) {
                Ok(())
            } else {
                Err(value)
            }
        })
        .await;
    }
}
