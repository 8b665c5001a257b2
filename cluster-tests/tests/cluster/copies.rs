//! A copied data directory never harms the running cluster, and a node that changes address is not mistaken for a copy.

use std::fs;
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::node::{Location, StartMode};
use bristlecone_cluster_tests::wait::{sleep_for, until};
use bristlecone_cluster_tests::{Cluster, Node};
use bristlecone_tier::tier;
use tokio::sync::oneshot;

use super::wait_cli_success;

const NODES: [usize; 3] = [1, 2, 3];
/// How long the original nodes keep running after their directories are copied, so that the copies become outdated.
/// Nodes report their progress to each other once a second.
const DIVERGENCE_TIME: Duration = Duration::from_secs(3);

/// Pauses `original`, and copies its directory to that of `copy`.
async fn pause_and_copy(original: &Node, copy: &Node) {
    original.pause();
    let threads = format!("/proc/{}/task", original.pid().expect("the process is running"));
    until("every thread to stop", || async {
        for thread in fs::read_dir(&threads)? {
            anyhow::ensure!(fs::read_to_string(thread?.path().join("status"))?.contains("T (stopped)"));
        }
        Ok(())
    })
    .await;
    fs::create_dir_all(&copy.dir).expect("created");
    let copied = Command::new("cp")
        .arg("-R")
        .arg(original.data_dir())
        .arg(copy.data_dir())
        .status();
    assert!(copied.expect("cp runs").success());
}

/// Copies each running node in turn. The copies get different ports and no seeds.
async fn snapshot(originals: &mut Cluster) -> Cluster {
    let mut copies = Cluster::empty("copies");
    for number in NODES {
        copies.create(Location::local(), StartMode::Unjoined);
        pause_and_copy(originals.node(number), copies.node(number)).await;
        originals.node(number).resume();
    }
    copies
}

/// Waits for a copy to exit, and asserts that its final error contains both addresses and `message`.
async fn assert_copy_exits(copy: &mut Node, original: &Location, message: &str) {
    assert!(!copy.wait_for_exit().await.success());
    let log = copy.log();
    let last = log
        .lines()
        .rfind(|line| line.contains("cannot run as node"))
        .unwrap_or_else(|| panic!("{log}"));
    assert!(
        [&copy.location.internal, &original.internal, message]
            .iter()
            .all(|part| last.contains(part)),
        "{last}"
    );
}

/// Starts workflows until `stop` fires, and returns their ids. Every start must succeed.
async fn write(api: Api, mut stop: oneshot::Receiver<()>) -> Vec<String> {
    let mut ids = Vec::new();
    while stop.try_recv().is_err() {
        let id = format!("kept-{}", ids.len());
        api.start(&id, "Kept", "unpolled", &(), &id)
            .await
            .expect("the cluster accepts writes");
        ids.push(id);
        sleep_for(Duration::from_millis(50)).await;
    }
    ids
}

async fn assert_workflows_exist(cluster: &mut Cluster, ids: &[String]) {
    cluster.wait_healthy().await;
    for address in cluster.addresses() {
        let api = Api::new(&[address]);
        for id in ids {
            api.describe(id)
                .await
                .unwrap_or_else(|status| panic!("{id} is lost: {status}"));
        }
    }
}

/// Configures each node with the addresses of all nodes as seeds.
fn seed_each_other(cluster: &mut Cluster) {
    let seeds = NODES
        .map(|number| cluster.node(number).location.internal.clone())
        .to_vec();
    for number in NODES {
        cluster
            .node(number)
            .set_start_mode(StartMode::Join { seeds: seeds.clone() });
    }
}

