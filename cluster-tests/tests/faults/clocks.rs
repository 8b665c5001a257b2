//! A node whose wall clock is skewed or jumps gives up leadership and logs why, and no timer fires early.

use std::time::Duration;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::preload::ClockSkew;
use bristlecone_cluster_tests::wait::sleep_for;
use bristlecone_tier::tier;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{Harness, PROGRESS, rounds};

const HOUR: i64 = 3_600;
const SKEW_MESSAGE: &str = "clock skew: the wall clock";
/// The number of timers pending while the clock is skewed. None may fire early.
const TIMERS: usize = 60;
const TIMER: Duration = Duration::from_secs(8);
/// How late a timer may fire. It allows for failovers on a busy machine.
const LATE_MAX: Duration = Duration::from_secs(10);
/// The number of clock jumps, and the time between them.
const JUMPS: u32 = 20;
const JUMP_INTERVAL: Duration = Duration::from_millis(200);

/// Starts workflows with a run timeout, and returns how late each timed out according to the test's clock.
async fn timers(addresses: Vec<String>, round: usize) -> Vec<Duration> {
    let mut pending = JoinSet::new();
    for number in 0..TIMERS {
        let api = Api::new(&addresses);
        pending.spawn(async move {
            let id = format!("timer-{round}-{number}");
            let begun = Instant::now();
            let run_id = api.start_with_run_timeout(&id, TIMER).await.expect("started");
            let started = Instant::now();
            api.closed(&id, &run_id).await.expect("it times out");
            assert!(
                begun.elapsed() >= TIMER,
                "{id} timed out after {:?} of {TIMER:?}",
                begun.elapsed()
            );
            started.elapsed().saturating_sub(TIMER)
        });
    }
    pending.join_all().await
}

#[tier(long, slow, needs(go_sdk, python_sdk))]
async fn clock_skew() {
    let (mut harness, skews) = Harness::preloaded("clocks", ClockSkew::install).await;
    let rounds = rounds(1);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let ahead = if round % 2 == 0 { HOUR } else { -HOUR };
        let skew = &skews[victim - 1];
        let timers = tokio::spawn(timers(harness.cluster.addresses(), round));
        let led = harness.wait_leads_shards(victim).await;
        let logged = harness.cluster.node(victim).log().matches(SKEW_MESSAGE).count();
        harness.begin_outage();
        let terms = harness.terms().await;
        let begun = Instant::now();
        skew.set(ahead);
        harness.wait_leads_nothing(victim).await;
        harness.times.add("time to give up leadership", begun.elapsed());
        harness.probes.wait_until_responsive().await;
        harness.record_outage(&led);
        harness.load.wait_for(PROGRESS).await;
        let elected = harness.terms().await - terms;
        // Allow two elections for each shard that the node led, and two for the meta group. More would mean that
        // leadership keeps returning to the node.
        assert!(elected <= 2 * (led.len() as u64 + 1), "{elected} elections for {led:?}");
        assert!(
            harness.cluster.node(victim).log().matches(SKEW_MESSAGE).count() > logged,
            "the node must log the clock skew"
        );
        for jump in 0..JUMPS {
            skew.set(if jump % 2 == 0 { 0 } else { -ahead });
            sleep_for(JUMP_INTERVAL).await;
        }
        skew.set(0);
        for late in timers.await.expect("no timer fired early") {
            assert!(late < LATE_MAX, "a timer is {late:?} late");
            harness.times.add("timer delay", late);
        }
        harness.recover().await;
    }
    harness
        .remarks
        .push(format!("none of {} timers was early", rounds * TIMERS));
    harness.finish("a clock is an hour off, then jumps", rounds).await;
}
