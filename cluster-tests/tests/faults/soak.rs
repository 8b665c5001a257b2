//! A random sequence of faults, one per round.

use std::time::Duration;

use bristlecone_cluster_tests::limits::Limit;
use bristlecone_cluster_tests::mode::skip;
use bristlecone_cluster_tests::wait::sleep_for;
use rand::RngExt;

use super::{PROGRESS, Stage, WELL_AGAIN, rounds};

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

#[tokio::test(flavor = "multi_thread")]
async fn f25_one_fault_after_another() {
    let mut stage = Stage::on_machines("soak").await;
    let rounds = rounds(4);
    let mut drawn = [0; FAULTS.len()];
    let first = stage.memory();
    for round in 0..rounds {
        let (kind, victim, length) = {
            let mut rng = rand::rng();
            (rng.random_range(0..FAULTS.len()), rng.random_range(1..=3), rng.random_range(300..=6_000))
        };
        let length = Duration::from_millis(length);
        drawn[kind] += 1;
        println!("round {round}: {:?} of node {victim}, {length:?}", FAULTS[kind]);
        let id = stage.cluster.id_of(victim).await;
        let shards = stage.shards().await;
        stage.measure();
        match FAULTS[kind] {
            Fault::Kill => {
                stage.cluster.node(victim).kill();
                stage.probes.wait_until_responsive(WELL_AGAIN).await;
                stage.cluster.node(victim).start().expect("the program starts");
            }
            Fault::KillAll => {
                stage.cluster.kill_all();
                stage.cluster.start_all();
            }
            Fault::PowerCut => stage.cluster.power_cycle(&[victim]),
            Fault::PowerCutAll => stage.cluster.power_cycle(&[1, 2, 3]),
            Fault::Restart => {
                assert!(stage.cluster.node(victim).stop().await.success());
                stage.cluster.node(victim).start().expect("the program starts");
            }
            Fault::Hang => {
                stage.cluster.node(victim).pause();
                sleep_for(length).await;
                stage.cluster.node(victim).resume();
            }
            Fault::CutOff => {
                stage.cluster.network().cut(victim);
                sleep_for(length).await;
                stage.cluster.network().heal(victim);
            }
            Fault::Mute => {
                stage.cluster.network().mute(victim);
                sleep_for(length).await;
                stage.cluster.network().unmute(victim);
            }
            Fault::Starve => {
                let limit = Limit::cpu(CPU_PERCENT).unwrap_or_else(|error| skip(error));
                limit.apply_to(stage.cluster.node(victim).pid().expect("it runs")).expect("it runs");
                sleep_for(length).await;
                // Restart the node, or it may decline leadership for a minute or more. F-24 covers that cooldown.
                stage.cluster.node(victim).kill();
                stage.cluster.node(victim).start().expect("the program starts");
            }
            Fault::Replace => {
                stage.cluster.node(victim).kill();
                stage.swap(victim, id);
            }
        }
        stage.load.wait_for(PROGRESS).await;
        stage.recover().await;
        stage.note(&shards);
    }
    let last = stage.memory();
    assert!(last < first + GROWTH_MIB_MAX, "a node grew from {first} to {last} MiB");
    let drawn: Vec<String> = FAULTS.iter().zip(drawn).map(|(fault, times)| format!("{fault:?} {times}")).collect();
    stage.remarks.push(format!("{}; memory of a node {first} MiB at first, {last} at last", drawn.join(", ")));
    stage.clear("F-25 one fault after another", rounds).await;
}
