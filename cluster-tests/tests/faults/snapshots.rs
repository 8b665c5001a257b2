//! Snapshot transfers that are interrupted or corrupted.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::wait::{sleep_for, until};
use bristlecone_proto::node::NodeFault;
use bristlecone_tier::tier;
use rand::RngExt;

use super::corruption::flip_a_bit;
use super::{Harness, rounds};

/// The minimum snapshot content: the number of workflows, and the incompressible bytes in each.
const WORKFLOWS: usize = 120;
const BYTES: usize = 192 << 10;
/// The receiver's bandwidth, low enough that a transfer can be interrupted.
const RATE: &str = "24mbit";
/// The chunk size of a snapshot transfer, in bytes.
const CHUNK: u64 = 1 << 20;
/// The duration of the partition, and of the hung disk. It is longer than the timeout for a chunk.
const CUT: Duration = Duration::from_secs(12);
const WINDOW: Duration = Duration::from_secs(4);

/// Waits until a node has received one or two chunks of a snapshot file, and returns its path.
async fn wait_for_part(data_dir: &Path) -> PathBuf {
    let is_part = |file: &PathBuf| fs::metadata(file).is_ok_and(|found| [CHUNK, 2 * CHUNK].contains(&found.len()));
    until("a partial snapshot file", || async {
        received(data_dir).into_iter().find(is_part).ok_or("none yet")
    })
    .await
}

/// Returns the files of snapshot transfers in progress. They may disappear at any time.
fn received(data_dir: &Path) -> Vec<PathBuf> {
    let within = |dir: PathBuf| {
        fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    within(data_dir.join("snapshots")).flat_map(within).collect()
}

fn received_bytes(data_dir: &Path) -> u64 {
    received(data_dir)
        .iter()
        .filter_map(|file| fs::metadata(file).ok())
        .map(|file| file.len())
        .sum()
}

/// Starts a cluster under load whose snapshots are large.
async fn start_with_large_state(name: &str) -> Harness {
    let harness = Harness::on_machines(name).await;
    let api = Api::new(&harness.cluster.addresses());
    for number in 0..WORKFLOWS {
        let bytes: Vec<u8> = (0..BYTES).map(|_| rand::rng().random_range(b'!'..=b'~')).collect();
        let id = format!("large-{number}");
        api.start(&id, "W", "unpolled", &String::from_utf8_lossy(&bytes), &id)
            .await
            .expect("started");
    }
    harness
}

/// Replaces a node behind a slow link, and returns a snapshot file that it is receiving.
async fn begin_snapshots(harness: &mut Harness, victim: usize) -> PathBuf {
    let lost = harness.cluster.id_of(victim).await;
    harness.cluster.node(victim).kill();
    harness
        .cluster
        .network()
        .limit_bandwidth(victim, RATE)
        .expect("limit the bandwidth");
    harness.begin_replace(victim, lost);
    wait_for_part(&harness.cluster.node(victim).data_dir()).await
}

/// Hangs the disk of a node that is receiving snapshots, and checks that the node still reports that once its chunks
/// have timed out.
async fn hang_disk(harness: &mut Harness, victim: usize) {
    let _frozen = harness.cluster.node(victim).disk().freeze();
    sleep_for(CUT).await;
    until("the node to report its hung disk", || async {
        let status = harness.cluster.status_of(1).await?;
        let mut reports = status.nodes.values().filter_map(|reply| reply.node.as_ref());
        anyhow::ensure!(reports.any(|node| node.has(NodeFault::DiskHung)), "{status:?}");
        Ok(())
    })
    .await;
}

/// Lets the transfers complete, and checks that the node serves every acknowledged workflow.
async fn end_snapshots(harness: &mut Harness, victim: usize) {
    harness.cluster.network().restore_bandwidth(victim);
    harness.recover().await;
    let api = Api::new(&[harness.cluster.address(victim)]);
    for number in 0..WORKFLOWS {
        let id = format!("large-{number}");
        api.history(&id, "")
            .await
            .unwrap_or_else(|status| panic!("{id} is lost: {status}"));
    }
}

#[tier(long, slow, needs(go_sdk, python_sdk, root, tc))]
async fn snapshot_transfer_is_interrupted() {
    let mut harness = start_with_large_state("snapshot").await;
    let rounds = rounds(1);
    for round in 0..rounds {
        // Never pick node 1, which the probes send their calls to. The probes should measure only the effect on the
        // shard leaders.
        let victim = 3 - round % 2;
        let before = harness.measure_throughput(WINDOW).await;
        harness.times.add("signal p99 before", before.p99);
        let led = harness.led_by(victim).await;
        harness.begin_outage();
        // Interrupt the transfer with a partition, then with a hung disk, and then by killing the receiver.
        begin_snapshots(&mut harness, victim).await;
        harness.cluster.network().cut(victim);
        sleep_for(CUT).await;
        let data_dir = harness.cluster.node(victim).data_dir();
        let cut_off = received_bytes(&data_dir);
        harness.cluster.network().heal(victim);
        until("a transfer to continue", || async {
            let bytes = received_bytes(&data_dir);
            if bytes == cut_off || bytes == 0 {
                Err(bytes)
            } else {
                Ok(())
            }
        })
        .await;
        hang_disk(&mut harness, victim).await;
        harness.cluster.node(victim).kill();
        harness.cluster.node(victim).start().expect("spawn the server");
        let during = harness.measure_throughput(WINDOW).await;
        harness.times.add("signal p99 during the transfer", during.p99);
        end_snapshots(&mut harness, victim).await;
        harness.record_outage(&led);
    }
    let p99 = |what| harness.times.percentile(what, 50);
    let is_met = p99("signal p99 during the transfer") < p99("signal p99 before").mul_f64(1.5);
    harness.target("p99 under 1.5 times the baseline", is_met);
    harness
        .finish("a snapshot transfer is interrupted three times", rounds)
        .await;
}

/// The bit flips on the receiver's disk, after the transfer's checksums have been verified.
#[tier(long, slow, needs(go_sdk, python_sdk, root, tc))]
async fn bit_flip_in_snapshot() {
    let mut harness = start_with_large_state("snapshot-flips").await;
    let rounds = rounds(1);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let file = begin_snapshots(&mut harness, victim).await;
        let at = flip_a_bit(&file, CHUNK);
        harness.cluster.network().restore_bandwidth(victim);
        let node = harness.cluster.node(victim);
        assert!(
            !node.wait_for_exit().await.success(),
            "the flip of bit {at} in {} was not detected",
            file.display()
        );
        assert!(node.log().contains(&*file.to_string_lossy()), "the node names the file");
        node.start().expect("spawn the server");
        end_snapshots(&mut harness, victim).await;
    }
    harness.finish("a bit flip in a snapshot, all detected", rounds).await;
}
