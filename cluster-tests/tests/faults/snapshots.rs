//! Snapshot transfers that are interrupted or corrupted.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::until;
use bristlecone_cluster_tests::wait::sleep_for;
use rand::RngExt;

use super::damage::flip_a_bit;
use super::{Stage, WELL_AGAIN, rounds};

/// The minimum snapshot content: the number of workflows, and the incompressible bytes in each.
const WORKFLOWS: usize = 120;
const BYTES: usize = 192 << 10;
/// The receiver's bandwidth, low enough that a transfer can be interrupted.
const RATE: &str = "24mbit";
/// The chunk size of a snapshot transfer, in bytes.
const CHUNK: u64 = 1 << 20;
/// Longer than the timeout for a chunk.
const CUT: Duration = Duration::from_secs(12);
const SPELL: Duration = Duration::from_secs(4);

/// Waits until a node has received one or two chunks of a snapshot file that is not in `known`, and returns its path.
async fn wait_for_part(data_dir: &Path, known: &[PathBuf]) -> PathBuf {
    let is_part = |file: &PathBuf| fs::metadata(file).is_ok_and(|found| [CHUNK, 2 * CHUNK].contains(&found.len()));
    until("a part of a snapshot", WELL_AGAIN, || async {
        received(data_dir).into_iter().find(|file| is_part(file) && !known.contains(file)).ok_or("there is none")
    })
    .await
}

/// Returns the files of snapshot transfers in progress. They may disappear at any time.
fn received(data_dir: &Path) -> Vec<PathBuf> {
    let within = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    within(data_dir.join("snapshots")).flat_map(within).collect()
}

/// Starts a cluster under load whose snapshots are large.
async fn set(name: &str) -> Stage {
    let stage = Stage::on_machines(name).await;
    let api = Api::new(&stage.cluster.addresses());
    for number in 0..WORKFLOWS {
        let bytes: Vec<u8> = (0..BYTES).map(|_| rand::rng().random_range(b'!'..=b'~')).collect();
        let id = format!("large-{number}");
        api.start(&id, "W", "unpolled", &String::from_utf8_lossy(&bytes), &id).await.expect("started");
    }
    stage
}

/// Replaces a node behind a slow link, and returns a snapshot file that it is receiving.
async fn begin_snapshots(stage: &mut Stage, victim: usize) -> PathBuf {
    let lost = stage.cluster.id_of(victim).await;
    stage.cluster.node(victim).kill();
    stage.cluster.network().limit_bandwidth(victim, RATE).expect("links can be narrow");
    stage.swap(victim, lost);
    wait_for_part(&stage.cluster.node(victim).data_dir(), &[]).await
}

/// Lets the transfers complete, and checks that the node serves every acknowledged workflow.
async fn end_snapshots(stage: &mut Stage, victim: usize) {
    stage.cluster.network().restore_bandwidth(victim);
    stage.recover().await;
    let api = Api::new(&[stage.cluster.address(victim)]);
    for number in 0..WORKFLOWS {
        let id = format!("large-{number}");
        api.history(&id, "").await.unwrap_or_else(|status| panic!("{id} is lost: {status}"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn f20_a_snapshot_is_cut_off_twice() {
    let mut stage = set("snapshot").await;
    let rounds = rounds(1);
    for round in 0..rounds {
        // Spare node 1, which the probes use: they should measure the effect on the leaders.
        let victim = 3 - round % 2;
        let before = stage.flow(SPELL).await;
        stage.times.add("p99 of signals before", before.p99);
        let led = stage.led_by(victim).await;
        stage.measure();
        // Interrupt the transfer twice: with a partition, then by killing the receiver.
        begin_snapshots(&mut stage, victim).await;
        stage.cluster.network().cut(victim);
        sleep_for(CUT).await;
        let data_dir = stage.cluster.node(victim).data_dir();
        let cut_off = received(&data_dir);
        stage.cluster.network().heal(victim);
        wait_for_part(&data_dir, &cut_off).await;
        stage.cluster.node(victim).kill();
        stage.cluster.node(victim).start().expect("the program starts");
        let during = stage.flow(SPELL).await;
        stage.times.add("p99 of signals meanwhile", during.p99);
        end_snapshots(&mut stage, victim).await;
        stage.note(&led);
    }
    let p99 = |what| stage.times.percentile(what, 50);
    let is_met = p99("p99 of signals meanwhile") < p99("p99 of signals before").mul_f64(1.5);
    stage.target("p99 under 1.5 times that before", is_met);
    stage.clear("F-20 a snapshot cut off twice", rounds).await;
}

/// The bit flips on the receiver's disk, after the transfer's checksums have been verified.
#[tokio::test(flavor = "multi_thread")]
async fn f12_a_bit_of_a_snapshot_flips() {
    let mut stage = set("snapshot-flips").await;
    let rounds = rounds(1);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let file = begin_snapshots(&mut stage, victim).await;
        let at = flip_a_bit(&file, CHUNK);
        stage.cluster.network().restore_bandwidth(victim);
        let node = stage.cluster.node(victim);
        assert!(!node.wait_for_exit(WELL_AGAIN).await.success(), "bit {at} of {} was not noticed", file.display());
        assert!(node.log().contains(&*file.to_string_lossy()), "the node names the file");
        node.start().expect("the program starts");
        end_snapshots(&mut stage, victim).await;
    }
    stage.clear("F-12 a bit of a snapshot flips, all detected", rounds).await;
}
