//! Network faults between nodes: full, one-way and flapping partitions, and packet loss. Clients reach all nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::shard_of;
use bristlecone_cluster_tests::mode::skip;
use bristlecone_cluster_tests::wait::sleep_for;
use bristlecone_cluster_tests::{until, within};
use rand::RngExt;
use tokio::time::Instant;
use tonic::Code;

use super::{BASELINE, FAILOVER_TARGET, PROGRESS, Stage, WELL_AGAIN, rounds};

/// How quickly a node in the minority must reject a call.
const REFUSED_WITHIN: Duration = Duration::from_secs(5);
/// How long a node can receive but not send.
const MUTE: Duration = Duration::from_secs(6);
/// The maximum number of terms that a group may advance during a one-way partition.
const LEADER_CHANGES_MAX: u64 = 2;

/// The range of durations for the connected and partitioned phases.
const FLAP_MS: std::ops::RangeInclusive<u64> = 1_000..=5_000;
/// Workflow starts per second of the open-loop load.
const OFFERED: u32 = 8;
/// The share of packets between nodes that are lost or duplicated, and their maximum delay.
const LOST: f64 = 0.05;
const DOUBLED: f64 = 0.01;
const LATE_MS: u32 = 20;
/// The duration of one round of packet loss.
const ROUGH_FOR: Duration = Duration::from_secs(12);

#[tokio::test(flavor = "multi_thread")]
async fn f6_a_leader_is_cut_off() {
    let mut stage = Stage::on_machines("cut").await;
    let rounds = rounds(1);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let witness = victim % 3 + 1;
        let api = Api::new(&[stage.cluster.address(witness)]);
        let namespace = api.namespace_id().await.expect("it exists");
        let status = stage.cluster.status().await.expect("answered");

        // Start a workflow on a shard that the victim leads.
        let led = stage.led_by(victim).await;
        let group = *led.first().expect("leaders are spread");
        let mut ids =
            (0..).map(|n| format!("cut-off-{round}-{n}")).filter(|id| shard_of(&status, &namespace, id) == group);
        let id = ids.next().expect("endless");
        api.start(&id, "W", "unpolled", &(), &id).await.expect("started");

        stage.measure();
        stage.cluster.network().cut(victim);
        stage.probes.wait_until_responsive(WELL_AGAIN).await;
        stage.note(&led);
        stage.load.wait_for(PROGRESS).await;
        api.signal(&id, "s", &1, "after-the-cut").await.expect("the majority takes it");
        // The minority must fail fast instead of hanging or serving stale data.
        let minority = Api::once(&stage.cluster.address(victim)).with_timeouts(REFUSED_WITHIN, Duration::ZERO);
        for writes in [false, true] {
            let begun = Instant::now();
            let stale = if writes {
                minority.signal(&id, "s", &2, "minority").await
            } else {
                minority.describe(&id).await.map(drop)
            };
            let refusal = stale.expect_err("it cannot know");
            assert!(matches!(refusal.code(), Code::Unavailable | Code::ResourceExhausted), "{refusal:?}");
            stage.times.add("the minority refuses after", begun.elapsed());
        }
        stage.cluster.network().heal(victim);
        let healed = Instant::now();
        until("an answer of the former minority", WELL_AGAIN, || minority.describe(&id)).await;
        stage.times.add("healed, it answers after", healed.elapsed());
        stage.recover().await;

        // Every node has the signal that the majority accepted, and only that one.
        for address in stage.cluster.addresses() {
            let events = within("a history", WELL_AGAIN, Api::new(&[address]).history(&id, "")).await.expect("there");
            let signals =
                events.iter().filter(|event| format!("{:?}", event.event_type()) == "WorkflowExecutionSignaled");
            assert_eq!(signals.count(), 1);
        }
    }
    stage.clear("F-6 a leader is cut off", rounds).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn f5_a_leader_is_heard_by_nobody() {
    let mut stage = Stage::on_machines("mute").await;
    let mut changes = 0;
    let rounds = rounds(1);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let led = stage.led_by(victim).await;
        let before = stage.terms_by_group().await;
        stage.measure();
        stage.cluster.network().mute(victim);
        stage.probes.wait_until_responsive(WELL_AGAIN).await;
        stage.note(&led);
        let elected = stage.terms_by_group().await;
        // While the fault lasts, a node that receives but cannot send must not disrupt the others.
        sleep_for(MUTE).await;
        stage.load.wait_for(PROGRESS).await;
        let muted = stage.terms_by_group().await;
        stage.cluster.network().unmute(victim);
        stage.recover().await;
        let most = |from: &BTreeMap<u64, u64>, to: &BTreeMap<u64, u64>| {
            to.iter().map(|(group, term)| term - from[group]).max().unwrap_or_default()
        };
        assert!(most(&elected, &muted) <= LEADER_CHANGES_MAX, "the mute node causes elections: {elected:?}, {muted:?}");
        changes = changes.max(most(&before, &muted));
    }
    stage.remarks.push(format!("at most {changes} terms of a group while a node was mute"));
    stage.target("at most two leader changes of a group in a round", changes <= LEADER_CHANGES_MAX);
    stage.target_unavailable(FAILOVER_TARGET);
    stage.clear("F-5 a leader is heard by nobody", rounds).await;
}

