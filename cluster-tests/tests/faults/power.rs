//! A power failure on one or all nodes loses only unsynced writes.

use bristlecone_cluster_tests::flood::Flood;
use bristlecone_tier::tier;

use super::{Harness, rounds};

/// The minimum number of signals acknowledged between two power failures.
const FLOOD: usize = 20_000;

#[tier(long, needs(go_sdk, python3, python_sdk, root))]
async fn power_failure_on_all_nodes() {
    let mut harness = Harness::on_machines("power").await;
    let rounds = rounds(1);
    let flood = Flood::start(&harness.cluster.addresses());
    for round in 1..=rounds {
        flood.wait_for(round * FLOOD).await;
        let shards = harness.shards().await;
        harness.begin_outage();
        harness.cluster.power_cycle(&[1, 2, 3]);
        harness.probes.wait_until_responsive().await;
        harness.record_outage(&shards);
        harness.recover().await;
    }
    let signals = flood.finish(&harness.cluster.addresses()).await;
    harness
        .remarks
        .push(format!("{signals} flood signals, each recorded once"));
    harness.finish("power failure on all nodes", rounds).await;
}

/// A leader that loses power may lose entries that it has already replicated. If it resumed leading in the same term,
/// it would write different entries with the same log ids.
#[tier(ci, needs(go_sdk, python3, python_sdk, root))]
async fn leader_loses_power_and_restarts_immediately() {
    let mut harness = Harness::on_machines("blink").await;
    let rounds = rounds(2);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let led = harness.wait_leads_shards(victim).await;
        let before = harness.terms_by_group().await;
        harness.begin_outage();
        harness.cluster.power_cycle(&[victim]);
        harness.probes.wait_until_responsive().await;
        harness.record_outage(&led);
        let after = harness.terms_by_group().await;
        assert!(
            led.iter().all(|group| after[group] > before[group]),
            "a shard of {led:?} kept its term: {after:?}"
        );
        harness.recover().await;
    }
    harness
        .finish("power failure and immediate restart of a leader", rounds)
        .await;
}
