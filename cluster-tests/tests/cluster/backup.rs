//! Online backups: manual, incremental, encrypted and continuous, through outages and failovers.

use std::cell::RefCell;
use std::fs;
use std::path::PathBuf;
use std::process::{ExitStatus, Output, Stdio};

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::backup::{self, Backups, wait_current, wait_status, wait_success};
use bristlecone_cluster_tests::cluster::{META_GROUP, connect, shard_of};
use bristlecone_cluster_tests::load::Load;
use bristlecone_cluster_tests::node::{Node, free_port};
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_cluster_tests::worker::Worker;
use bristlecone_cluster_tests::{Cluster, scrape};
use bristlecone_proto::admin::TransferLeaderRequest;
use bristlecone_proto::grpc::AdminServiceClient;
use bristlecone_tier::tier;
use serde_json::Value;

use super::rejections::copy_dir;
use super::{assert_error, assert_success, json, status_with_leaders, stderr, stdout};

const QUEUE: &str = "backup";

#[tier(long)]
async fn manual_backups_are_incremental_and_encrypted() {
    let mut cluster = Cluster::unstarted("backup-run", 3);
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store).encrypted(cluster.node(1).dir.with_file_name("key"));
    backups.prepare(&mut cluster);
    for number in cluster.numbers() {
        let node = cluster.node(number);
        let own_dir = node.dir.clone();
        fs::create_dir_all(&own_dir).expect("created");
        node.start_command(node.command(), |command| _ = command.current_dir(&own_dir))
            .expect("started");
    }
    cluster.wait_healthy().await;
    wait_error(&cluster, &["run"], "pass --to URI").await;
    // This path names a different directory in each process.
    wait_error(
        &cluster,
        &["run", "--to", "file:///proc/self/cwd/local"],
        "must be shared storage",
    )
    .await;

    let payloads = fill(&cluster, "first", 40).await;
    let size = || -> u64 {
        store
            .files("backups")
            .iter()
            .flat_map(fs::metadata)
            .map(|file| file.len())
            .sum()
    };
    let first = backups.run(&cluster, &[]).await;
    let full_bytes = size();
    let payloads = [payloads, fill(&cluster, "second", 1).await].concat();
    let incremental = backups.run(&cluster, &[]).await;
    assert_eq!(
        (&incremental["full"], &incremental["base"]),
        (&false.into(), &first["base"])
    );
    assert!(
        (size() - full_bytes) * 10 < full_bytes,
        "{full_bytes} grew to {}",
        size()
    );
    let full = backups.run(&cluster, &["--full"]).await;
    assert_ne!(full["base"], first["base"]);
    assert!(backups.verify_all() >= 3);

    assert!(
        !Backups {
            key_file: None,
            ..backups.clone()
        }
        .offline(&["verify"])
        .status
        .success()
    );
    let stored: Vec<u8> = store
        .files("backups")
        .iter()
        .flat_map(|file| fs::read(file).expect("readable"))
        .collect();
    let stored = String::from_utf8_lossy(&stored);
    assert!(payloads.iter().all(|payload| !stored.contains(&payload[..16])));

    // A backup must not build on objects that someone has deleted.
    let is_chunk = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "chunk");
    store
        .files("backups")
        .into_iter()
        .filter(is_chunk)
        .for_each(|chunk| fs::remove_file(chunk).expect("removed"));
    assert_ne!(backups.run(&cluster, &[]).await["base"], full["base"]);
    assert!(backups.offline(&["verify"]).status.success());

    // A node that is down does not prevent a backup, but one that has lost its key does.
    cluster.node(3).kill();
    backups.run(&cluster, &[]).await;
    cluster
        .node(3)
        .environment
        .retain(|(name, _)| name != "BRISTLECONE_BACKUP_KEY_FILE");
    cluster.node(3).start().expect("started");
    wait_warning(&cluster, "backup keys differ").await;
    wait_error(&cluster, &["run", "--detach"], "different backup keys").await;
}

