//! A node with a corrupt log or identity refuses to start and names the file. Its replacement recovers from the other
//! replicas. A corrupt state store needs no replacement (`repair.rs`).

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_tier::tier;

/// Also covers a corrupt identity, which has the same remedy.
#[tier(ci, idle)]
async fn corrupt_log_is_detected() {
    let mut cluster = Cluster::start("log", 3).await;
    let histories = write(&cluster).await;
    cluster.node(3).stop().await;

    let identity = cluster.node(3).data_dir().join("identity");
    let intact = fs::read(&identity).expect("readable");
    flip(&identity, 20);
    assert_start_fails(&mut cluster, &identity).await;
    fs::write(&identity, intact).expect("writable");

    let segment = first_file(&cluster.node(3).data_dir().join("log"), |bytes| {
        bytes.iter().any(|byte| *byte != 0)
    });
    // Corrupt data that was synced long ago. Corruption at the end would look like a torn write.
    flip(&segment, 4_500);
    assert_start_fails(&mut cluster, &segment).await;
    replace(&mut cluster, &histories).await;
}

/// Starts workflows with enough input to fill several files, and returns their ids and encoded histories.
pub(super) async fn write(cluster: &Cluster) -> Vec<(String, Vec<u8>)> {
    let api = Api::new(&cluster.addresses());
    let mut histories = Vec::new();
    for number in 0..60 {
        let id = format!("kept-{number}");
        api.start(&id, "Kept", "unpolled", &format!("{number:02000}"), &id)
            .await
            .expect("started");
        histories.push((id.clone(), history(&api, &id).await));
    }
    histories
}

async fn history(api: &Api, id: &str) -> Vec<u8> {
    let events = api.history(id, "").await.expect("it exists");
    events
        .iter()
        .flat_map(bristlecone_proto::Message::encode_to_vec)
        .collect()
}

/// Asserts that node 3 fails to start and names `file` in its error.
async fn assert_start_fails(cluster: &mut Cluster, file: &Path) {
    let node = cluster.node(3);
    node.start().expect("spawn the server");
    let ended = node.wait_for_exit().await;
    assert!(!ended.success());
    let name = file.file_name().expect("a file").to_string_lossy().into_owned();
    let log = node.log();
    assert!(
        log.lines().rev().take(5).any(|line| line.contains(&name)),
        "the error does not name {name}:\n{log}"
    );
}

/// Replaces node 3 with an empty one, and asserts that every node returns the expected histories.
async fn replace(cluster: &mut Cluster, histories: &[(String, Vec<u8>)]) {
    super::status_with_leaders(cluster).await;
    let removed = cluster.cli(1, &["remove", "n3", "--force"]);
    super::assert_success(&removed);
    cluster.replace(3);
    cluster.node(3).start().expect("spawn the server");
    cluster.wait_healthy().await;
    assert_histories(cluster, histories).await;
}

/// Asserts that every node returns the expected histories.
pub(super) async fn assert_histories(cluster: &Cluster, histories: &[(String, Vec<u8>)]) {
    for number in cluster.numbers() {
        let api = Api::new(&[cluster.address(number)]);
        for (id, expected) in histories {
            assert!(
                history(&api, id).await == *expected,
                "node {number} returned a different history for {id}"
            );
        }
    }
}

pub(super) fn flip(file: &Path, offset: u64) {
    flip_in(
        &OpenOptions::new()
            .read(true)
            .write(true)
            .open(file)
            .expect("the path exists"),
        offset,
    );
}

pub(super) fn flip_in(open: &File, offset: u64) {
    let mut byte = [0];
    open.read_exact_at(&mut byte, offset)
        .expect("the offset is within the file");
    open.write_all_at(&[byte[0] ^ 0x10], offset).expect("writable");
}

pub(super) fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(dir)
        .expect("the path exists")
        .map(|entry| entry.expect("readable").path())
        .collect();
    files.sort();
    files
}

fn first_file(dir: &Path, wanted: impl Fn(&[u8]) -> bool) -> PathBuf {
    let found = files(dir)
        .into_iter()
        .find(|path| wanted(&fs::read(path).expect("readable")));
    found.expect("a matching file exists")
}
