//! Online backups: manual, incremental, encrypted and continuous, through outages and failovers.

use std::cell::RefCell;
use std::fs;
use std::path::PathBuf;
use std::process::{Output, Stdio};

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::backup::{self, Backups, wait_current, wait_status, wait_success};
use bristlecone_cluster_tests::cluster::{META_GROUP, RECOVERY_TIMEOUT};
use bristlecone_cluster_tests::load::Load;
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_cluster_tests::worker::Worker;
use bristlecone_cluster_tests::{Cluster, scrape, until};
use serde_json::Value;

use super::rejections::copy_dir;
use super::{json, status_with_leaders, stderr, stdout};

const QUEUE: &str = "backup";

#[tokio::test(flavor = "multi_thread")]
async fn manual_backups_are_incremental_and_encrypted() {
    let mut cluster = Cluster::unstarted("backup-run", 3);
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store).encrypted(cluster.node(1).dir.with_file_name("key"));
    backups.prepare(&mut cluster);
    for number in cluster.numbers() {
        let node = cluster.node(number);
        let own_dir = node.dir.clone();
        fs::create_dir_all(&own_dir).expect("created");
        node.start_command(node.command(), |command| _ = command.current_dir(&own_dir)).expect("started");
    }
    cluster.wait_healthy().await;
    wait_error(&cluster, &["run"], "pass --to URI").await;
    // This path names a different directory in each process.
    wait_error(&cluster, &["run", "--to", "file:///proc/self/cwd/local"], "must be shared storage").await;

    let payloads = fill(&cluster, "first", 40).await;
    let size = || -> u64 { store.files("backups").iter().flat_map(fs::metadata).map(|file| file.len()).sum() };
    let (first, full_bytes) = (backups.run(&cluster, &[]).await, size());
    let payloads = [payloads, fill(&cluster, "second", 1).await].concat();
    let incremental = backups.run(&cluster, &[]).await;
    assert_eq!((&incremental["full"], &incremental["base"]), (&false.into(), &first["base"]));
    assert!((size() - full_bytes) * 10 < full_bytes, "{full_bytes} grew to {}", size());
    let full = backups.run(&cluster, &["--full"]).await;
    assert_ne!(full["base"], first["base"]);
    assert!(backups.verify_all() >= 3);

    assert!(!Backups { key_file: None, ..backups.clone() }.offline(&["verify"]).status.success());
    let stored: Vec<u8> = store.files("backups").iter().flat_map(|file| fs::read(file).expect("readable")).collect();
    let stored = String::from_utf8_lossy(&stored);
    assert!(payloads.iter().all(|payload| !stored.contains(&payload[..16])));

    // A backup must not build on objects that someone has deleted.
    let is_chunk = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "chunk");
    store.files("backups").into_iter().filter(is_chunk).for_each(|chunk| fs::remove_file(chunk).expect("removed"));
    assert_ne!(backups.run(&cluster, &[]).await["base"], full["base"]);
    assert!(backups.offline(&["verify"]).status.success());

    // A node that is down does not prevent a backup, but one that has lost its key does.
    cluster.node(3).kill();
    backups.run(&cluster, &[]).await;
    cluster.node(3).environment.retain(|(name, _)| name != "BRISTLECONE_BACKUP_KEY_FILE");
    cluster.node(3).start().expect("started");
    wait_warning(&cluster, "backup keys differ").await;
    wait_error(&cluster, &["run", "--detach"], "different backup keys").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn continuous_backup_survives_failovers_and_an_outage() {
    let mut cluster = Cluster::unstarted("backup-continuous", 3);
    let store = ObjectStore::s3().await;
    let backups = Backups::in_store(&store);
    backups.prepare(&mut cluster);
    // The base cannot finish until the test lifts this limit.
    let config = cluster.node(1).dir.with_file_name("dynamic.yaml");
    let set_rate =
        |rate: u64| fs::write(&config, format!("bristlecone.backupBaseBytesPerSecond:\n  - value: {rate}\n"));
    for number in cluster.numbers() {
        cluster.node(number).flags.push(format!("--dynamic-config={}", config.display()));
    }
    set_rate(20_000).expect("written");
    cluster.start_all();
    cluster.wait_healthy().await;
    fill(&cluster, "filler", 150).await;
    backups.schedule(&cluster, &["--continuous"]).await;
    let mut waiting = backup::command_line(&cluster, &["run"]);
    let waiting = RefCell::new(waiting.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("run the CLI"));
    let has_exited = || waiting.borrow_mut().try_wait().expect("a child").is_some();

    let is_begun =
        |status: &Value| (status["run_pending"] == true || has_exited()) && number(&status["upload"]["rows"]) > 0;
    let begun = wait_status(&cluster, "the first chunks", is_begun).await;
    let coordinator = cluster.leader(META_GROUP).await;
    cluster.node(coordinator).kill();
    let rows = number(&begun["upload"]["rows"]);
    let is_resumed = |status: &Value| number(&status["upload"]["rows"]) > rows || status["last_run"].is_object();
    wait_status(&cluster, "more chunks", is_resumed).await;
    set_rate(0).expect("written");
    cluster.node(coordinator).start().expect("started");
    let finished = tokio::task::spawn_blocking(move || waiting.into_inner().wait_with_output()).await.expect("joined");
    let finished = finished.expect("the output");
    // An election can fail the request itself, but not the wait that follows it.
    assert!(finished.status.success() || !stderr(&finished).contains("not encrypted"), "{finished:?}");
    let base =
        wait_status(&cluster, "the base", |status| status["last_run"].is_object()).await["last_run"]["base"].take();
    assert_eq!(base, begun["upload"]["base"], "the upload continued");

    cluster.wait_healthy().await;
    let _worker = Worker::start(&cluster.address(1), QUEUE).await;
    let load = Load::start(QUEUE, &cluster.addresses(), &[QUEUE; 2]);
    store.stop();
    wait_warning(&cluster, "backup failing").await;
    load.wait_for(2).await;
    // Uploads now hang. The other replicas have kept the entries that the leader could not store.
    store.start();
    store.pause();
    load.wait_for(2).await;
    cluster.node(2).kill();
    store.start();
    load.wait_for(2).await;
    wait_current(&cluster).await;
    let status = wait_status(&cluster, "no warnings", |status| status["warnings"] == Value::Array(Vec::new())).await;
    assert_eq!((&status["last_gap"], &status["last_run"]["base"]), (&Value::Null, &base));
    load.finish(&[cluster.address(1), cluster.address(3)]).await;
    cluster.kill_all();
    assert!(backups.verify_all() >= 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_idles_cheaply_recovers_from_a_gap_follows_the_key_and_prunes() {
    let mut cluster = Cluster::unstarted("backup-gap", 1);
    let (store, port) = (ObjectStore::directory(), free_port());
    let backups = Backups::in_store(&store);
    backups.prepare(&mut cluster);
    cluster
        .node(1)
        .flags
        .extend([format!("--metrics-port={port}"), "--set=bristlecone.backupMaxUnshippedBytes=200000".into()]);
    cluster.start_all();
    cluster.wait_healthy().await;
    let settings = backups.schedule(&cluster, &["--continuous", "--every", "6h"]).await;
    let repeated = wait_success(&cluster, &["schedule", "--continuous", "--every", "6h"]).await;
    assert!(stderr(&repeated).contains("not encrypted"), "{repeated:?}");
    assert_eq!(
        [json(&repeated, 0), json(&wait_success(&cluster, &["schedule"]).await, 0)],
        [settings.clone(), settings]
    );
    let elsewhere = format!("{}-elsewhere", backups.uri);
    wait_error(&cluster, &["run", "--to", &elsewhere], "one destination").await;

    until("an idle period without writes", RECOVERY_TIMEOUT, || async {
        let before = (applied_indexes(&cluster).await, store.files("backups").len());
        for _ in 0..3 {
            wait_current(&cluster).await;
        }
        let after = (applied_indexes(&cluster).await, store.files("backups").len());
        if before == after { Ok(()) } else { Err((before, after)) }
    })
    .await;
    let first = wait_status(&cluster, "the first run", |status| status["last_run"].is_object()).await;

    store.stop();
    fill(&cluster, "during", 20).await;
    wait_warning(&cluster, "backup gap").await;
    store.start();
    let status = wait_status(&cluster, "the end of the gap", |status| status["last_gap"]["until"].is_string()).await;
    assert!(status["last_gap"]["reason"].to_string().contains("bristlecone.backupMaxUnshippedBytes"), "{status:#}");
    assert!(backups.verify_all() >= 2);
    until("the metrics", RECOVERY_TIMEOUT, || async {
        for name in ["backup_gaps", "backup_points", "backup_pause_seconds_count"] {
            ensure!(scrape::metric(port, name).await >= Some(1.0), "{name}");
        }
        ensure!(scrape::metric(port, "backup_point_age_seconds").await.is_some());
        Ok(())
    })
    .await;

    // The cluster starts to encrypt by itself, with a new base.
    let backups = backups.encrypted(cluster.node(1).dir.with_file_name("key"));
    backups.prepare(&mut cluster);
    cluster.node(1).kill();
    cluster.node(1).start().expect("started");
    let is_encrypted = |status: &Value| status["key_id"].is_string() && status["last_gap"]["until"].is_string();
    wait_status(&cluster, "an encrypted base", is_encrypted).await;

    backups.schedule(&cluster, &["--continuous", "--keep", "1s"]).await;
    let old_base = first["last_run"]["base"].as_str().expect("a base");
    until("the unencrypted backups to be pruned", RECOVERY_TIMEOUT, || async {
        ensure!(
            store.files("backups").iter().all(|file| !file.to_string_lossy().contains(old_base)),
            "{old_base} remains"
        );
        let verified = backups.offline(&["verify", "--all"]);
        ensure!(verified.status.success(), "{verified:?}");
        Ok(())
    })
    .await;
    assert_eq!(json(&wait_success(&cluster, &["schedule", "--off"]).await, 0)["destination"], Value::Null);
    cluster.kill_all();
    assert!(backups.verify_all() >= 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_of_the_disks_does_not_write_into_the_backups() {
    let mut cluster = Cluster::unstarted("backup-rollback", 1);
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store);
    backups.prepare(&mut cluster);
    cluster.start_all();
    cluster.wait_healthy().await;
    backups.run(&cluster, &[]).await;
    cluster.node(1).kill();
    let copy = cluster.node(1).dir.join("copy");
    copy_dir(&cluster.node(1).data_dir(), &copy);
    cluster.node(1).start().expect("started");
    cluster.wait_healthy().await;
    for round in 0..5 {
        fill(&cluster, &format!("lost-{round}"), 4).await;
    }
    backups.run(&cluster, &[]).await;

    cluster.node(1).kill();
    cluster.node(1).set_data_dir(copy);
    cluster.node(1).start().expect("started");
    cluster.wait_healthy().await;
    wait_success(&cluster, &["run", "--detach"]).await;
    let is_refused = |status: &Value| status["warnings"].to_string().contains("older copies of its disks");
    wait_status(&cluster, "the refusal", is_refused).await;
    let elsewhere = Backups { uri: format!("{}-elsewhere", backups.uri), ..backups.clone() };
    elsewhere.run(&cluster, &[]).await;
    assert!(backups.verify_all() >= 2 && elsewhere.verify_all() >= 1);
}

/// Starts workflows that each have 16 KiB of random input, and returns the inputs.
async fn fill(cluster: &Cluster, prefix: &str, count: usize) -> Vec<String> {
    let api = &Api::new(&cluster.addresses());
    let start = |number| async move {
        let (id, input) = (format!("{prefix}-{number}"), (0..512).map(|_| format!("{:032x}", rand::random::<u128>())));
        let input: String = input.collect();
        api.start(&id, "W", "unpolled", &input, &id).await.expect("started");
        input
    };
    futures::future::join_all((0..count).map(start)).await
}

/// Retries a `backup` command until it fails with `message`. An election can cause other results.
async fn wait_error(cluster: &Cluster, arguments: &[&str], message: &str) {
    let has_message = |output: &Output| output.status.code() == Some(1) && stderr(output).contains(message);
    until(message, RECOVERY_TIMEOUT, || async {
        let output = backup::command(cluster, arguments);
        if has_message(&output) { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Waits until `cluster health` shows a warning.
async fn wait_warning(cluster: &Cluster, warning: &str) {
    until(warning, RECOVERY_TIMEOUT, || async {
        let health = stdout(&cluster.cli(1, &["health"]));
        ensure!(health.contains(&format!("warning: {warning}")), "{health}");
        Ok(())
    })
    .await;
}

async fn applied_indexes(cluster: &Cluster) -> Vec<u64> {
    let status = status_with_leaders(cluster).await;
    status.nodes.values().flat_map(|node| &node.groups).map(|group| group.applied_index).collect()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}
