//! Scaling, by running the commands in docs/operate/scaling.md and docs/operate/regions.md.

use std::process::Output;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::leader_of;
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::wait::{TIMEOUT, sleep_for, until, until_limit};
use bristlecone_tier::tier;

use super::pages::Page;
use super::{
    assert_error, assert_success, json, status_with_leaders, stdout, wait_cli_success, wait_error, wait_output,
};

const PAGES: Page<&str> = Page {
    text: concat!(
        include_str!("../../../docs/operate/scaling.md"),
        include_str!("../../../docs/operate/regions.md")
    ),
    parse: commands,
};
/// The sections that have commands. The test runs all commands of each.
const SECTIONS: [&str; 7] = [
    "Follow the progress",
    "Freeze placement",
    "Split or move a shard yourself",
    "Change the replication factor",
    "When a node stays down",
    "What the cluster survives",
    "Prefer a region",
];
/// The region and zone of each node. The last two join later.
const PLACES: [&str; 5] = [
    "region=west,zone=a",
    "region=central,zone=a",
    "region=east,zone=a",
    "region=west,zone=b",
    "region=central,zone=b",
];
/// The numbers of the nodes in the region `west`.
const WEST: [usize; 2] = [1, 4];
/// Three times the shortest delay before a rebuild.
const OUTAGE: Duration = Duration::from_secs(15);
const WORKFLOWS: i64 = 20;

#[tier(ci)]
fn every_section_with_commands_is_tested() {
    assert_eq!(PAGES.titles(), SECTIONS);
}

#[tier(long, slow)]
async fn a_cluster_over_three_regions_grows_as_documented() {
    let mut cluster = Cluster::located("scaling", &PLACES);
    cluster.start_all();
    wait_for_members(&cluster).await;
    let api = Api::new(&cluster.addresses());
    for number in 0..WORKFLOWS {
        api.start(&number.to_string(), "W", "unpolled", &"", &number.to_string())
            .await
            .expect("started");
    }
    let [health] = PAGES.section("What the cluster survives");
    wait_for(&cluster, health, "survives: any one region").await;

    let [freeze, unfreeze] = PAGES.section("Freeze placement");
    wait_for(&cluster, freeze, "placement: frozen").await;
    cluster.add();
    cluster.add();
    wait_for_members(&cluster).await;
    wait_for(&cluster, health, "warning: placement is frozen").await;
    split_and_move_by_hand(&cluster).await;

    let [dry_run, rebalance, list] = PAGES.section("Follow the progress");
    wait_for(&cluster, dry_run, "split off the slots from").await;
    until("a frozen cluster to stay unbalanced", || async {
        let output = run(&cluster, rebalance);
        assert!(!output.status.success(), "{output:?}");
        if output.status.code() == Some(2) && stdout(&output).contains("--unfreeze") {
            Ok(())
        } else {
            Err(output)
        }
    })
    .await;
    wait_for(&cluster, unfreeze, "placement: automatic").await;
    wait_for(&cluster, rebalance, "the cluster is balanced").await;
    let count = json(&run(&cluster, "shard list -o json"), 0)
        .as_array()
        .expect("a list")
        .len();
    assert!(count >= PLACES.len(), "{count} shards");
    assert_eq!(assert_success(&run(&cluster, list)).lines().count(), 1 + count);
    wait_for(&cluster, health, "survives: any one region").await;

    let [prefer] = PAGES.section("Prefer a region");
    wait_for(&cluster, prefer, "preferred region: west").await;
    let west = [cluster.id_of(WEST[0]).await, cluster.id_of(WEST[1]).await];
    wait_for_leaders(&cluster, west, true).await;
    lose_the_preferred_region(&mut cluster, dry_run, west).await;
    let [delay, show] = PAGES.section("When a node stays down");
    wait_for(&cluster, delay, "rebuild after: 30m").await;
    wait_for(&cluster, show, "preferred region: west\nrebuild after: 30m").await;
    lose_the_quorum_and_restart(&mut cluster, dry_run).await;
    wait_for_leaders(&cluster, west, true).await;
    assert_eq!(
        cluster.wait_status().await.shards.len(),
        count,
        "a refused split took effect"
    );
    let ended = wait_cli_success(&cluster, 2, &["configure", "--preferred-region", ""]).await;
    assert!(stdout(&ended).contains("preferred region: none"), "{ended:?}");
    wait_for_leaders(&cluster, west, false).await;

    let [factor] = PAGES.section("Change the replication factor");
    wait_for(&cluster, factor, "replication factor: 5").await;
    if is_full() {
        wait_for(&cluster, rebalance, "the cluster is balanced").await;
        wait_for(&cluster, health, "survives: any one region or any two zones").await;
    }
    assert_eq!(api.count("").await.expect("counted"), WORKFLOWS);
}

