//! A node whose wall clock is skewed or jumps gives up leadership and logs why, and no timer fires early.

use std::time::Duration;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::preload::ClockSkew;
use bristlecone_cluster_tests::wait::sleep_for;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{PROGRESS, Stage, WELL_AGAIN, rounds};

const HOUR: i64 = 3_600;
const SAYS: &str = "clock skew: the wall clock";
/// The number of timers pending while the clock is skewed. None may fire early.
const TIMERS: usize = 60;
const TIMER: Duration = Duration::from_secs(8);
/// How late a timer may fire. It allows for failovers on a busy machine.
const LATE_MAX: Duration = Duration::from_secs(10);
/// The number of clock jumps, and the time between them.
const STROBES: u32 = 20;
const STROBE: Duration = Duration::from_millis(200);

/// Starts workflows with a run timeout, and returns how late each timed out according to the test's clock.
async fn timers(addresses: Vec<String>, round: usize) -> Vec<Duration> {
    let mut under_way = JoinSet::new();
    for number in 0..TIMERS {
        let api = Api::new(&addresses);
        under_way.spawn(async move {
            let id = format!("timer-{round}-{number}");
            let begun = Instant::now();
            let run_id = api.start_with_run_timeout(&id, TIMER).await.expect("started");
            let started = Instant::now();
            api.closed(&id, &run_id).await.expect("it times out");
            assert!(begun.elapsed() >= TIMER, "{id} timed out after {:?} of {TIMER:?}", begun.elapsed());
            started.elapsed().saturating_sub(TIMER)
        });
    }
    under_way.join_all().await
}

#[tokio::test(flavor = "multi_thread")]
async fn f13_a_clock_is_wrong() {
    let (mut stage, skews) = Stage::preloaded("clocks", ClockSkew::install).await;
    let rounds = rounds(1);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let ahead = if round % 2 == 0 { HOUR } else { -HOUR };
        let skew = &skews[victim - 1];
        let timers = tokio::spawn(timers(stage.cluster.addresses(), round));
        let led = stage.led_by(victim).await;
        let said = stage.cluster.node(victim).log().matches(SAYS).count();
        stage.measure();
        let terms = stage.terms().await;
        let begun = Instant::now();
        skew.set(ahead);
        stage.wait_leads_nothing(victim).await;
        stage.times.add("it leads nothing after", begun.elapsed());
        stage.probes.wait_until_responsive(WELL_AGAIN).await;
        stage.note(&led);
        stage.load.wait_for(PROGRESS).await;
        let elected = stage.terms().await - terms;
        // The bound covers the node's shards and the meta group. Leadership must not bounce back to the node.
        assert!(elected <= 2 * (led.len() as u64 + 1), "{elected} elections for {led:?}");
        assert!(stage.cluster.node(victim).log().matches(SAYS).count() > said, "the node says why");
        for strobe in 0..STROBES {
            skew.set(if strobe % 2 == 0 { 0 } else { -ahead });
            sleep_for(STROBE).await;
        }
        skew.set(0);
        for late in timers.await.expect("timers keep time") {
            assert!(late < LATE_MAX, "a timer is {late:?} late");
            stage.times.add("timers are late by", late);
        }
        stage.recover().await;
    }
    stage.remarks.push(format!("none of {} timers was early", rounds * TIMERS));
    stage.clear("F-13 a clock an hour off, then to and fro", rounds).await;
}
