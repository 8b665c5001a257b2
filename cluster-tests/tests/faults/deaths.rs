//! Process faults: SIGKILL of one node or all nodes, and SIGSTOP of a leader.

use std::time::Duration;

use bristlecone_cluster_tests::wait::sleep_for;

use super::{FAILOVER_TARGET, PROGRESS, Stage, WELL_AGAIN, rounds};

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

#[tokio::test(flavor = "multi_thread")]
async fn f1_each_node_is_killed_in_turn() {
    let kills = rounds(6);
    let mut stage = Stage::set("kills").await;
    for kill in 0..kills {
        let victim = kill % 3 + 1;
        let led = stage.led_by(victim).await;
        assert!(!led.is_empty(), "leaders are spread: node {victim} leads something");
        stage.measure();
        stage.cluster.node(victim).kill();
        stage.probes.wait_until_responsive(WELL_AGAIN).await;
        stage.note(&led);
        // The two remaining nodes make progress.
        stage.load.wait_for(1).await;
        stage.cluster.node(victim).start().expect("the program starts");
        stage.recover().await;
    }
    let warnings = stage.cluster.node(1).log().matches(" WARN ").count();
    assert!(warnings < kills * WARNINGS_MAX, "{warnings} warnings: a node that is gone floods the logs of the others");
    stage.target_unavailable(FAILOVER_TARGET);
    stage.clear("F-1 kill -9 of a leader", kills).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn f2_all_nodes_are_killed_at_once() {
    let rounds = rounds(2);
    let mut stage = Stage::set("blackout").await;
    stage.open_workflows(OPEN).await;
    for _ in 0..rounds {
        let shards = stage.shards().await;
        stage.measure();
        stage.cluster.kill_all();
        stage.cluster.start_all();
        stage.probes.wait_until_responsive(WELL_AGAIN).await;
        stage.note(&shards);
        stage.recover().await;
    }
    stage.assert_open(OPEN).await;
    stage.target_unavailable(Duration::from_secs(5));
    stage.clear("F-2 kill -9 of all, with 10,000 open workflows", rounds).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn f4_a_leader_hangs() {
    let rounds = rounds(1);
    let mut stage = Stage::set("hang").await;
    for (round, length) in (0..rounds).zip(PAUSES.into_iter().cycle()) {
        let victim = 3 - round % 3;
        let led = stage.led_by(victim).await;
        stage.measure();
        stage.cluster.node(victim).pause();
        // This is the duration of the fault. The other nodes must take over during it.
        sleep_for(length).await;
        if length >= Duration::from_secs(5) {
            stage.note(&led);
            stage.load.wait_for(PROGRESS).await;
            let status = stage.cluster.status_of(victim % 3 + 1).await.expect("it lives");
            let hung = stage.cluster.id_in_status(&status, victim);
            for group in led {
                let (leader, _) = bristlecone_cluster_tests::cluster::leader_of(&status, group).expect("a new leader");
                assert_ne!(leader, hung, "shard {group}");
            }
        }
        stage.cluster.node(victim).resume();
        stage.recover().await;
    }
    stage.target_unavailable(FAILOVER_TARGET);
    stage.clear("F-4 SIGSTOP of a leader", rounds).await;
}