async fn split_and_move_by_hand(cluster: &Cluster) {
    let [split, move_replica, describe] = PAGES.section("Split or move a shard yourself");
    // Repeating this command would split the shard again.
    assert!(assert_success(&run(cluster, split)).starts_with("shard 2 has the slots 0-"));
    assert_error(&run(cluster, "shard split 99"), "no shard 99");
    // A region would hold a majority.
    wait_error(|| run(cluster, "shard move 2 --from n3 --to n4"), "cannot move").await;
    wait_for(cluster, move_replica, "shard 2 moved").await;
    let described = wait_for(cluster, describe, "west/b").await;
    assert!(described.contains("east/a"), "{described}");
}

/// Kills two of the five nodes. The others take over, but rebuild nothing.
async fn lose_the_preferred_region(cluster: &mut Cluster, dry_run: &str, west: [u64; 2]) {
    wait_for(cluster, "cluster configure --rebuild-after 5s", "rebuild after: 5s").await;
    for number in WEST {
        cluster.node(number).kill();
    }
    wait_for(
        cluster,
        dry_run,
        "2 of 5 nodes are silent, which is more than a third, so no replica is rebuilt",
    )
    .await;
    if is_full() {
        sleep_for(OUTAGE).await;
    }
    for shard in status_with_leaders(cluster).await.shards {
        assert!(
            shard.replicas.iter().any(|node| west.contains(node)),
            "{shard:?} was rebuilt"
        );
    }
}

/// Also kills the node of the region `east`, which leaves no group with a quorum. Then starts all three again.
async fn lose_the_quorum_and_restart(cluster: &mut Cluster, dry_run: &str) {
    cluster.node(3).kill();
    wait_for(cluster, dry_run, "waiting: quorum lost").await;
    for command in ["shard split 2 --timeout=3s", "shard move 2 --from n2 --to n5"] {
        wait_error(|| run(cluster, command), "quorum lost").await;
    }
    for number in WEST.into_iter().chain([3]) {
        cluster.node(number).start().expect("start the node");
    }
}

/// Waits until every shard has a leader, and the nodes `west` lead all of them, or else only some.
async fn wait_for_leaders(cluster: &Cluster, west: [u64; 2], is_preferred: bool) {
    until_limit("the leaders to follow the preference", 2 * TIMEOUT, || async {
        let status = cluster.status().await?;
        let mut leaders = Vec::new();
        for shard in &status.shards {
            leaders.push(leader_of(&status, shard.group_id).context("a shard has no leader")?.0);
        }
        ensure!(
            leaders.iter().all(|leader| west.contains(leader)) == is_preferred,
            "the leaders are {leaders:?}"
        );
        Ok(())
    })
    .await;
}

/// Waits until all nodes are healthy members. Their leaders need not be balanced.
async fn wait_for_members(cluster: &Cluster) {
    for address in cluster.addresses() {
        wait_for(cluster, "cluster status", &address).await;
    }
}

/// Repeats an idempotent command until it succeeds and prints `expected`, and returns its output.
async fn wait_for(cluster: &Cluster, command: &str, expected: &str) -> String {
    stdout(&wait_output(|| run(cluster, command), command, expected).await)
}

fn run(cluster: &Cluster, command: &str) -> Output {
    let mut words: Vec<&str> = command.split(' ').collect();
    // It would otherwise wait for an hour.
    if command == "cluster rebalance" {
        words.push("--timeout=240s");
    }
    cluster.command(2, words[0], &words[1..])
}

fn commands(text: &'static str) -> Vec<&'static str> {
    text.lines()
        .filter_map(|line| line.strip_prefix("bristlecone "))
        .collect()
}
