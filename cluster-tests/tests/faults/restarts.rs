//! All nodes restart with many open workflows and many overdue timers.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::wait::until;
use bristlecone_tier::tier;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::{Harness, rounds};

/// The number of open workflows in the full and in the short form of the test.
const OPEN_FULL: usize = 100_000;
const OPEN_SHORT: usize = 10_000;
const MEMORY_MIB_MAX: u64 = 2 << 10;
/// The number of extra workflows that time out while all nodes are down. They all time out at the same moment, which is
/// `LEAD` after the first of them is started.
const DUE: usize = 10_000;
const LEAD: Duration = Duration::from_secs(6);
const STARTERS: usize = 256;
const FIRED: &str = "ExecutionStatus = 'TimedOut'";

/// Starts workflows that time out at `due`. If the machine is too slow to start a workflow in time, that workflow times
/// out one second after its start instead.
async fn start_due(api: &Api, round: usize, due: Instant) {
    let mut starters = JoinSet::new();
    for starter in 0..STARTERS {
        let api = api.clone();
        starters.spawn(async move {
            for number in (starter..DUE).step_by(STARTERS) {
                let time = (due - Instant::now()).max(Duration::from_secs(1));
                api.start_with_run_timeout(&format!("due-{round}-{number}"), time)
                    .await
                    .expect("started");
            }
        });
    }
    starters.join_all().await;
}

#[tier(long, slow, needs(go_sdk, python_sdk))]
async fn a_restart_with_many_open_workflows() {
    let rounds = rounds(1);
    let mut harness = Harness::start("restart").await;
    let open = if is_full() { OPEN_FULL } else { OPEN_SHORT };
    harness.open_workflows(open).await;
    let api = Api::new(&harness.cluster.addresses());
    let mut due_meanwhile = 0;
    let mut memory = 0;
    for round in 1..=rounds {
        let due = Instant::now() + LEAD;
        let all = (round * DUE) as i64;
        start_due(&api, round, due).await;
        due_meanwhile += all - api.count(FIRED).await.expect("counted");
        harness.cluster.kill_all();
        sleep_until(due).await;
        let begun = Instant::now();
        harness.cluster.start_all();
        until("a count across all shards", || api.count(FIRED)).await;
        harness.times.add("time until serving", begun.elapsed());
        until("all overdue timers", || async {
            let fired = api.count(FIRED).await?;
            ensure!(fired >= all, "{fired} of {all} fired");
            Ok(())
        })
        .await;
        harness
            .times
            .add("time until all overdue timers fired", begun.elapsed());
        harness.recover().await;
        assert_eq!(
            api.count(FIRED).await.expect("counted"),
            all,
            "more timers fired than were due"
        );
        memory = memory.max(harness.memory());
    }
    harness.assert_open(open).await;
    assert!(memory < MEMORY_MIB_MAX, "a node used {memory} MiB");
    let longest = |what| harness.times.percentile(what, 100).as_secs();
    let serving = longest("time until serving");
    let fired = longest("time until all overdue timers fired");
    harness.target("serving in 10 s, all fired in 30 s", serving < 10 && fired < 30);
    harness.remarks.push(format!(
        "{due_meanwhile} timers came due during the outage; at most {memory} MiB per node"
    ));
    harness
        .finish(&format!("a restart with {open} open workflows"), rounds)
        .await;
}
