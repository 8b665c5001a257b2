//! A node whose state store is corrupt, or differs from the other replicas, repairs itself in the same process and
//! under the same id. A node that has no other replica keeps its data and stops.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::wait::{sleep_for, until, until_costly};
use bristlecone_cluster_tests::{Cluster, Node, scrape};
use bristlecone_storage::state::keys::{Key, META_SLOT};
use bristlecone_storage::state::{BatchBuilder, Direction, KeyRange, Read, RocksOptions, RocksStore, StateStore};
use bristlecone_tier::tier;
use serde_json::{Value, json};

use super::corruption::{assert_histories, files, flip, flip_in, write};
use super::{stdout, wait_cli_success};

/// An offset within the first block of a table, and within the first record of a manifest.
const FLIPPED_BYTE: u64 = 20;
const DAMAGED: &str = "the state store is damaged";
const REPAIRED: &str = "the state store was repaired";

#[tier(long, slow)]
async fn damage_is_found_and_repaired_under_load() {
    let mut cluster = Cluster::secured("repair", 3);
    for number in cluster.numbers() {
        cluster
            .node(number)
            .flags
            .extend(["--set".into(), "bristlecone.replicaCheckInterval=2s".into()]);
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let histories = write(&cluster).await;
    let stop = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn(keep_starting(Api::new(&cluster.addresses()), Arc::clone(&stop)));

    // A follower's table is corrupted while it is down. A graceful stop flushes the state store.
    cluster.node(3).stop().await;
    for (_, table) in open_tables(cluster.node(3)) {
        flip_in(&table, FLIPPED_BYTE);
    }
    cluster.node(3).start().expect("spawn the server");
    wait_repaired(&mut cluster, 3, 1).await;

    // In a healthy cluster, each node leads a shard. The scrubber finds the flip, unless a read or a compaction does.
    let mut flipped = BTreeSet::new();
    let node = &*cluster.node(3);
    until("the corruption to be found", || {
        // Open the tables first, so that those of the repaired store are never flipped.
        let tables = open_tables(node);
        let is_found = node.log().matches(DAMAGED).count() == 2;
        for (_, table) in tables
            .into_iter()
            .filter(|(path, _)| !is_found && flipped.insert(path.clone()))
        {
            flip_in(&table, FLIPPED_BYTE);
        }
        async move { if is_found { Ok(()) } else { Err("not yet") } }
    })
    .await;
    wait_repaired(&mut cluster, 3, 2).await;

    // Only the periodic comparison can find a row with a valid checksum.
    cluster.node(2).stop().await;
    remove_history_row(cluster.node(2));
    cluster.node(2).start().expect("spawn the server");
    wait_repaired(&mut cluster, 2, 1).await;
    assert!(
        cluster
            .node(2)
            .log()
            .contains("differ from those of the other replicas")
    );

    wait_cli_success(&cluster, 1, &["verify"]).await;
    stop.store(true, Ordering::Relaxed);
    let api = Api::new(&cluster.addresses());
    for id in load.await.expect("the load does not fail") {
        api.describe(&id)
            .await
            .unwrap_or_else(|status| panic!("{id} is lost: {status}"));
    }
    assert_histories(&cluster, &histories).await;
    // Comparisons ran throughout, under load and across restarts, and raised no false alarm.
    assert_eq!(
        [1, 2, 3].map(|number| cluster.node(number).log().matches(DAMAGED).count()),
        [0, 1, 2]
    );
    assert!(
        cluster
            .running_nodes()
            .all(|node| !node.log().contains("no majority agrees"))
    );
    let members = until("the status", || cluster.status()).await.members;
    assert_eq!(members.len(), 3, "a node got a new id");
}

#[tier(long)]
async fn repair_is_reported_and_survives_a_kill() {
    let mut cluster = Cluster::unstarted("repair-kill", 3);
    let port = free_port();
    cluster
        .node(3)
        .flags
        .extend(["--metrics-port".into(), port.to_string()]);
    cluster.start_all();
    cluster.wait_healthy().await;
    let histories = write(&cluster).await;
    let id = cluster.id_of(3).await;
    until("a check that writes no log entry", || async {
        let before = last_indexes(&cluster).await?;
        ensure!(cluster.cli(1, &["verify"]).status.success() && last_indexes(&cluster).await? == before);
        Ok(())
    })
    .await;

    cluster.node(3).stop().await;
    let (code, groups) = until("a check without node 3", || async { check(&cluster, &[]) }).await;
    assert!(
        code == 2 && groups.iter().all(|group| group["result"] == "incomplete"),
        "{groups:?}"
    );
    remove_history_row(cluster.node(3));
    let first_shard = groups[1]["group"].to_string();
    cluster.node(3).start().expect("spawn the server");
    cluster.wait_healthy().await;
    // Hold the repair up: the other nodes cannot export a snapshot while a file is in place of their staging directory.
    let staging = [1, 2].map(|number| cluster.node(number).data_dir().join("snapshots"));
    for dir in &staging {
        fs::remove_dir_all(dir)
            .and_then(|()| fs::write(dir, ""))
            .expect("writable");
    }
    until("the check to find the difference", || async {
        // The difference is reported only once, and the repair's elections could fail the check of a later shard.
        let (code, groups) = check(&cluster, &["--group", &first_shard])?;
        let found = |group: &Value| group["result"] == "repairing" && group["diverged"] == json!([id]);
        ensure!(code == 2 && groups.iter().any(found), "{groups:?}");
        Ok(())
    })
    .await;
    wait_reported_as_waiting(&cluster, port).await;
    Api::new(&cluster.addresses())
        .start("during", "Kept", "unpolled", &"", "during")
        .await
        .expect("started");

    let copies = |cluster: &mut Cluster| cluster.node(3).log().matches("copying the metadata group").count();
    assert_eq!(copies(&mut cluster), 1);
    cluster.node(3).kill();
    cluster.node(3).start().expect("spawn the server");
    wait_reported_as_waiting(&cluster, port).await;
    assert_eq!(copies(&mut cluster), 1, "the repair started over");
    for dir in &staging {
        fs::remove_file(dir)
            .and_then(|()| fs::create_dir(dir))
            .expect("writable");
    }
    wait_repaired(&mut cluster, 3, 1).await;
    assert!(!cluster.node(3).data_dir().join("state/replacement").exists());
    wait_cli_success(&cluster, 1, &["verify"]).await;
    wait_cli_success(&cluster, 1, &["health"]).await;
    wait_health_mentions(&cluster, "(n3) in the last 24 hours: 1").await;
    scrape::wait_for_problem(port, "recent-repairs", true).await;
    assert_histories(&cluster, &histories).await;
    cluster.assert_equal_replicas().await;
}

#[tier(ci)]
async fn single_node_keeps_its_data_and_stops() {
    let mut cluster = Cluster::start("repair-alone", 1).await;
    let histories = write(&cluster).await;
    let node = cluster.node(1);
    node.stop().await;
    let (before, manifest) = flip_manifest(node);
    node.start().expect("spawn the server");
    assert_gives_up(node, &manifest, "no other node to repair it from").await;
    assert_eq!(files(&node.data_dir().join("state")), before);

    // A node that is killed while it gives up leaves its replacement store behind.
    let leftover = node.data_dir().join("state/replacement");
    fs::create_dir(&leftover)
        .and_then(|()| fs::write(leftover.join("000010.sst"), "rows"))
        .expect("writable");
    flip(&manifest, FLIPPED_BYTE);
    node.start().expect("spawn the server");
    assert_histories(&cluster, &histories).await;
    assert!(!leftover.exists());
}

#[tier(ci)]
async fn nothing_is_repaired_without_a_majority_or_another_replica() {
    // The nodes create the cluster together, so that no shard has a second replica while it moves.
    let mut cluster = Cluster::first_members("repair-pair", 2);
    for number in cluster.numbers() {
        cluster.node(number).flags.push("--replication-factor=1".into());
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let histories = write(&cluster).await;

    // Only the metadata group has two replicas.
    cluster.node(2).stop().await;
    alter_store(cluster.node(2), |_, batch| {
        batch.put(
            &Key::NodeRequest {
                request: "stray".into(),
            }
            .encode(META_SLOT),
            &9_u64.to_be_bytes(),
        );
    });
    cluster.node(2).start().expect("spawn the server");
    until_costly("a dispute", || async {
        let (code, groups) = check(&cluster, &[])?;
        ensure!(code == 2 && groups[0]["result"] == "disputed", "{groups:?}");
        Ok(())
    })
    .await;
    wait_health_mentions(&cluster, "the metadata group: the rows of the replicas differ").await;
    assert!(cluster.running_nodes().all(|node| !node.log().contains(DAMAGED)));

    // A sparse file makes the store look larger than the disk.
    let node = cluster.node(2);
    node.stop().await;
    let (before, manifest) = flip_manifest(node);
    let huge = node.data_dir().join("state/999999.blob");
    File::create(&huge)
        .and_then(|file| file.set_len(15 << 40))
        .expect("writable");
    node.start().expect("spawn the server");
    wait_health_mentions(&cluster, "MiB more free disk space").await;
    // Unlike a removal, this cannot make the node's listing of its files fail.
    File::create(&huge).expect("writable");
    let node = cluster.node(2);
    assert_gives_up(node, &manifest, "has no other replica to repair it from").await;
    fs::remove_file(huge).expect("writable");
    assert_eq!(files(&node.data_dir().join("state")), before);

    flip(&manifest, FLIPPED_BYTE);
    node.start().expect("spawn the server");
    assert_histories(&cluster, &histories).await;
}

/// Corrupts the manifest of a stopped node. Returns the files of its store, and the manifest's path.
pub fn flip_manifest(node: &Node) -> (Vec<PathBuf>, PathBuf) {
    let files = files(&node.data_dir().join("state"));
    let manifest = files
        .iter()
        .rfind(|path| path.to_string_lossy().contains("MANIFEST-"))
        .expect("a manifest")
        .clone();
    flip(&manifest, FLIPPED_BYTE);
    (files, manifest)
}

/// Asserts that a node exits with an error that names the corrupt file and gives the `reason`.
async fn assert_gives_up(node: &mut Node, file: &Path, reason: &str) {
    assert!(!node.wait_for_exit().await.success());
    let log = node.log();
    assert!(
        log.lines()
            .any(|line| line.contains(&*file.to_string_lossy()) && line.contains(reason)),
        "{log}"
    );
    assert!(
        log.contains("keep this directory") && !log.contains("to replace this node"),
        "{log}"
    );
}

/// Starts workflows until `stop` is set, and returns the ids of those that were acknowledged.
async fn keep_starting(api: Api, stop: Arc<AtomicBool>) -> Vec<String> {
    let mut started = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let id = format!("load-{}", started.len());
        api.start(&id, "Kept", "unpolled", &"", &id).await.expect("started");
        started.push(id);
        // This limits the rate, and with it the time that verifying the workflows takes.
        sleep_for(Duration::from_millis(10)).await;
    }
    started
}

/// Waits until a node has completed `count` repairs in all, and the cluster is healthy.
pub async fn wait_repaired(cluster: &mut Cluster, number: usize, count: usize) {
    let node = &*cluster.node(number);
    until("the repair", || async {
        let repairs = node.log().matches(REPAIRED).count();
        if repairs == count { Ok(()) } else { Err(repairs) }
    })
    .await;
    cluster.wait_healthy().await;
}

/// Waits until the probe, the metrics and the CLI all say that node 3 is repairing itself and lacks a source.
async fn wait_reported_as_waiting(cluster: &Cluster, metrics_port: u16) {
    const WAITING: &str = "repairing its state store: waiting for a sound replica of shard";
    until("reports of the repair", || async {
        let readiness = scrape::get(metrics_port, "/readyz").await;
        ensure!(
            readiness
                .as_ref()
                .is_err_and(|error| error.to_string().contains(WAITING)),
            "{readiness:?}"
        );
        scrape::get(metrics_port, "/healthz").await?;
        ensure!(scrape::metric(metrics_port, "repair_in_progress").await == Some(1.0));
        let status = stdout(&cluster.cli(1, &["status"]));
        let is_listed = |line: &str| {
            line.split_whitespace()
                .skip(1)
                .take(3)
                .eq(["n3", "active", "repairing"])
        };
        ensure!(status.lines().any(is_listed) && status.contains(WAITING), "{status}");
        Ok(())
    })
    .await;
}

/// Waits until the output of `cluster health` on node 1 contains `text`.
async fn wait_health_mentions(cluster: &Cluster, text: &str) {
    until_costly(text, || async {
        let health = stdout(&cluster.cli(1, &["health"]));
        if health.contains(text) { Ok(()) } else { Err(health) }
    })
    .await;
}

/// Runs `cluster verify` with `flags` on node 1, and returns its exit code and the result for each group.
fn check(cluster: &Cluster, flags: &[&str]) -> anyhow::Result<(i32, Vec<Value>)> {
    let output = cluster.cli(1, &[&["verify", "--output", "json"], flags].concat());
    ensure!(!output.stdout.is_empty(), "{output:?}");
    Ok((
        output.status.code().unwrap_or(-1),
        serde_json::from_slice(&output.stdout)?,
    ))
}

async fn last_indexes(cluster: &Cluster) -> anyhow::Result<Vec<u64>> {
    let nodes = cluster.status().await?.nodes.into_values();
    Ok(nodes
        .flat_map(|node| node.groups)
        .map(|group| group.last_index)
        .collect())
}

/// Opens the tables of a node's store. A compaction may create or remove one at any time.
fn open_tables(node: &Node) -> Vec<(PathBuf, File)> {
    let paths = files(&node.data_dir().join("state")).into_iter();
    let tables = paths.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
    let open = tables.filter_map(|path| Some((path.clone(), File::options().read(true).write(true).open(path).ok()?)));
    open.filter(|(_, file)| file.metadata().is_ok_and(|file| file.len() > FLIPPED_BYTE))
        .collect()
}

/// Removes the first batch of history events, which belongs to the first shard, from a stopped node's store.
fn remove_history_row(node: &Node) {
    alter_store(node, |store, batch| {
        let remove = &mut |key: &[u8], _: &[u8]| match Key::parse(key) {
            Ok((_, Key::History { .. })) => {
                batch.delete(key);
                ControlFlow::Break(())
            }
            _ => ControlFlow::Continue(()),
        };
        store
            .scan(&KeyRange::all(), Direction::Forward, remove)
            .expect("the rows are readable");
    });
}

/// Changes one row of a stopped node's store with a valid checksum, as a bug might.
fn alter_store(node: &Node, alter: impl FnOnce(&RocksStore, &mut BatchBuilder)) {
    let store = RocksStore::open(&node.data_dir().join("state"), RocksOptions::small()).expect("the node is stopped");
    let mut batch = BatchBuilder::new();
    alter(&store, &mut batch);
    let batch = batch.finish().expect("the batch is small");
    assert_eq!(batch.len(), 1);
    store
        .write(&[batch])
        .and_then(|()| store.flush())
        .expect("the store is writable");
}
