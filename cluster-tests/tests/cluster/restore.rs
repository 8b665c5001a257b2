//! A backup is restored into clusters of other sizes, and anything doubtful is refused without losing data.

mod held;
mod interrupted;
mod live_source;
mod setting;
mod splits;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::backup::Backups;
use bristlecone_cluster_tests::node::{Location, StartMode, server_binary};
use bristlecone_cluster_tests::wait::until;
use bristlecone_cluster_tests::{Cluster, Node, backup};
use bristlecone_storage::state::{Direction, Limit, Read, RocksOptions, RocksStore, keys};
use bristlecone_tier::tier;

use super::{assert_error, assert_success, json, stdout};

/// Enough for every shard to have some.
const WORKFLOWS: i64 = 40;

#[tier(ci, idle)]
async fn one_node_is_restored_to_three_that_must_agree_on_the_point() {
    let mut source = Cluster::start("restore-small", 1).await;
    let uri = backup_uri(&mut source);
    let api = Api::new(&source.addresses());
    back_up(&source, &uri).await;
    let mut cluster = Cluster::first_members("restore-shares", 3);
    let earlier = json(&cluster.restore(3, &["--from", &uri, "-o", "json"]), 0);
    start_workflows(&api).await;
    back_up(&source, &uri).await;
    source.kill_all();

    let share = |member| {
        [
            "--from",
            uri.as_str(),
            "--member",
            member,
            "--replication-factor",
            "2",
            "-o",
            "json",
        ]
    };
    assert_success(&cluster.restore(1, &["--from", &uri]));
    assert_eq!(json(&cluster.restore(2, &share("2/3")), 0)["shards_restored"], 2);
    for number in cluster.numbers() {
        cluster.node(number).flags.push("--replication-factor=2".into());
    }
    cluster.start_all();
    wait_for_reason(&cluster, 1, earlier["point"].as_str().expect("an id")).await;

    // The others restart too, which interrupts their first start.
    cluster.kill_all();
    cluster.node(3).wipe();
    cluster.start_all();
    wait_for_reason(&cluster, 1, "has no restored data").await;

    cluster.node(3).kill();
    assert_success(&cluster.restore(3, &share("2/3")));
    cluster.node(3).start().expect("start the node");
    wait_for_reason(&cluster, 2, "was restored on 1 of the first members").await;

    cluster.node(3).kill();
    cluster.node(3).wipe();
    assert_success(&cluster.restore(3, &share("3/3")));
    cluster.node(3).start().expect("start the node");
    cluster.wait_healthy().await;
    assert_eq!(
        Api::new(&cluster.addresses()).count("").await.expect("counted"),
        WORKFLOWS
    );

    // Node 1 restored all shards, and has deleted the one that it did not get.
    let status = until("the status", || cluster.status()).await;
    let id = cluster.id_in_status(&status, 1);
    let foreign = status
        .shards
        .iter()
        .find(|shard| !shard.replicas.contains(&id))
        .expect("two of three replicas");
    cluster.kill_all();
    let store = RocksStore::open_read_only(&cluster.node(1).data_dir().join("state"), RocksOptions::small());
    let slots = keys::slot_range(foreign.first_slot as u16, foreign.end_slot as u16);
    let page = store
        .expect("a store")
        .page(&slots, Direction::Forward, Limit { rows: 1, bytes: 1 });
    assert_eq!(page.expect("readable").rows, []);
}