/// Formats the throughput of the open-loop load. Closed-loop throughput would only reflect latency.
fn format_open_loop(before: f64, during: f64) -> String {
    let share = during / before * 100.0;
    format!(
        "open-loop load of {OFFERED} workflows/s: {before:.1}/s completed before, {during:.1}/s during ({share:.0} %)"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn f7_a_connection_flaps() {
    let mut stage = Stage::on_machines("flaps").await;
    let rounds = rounds(3);
    let offer = stage.load.offer(OFFERED);
    let before = stage.flow(BASELINE).await;
    let offered_before = offer.end();
    let terms = stage.terms().await;
    let (done, begun) = (stage.load.done(), Instant::now());
    let offer = stage.load.offer(OFFERED);
    let mut idle = 0;
    stage.measure();
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let (apart, together) = {
            let mut rng = rand::rng();
            (rng.random_range(FLAP_MS), rng.random_range(FLAP_MS))
        };
        stage.cluster.network().cut(victim);
        sleep_for(Duration::from_millis(apart)).await;
        stage.cluster.network().heal(victim);
        let connected = stage.load.done();
        sleep_for(Duration::from_millis(together)).await;
        idle += usize::from(stage.load.done() == connected);
    }
    let during = f64::from(stage.load.done() - done) / begun.elapsed().as_secs_f64();
    let offered = offer.end();
    let shards = stage.shards().await;
    stage.note(&shards);
    let elections = stage.terms().await - terms;
    stage.recover().await;
    stage.remarks.push(format!("before: {before}"));
    stage.remarks.push(format!(
        "during: {during:.1} workflows/s ({:.0} % of before); {idle} of {rounds} connected phases without a completed \
         workflow; {elections} elections",
        during / before.workflows * 100.0
    ));
    stage.remarks.push(format_open_loop(offered_before, offered));
    assert!(during > 0.0, "no workflow completed");
    stage.target("progress in every connected spell", idle == 0);
    stage.target("half of the throughput", offered * 2.0 >= offered_before);
    stage.clear("F-7 a flapping cut", rounds).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn f14_packets_are_lost_doubled_and_late() {
    let mut stage = Stage::on_machines("rough").await;
    let rounds = rounds(1);
    let offer = stage.load.offer(OFFERED);
    let before = stage.flow(BASELINE).await;
    let offered_before = offer.end();
    let terms = stage.terms().await;
    let rough = stage.cluster.network().make_lossy(LOST, DOUBLED, LATE_MS).unwrap_or_else(|error| skip(error));
    stage.measure();
    let offer = stage.load.offer(OFFERED);
    let during = stage.flow(ROUGH_FOR * rounds as u32).await;
    let offered = offer.end();
    // Workflows complete while the fault lasts, however slow the machine is.
    stage.load.wait_for(1).await;
    let shards = stage.shards().await;
    stage.note(&shards);
    let elections = stage.terms().await - terms;
    let passed = rough.end();
    stage.recover().await;
    stage.remarks.push(format!("before: {before}"));
    stage.remarks.push(format!("under it: {during}, {elections} elections; {passed}"));
    stage.remarks.push(format_open_loop(offered_before, offered));
    stage.target("at most one election", elections <= 1);
    stage.target("half of the throughput", offered * 2.0 >= offered_before);
    stage.clear("F-14 5 % lost, 1 % twice, up to 20 ms late", rounds).await;
}
