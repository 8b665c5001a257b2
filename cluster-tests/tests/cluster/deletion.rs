//! The commands of `docs/operate/deletion.md` remove a deleted workflow's bytes from all files, and nothing else.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, execution};
use bristlecone_cluster_tests::archival;
use bristlecone_cluster_tests::backup::{self, Backups};
use bristlecone_cluster_tests::node::server_binary;
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::temporal::api::workflowservice::v1::DeleteWorkflowExecutionRequest;
use bristlecone_tier::tier;

use super::pages::Page;
use super::{assert_success, stderr, wait_cli_error};

const PAGE: Page<Vec<&str>> = Page {
    text: include_str!("../../../docs/operate/deletion.md"),
    parse: commands,
};

#[tier(long)]
async fn a_deleted_workflow_is_erased_from_the_nodes_and_the_backups() {
    let [erase] = PAGE.section("Erase it from the cluster");
    let [full_backup, prune] = PAGE.section("Erase it from the backups");
    let run = |cluster: &Cluster, words: &[&str]| {
        assert_success(&cluster.command(1, words[0], &[&words[1..], &["--timeout", "2m"]].concat()))
    };

    let mut cluster = Cluster::unstarted("deletion", 3);
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store);
    backups.prepare(&mut cluster);
    cluster.start_all();
    cluster.wait_healthy().await;
    backups.schedule(&cluster, &["--continuous"]).await;
    let mut directories = Vec::new();
    for number in cluster.numbers() {
        let data = cluster.node(number).data_dir();
        directories.push((data.join("log"), data.join("state")));
    }

    // Both payloads are large enough for a blob file, and the second keeps that file in use.
    let api = Api::new(&cluster.addresses());
    let secret = random_text();
    let kept = random_text();
    let secret_id = format!("order-{:032x}", rand::random::<u128>());
    api.start(&secret_id, "W", "q", &secret, "1").await.expect("started");
    let kept_run = api.start("kept", "W", "q", &kept, "2").await.expect("started");
    // An erasure moves the payload from the log to the files of the store. The signal puts it into the log again.
    run(&cluster, &erase);
    api.signal(&secret_id, "s", &secret, "3").await.expect("signaled");
    let kept_history = api.history("kept", &kept_run).await.expect("a history");

    delete(&api, &secret_id).await;
    until("the workflow to be gone", || async {
        match api.describe(&secret_id).await {
            Err(status) if status.code() == tonic::Code::NotFound => Ok(()),
            other => Err(other),
        }
    })
    .await;
    backup::wait_current(&cluster).await;

    let mut old_files = Vec::new();
    for (log, state) in &directories {
        until("the payload in a node's files", || async {
            anyhow::ensure!(!containing(files(log), &secret).is_empty(), "not in {}", log.display());
            anyhow::ensure!(
                !containing(files(state), &secret).is_empty(),
                "not in {}",
                state.display()
            );
            Ok(())
        })
        .await;
        old_files.extend(files(state).into_iter().filter(|file| is_table(file)));
    }
    assert!(!containing(store.files("backups"), &secret).is_empty());

    assert!(run(&cluster, &erase).starts_with("Erased the deleted data on nodes"));
    backup::wait_success(&cluster, &full_backup[1..]).await;
    // The harness names the destination itself.
    assert_eq!(prune[..3], ["backup", "prune", "--from"]);
    assert_success(&backups.offline(&[&["prune", "--yes"], &prune[4..]].concat()));

    let none: [PathBuf; 0] = [];
    for (log, state) in &directories {
        assert_eq!(containing(files(log), &secret), none);
        assert_eq!(containing(files(state), &secret), none);
        assert!(!containing(files(state), &kept).is_empty());
    }
    // A search cannot see into compressed tables, so none of the old ones may be left.
    assert!(!old_files.is_empty());
    old_files.retain(|file| file.exists());
    assert_eq!(old_files, none);
    assert_eq!(containing(store.files("backups"), &secret), none);
    assert_eq!(containing(store.files("backups"), &secret_id), none);
    assert_eq!(api.history("kept", &kept_run).await.expect("a history"), kept_history);

    let absent = format!("node {} (does not respond", cluster.id_of(3).await);
    cluster.node(3).kill();
    wait_cli_error(&cluster, 1, &["erase-deleted", "--timeout", "2s"], &absent).await;
    // The restart replaces the manifest, which may have had the id.
    cluster.node(3).start().expect("started");
    cluster.wait_healthy().await;
    let (log, state) = &directories[2];
    assert_eq!(containing([files(log), files(state)].concat(), &secret_id), none);

    let restored = Cluster::restored("deletion-restored", 1, &["--from", &backups.uri]).await;
    let api = Api::new(&restored.addresses());
    assert_eq!(api.history("kept", &kept_run).await.expect("a history"), kept_history);
    let missing = api.describe(&secret_id).await.expect_err("it was deleted");
    assert_eq!(missing.code(), tonic::Code::NotFound);
}

