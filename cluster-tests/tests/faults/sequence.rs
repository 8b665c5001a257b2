//! A random sequence of faults, one per round.

use std::time::Duration;

use bristlecone_cluster_tests::limits::Limit;
use bristlecone_cluster_tests::mode;
use bristlecone_cluster_tests::wait::sleep_for;
use bristlecone_tier::tier;

use super::{Harness, PROGRESS, rounds};

const CPU_PERCENT: u32 = 10;
/// How much a node's memory may grow under this light load as its caches fill.
const GROWTH_MIB_MAX: u64 = 128;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    KillAll,
    PowerCut,
    PowerCutAll,
    Restart,
    Hang,
    CutOff,
    Mute,
    Starve,
    Replace,
}

const FAULTS: [Fault; 10] = [
    Fault::Kill,
    Fault::KillAll,
    Fault::PowerCut,
    Fault::PowerCutAll,
    Fault::Restart,
    Fault::Hang,
    Fault::CutOff,
    Fault::Mute,
    Fault::Starve,
    Fault::Replace,
];

#[tier(long, slow, needs(cgroups, go_sdk, python3, python_sdk, root))]
async fn random_fault_sequence() {
    let mut harness = Harness::on_machines("sequence").await;
    let rounds = rounds(4);
    let mut drawn = [0; FAULTS.len()];
    let first = harness.memory();
    for round in 0..rounds {
        let kind = mode::choose(0..FAULTS.len());
        let victim = mode::choose(1..=3);
        let length = Duration::from_millis(mode::choose(300..=6_000));
        drawn[kind] += 1;
        println!("round {round}: {:?} of node {victim}, {length:?}", FAULTS[kind]);
        let id = harness.cluster.id_of(victim).await;
        let shards = harness.shards().await;
        harness.begin_outage();
        match FAULTS[kind] {
            Fault::Kill => {
                harness.cluster.node(victim).kill();
                harness.probes.wait_until_responsive().await;
                harness.cluster.node(victim).start().expect("spawn the server");
            }
            Fault::KillAll => {
                harness.cluster.kill_all();
                harness.cluster.start_all();
            }
            Fault::PowerCut => harness.cluster.power_cycle(&[victim]),
            Fault::PowerCutAll => harness.cluster.power_cycle(&[1, 2, 3]),
            Fault::Restart => {
                assert!(harness.cluster.node(victim).stop().await.success());
                harness.cluster.node(victim).start().expect("spawn the server");
            }
            Fault::Hang => {
                harness.cluster.node(victim).pause();
                sleep_for(length).await;
                harness.cluster.node(victim).resume();
            }
            Fault::CutOff => {
                harness.cluster.network().cut(victim);
                sleep_for(length).await;
                harness.cluster.network().heal(victim);
            }
            Fault::Mute => {
                harness.cluster.network().mute(victim);
                sleep_for(length).await;
                harness.cluster.network().unmute(victim);
            }
            Fault::Starve => {
                let limit = Limit::cpu(CPU_PERCENT).expect("create a cgroup");
                limit
                    .apply_to(harness.cluster.node(victim).pid().expect("the process is running"))
                    .expect("the process is running");
                sleep_for(length).await;
                // Restart the node, or it may decline leadership for a minute or more. `throttling.rs` tests that.
                harness.cluster.node(victim).kill();
                harness.cluster.node(victim).start().expect("spawn the server");
            }
            Fault::Replace => {
                harness.cluster.node(victim).kill();
                harness.begin_replace(victim, id);
            }
        }
        harness.load.wait_for(PROGRESS).await;
        harness.recover().await;
        harness.record_outage(&shards);
    }
    let last = harness.memory();
    assert!(last < first + GROWTH_MIB_MAX, "a node grew from {first} to {last} MiB");
    let drawn: Vec<String> = FAULTS
        .iter()
        .zip(drawn)
        .map(|(fault, times)| format!("{fault:?} {times}"))
        .collect();
    harness.remarks.push(format!(
        "{}; node memory {first} MiB at the start, {last} MiB at the end",
        drawn.join(", ")
    ));
    harness.finish("a random sequence of faults", rounds).await;
}
