//! Scaling, by running the commands in docs/operate/scaling.md and docs/operate/regions.md.

use std::process::Output;

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::{RECOVERY_TIMEOUT, leader_of};
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::{Cluster, until};

use super::{assert_error, assert_success, json, stderr, stdout};

const PAGES: [&str; 2] =
    [include_str!("../../../docs/operate/scaling.md"), include_str!("../../../docs/operate/regions.md")];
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
const PLACES: [(&str, &str); 5] = [("west", "a"), ("central", "a"), ("east", "a"), ("west", "b"), ("central", "b")];
const WORKFLOWS: i64 = 20;

#[test]
fn every_section_with_commands_is_tested() {
    let titles = PAGES.into_iter().flat_map(str::lines).filter_map(|line| line.strip_prefix("## "));
    assert_eq!(titles.filter(|title| !commands(title).is_empty()).collect::<Vec<_>>(), SECTIONS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_over_three_regions_grows_as_documented() {
    let mut cluster = Cluster::unstarted("scaling", PLACES.len());
    for (number, (region, zone)) in (1..).zip(PLACES) {
        cluster.node(number).flags.push(format!("--locality=region={region},zone={zone}"));
    }
    start(&mut cluster, &[1, 2, 3]).await;
    let api = Api::new(&cluster.addresses()[..3]);
    for number in 0..WORKFLOWS {
        api.start(&number.to_string(), "W", "unpolled", &"", &number.to_string()).await.expect("started");
    }
    let [health] = section("What the cluster survives");
    wait_for(&cluster, health, "survives: any one region").await;

    let [freeze, unfreeze] = section("Freeze placement");
    wait_for(&cluster, freeze, "placement: frozen").await;
    start(&mut cluster, &[4, 5]).await;
    wait_for(&cluster, health, "warning: placement is frozen").await;
    split_and_move_by_hand(&cluster).await;

    let [dry_run, rebalance, list] = section("Follow the progress");
    wait_for(&cluster, dry_run, "split off the slots from").await;
    until("a frozen cluster to stay unbalanced", RECOVERY_TIMEOUT, || async {
        let output = run(&cluster, rebalance);
        assert!(!output.status.success(), "{output:?}");
        if output.status.code() == Some(2) && stdout(&output).contains("--unfreeze") { Ok(()) } else { Err(output) }
    })
    .await;
    wait_for(&cluster, unfreeze, "placement: automatic").await;
    wait_for(&cluster, rebalance, "the cluster is balanced").await;
    let count = json(&run(&cluster, "shard list -o json"), 0).as_array().expect("a list").len();
    assert!(count >= PLACES.len(), "{count} shards");
    assert_eq!(assert_success(&run(&cluster, list)).lines().count(), 1 + count);
    wait_for(&cluster, health, "survives: any one region").await;

    prefer_a_region(&cluster).await;
    let [delay, show] = section("When a node stays down");
    wait_for(&cluster, delay, "rebuild after: 30m").await;
    wait_for(&cluster, show, "preferred region: west\nrebuild after: 30m").await;
    assert_error(&run(&cluster, "cluster configure --replication-factor 1"), "pass --force");
    let [factor] = section("Change the replication factor");
    wait_for(&cluster, factor, "replication factor: 5").await;
    if is_full() {
        wait_for(&cluster, rebalance, "the cluster is balanced").await;
        wait_for(&cluster, health, "survives: any one region or any two zones").await;
    }
    assert_eq!(api.count("").await.expect("counted"), WORKFLOWS);
}

async fn split_and_move_by_hand(cluster: &Cluster) {
    let [split, move_replica, describe] = section("Split or move a shard yourself");
    // Repeating this command would split the shard again.
    assert!(assert_success(&run(cluster, split)).starts_with("shard 2 has the slots 0-"));
    assert_error(&run(cluster, "shard split 99"), "no shard 99");
    until("a refusal", RECOVERY_TIMEOUT, || async {
        let output = run(cluster, "shard move 2 --from n3 --to n4");
        assert_eq!(output.status.code(), Some(1), "a region would hold a majority: {output:?}");
        if stderr(&output).contains("cannot move") { Ok(()) } else { Err(output) }
    })
    .await;
    wait_for(cluster, move_replica, "shard 2 moved").await;
    let described = wait_for(cluster, describe, "west/b").await;
    assert!(described.contains("east/a"), "{described}");
}

async fn prefer_a_region(cluster: &Cluster) {
    let [prefer] = section("Prefer a region");
    wait_for(cluster, prefer, "preferred region: west").await;
    let west = [cluster.id_of(1).await, cluster.id_of(4).await];
    until("leaders in the preferred region", 3 * RECOVERY_TIMEOUT, || async {
        let status = cluster.status().await?;
        for shard in &status.shards {
            let leader = leader_of(&status, shard.group_id).map(|(leader, _)| leader);
            ensure!(leader.is_some_and(|leader| west.contains(&leader)), "{leader:?} leads {shard:?}");
        }
        Ok(())
    })
    .await;
}

/// Starts nodes, and waits until all members are healthy. Their leaders need not be balanced.
async fn start(cluster: &mut Cluster, numbers: &[usize]) {
    for number in numbers {
        cluster.node(*number).start().expect("start the node");
    }
    for number in numbers {
        wait_for(cluster, "cluster status", &cluster.address(*number)).await;
    }
}

/// Repeats an idempotent command until it succeeds and prints `expected`, and returns its output.
async fn wait_for(cluster: &Cluster, command: &str, expected: &str) -> String {
    until(command, RECOVERY_TIMEOUT, || async {
        let output = run(cluster, command);
        let text = stdout(&output);
        if output.status.success() && text.contains(expected) { Ok(text) } else { Err(output) }
    })
    .await
}

fn run(cluster: &Cluster, command: &str) -> Output {
    let mut words: Vec<&str> = command.split(' ').collect();
    // It would otherwise wait for an hour.
    if command == "cluster rebalance" {
        words.push("--timeout=240");
    }
    cluster.command(2, words[0], &words[1..])
}

/// Returns the commands of a section. Fails unless the caller expects all of them.
fn section<const N: usize>(title: &str) -> [&'static str; N] {
    commands(title).try_into().unwrap_or_else(|commands| panic!("the test does not run all of {commands:#?}"))
}

fn commands(title: &str) -> Vec<&'static str> {
    let mut sections = PAGES.into_iter().flat_map(|page| page.split("\n## "));
    let text = sections.find(|text| text.lines().next() == Some(title)).expect("the section exists");
    text.lines().filter_map(|line| line.strip_prefix("bristlecone ")).collect()
}
