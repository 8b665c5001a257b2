//! Network faults between nodes: full, one-way and flapping partitions, and packet loss. Clients reach all nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::shard_of;
use bristlecone_cluster_tests::mode;
use bristlecone_cluster_tests::wait::{sleep_for, until, within};
use bristlecone_tier::tier;
use tokio::time::Instant;
use tonic::Code;

use super::{BASELINE, FAILOVER_TARGET, Harness, PROGRESS, rounds};

/// How quickly a node in the minority must reject a call.
const REJECTED_WITHIN: Duration = Duration::from_secs(5);
/// The duration of the one-way partition, during which a node can receive but not send.
const MUTE_DURATION: Duration = Duration::from_secs(6);
/// The maximum number of terms that a group may advance during a one-way partition.
const LEADER_CHANGES_MAX: u64 = 2;

/// The range of durations for the connected and partitioned phases.
const FLAP_MS: std::ops::RangeInclusive<u64> = 1_000..=5_000;
/// Workflow starts per second of the open-loop load.
const OFFERED: u32 = 8;
/// The share of packets between nodes that are lost or duplicated, and their maximum delay.
const LOST: f64 = 0.05;
const DUPLICATED: f64 = 0.01;
const DELAY_MS_MAX: u32 = 20;
/// The duration of one round of packet loss.
const LOSSY_DURATION: Duration = Duration::from_secs(12);

#[tier(ci, needs(go_sdk, python_sdk, root))]
async fn leader_is_partitioned() {
    let mut harness = Harness::on_machines("cut").await;
    let rounds = rounds(1);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let witness = victim % 3 + 1;
        let api = Api::new(&[harness.cluster.address(witness)]);
        let namespace = api.namespace_id().await.expect("look up the namespace id");
        let status = harness.status().await;

        // Start a workflow on a shard that the victim leads.
        let led = harness.wait_leads_shards(victim).await;
        let group = *led.first().expect("the node leads a shard");
        let mut ids = (0..)
            .map(|n| format!("cut-off-{round}-{n}"))
            .filter(|id| shard_of(&status, &namespace, id) == group);
        let id = ids.next().expect("the id sequence is infinite");
        api.start(&id, "W", "unpolled", &(), &id).await.expect("started");

        harness.begin_outage();
        harness.cluster.network().cut(victim);
        harness.probes.wait_until_responsive().await;
        harness.record_outage(&led);
        harness.load.wait_for(PROGRESS).await;
        api.signal(&id, "s", &1, "after-the-cut")
            .await
            .expect("the majority accepts the signal");
        // The minority must fail fast instead of hanging or serving stale data.
        let minority = Api::once(&harness.cluster.address(victim)).with_timeouts(REJECTED_WITHIN, Duration::ZERO);
        for writes in [false, true] {
            let begun = Instant::now();
            let stale = if writes {
                minority.signal(&id, "s", &2, "minority").await
            } else {
                minority.describe(&id).await.map(drop)
            };
            let rejection = stale.expect_err("the minority has no quorum");
            assert!(
                matches!(rejection.code(), Code::Unavailable | Code::ResourceExhausted),
                "{rejection:?}"
            );
            harness
                .times
                .add("time for the minority to reject a call", begun.elapsed());
        }
        harness.cluster.network().heal(victim);
        let healed = Instant::now();
        until("a response from the former minority", || minority.describe(&id)).await;
        harness.times.add("time to respond after healing", healed.elapsed());
        harness.recover().await;

        // Every node has the signal that the majority accepted, and only that one.
        for address in harness.cluster.addresses() {
            let events = within("a history", Api::new(&[address]).history(&id, ""))
                .await
                .expect("the path exists");
            let signals = events
                .iter()
                .filter(|event| format!("{:?}", event.event_type()) == "WorkflowExecutionSignaled");
            assert_eq!(signals.count(), 1);
        }
    }
    harness.finish("a leader is partitioned", rounds).await;
}

