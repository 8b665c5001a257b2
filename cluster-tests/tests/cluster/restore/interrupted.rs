//! A restore waits for its object store, and does not repeat the work of an attempt that failed.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::backup::Backups;
use bristlecone_cluster_tests::node::server_binary;
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_cluster_tests::preload::forbid_static_destructors;
use bristlecone_cluster_tests::wait::within;
use bristlecone_tier::tier;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::{back_up, backup_uri, files_with_extension};
use crate::{assert_error, assert_success, stderr};

/// This many workflows with an input of 1 MiB fill more than one chunk.
const LARGE_WORKFLOWS: i64 = 20;

#[tier(long, needs(minio))]
async fn a_restore_and_a_verification_wait_for_the_end_of_an_outage() {
    let store = ObjectStore::s3().await;
    let mut source = Cluster::unstarted("restore-outage", 1);
    let backups = Backups::in_store(&store);
    backups.prepare(&mut source);
    source.start_all();
    source.wait_healthy().await;
    backups.run(&source, &[]).await;
    source.kill_all();
    let data_dir = source.node(1).dir.join("new").display().to_string();
    for arguments in [&["restore", "--data-dir", &data_dir][..], &["verify"]] {
        store.stop();
        assert_error(
            &backups.offline(&[arguments, &["--retry-for", "0s"]].concat()),
            "cannot list",
        );
        let mut command = Command::new(server_binary());
        command
            .arg("backup")
            .args(arguments)
            .args(["--from", &backups.uri])
            .envs(store.env());
        let mut child = command
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("runs");
        let mut messages = BufReader::new(child.stderr.take().expect("piped")).lines();
        let message = within("a message", messages.next_line()).await.expect("readable");
        assert!(
            message
                .as_ref()
                .is_some_and(|line| line.contains("unavailable; retrying")),
            "{message:?}"
        );
        store.start();
        assert!(within("the command", child.wait()).await.expect("it ran").success());
    }
}

#[tier(long)]
async fn each_attempt_reads_only_what_the_earlier_ones_have_not_loaded() {
    let mut source = Cluster::unstarted("restore-interrupted", 1);
    source.node(1).flags.push("--test-shards=1".into());
    source.start_all();
    source.wait_healthy().await;
    let uri = backup_uri(&mut source);
    let api = Api::new(&source.addresses());
    let dir = source.node(1).dir.join("backups");
    // Returns the shard's objects, oldest first.
    let objects = |extension| {
        let mut files = files_with_extension(&dir, extension);
        files.retain(|file| {
            ["/log/2/", "/2-"]
                .iter()
                .any(|group| file.to_string_lossy().contains(group))
        });
        files.sort_by_key(|file| {
            file.metadata()
                .and_then(|metadata| metadata.modified())
                .expect("readable")
        });
        files
    };
    for id in (0..LARGE_WORKFLOWS).map(|number| number.to_string()) {
        api.start(&id, "W", "q", &"x".repeat(1 << 20), &id)
            .await
            .expect("started");
    }
    let write_and_back_up = async |id: &str| {
        api.start(id, "W", "q", &(), id).await.expect("started");
        back_up(&source, &uri).await;
    };
    for id in ["in the base", "in the first segment", "in the second", "in the third"] {
        write_and_back_up(id).await;
    }
    let chunks = objects("chunk");
    let logs = objects("log");
    assert!(chunks.len() > 1 && logs.len() > 2, "{chunks:?} {logs:?}");
    let all = [chunks.as_slice(), &logs].concat();
    source.kill_all();

    // Each attempt fails at a later object, and would fail earlier if it read the loaded ones again.
    let mut cluster = Cluster::unstarted("restore-continued", 1);
    let mut loaded = 0;
    forbid_static_destructors(cluster.node(1));
    for failing in [1, all.len() - 2, all.len() - 1] {
        flip_last_bit(&all[failing..=failing]);
        let name = all[failing].file_name().expect("a file").display();
        assert_error(&cluster.restore(1, &["--from", &uri]), &format!("{name} is corrupt"));
        flip_last_bit(&all[loaded..=failing]);
        loaded = failing;
    }
    let output = cluster.restore(1, &["--from", &uri]);
    assert_success(&output);
    assert!(
        stderr(&output).contains("continuing the interrupted restore"),
        "{output:?}"
    );
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    assert_eq!(api.count("").await.expect("counted"), LARGE_WORKFLOWS + 4);
    assert_eq!(api.list("").await.expect("listed").len() as i64, LARGE_WORKFLOWS + 4);
}

#[tier(long)]
async fn an_interrupted_restore_that_continues_to_an_earlier_point_drops_the_later_rows() {
    let mut source = Cluster::unstarted("restore-later", 1);
    source.node(1).flags.push("--test-shards=1".into());
    source.start_all();
    source.wait_healthy().await;
    let uri = backup_uri(&mut source);
    let api = Api::new(&source.addresses());
    let backups = Backups {
        uri: uri.clone(),
        key_file: None,
        environment: Vec::new(),
    };
    let mut points = Vec::new();
    // The first input makes the base larger than the log, so that these points share it.
    for (id, bytes) in [("kept", 1 << 20), ("loaded", 1), ("not loaded", 1)] {
        api.start(id, "W", "q", &"x".repeat(bytes), id).await.expect("started");
        points.push(backups.run(&source, &[]).await);
    }
    let mut logs = files_with_extension(&source.node(1).dir.join("backups"), "log");
    logs.retain(|file| file.to_string_lossy().contains("/log/2/"));
    logs.sort();
    points.push(backups.run(&source, &["--full"]).await);
    source.kill_all();
    flip_last_bit(&logs[logs.len() - 1..]);

    let point = |number: usize| {
        [
            "--from",
            uri.as_str(),
            "--point",
            points[number]["id"].as_str().expect("an id"),
        ]
    };
    let continues_to = |cluster: &mut Cluster, number| {
        assert_error(&cluster.restore(1, &point(2)), "is corrupt");
        let output = cluster.restore(1, &point(number));
        assert_success(&output);
        stderr(&output).contains("continuing the interrupted restore")
    };
    assert!(
        !continues_to(&mut Cluster::unstarted("restore-other-base", 1), 3),
        "the rows are from another base"
    );
    let mut cluster = Cluster::unstarted("restore-earlier", 1);
    assert!(continues_to(&mut cluster, 0));
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    api.describe("kept").await.expect("restored");
    assert_eq!(
        api.describe("loaded").await.expect_err("it is later").code(),
        tonic::Code::NotFound
    );
}

/// Corrupts intact files, and repairs those that it has corrupted before.
fn flip_last_bit(files: &[PathBuf]) {
    for file in files {
        let mut bytes = fs::read(file).expect("readable");
        *bytes.last_mut().expect("not empty") ^= 1;
        fs::write(file, bytes).expect("writable");
    }
}