#[tier(long, slow, needs(go_sdk, minio))]
async fn continuous_backup_survives_failovers_and_an_outage() {
    let mut cluster = Cluster::unstarted("backup-continuous", 3);
    let store = ObjectStore::s3().await;
    let backups = Backups::in_store(&store);
    backups.prepare(&mut cluster);
    // The base cannot finish until the test lifts this limit.
    let config = cluster.node(1).dir.with_file_name("dynamic.yaml");
    let set_rate = |rate: u64| {
        fs::write(
            &config,
            format!("bristlecone.backupBaseBytesPerSecond:\n  - value: {rate}\n"),
        )
    };
    for number in cluster.numbers() {
        cluster
            .node(number)
            .flags
            .push(format!("--dynamic-config={}", config.display()));
    }
    set_rate(20_000).expect("written");
    cluster.start_all();
    cluster.wait_healthy().await;
    fill(&cluster, "filler", 150).await;
    backups.schedule(&cluster, &["--continuous"]).await;
    let mut waiting = backup::command_line(&cluster, &["run"]);
    let waiting = RefCell::new(
        waiting
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("run the CLI"),
    );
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
    let finished = tokio::task::spawn_blocking(move || waiting.into_inner().wait_with_output())
        .await
        .expect("joined");
    let finished = finished.expect("the output");
    // An election can fail the request itself, but not the wait that follows it.
    assert!(
        finished.status.success() || !stderr(&finished).contains("not encrypted"),
        "{finished:?}"
    );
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
    let status = wait_status(&cluster, "no warnings", |status| {
        status["warnings"] == Value::Array(Vec::new())
    })
    .await;
    assert_eq!(
        (&status["last_gap"], &status["last_run"]["base"]),
        (&Value::Null, &base)
    );
    load.finish(&[cluster.address(1), cluster.address(3)]).await;
    cluster.kill_all();
    assert!(backups.verify_all() >= 2);
}