#[tier(ci, idle)]
async fn a_doubtful_restore_is_refused_and_can_be_repeated() {
    let mut source = Cluster::unstarted("restore-refused", 1);
    let dir = source.node(1).dir.clone();
    let [key, other_key] = ["key", "other-key"].map(|name| generate_key(&dir, name));
    source.node(1).flags.push(format!("--backup-key-file={key}"));
    source.start_all();
    source.wait_healthy().await;
    let uri = backup_uri(&mut source);
    start_workflows(&Api::new(&source.addresses())).await;
    until("an API key", || async {
        let output = source.command(1, "auth", &["key", "create", "kept", "--role", "read", "--cluster"]);
        // An attempt that times out may still take effect.
        let is_listed = || stdout(&source.command(1, "auth", &["key", "list"])).contains("kept");
        if output.status.success() || is_listed() {
            Ok(())
        } else {
            Err(output)
        }
    })
    .await;
    back_up(&source, &uri).await;

    let mut cluster = Cluster::unstarted("restore-target", 1);
    let from = ["--from", &uri, "--key-file", &key];
    let data_dir = cluster.node(1).data_dir();
    let with = |more: &[&'static str]| [&from[..], more].concat();
    assert_error(&source.restore(1, &from), "is not empty: it holds a node of cluster");
    assert_error(&cluster.restore(1, &["--from", &uri]), "--key-file");
    assert_error(&cluster.restore(1, &["--from", &uri, "--key-file", &other_key]), "key");
    assert_error(
        &cluster.restore(1, &with(&["--at", "2001-01-01T00:00:00Z"])),
        "the oldest is from",
    );
    assert_error(
        &cluster.restore(1, &with(&["--at", "2201-01-01T00:00:00Z"])),
        "the backups end at",
    );
    assert_error(&cluster.restore(1, &with(&["--at", "2201-01-01 00:00"])), "zone offset");
    assert_error(&cluster.restore(1, &with(&["--member", "0/3"])), "from 1 to N");
    fs::create_dir(data_dir.join("lost+found")).expect("writable");
    fs::write(data_dir.join("notes.txt"), "mine").expect("writable");
    assert_error(&cluster.restore(1, &from), "it contains notes.txt");
    fs::remove_file(data_dir.join("notes.txt")).expect("still there");

    let chunks = files_with_extension(&dir.join("backups"), "chunk");
    let originals: Vec<Vec<u8>> = chunks.iter().map(|chunk| fs::read(chunk).expect("readable")).collect();
    chunks.iter().try_for_each(fs::remove_file).expect("writable");
    assert_error(&cluster.restore(1, &from), "the backup is incomplete");
    for (chunk, mut bytes) in chunks.iter().zip(originals.clone()) {
        *bytes.last_mut().expect("not empty") ^= 1;
        fs::write(chunk, bytes).expect("writable");
    }
    assert_error(&cluster.restore(1, &from), "is corrupt");
    assert_start_fails(cluster.node(1), "did not finish").await;
    chunks
        .iter()
        .zip(originals)
        .try_for_each(|(chunk, bytes)| fs::write(chunk, bytes))
        .expect("writable");
    let report = assert_success(&cluster.restore(1, &with(&["--if-empty"])));
    for part in [
        "shards: 3 of 3",
        "revoked after the point",
        "bristlecone cluster take-over",
    ] {
        assert!(report.contains(part), "{report}");
    }

    assert_error(&cluster.restore(1, &from), "is not empty: it holds a restore of point");
    assert_error(&cluster.restore(1, &with(&["--if-empty", "--clone"])), "is not empty");
    assert!(assert_success(&cluster.restore(1, &with(&["--if-empty"]))).contains("nothing to do"));

    let seeds = vec![source.node(1).location.internal.clone()];
    let node = cluster.node(1);
    node.set_start_mode(StartMode::Unjoined);
    assert_start_fails(node, "holds a restored backup").await;
    node.set_start_mode(StartMode::Join { seeds });
    assert_start_fails(node, "was not created from that").await;
    assert_eq!(until("the status", || source.status()).await.members.len(), 1);
    node.set_start_mode(StartMode::Bootstrap);
    // This interrupts the first start after it has created the Raft groups.
    fs::create_dir(data_dir.join("identity.new")).expect("writable");
    assert_start_fails(node, "identity.new").await;
    fs::remove_dir(data_dir.join("identity.new")).expect("still there");
    cluster.start_all();
    cluster.wait_healthy().await;
    assert_eq!(
        Api::new(&cluster.addresses()).count("").await.expect("counted"),
        WORKFLOWS
    );
    until("the API key, and no backup settings", || async {
        ensure!(stdout(&cluster.command(1, "auth", &["key", "list"])).contains("kept"));
        let status = backup::status(&cluster)?;
        ensure!(!status.to_string().contains(&uri), "{status}");
        Ok(())
    })
    .await;

    // An init container runs at every start, also when the backups are gone.
    fs::remove_dir_all(dir.join("backups")).expect("writable");
    assert!(assert_success(&cluster.restore(1, &with(&["--if-empty"]))).contains("holds a node of cluster"));
}

/// Returns a location for backups that is removed with the cluster.
fn backup_uri(cluster: &mut Cluster) -> String {
    let dir = cluster.node(1).dir.join("backups");
    fs::create_dir_all(&dir).expect("writable");
    format!("file://{}", dir.display())
}

async fn back_up(cluster: &Cluster, uri: &str) {
    Backups {
        uri: uri.to_string(),
        key_file: None,
        environment: Vec::new(),
    }
    .run(cluster, &[])
    .await;
}

async fn start_workflows(api: &Api) {
    let starts = (0..WORKFLOWS).map(|n| async move {
        let id = format!("w-{n}");
        api.start(&id, "W", "backlog", &(), &id).await.expect("started");
    });
    futures::future::join_all(starts).await;
}

/// Starts a node with a restored directory that joins `cluster`.
fn join_restored(cluster: &mut Cluster, arguments: &[&str]) -> usize {
    let seeds = vec![cluster.node(1).location.internal.clone()];
    let number = cluster.create(Location::local(), StartMode::Join { seeds });
    assert_success(&cluster.restore(number, arguments));
    cluster.node(number).start().expect("start the node");
    number
}

/// Waits until a node that is in no cluster tells clients `reason`.
async fn wait_for_reason(cluster: &Cluster, number: usize, reason: &str) {
    let api = Api::once(&cluster.address(number));
    until(reason, || async {
        let status = api.count("").await.expect_err("no cluster may form");
        ensure!(status.message().contains(reason), "{status}");
        Ok(())
    })
    .await;
}

async fn assert_start_fails(node: &mut Node, message: &str) {
    node.start().expect("start the node");
    assert_eq!(node.wait_for_exit().await.code(), Some(1), "{}", node.log());
    assert!(node.log().contains(message), "{}", node.log());
}

fn generate_key(dir: &Path, name: &str) -> String {
    fs::create_dir_all(dir).expect("writable");
    let path = dir.join(name).display().to_string();
    let output = std::process::Command::new(server_binary())
        .args(["backup", "generate-key", &path])
        .output();
    assert_success(&output.expect("run the CLI"));
    path
}

/// Returns the files below `dir` that have this extension.
pub(super) fn files_with_extension(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(dir)
        .expect("readable")
        .map(|entry| entry.expect("readable").path())
    {
        if path.is_dir() {
            found.extend(files_with_extension(&path, extension));
        } else if path.extension().is_some_and(|own| own == extension) {
            found.push(path);
        }
    }
    found
}