#[tier(long, idle)]
async fn copies_exit_and_originals_lose_nothing() {
    let mut originals = Cluster::start("originals", 3).await;
    let places = NODES.map(|number| originals.node(number).location.clone());
    let api = Api::new(&originals.addresses());
    api.start("before", "Kept", "unpolled", &(), "before")
        .await
        .expect("started");
    let (stop, stopped) = oneshot::channel();
    let writer = tokio::spawn(write(api, stopped));
    let mut copies = snapshot(&mut originals).await;

    // Start all three copies alongside the originals, first without seeds and then with each other as seeds.
    for _ in 0..2 {
        copies.start_all();
        for number in NODES {
            assert_copy_exits(copies.node(number), &places[number - 1], "copy").await;
        }
        seed_each_other(&mut copies);
    }

    // Start one copy while its original is down. The copy has been started more often than the original, so it has the
    // higher incarnation, but it must still exit.
    sleep_for(DIVERGENCE_TIME).await;
    originals.node(2).kill();
    copies.node(2).start().expect("spawn the server");
    assert_copy_exits(copies.node(2), &places[1], "is an older copy").await;
    originals.node(2).start().expect("spawn the server");
    stop.send(()).expect("the writer runs");
    assert_workflows_exist(&mut originals, &writer.await.expect("no start failed")).await;

    // Once the originals are gone, the copies form a working cluster, although they were taken at different times.
    originals.kill_all();
    copies.start_all();
    assert_workflows_exist(&mut copies, &["before".to_string()]).await;
}

#[tier(long, idle)]
async fn a_copy_that_is_ahead_of_the_majority_repairs_itself() {
    let mut originals = Cluster::start("ahead", 3).await;
    let api = Api::new(&originals.addresses());
    let mut copies = Cluster::empty("ahead-copies");
    for number in NODES {
        // The last copy is also ahead by some elections.
        if number == 3 {
            for to in [1, 2, 3, 1, 2] {
                let to = originals.id_of(to).await.to_string();
                wait_cli_success(&originals, 1, &["transfer-leader", "--group", "2", "--to", &to]).await;
            }
        }
        // Enough for every shard.
        for id in (0..20).map(|count| format!("before-{number}-{count}")) {
            api.start(&id, "Kept", "unpolled", &(), &id).await.expect("started");
        }
        copies.create(Location::local(), StartMode::Unjoined);
        pause_and_copy(originals.node(number), copies.node(number)).await;
        originals.node(number).resume();
    }
    originals.kill_all();
    seed_each_other(&mut copies);
    for number in [1, 2] {
        copies.node(number).start().expect("spawn the server");
    }
    let api = Api::new(&[copies.address(1)]);
    let ids: Vec<String> = (0..20).map(|count| format!("after-{count}")).collect();
    for id in &ids {
        until("a start", || api.start(id, "Kept", "unpolled", &(), id)).await;
    }
    copies.node(3).start().expect("spawn the server");
    copies.node(3).wait_for_log("was repaired").await;
    assert_workflows_exist(&mut copies, &ids).await;
    copies.assert_equal_replicas().await;
}

#[tier(long, idle)]
async fn paused_node_is_not_displaced_and_nodes_can_change_address() {
    let mut cluster = Cluster::start("moves", 3).await;
    let ids = ["before".to_string()];
    Api::new(&cluster.addresses())
        .start(&ids[0], "Kept", "unpolled", &(), &ids[0])
        .await
        .expect("started");

    // This copy is fully up to date, so it looks like a node that has moved. The only difference is that the original
    // still listens at the old address.
    let mut copies = Cluster::empty("exact");
    copies.create(Location::local(), StartMode::Unjoined);
    pause_and_copy(cluster.node(3), copies.node(1)).await;
    copies.node(1).start().expect("spawn the server");
    assert_copy_exits(copies.node(1), &cluster.node(3).location, "may be paused").await;
    cluster.node(3).resume();
    assert_workflows_exist(&mut cluster, &ids).await;

    // One node moves, and a listener that never responds takes over its old port.
    for number in NODES {
        cluster.node(number).set_start_mode(StartMode::Unjoined);
    }
    cluster.node(2).kill();
    let former = std::mem::replace(&mut cluster.node(2).location, Location::local());
    let squatter = TcpListener::bind(&former.internal).expect("the port is free");
    cluster.node(2).start().expect("spawn the server");
    assert_workflows_exist(&mut cluster, &ids).await;
    drop(squatter);

    // All nodes move simultaneously, each to another node's address.
    cluster.kill_all();
    let places = NODES.map(|number| cluster.node(number).location.clone());
    for number in NODES {
        cluster.node(number).location = places[number % 3].clone();
    }
    cluster.start_all();
    assert_workflows_exist(&mut cluster, &ids).await;
}
