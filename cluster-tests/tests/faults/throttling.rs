//! Nodes that are slow but alive: a throttled disk and a starved CPU.

use std::time::Duration;

use bristlecone_cluster_tests::Node;
use bristlecone_cluster_tests::limits::Limit;
use bristlecone_cluster_tests::wait::{sleep_for, until};
use bristlecone_tier::tier;

use super::{Harness, rounds};

/// How long throughput is measured, before and during the fault.
const WINDOW: Duration = Duration::from_secs(4);
/// How long the cluster has to adapt to a slow disk or a starved node.
const DISK_SETTLES: Duration = Duration::from_secs(10);
const CPU_SETTLES: Duration = Duration::from_secs(15);
/// The write limit of the throttled disk. A sync takes two writes, so this limit adds 200 ms to each sync.
const WRITES_PER_SECOND: u32 = 10;
const BYTES_PER_SECOND: u32 = 1 << 20;
const CPU_PERCENT: u32 = 5;

#[tier(long, slow, needs(cgroups, go_sdk, python_sdk, root))]
async fn a_disk_is_slow() {
    let harness = Harness::on_machines("slow-disk").await;
    let limit = |node: &Node| Limit::writes(&node.disk().dir, WRITES_PER_SECOND, BYTES_PER_SECOND);
    slowed(harness, "a slow disk", limit, DISK_SETTLES).await;
}

#[tier(long, alone, slow, needs(cgroups, go_sdk, python_sdk))]
async fn a_node_is_starved() {
    let limit = |_: &Node| Limit::cpu(CPU_PERCENT);
    slowed(
        Harness::start("starved").await,
        "a node with 5 % of a core",
        limit,
        CPU_SETTLES,
    )
    .await;
}

/// Throttles one node per round, and measures latency before the fault and after the cluster has adapted.
async fn slowed(mut harness: Harness, title: &str, limit: impl Fn(&Node) -> anyhow::Result<Limit>, settles: Duration) {
    let rounds = rounds(1);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let limit = limit(harness.cluster.node(victim)).expect("create a cgroup");
        let led = harness.led_by(victim).await;
        let before = harness.measure_throughput(WINDOW).await;
        harness.times.add("signal p99 before", before.p99);
        harness.begin_outage();
        limit
            .apply_to(harness.cluster.node(victim).pid().expect("the process is running"))
            .expect("the process is running");
        sleep_for(settles).await;
        harness.record_outage(&led);
        let during = until("signals during the fault", || async {
            let measured = harness.measure_throughput(WINDOW).await;
            if measured.signals > 0.0 {
                Ok(measured)
            } else {
                Err(measured)
            }
        })
        .await;
        // The probes talk to node 1.
        let what = if victim == 1 {
            "signal p99 through the slow node"
        } else {
            "signal p99 through another node"
        };
        harness.times.add(what, during.p99);
        harness.wait_leads_nothing(victim).await;
        harness
            .remarks
            .push(format!("the limit of node {victim}: {}", limit.summary()));
        drop(limit);
        // A stalled node declines leadership for a minute, and each further stall doubles that cooldown. Only the
        // second round waits for the cooldown to end. The other rounds clear it by restarting the node.
        if round != 1 {
            harness.cluster.node(victim).kill();
            harness.cluster.node(victim).start().expect("spawn the server");
        }
        harness.recover().await;
    }
    let p99 = |what| harness.times.percentile(what, 50);
    let is_met = p99("signal p99 through another node") < 2 * p99("signal p99 before");
    harness.target("p99 through other nodes under twice the baseline", is_met);
    harness.finish(title, rounds).await;
}
