//! Process faults: SIGKILL of one node or all nodes, and SIGSTOP of a leader.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::cluster::leader_of;
use bristlecone_cluster_tests::wait::{sleep_for, until};
use bristlecone_tier::tier;

use super::{FAILOVER_TARGET, Harness, PROGRESS, rounds};

/// The maximum number of warnings that one node may log per kill.
const WARNINGS_MAX: usize = 25;
/// The number of open workflows when all nodes are killed.
const OPEN: usize = 10_000;
/// How long a node is paused in each round. The short form uses only the first.
const PAUSES: [Duration; 5] = [
    Duration::from_secs(20),
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(5),
    Duration::from_secs(60),
];

#[tier(ci, needs(go_sdk, python_sdk))]
async fn each_node_is_killed_in_turn() {
    let kills = rounds(3);
    let mut harness = Harness::start("kills").await;
    for kill in 0..kills {
        let victim = kill % 3 + 1;
        let led = harness.wait_leads_shards(victim).await;
        harness.begin_outage();
        harness.cluster.node(victim).kill();
        harness.probes.wait_until_responsive().await;
        harness.record_outage(&led);
        // The two remaining nodes make progress.
        harness.load.wait_for(1).await;
        harness.cluster.node(victim).start().expect("spawn the server");
        harness.recover().await;
    }
    let warnings = harness.cluster.node(1).log().matches(" WARN ").count();
    assert!(
        warnings < kills * WARNINGS_MAX,
        "{warnings} warnings: a dead node floods its peers' logs"
    );
    harness.target_outage(FAILOVER_TARGET);
    harness.finish("kill -9 of a leader", kills).await;
}

#[tier(long, needs(go_sdk, python_sdk))]
async fn all_nodes_are_killed() {
    let rounds = rounds(2);
    let mut harness = Harness::start("blackout").await;
    harness.open_workflows(OPEN).await;
    for _ in 0..rounds {
        let shards = harness.shards().await;
        harness.begin_outage();
        harness.cluster.kill_all();
        harness.cluster.start_all();
        harness.probes.wait_until_responsive().await;
        harness.record_outage(&shards);
        harness.recover().await;
    }
    harness.assert_open(OPEN).await;
    harness.target_outage(Duration::from_secs(5));
    harness
        .finish("kill -9 of all nodes, with 10,000 open workflows", rounds)
        .await;
}

#[tier(ci, needs(go_sdk, python_sdk))]
async fn a_leader_hangs() {
    let rounds = rounds(1);
    let mut harness = Harness::start("hang").await;
    for (round, length) in (0..rounds).zip(PAUSES.into_iter().cycle()) {
        let victim = 3 - round % 3;
        let led = harness.wait_leads_shards(victim).await;
        harness.begin_outage();
        harness.cluster.node(victim).pause();
        // This is the duration of the fault. The other nodes must take over during it.
        sleep_for(length).await;
        if length >= Duration::from_secs(5) {
            harness.record_outage(&led);
            harness.load.wait_for(PROGRESS).await;
            until("new leaders", || async {
                let status = harness.cluster.status_of(victim % 3 + 1).await?;
                let hung = harness.cluster.id_in_status(&status, victim);
                for group in &led {
                    let leader = leader_of(&status, *group).map(|(leader, _)| leader);
                    ensure!(
                        leader.is_some_and(|leader| leader != hung),
                        "shard {group} is led by {leader:?}"
                    );
                }
                Ok(())
            })
            .await;
        }
        harness.cluster.node(victim).resume();
        harness.recover().await;
    }
    harness.target_outage(FAILOVER_TARGET);
    harness.finish("SIGSTOP of a leader", rounds).await;
}
