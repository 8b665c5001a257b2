//! Requests that are duplicated, reordered, sent through other nodes, or delivered after their task has timed out.

use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::flood::Flood;
use bristlecone_cluster_tests::relay::Relay;
use bristlecone_cluster_tests::wait::{sleep_for, until};
use bristlecone_tier::tier;

use super::{Harness, PROGRESS, rounds, three_nodes};

/// Signals per round. Each is delivered two or three times.
const FLOOD: usize = 20_000;
/// How long a worker's requests are held back. It is longer than the load's workflow task and activity timeouts.
const PAUSE: Duration = Duration::from_secs(14);

/// Starts one relay per node. Each forwards to all nodes and prefers a different one.
async fn relays(cluster: &Cluster, repeat: bool) -> Vec<Relay> {
    let mut relays = Vec::new();
    for number in cluster.numbers() {
        let mut nodes = cluster.addresses();
        nodes.rotate_left(number - 1);
        relays.push(Relay::start(&nodes, repeat).await);
    }
    relays
}

#[tier(long, needs(go_sdk, python_sdk))]
async fn duplicated_and_reordered_requests() {
    let rounds = rounds(1);
    let cluster = three_nodes("twice");
    let relays = relays(&cluster, true).await;
    let addresses: Vec<String> = relays.iter().map(|relay| relay.address.clone()).collect();
    let mut harness = Harness::start_with_addresses("twice", cluster, &addresses[..2], &addresses).await;
    let flood = Flood::start(&addresses);
    for round in 1..=rounds {
        flood.wait_for(round * FLOOD).await;
    }
    let signals = flood.finish(&harness.cluster.addresses()).await;
    let copies: u64 = relays.iter().map(Relay::copies).sum();
    harness.remarks.push(format!(
        "{signals} flood signals, each recorded once; {copies} duplicated requests"
    ));
    assert!(copies > 100, "too few requests were duplicated");
    harness.finish("duplicated and reordered requests", rounds).await;
}

#[tier(long, needs(go_sdk, python_sdk))]
async fn a_worker_hangs_beyond_its_timeouts() {
    let rounds = rounds(1);
    let cluster = three_nodes("late");
    let relay = Relay::start(&[cluster.address(3)], false).await;
    let workers = [cluster.address(1), relay.address.clone()];
    let clients = cluster.addresses();
    let mut harness = Harness::start_with_addresses("late", cluster, &workers, &clients).await;
    for _ in 0..rounds {
        let rejected = relay.rejected_completions();
        relay.hold();
        // This is the duration of the fault. The worker's tasks time out and go to the other worker.
        sleep_for(PAUSE).await;
        harness.load.wait_for(PROGRESS).await;
        relay.release();
        until("a late completion", || async {
            if relay.rejected_completions() > rejected {
                Ok(())
            } else {
                Err("none was rejected yet")
            }
        })
        .await;
        harness.load.wait_for(PROGRESS).await;
    }
    harness.remarks.push(format!(
        "one of two workers hung for {PAUSE:?} per round; {} late completions were rejected, none counted twice",
        relay.rejected_completions()
    ));
    harness.finish("a worker that completes too late", rounds).await;
}
