//! Nodes that are slow but alive: a throttled disk and a starved CPU.

use std::time::Duration;

use bristlecone_cluster_tests::Node;
use bristlecone_cluster_tests::limits::Limit;
use bristlecone_cluster_tests::mode::skip;
use bristlecone_cluster_tests::wait::sleep_for;

use super::{Stage, rounds};

/// How long throughput is measured, before and during the fault.
const SPELL: Duration = Duration::from_secs(4);
/// How long the cluster has to adapt to a slow disk or a starved node.
const DISK_SETTLES: Duration = Duration::from_secs(10);
const CPU_SETTLES: Duration = Duration::from_secs(15);
/// A sync takes two writes, so this limit adds 200 ms to it.
const WRITES_PER_SECOND: u32 = 10;
const BYTES_PER_SECOND: u32 = 1 << 20;
const CPU_PERCENT: u32 = 5;

#[tokio::test(flavor = "multi_thread")]
async fn f8_a_disk_is_slow() {
    let stage = Stage::on_machines("slow-disk").await;
    let limit = |node: &Node| Limit::writes(&node.disk().dir, WRITES_PER_SECOND, BYTES_PER_SECOND);
    slowed(stage, "F-8 a slow disk", limit, DISK_SETTLES).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn f24_a_node_is_starved() {
    let limit = |_: &Node| Limit::cpu(CPU_PERCENT);
    slowed(Stage::set("starved").await, "F-24 a node with 5 % of a core", limit, CPU_SETTLES).await;
}

/// Throttles one node per round, and measures latency before the fault and after the cluster has adapted.
async fn slowed(mut stage: Stage, row: &str, limit: impl Fn(&Node) -> anyhow::Result<Limit>, settles: Duration) {
    let rounds = rounds(1);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let limit = limit(stage.cluster.node(victim)).unwrap_or_else(|error| skip(error));
        let led = stage.led_by(victim).await;
        let before = stage.flow(SPELL).await;
        stage.times.add("p99 of signals before", before.p99);
        stage.measure();
        limit.apply_to(stage.cluster.node(victim).pid().expect("it runs")).expect("it runs");
        sleep_for(settles).await;
        stage.note(&led);
        let during = stage.flow(SPELL).await;
        // The probes talk to node 1.
        let what = if victim == 1 { "p99 of signals through the slow node" } else { "p99 of signals through another" };
        stage.times.add(what, during.p99);
        assert!(during.signals > 0.0, "nothing goes through");
        stage.wait_leads_nothing(victim).await;
        stage.remarks.push(format!("the limit of node {victim}: {}", limit.summary()));
        drop(limit);
        // A stalled node declines leadership for a minute, and twice as long after each further stall. Wait for that only
        // in the second round; a restart clears it.
        if round != 1 {
            stage.cluster.node(victim).kill();
            stage.cluster.node(victim).start().expect("the program starts");
        }
        stage.recover().await;
    }
    let p99 = |what| stage.times.percentile(what, 50);
    let is_met = p99("p99 of signals through another") < 2 * p99("p99 of signals before");
    stage.target("p99 through other nodes under twice that before", is_met);
    stage.clear(row, rounds).await;
}