#[tier(long, idle, needs(minio))]
async fn a_workflow_that_is_deleted_during_its_upload_is_erased_from_the_archive() {
    let [delete_archived] = PAGE.section("Erase it from an archive");
    let store = ObjectStore::s3().await;
    let uri = store.uri("archive");
    let mut cluster = Cluster::unstarted("deletion-archive", 1);
    archival::configure(&mut cluster, &uri);
    store.configure(cluster.node(1));
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    archival::enable(&api, "", Duration::from_secs(86_400)).await;

    store.pause_after(40_000);
    let input: Vec<String> = (0..10).map(|_| random_text()).collect();
    archival::close_run(&api, "order-17", &input).await;
    until("an upload", || async { store.is_paused().then_some(()).ok_or("none") }).await;
    delete(&api, "order-17").await;
    wait_cli_error(
        &cluster,
        1,
        &["erase-deleted", "--timeout", "2s"],
        "an upload to an archive",
    )
    .await;

    store.start();
    assert_success(&cluster.cli(1, &["erase-deleted", "--timeout", "2m"]));
    let mut command = Command::new(server_binary());
    for word in delete_archived {
        command.arg(match word {
            "s3://my-bucket/archive" => &uri,
            "orders" => NAMESPACE,
            other => other,
        });
    }
    command.arg("--yes").envs(store.env());
    assert!(assert_success(&command.output().expect("the CLI runs")).contains("histories: 1"));
    assert!(stderr(&command.output().expect("the CLI runs")).contains("has no such run"));
}

async fn delete(api: &Api, workflow_id: &str) {
    let request = DeleteWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(execution(workflow_id, "")),
    };
    let delete = api.call(request, async |mut client, request| {
        client.delete_workflow_execution(request).await
    });
    delete.await.expect("deleted");
}

/// Returns the words after `bristlecone` in each command of a section.
fn commands(section: &'static str) -> Vec<Vec<&'static str>> {
    section
        .lines()
        .filter_map(|line| line.strip_prefix("bristlecone "))
        .map(|command| command.split(' ').collect())
        .collect()
}

/// Returns 8 KiB of text that LZ4 leaves as it is.
fn random_text() -> String {
    let bytes: Vec<u8> = (0..6 << 10).map(|_| rand::random()).collect();
    STANDARD.encode(bytes)
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).expect("a directory");
    entries.flatten().map(|entry| entry.path()).collect()
}

fn is_table(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "sst")
}

/// Returns the files with any of the first pieces of `text`. The log's sector headers divide a longer text.
fn containing(mut files: Vec<PathBuf>, text: &str) -> Vec<PathBuf> {
    const PIECE: usize = 24;
    let pieces: Vec<&str> = (0..8)
        .filter_map(|number| text.get(number * PIECE..(number + 1) * PIECE))
        .collect();
    files.retain(|file| {
        let content = content(file);
        pieces.iter().any(|piece| content.contains(*piece))
    });
    files
}

/// Returns a file's content, decompressed if it is a backup's object, and without its empty pages.
fn content(file: &Path) -> String {
    const PAGE_BYTES: usize = 4096;
    // The file may have been deleted since it was listed.
    let mut bytes = fs::read(file).unwrap_or_default();
    if bytes.starts_with(b"BCBK") {
        // `src/objects/frame.rs` describes the layout. Decoding fails for an object that is still being written.
        let body = bytes.get(34..bytes.len().saturating_sub(32)).unwrap_or_default();
        bytes = zstd::stream::decode_all(body).unwrap_or_default();
    }
    let empty = [0_u8; PAGE_BYTES];
    let pages: Vec<&[u8]> = bytes.chunks(PAGE_BYTES).filter(|page| **page != empty[..]).collect();
    String::from_utf8_lossy(&pages.concat()).into_owned()
}