#[tier(long, alone, needs(go_sdk, python_sdk, root))]
async fn leader_cannot_send() {
    let mut harness = Harness::on_machines("mute").await;
    let mut changes = 0;
    let rounds = rounds(1);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let led = harness.wait_leads_shards(victim).await;
        let before = harness.terms_by_group().await;
        harness.begin_outage();
        harness.cluster.network().mute(victim);
        harness.probes.wait_until_responsive().await;
        harness.record_outage(&led);
        let elected = harness.terms_by_group().await;
        // While the fault lasts, a node that receives but cannot send must not disrupt the others.
        sleep_for(MUTE_DURATION).await;
        harness.load.wait_for(PROGRESS).await;
        let muted = harness.terms_by_group().await;
        harness.cluster.network().unmute(victim);
        harness.recover().await;
        let most = |from: &BTreeMap<u64, u64>, to: &BTreeMap<u64, u64>| {
            to.iter()
                .map(|(group, term)| term - from[group])
                .max()
                .unwrap_or_default()
        };
        assert!(
            most(&elected, &muted) <= LEADER_CHANGES_MAX,
            "the muted node caused elections: {elected:?}, {muted:?}"
        );
        changes = changes.max(most(&before, &muted));
    }
    harness.remarks.push(format!(
        "a group advanced at most {changes} terms while a node was muted"
    ));
    assert!(
        changes <= LEADER_CHANGES_MAX,
        "a group advanced {changes} terms in one round"
    );
    harness.target_outage(FAILOVER_TARGET);
    harness.finish("a leader can receive but not send", rounds).await;
}

/// Formats the throughput of the open-loop load. Closed-loop throughput would only reflect latency.
fn format_open_loop(before: f64, during: f64) -> String {
    let share = during / before * 100.0;
    format!(
        "open-loop load of {OFFERED} workflows/s: {before:.1}/s completed before, {during:.1}/s during ({share:.0} %)"
    )
}

#[tier(long, alone, slow, needs(go_sdk, python_sdk, root))]
async fn flapping_partition() {
    let mut harness = Harness::on_machines("flaps").await;
    let rounds = rounds(3);
    let offer = harness.load.offer(OFFERED);
    let before = harness.measure_throughput(BASELINE).await;
    let offered_before = offer.end();
    let terms = harness.terms().await;
    let done = harness.load.done();
    let begun = Instant::now();
    let offer = harness.load.offer(OFFERED);
    let mut idle = 0;
    harness.begin_outage();
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let apart = mode::choose(FLAP_MS);
        let together = mode::choose(FLAP_MS);
        harness.cluster.network().cut(victim);
        sleep_for(Duration::from_millis(apart)).await;
        harness.cluster.network().heal(victim);
        let connected = harness.load.done();
        sleep_for(Duration::from_millis(together)).await;
        idle += usize::from(harness.load.done() == connected);
    }
    let during = f64::from(harness.load.done() - done) / begun.elapsed().as_secs_f64();
    let offered = offer.end();
    let shards = harness.shards().await;
    harness.record_outage(&shards);
    let elections = harness.terms().await - terms;
    harness.recover().await;
    harness.remarks.push(format!("before: {before}"));
    harness.remarks.push(format!(
        "during: {during:.1} workflows/s ({:.0} % of before); {idle} of {rounds} connected phases without a completed \
         workflow; {elections} elections",
        during / before.workflows * 100.0
    ));
    harness.remarks.push(format_open_loop(offered_before, offered));
    assert!(during > 0.0, "no workflow completed");
    harness.target("progress in every connected phase", idle == 0);
    harness.target(
        "at least half of the baseline throughput",
        offered * 2.0 >= offered_before,
    );
    harness.finish("a flapping partition", rounds).await;
}

#[tier(long, alone, slow, needs(go_sdk, python3, python_sdk, root, tun))]
async fn packet_loss_duplication_and_delay() {
    let mut harness = Harness::on_machines("rough").await;
    let rounds = rounds(1);
    let offer = harness.load.offer(OFFERED);
    let before = harness.measure_throughput(BASELINE).await;
    let offered_before = offer.end();
    let terms = harness.terms().await;
    let lossy = harness
        .cluster
        .network()
        .make_lossy(LOST, DUPLICATED, 0..=DELAY_MS_MAX)
        .expect("make the network lossy");
    harness.begin_outage();
    let offer = harness.load.offer(OFFERED);
    let during = harness.measure_throughput(LOSSY_DURATION * rounds as u32).await;
    let offered = offer.end();
    // Workflows complete while the fault lasts, however slow the machine is.
    harness.load.wait_for(1).await;
    let shards = harness.shards().await;
    harness.record_outage(&shards);
    let elections = harness.terms().await - terms;
    let passed = lossy.end();
    harness.recover().await;
    harness.remarks.push(format!("before: {before}"));
    harness
        .remarks
        .push(format!("during: {during}, {elections} elections; {passed}"));
    harness.remarks.push(format_open_loop(offered_before, offered));
    assert!(elections <= 1, "{elections} elections");
    harness.target(
        "at least half of the baseline throughput",
        offered * 2.0 >= offered_before,
    );
    harness
        .finish("5 % packet loss, 1 % duplication, up to 20 ms delay", rounds)
        .await;
}
