//! A node rejects peers from other clusters, other nodes' data directories, and garbage on its ports.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::node::{Location, StartMode};
use bristlecone_cluster_tests::wait::until;
use bristlecone_tier::tier;
use rand::{Rng, SeedableRng};

#[tier(ci, idle)]
async fn rejects_node_of_another_cluster() {
    let mut ours = Cluster::start("ours", 1).await;
    let mut other = Cluster::start("other", 1).await;
    let seed = ours.node(1).location.internal.clone();

    // A member of one cluster cannot join another.
    let output = other.cli(1, &["join", &seed]);
    super::assert_error(&output, "");
    assert!(!super::stderr(&output).is_empty());

    // Restarting it with the other cluster as its seed fails too.
    other.node(1).stop().await;
    other.node(1).set_start_mode(StartMode::Join { seeds: vec![seed] });
    other.node(1).start().expect("spawn the server");
    let ended = other.node(1).wait_for_exit().await;
    assert_eq!(ended.code(), Some(1), "{ended}");
    assert!(
        other.node(1).log().contains("cluster ID mismatch"),
        "{}",
        other.node(1).log()
    );
    ours.wait_healthy().await;
}

#[tier(long, idle)]
async fn rejects_another_cluster_at_a_members_address() {
    let mut ours = Cluster::start("two", 3).await;
    let location = ours.node(3).location.clone();
    ours.node(3).kill();
    // A node with an empty directory must refuse to bootstrap at a member's address, because it could be that member
    // with its disk unmounted.
    let mut other = Cluster::empty("taken");
    other.add_at(location.clone());
    assert_eq!(other.node(1).wait_for_exit().await.code(), Some(1));
    assert!(
        other.node(1).log().contains("is expected at this address"),
        "{}",
        other.node(1).log()
    );
    // A cluster that was bootstrapped elsewhere may move to the address.
    other.node(1).location = Location::local();
    other.node(1).start().expect("spawn the server");
    other.wait_healthy().await;
    other.node(1).stop().await;
    other.node(1).location = location;
    other.node(1).start().expect("spawn the server");
    // Our nodes dial the other cluster's node, and both sides log why the connection is rejected.
    ours.node(1).wait_for_log("cluster ID mismatch").await;
    other.node(1).wait_for_log("cluster ID mismatch").await;
    until("the mismatch in the status", || async {
        let status = super::stdout(&ours.cli(1, &["status"]));
        ensure!(
            status.contains("wrong-cluster") && status.contains("cluster ID mismatch"),
            "{status}"
        );
        Ok(())
    })
    .await;
    let api = Api::new(&[ours.address(1)]);
    api.start("goes-on", "W", "q", &(), "goes-on")
        .await
        .expect("two of three are enough");
}

#[tier(ci, idle)]
async fn rejects_foreign_data_directories() {
    let mut cluster = Cluster::start("dirs", 3).await;

    // Start a node on a directory that is in use.
    let twin = cluster.create(Location::local(), StartMode::Unjoined);
    let taken = cluster.node(2).data_dir();
    cluster.node(twin).set_data_dir(taken.clone());
    cluster.node(twin).start().expect("spawn the server");
    assert_eq!(cluster.node(twin).wait_for_exit().await.code(), Some(1));
    assert!(
        cluster.node(twin).log().contains("another process uses"),
        "{}",
        cluster.node(twin).log()
    );

    // Run a copy alongside the original. The cluster talks to only one of them.
    cluster.node(2).stop().await;
    let copied = cluster.node(twin).dir.join("copy");
    copy_dir(&taken, &copied);
    cluster.node(2).start().expect("spawn the server");
    cluster.wait_healthy().await;
    cluster.node(twin).set_data_dir(copied);
    cluster.node(twin).start().expect("spawn the server");
    let complaint = "copy of its data directory";
    until("a log line about the copy", || {
        let logs: Vec<String> = (1..=4).map(|number| cluster.node(number).log()).collect();
        async move {
            ensure!(logs.iter().any(|log| log.contains(complaint)), "no node has logged it");
            Ok(())
        }
    })
    .await;
    cluster.node(twin).kill();

    // Start a node on a directory that has files but no identity.
    let stranger = cluster.node(twin).dir.join("stranger");
    fs::create_dir_all(stranger.join("log")).expect("created");
    fs::write(stranger.join("log").join("notes.txt"), "mine").expect("written");
    cluster.node(twin).set_data_dir(stranger.clone());
    cluster.node(twin).set_start_mode(StartMode::Bootstrap);
    cluster.node(twin).start().expect("spawn the server");
    assert_eq!(cluster.node(twin).wait_for_exit().await.code(), Some(1));
    assert!(
        cluster.node(twin).log().contains("no identity file"),
        "{}",
        cluster.node(twin).log()
    );
    assert!(stranger.join("log").join("notes.txt").exists());
    cluster.forget(twin);
}

#[tier(long, idle)]
async fn survives_garbage_on_every_port() {
    let mut cluster = Cluster::start("garbage", 3).await;
    let mut random = rand::rngs::StdRng::seed_from_u64(7);
    for number in cluster.numbers() {
        let location = cluster.node(number).location.clone();
        for port in [location.internal, location.api] {
            for length in [1, 9, 1_000, 100_000] {
                let mut bytes = vec![0; length];
                random.fill_bytes(&mut bytes);
                // The node may close the connection at any point.
                let sent = TcpStream::connect(&port).and_then(|mut stream| stream.write_all(&bytes));
                drop(sent);
            }
            // Send a frame or header whose declared length exceeds every limit.
            let sent = TcpStream::connect(&port).and_then(|mut stream| stream.write_all(&[0xff; 64]));
            drop(sent);
            let sent = TcpStream::connect(&port).and_then(|mut stream| stream.write_all(b"GET / HTTP/1.1\r\n\r\n"));
            drop(sent);
        }
    }
    cluster.assert_no_node_exited();
    cluster.wait_healthy().await;
    for number in cluster.numbers() {
        let id = format!("after-garbage-{number}");
        Api::new(&[cluster.address(number)])
            .start(&id, "W", "q", &(), &id)
            .await
            .expect("the node serves requests");
        let log = cluster.node(number).log();
        assert!(!log.contains("panic"), "{log}");
    }
}

pub(super) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("created");
    for entry in fs::read_dir(from).expect("the path exists") {
        let entry = entry.expect("readable");
        let source = entry.path();
        let target = to.join(entry.file_name());
        if source.is_dir() {
            copy_dir(&source, &target);
        } else {
            fs::copy(&source, &target).expect("copied");
        }
    }
}

#[tier(ci, idle)]
fn cli_exits_quietly_on_broken_pipe() {
    // `bristlecone … | head` must exit without an error.
    let mut command = std::process::Command::new(bristlecone_cluster_tests::node::server_binary());
    let command = command.args(["debug", "rpcs"]).stdout(std::process::Stdio::piped());
    let mut process = command
        .stderr(std::process::Stdio::piped())
        .spawn()
        .expect("start succeeds");
    drop(process.stdout.take());
    let output = process.wait_with_output().expect("wait for completion");
    assert_eq!(super::assert_success(&output), "");
    assert_eq!(super::stderr(&output), "");
}
