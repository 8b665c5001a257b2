//! A power failure on one or all nodes loses only unsynced writes.

use bristlecone_cluster_tests::flood::Flood;

use super::{Stage, WELL_AGAIN, rounds};

/// The minimum number of signals acknowledged between two power failures.
const FLOOD: usize = 20_000;

#[tokio::test(flavor = "multi_thread")]
async fn f3_the_power_of_all_nodes_goes() {
    let mut stage = Stage::on_machines("power").await;
    let rounds = rounds(3);
    let flood = Flood::start(&stage.cluster.addresses());
    for round in 1..=rounds {
        flood.wait_for(round * FLOOD).await;
        let shards = stage.shards().await;
        stage.measure();
        stage.cluster.power_cycle(&[1, 2, 3]);
        stage.probes.wait_until_responsive(WELL_AGAIN).await;
        stage.note(&shards);
        stage.recover().await;
    }
    let signals = flood.finish(&stage.cluster.addresses()).await;
    stage.remarks.push(format!("and a flood of {signals} signals, each found once"));
    stage.clear("F-3 power cut of all", rounds).await;
}

/// The leader may have replicated entries that its disk then lost. If it kept its term, it would reuse their log ids.
#[tokio::test(flavor = "multi_thread")]
async fn f27_a_leader_loses_its_power_and_is_back_at_once() {
    let mut stage = Stage::on_machines("blink").await;
    let rounds = rounds(3);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let led = stage.led_by(victim).await;
        let before = stage.terms_by_group().await;
        stage.measure();
        stage.cluster.power_cycle(&[victim]);
        stage.probes.wait_until_responsive(WELL_AGAIN).await;
        stage.note(&led);
        let after = stage.terms_by_group().await;
        assert!(led.iter().all(|group| after[group] > before[group]), "a term of {led:?} goes on: {after:?}");
        stage.recover().await;
    }
    stage.clear("F-27 power cut of a leader that is back at once", rounds).await;
}