#[tier(long, idle, slow)]
async fn a_schedule_idles_cheaply_recovers_from_a_gap_follows_the_key_and_prunes() {
    let mut cluster = Cluster::unstarted("backup-gap", 1);
    let store = ObjectStore::directory();
    let port = free_port();
    let backups = Backups::in_store(&store);
    backups.prepare(&mut cluster);
    cluster.node(1).flags.extend([
        format!("--metrics-port={port}"),
        "--set=bristlecone.backupMaxUnshippedBytes=200000".into(),
    ]);
    cluster.start_all();
    cluster.wait_healthy().await;
    let settings = backups.schedule(&cluster, &["--continuous", "--every", "6h"]).await;
    let repeated = wait_success(&cluster, &["schedule", "--continuous", "--every", "6h"]).await;
    assert!(stderr(&repeated).contains("not encrypted"), "{repeated:?}");
    assert_eq!(
        [
            json(&repeated, 0),
            json(&wait_success(&cluster, &["schedule"]).await, 0)
        ],
        [settings.clone(), settings]
    );
    let elsewhere = format!("{}-elsewhere", backups.uri);
    wait_error(&cluster, &["run", "--to", &elsewhere], "one destination").await;

    until("an idle period without writes", || async {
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
    let status = wait_status(&cluster, "the end of the gap", |status| {
        status["last_gap"]["until"].is_string()
    })
    .await;
    assert!(
        status["last_gap"]["reason"]
            .to_string()
            .contains("bristlecone.backupMaxUnshippedBytes"),
        "{status:#}"
    );
    assert!(backups.verify_all() >= 2);
    until_costly("the metrics", || async {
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

    backups
        .schedule(&cluster, &["--continuous", "--keep", "1s", "--force"])
        .await;
    let old_base = first["last_run"]["base"].as_str().expect("a base");
    until_costly("the unencrypted backups to be pruned", || async {
        ensure!(
            store
                .files("backups")
                .iter()
                .all(|file| !file.to_string_lossy().contains(old_base)),
            "{old_base} remains"
        );
        let verified = backups.offline(&["verify", "--all"]);
        ensure!(verified.status.success(), "{verified:?}");
        Ok(())
    })
    .await;
    assert_eq!(
        json(&wait_success(&cluster, &["schedule", "--off"]).await, 0)["destination"],
        Value::Null
    );
    cluster.kill_all();
    assert!(backups.verify_all() >= 1);
}

#[tier(long, idle)]
async fn a_copy_of_the_disks_is_reported_and_spoils_no_backup() {
    let (mut cluster, _store, backups) = single_node("backup-copy", &[]).await;
    backups.run(&cluster, &[]).await;
    cluster.node(1).kill();
    let original = cluster.node(1).data_dir();
    let copy = cluster.node(1).dir.join("copy");
    copy_dir(&original, &copy);
    for (data_dir, rounds) in [(copy, 1), (original, 6)] {
        restart_on(&mut cluster, data_dir).await;
        for round in 0..rounds {
            fill(&cluster, &format!("{round}-of-{rounds}"), 2).await;
        }
        backups.run(&cluster, &[]).await;
    }
    assert!(backups.verify_all() >= 3);
    wait_warning(&cluster, "backup shared").await;
    cluster.kill_all();
    assert_eq!(restored_workflows(&backups).await, 12);
}

#[tier(long, idle)]
async fn damage_is_found_reported_and_replaced() {
    let port = free_port();
    let (cluster, store, backups) = single_node("backup-damage", &[&format!("--metrics-port={port}")]).await;
    assert_eq!(
        backup::command(&cluster, &["status"]).status.code(),
        Some(2),
        "backups are off"
    );
    scrape::wait_for_problem(port, "backup-not-scheduled", true).await;
    let first = backups.run(&cluster, &[]).await;
    wait_status(&cluster, "the new base to be verified", |status| {
        status["last_verified"].is_string()
    })
    .await;

    // A run notices a truncated segment.
    damage_next_run(&cluster, &store, &backups, |bytes| bytes.truncate(bytes.len() - 1)).await;
    assert_eq!(backups.offline(&["list"]).status.code(), Some(2));
    assert_error(&backups.offline(&["prune", "--keep", "0s"]), "backup run --full");
    let second = backups.run(&cluster, &[]).await;
    assert_eq!(second["full"], true);
    wait_status(&cluster, "the next verification", |current| {
        current["last_verified"].as_str() > second["time"].as_str()
    })
    .await;

    // Only reading notices a changed bit. The cluster does that, and then does not wait for the next run.
    damage_next_run(&cluster, &store, &backups, |bytes| bytes[40] ^= 1).await;
    assert_error(&backups.offline(&["prune", "--keep", "0s"]), "checksum mismatch");
    backups.schedule(&cluster, &["--verify-every", "1s"]).await;
    let status = wait_status(&cluster, "a new base", |status| {
        status["last_run"]["base"] != second["base"]
    })
    .await;
    let periods = [&first, &second, &status["last_run"]]
        .map(|run| serde_json::json!({ "from": run["time"], "until": run["time"] }));
    wait_status(&cluster, "the restorable times", |status| {
        status["restorable"] == serde_json::json!(periods)
    })
    .await;
    wait_warning(&cluster, "backup damaged").await;
    scrape::wait_for_problem(port, "backup-damaged", true).await;
    scrape::wait_for_problem(port, "backup-not-scheduled", false).await;
    assert_success(&backups.offline(&["prune", "--keep", "0s", "--yes"]));
    assert_eq!(backups.verify_all(), 1);

    store
        .files("backups")
        .iter()
        .for_each(|file| drop(fs::remove_file(file)));
    wait_status(&cluster, "a base in the emptied store", |current| {
        current["last_run"]["base"] != status["last_run"]["base"]
    })
    .await;
    assert_eq!(backups.verify_all(), 1);
}

#[tier(ci, idle)]
async fn schedule_changes_are_guarded_and_old_bases_expire() {
    let (cluster, store, backups) = single_node("backup-retention", &[]).await;
    let settings = backups.schedule(&cluster, &["--continuous", "--keep", "7d"]).await;
    wait_error(&cluster, &["schedule", "--keep", "7d"], "end continuous backup").await;
    wait_error(
        &cluster,
        &["schedule", "--continuous", "--keep", "6m"],
        "for only 6m instead of 7d",
    )
    .await;
    assert_eq!(json(&wait_success(&cluster, &["schedule"]).await, 0), settings);
    let first =
        wait_status(&cluster, "the first run", |status| status["last_run"].is_object()).await["last_run"].take();

    let changed = wait_success(
        &cluster,
        &["schedule", "--every", "1s", "--full-every", "3s", "--force"],
    )
    .await;
    assert!(stderr(&changed).contains("no longer deleted"), "{changed:?}");
    let status = wait_status(&cluster, "a full backup", |status| {
        status["last_run"]["base"] != first["base"]
    })
    .await;
    assert_eq!(status["restorable"][0]["from"], first["time"]);
    // The last point before the period is kept, so a second one must have left the period.
    let second_time = &status["last_run"]["time"];
    let third = wait_status(&cluster, "another run", |now| now["last_run"]["time"] != *second_time).await;
    wait_status(&cluster, "another run", |now| {
        now["last_run"]["time"] != third["last_run"]["time"]
    })
    .await;
    let sample = format!(", from {}", first["time"].as_str().expect("a time"));
    wait_error(&cluster, &["schedule", "--every", "1s", "--keep", "1s"], &sample).await;

    let forced = wait_success(&cluster, &["schedule", "--every", "1s", "--keep", "1s", "--force"]).await;
    assert!(stderr(&forced).contains(&sample), "{forced:?}");
    wait_success(&cluster, &["schedule", "--every", "1s", "--keep", "1s"]).await;
    let base = status["last_run"]["base"].as_str().expect("a base");
    wait_status(&cluster, "the base to be replaced and pruned", |now| {
        now["restorable"][0]["from"].as_str() > status["last_run"]["time"].as_str()
            && store
                .files("backups")
                .iter()
                .all(|file| !file.to_string_lossy().contains(base))
    })
    .await;
}

#[tier(long, needs(minio))]
async fn a_node_without_access_stops_no_backup_even_as_the_coordinator() {
    let mut cluster = Cluster::unstarted("backup-access", 3);
    let store = ObjectStore::s3().await;
    let backups = Backups::in_store(&store);
    backups.prepare(&mut cluster);
    cluster.start_all();
    cluster.wait_healthy().await;
    backups.schedule(&cluster, &["--continuous"]).await;
    wait_current(&cluster).await;
    cluster.node(1).stop().await;
    cluster
        .node(1)
        .environment
        .push(("AWS_SECRET_ACCESS_KEY".into(), "wrong".into()));
    cluster.node(1).start().expect("started");
    cluster.wait_healthy().await;
    let id = cluster.id_of(1).await;
    let status = status_with_leaders(&cluster).await;
    let namespace_id = Api::new(&cluster.addresses())
        .namespace_id()
        .await
        .expect("a namespace");
    for group in [shard_of(&status, &namespace_id, "during-0"), META_GROUP] {
        let request = TransferLeaderRequest {
            group_id: group,
            node_id: id,
        };
        until("the transfer", || async {
            anyhow::Ok(
                AdminServiceClient::new(connect(&cluster.address(1)).await?)
                    .transfer_leader(request)
                    .await?,
            )
        })
        .await;
    }
    fill(&cluster, "during", 20).await;
    wait_current(&cluster).await;
    let output = wait_success(&cluster, &["run", "--full"]).await;
    assert!(
        stderr(&output).contains(&format!("in place of node {id}")),
        "{output:?}"
    );
    let status = wait_status(&cluster, "a warning", |current| {
        current["warnings"].to_string().contains(&format!("node {id}"))
    })
    .await;
    assert_eq!(
        (&status["last_gap"], status["warnings"].to_string().contains("shared")),
        (&Value::Null, false)
    );
    cluster.kill_all();

    // This store keeps the directories of pruned bases.
    assert_success(&backups.offline(&["prune", "--keep", "0s", "--yes"]));
    let listed = json(&backups.offline(&["list", "-o", "json"]), 0);
    assert_eq!(
        listed["clusters"][0]["bases"].as_array().map(Vec::len),
        Some(1),
        "{listed:#}"
    );
    assert_eq!(backups.verify_all(), 1);
}

#[tier(long)]
async fn a_clean_stop_stores_a_last_restore_point() {
    for count in [1, 3] {
        let mut cluster = Cluster::unstarted("backup-stop", count);
        let store = ObjectStore::directory();
        let backups = Backups::in_store(&store);
        for number in cluster.numbers() {
            cluster
                .node(number)
                .flags
                .push("--set=bristlecone.backupPointInterval=1h".into());
        }
        cluster.start_all();
        cluster.wait_healthy().await;
        backups.schedule(&cluster, &["--continuous"]).await;
        wait_status(&cluster, "the first run", |status| status["last_run"].is_object()).await;
        fill(&cluster, "last", 20).await;
        let exits = futures::future::join_all(cluster.running_nodes().map(Node::stop)).await;
        assert!(exits.iter().all(ExitStatus::success), "{exits:?}");
        assert_eq!(restored_workflows(&backups).await, 20, "{count} nodes");
    }
}

#[tier(long)]
async fn nodes_that_stop_one_by_one_acknowledge_no_write_after_the_last_restore_point() {
    let mut cluster = Cluster::start("backup-staggered", 3).await;
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store);
    backups.schedule(&cluster, &["--continuous"]).await;
    wait_status(&cluster, "the first run", |status| status["last_run"].is_object()).await;
    let api = Api::once(&cluster.address(3));
    let acknowledged = RefCell::new(Vec::new());
    let write = async {
        for id in (0..100_000).map(|number| number.to_string()) {
            if api.start(&id, "W", "unpolled", &(), &id).await.is_ok() {
                acknowledged.borrow_mut().push(id);
            }
        }
    };
    let stop = async {
        for number in [1, 2] {
            assert!(cluster.node(number).stop().await.success());
        }
    };
    tokio::select! {
        () = write => panic!("the nodes do not stop"),
        () = stop => cluster.kill_all(),
    }
    let restored = Cluster::restored("backup-staggered-2", 1, &["--from", &backups.uri]).await;
    let count = Api::new(&restored.addresses()).count("").await.expect("counted");
    let acknowledged = acknowledged.take();
    assert!(
        !acknowledged.is_empty() && count >= acknowledged.len() as i64,
        "{count} of {}",
        acknowledged.len()
    );
}

async fn single_node(name: &str, flags: &[&str]) -> (Cluster, ObjectStore, Backups) {
    let mut cluster = Cluster::unstarted(name, 1);
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store);
    backups.prepare(&mut cluster);
    cluster.node(1).flags.extend(flags.iter().map(ToString::to_string));
    cluster.start_all();
    cluster.wait_healthy().await;
    (cluster, store, backups)
}

async fn restart_on(cluster: &mut Cluster, data_dir: PathBuf) {
    cluster.node(1).kill();
    cluster.node(1).set_data_dir(data_dir);
    cluster.node(1).start().expect("started");
    cluster.wait_healthy().await;
}

/// Takes an incremental backup, and applies `damage` to its log segments.
async fn damage_next_run(cluster: &Cluster, store: &ObjectStore, backups: &Backups, damage: fn(&mut Vec<u8>)) {
    let before = store.files("backups");
    fill(cluster, &format!("after-{}", before.len()), 1).await;
    assert_eq!(backups.run(cluster, &[]).await["full"], false);
    for file in store.files("backups") {
        if file.extension().is_some_and(|extension| extension == "log") && !before.contains(&file) {
            let mut bytes = fs::read(&file).expect("readable");
            damage(&mut bytes);
            fs::write(&file, bytes).expect("written");
        }
    }
}

/// Restores the newest point of a directory, and counts its workflows.
async fn restored_workflows(backups: &Backups) -> i64 {
    let restored = Cluster::restored("backup-restored", 1, &["--from", &backups.uri]).await;
    Api::new(&restored.addresses()).count("").await.expect("counted")
}

/// Starts workflows that each have 16 KiB of random input, and returns the inputs.
async fn fill(cluster: &Cluster, prefix: &str, count: usize) -> Vec<String> {
    let api = &Api::new(&cluster.addresses());
    let start = |number| async move {
        let id = format!("{prefix}-{number}");
        let input = (0..512).map(|_| format!("{:032x}", rand::random::<u128>()));
        let input: String = input.collect();
        api.start(&id, "W", "unpolled", &input, &id).await.expect("started");
        input
    };
    futures::future::join_all((0..count).map(start)).await
}

/// Retries a `backup` command until it fails with `message`. An election can cause other results.
async fn wait_error(cluster: &Cluster, arguments: &[&str], message: &str) {
    let has_message = |output: &Output| output.status.code() == Some(1) && stderr(output).contains(message);
    until(message, || async {
        let output = backup::command(cluster, arguments);
        if has_message(&output) { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Waits until `cluster health` shows a warning.
async fn wait_warning(cluster: &Cluster, warning: &str) {
    until_costly(warning, || async {
        let health = stdout(&cluster.cli(1, &["health"]));
        ensure!(health.contains(&format!("warning: {warning}")), "{health}");
        Ok(())
    })
    .await;
}

async fn applied_indexes(cluster: &Cluster) -> Vec<u64> {
    let status = status_with_leaders(cluster).await;
    status
        .nodes
        .values()
        .flat_map(|node| &node.groups)
        .map(|group| group.applied_index)
        .collect()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}
