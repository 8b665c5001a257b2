//! Several nodes join or leave at once, in a cluster whose snapshots take much longer than a change of leader.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::{META_GROUP, leader_of};
use bristlecone_cluster_tests::wait::{sleep_for, until};
use bristlecone_tier::tier;
use rand::RngExt;

use super::{stdout, terms};

const SHARDS: usize = 6;
/// About 4 MiB for each shard, so that a snapshot takes two seconds or more.
const WORKFLOWS: usize = 32 * SHARDS;
const BYTES: usize = 128 << 10;
const RATE: &str = "16mbit";

#[tier(long, alone, slow, needs(root, tc))]
async fn three_nodes_join_and_the_first_three_leave_at_once() {
    let mut cluster = Cluster::on_machines("growth", 3);
    // Six shards suit six nodes, so none splits and the moves stay large. `placement.rs` has growth with splits.
    cluster.node(1).flags.push(format!("--test-shards={SHARDS}"));
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    for number in 0..WORKFLOWS {
        let input: String = (0..BYTES).map(|_| rand::rng().random_range('#'..='[')).collect();
        api.start(&number.to_string(), "W", "unpolled", &input, &number.to_string())
            .await
            .expect("started");
    }

    let before = terms(&cluster).await;
    for number in 4..=6 {
        cluster
            .network()
            .limit_bandwidth(number, RATE)
            .expect("limit the bandwidth");
        cluster.add();
    }
    wait_until_spread(&cluster, 6, 5).await;
    let grown = assert_leader_changes(&cluster, &before, 2).await;
    wait_for_disk_space(&cluster).await;

    let commands = ["n1", "n2", "n3"].map(|name| cluster.spawn_cli(4, &["leave", name, "--timeout", "180s"]));
    wait_until_spread(&cluster, 3, 3).await;
    for (number, mut command) in (1..).zip(commands) {
        assert!(command.wait().expect("the command runs").success());
        cluster.forget(number);
    }
    cluster.wait_healthy().await;
    assert_leader_changes(&cluster, &grown, 3).await;
    assert_eq!(
        Api::new(&cluster.addresses()).count("").await.expect("counted"),
        WORKFLOWS as i64
    );
    cluster.assert_equal_replicas().await;
}

/// Waits until the replicas are spread evenly over `nodes` nodes. The status must show a copy in the meantime.
async fn wait_until_spread(cluster: &Cluster, nodes: usize, meta_voters: usize) {
    let has_shown_copy = Cell::new(false);
    until("the moves to end", || async {
        sleep_for(Duration::from_millis(250)).await;
        has_shown_copy.set(has_shown_copy.get() || stdout(&cluster.cli(4, &["status"])).contains(", copied "));
        let status = cluster.status().await?;
        let mut held = BTreeMap::<u64, usize>::new();
        for shard in &status.shards {
            let led = leader_of(&status, shard.group_id).map(|(_, led)| led);
            ensure!(
                led.is_some_and(|led| led.voters == shard.replicas && led.learners.is_empty()),
                "{led:?}"
            );
            shard
                .replicas
                .iter()
                .for_each(|node| *held.entry(*node).or_default() += 1);
        }
        ensure!(
            held.len() == nodes && held.values().all(|count| *count <= (3 * SHARDS).div_ceil(nodes)),
            "{held:?}"
        );
        ensure!(leader_of(&status, META_GROUP).is_some_and(|(_, led)| led.voters.len() == meta_voters));
        Ok(())
    })
    .await;
    assert!(has_shown_copy.get(), "the status showed no progress");
}

/// Waits until each of the first nodes, which has given up a shard, has flushed its rows and freed that shard's space.
async fn wait_for_disk_space(cluster: &Cluster) {
    let total = (WORKFLOWS * BYTES) as u64;
    until("disk space", || async {
        sleep_for(Duration::from_millis(250)).await;
        let status = cluster.status().await?;
        let first = (1..=3).map(|id| {
            status
                .nodes
                .get(&id)
                .filter(|reply| reply.groups.len() <= SHARDS)?
                .node
                .as_ref()
        });
        let sizes: Vec<u64> = first.map(|node| node.map_or(0, |node| node.data_bytes)).collect();
        ensure!(
            sizes.iter().all(|bytes| (total / 10..total / 10 * 9).contains(bytes)),
            "{sizes:?} of {total}"
        );
        Ok(())
    })
    .await;
}

/// Asserts that no shard's term has risen by more than `max`, and returns the terms.
pub(super) async fn assert_leader_changes(cluster: &Cluster, before: &[u64], max: u64) -> Vec<u64> {
    let after = terms(cluster).await;
    println!("terms rose from {before:?} to {after:?}");
    assert!(before.iter().zip(&after).all(|(before, after)| after - before <= max));
    after
}
