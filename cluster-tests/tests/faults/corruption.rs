//! Disk corruption: a torn write at the end of the log is discarded, and a bit flip is detected. A node repairs
//! a corrupt table by itself.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bristlecone_cluster_tests::mode;
use bristlecone_cluster_tests::preload::TornWrite;
use bristlecone_cluster_tests::wait::until;
use bristlecone_tier::tier;

use super::{Harness, rounds};

/// The message that a node logs when it finds a partial batch at the end of its log.
const DISCARDED: &str = "discarding a torn batch";
const REPAIRED: &str = "the state store was repaired";

/// Returns the newest log segment that has data, and the offset at which the data ends.
fn end_of_log(data_dir: &Path) -> (PathBuf, u64) {
    let written = |path: PathBuf| {
        let bytes = fs::read(&path).expect("readable");
        let end = bytes.iter().rposition(|byte| *byte != 0)? as u64 + 1;
        Some((path, end))
    };
    let mut files: Vec<PathBuf> = fs::read_dir(data_dir.join("log"))
        .expect("the path exists")
        .map(|entry| entry.expect("readable").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "seg"))
        .collect();
    files.sort();
    files
        .into_iter()
        .filter_map(written)
        .next_back()
        .expect("a log has data")
}

#[tier(long, needs(go_sdk, python_sdk))]
async fn torn_write_at_end_of_log() {
    let rounds = rounds(3);
    let (mut harness, faults) = Harness::preloaded("torn", TornWrite::install).await;
    for round in 0..rounds {
        let victim = round % 3 + 1;
        let led = harness.led_by(victim).await;
        harness.begin_outage();
        let node = harness.cluster.node(victim);
        let discarded = node.log().matches(DISCARDED).count();
        // Rotate so that each node sees each kind of torn write.
        faults[victim - 1].tear_next(TornWrite::PARTS[(round + round / 3) % 3]);
        assert!(!node.wait_for_exit().await.success());
        node.start().expect("spawn the server");
        harness.recover().await;
        let now = harness.cluster.node(victim).log().matches(DISCARDED).count();
        assert_eq!(now, discarded + 1, "the node found no torn batch");
        harness.record_outage(&led);
    }
    harness.finish("a torn write at the end of the log", rounds).await;
}

#[tier(long, slow, needs(go_sdk, python_sdk))]
async fn bit_flip_in_log_or_table() {
    let rounds = rounds(2);
    let mut harness = Harness::start("flips").await;
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let id = harness.cluster.id_of(victim).await;
        // A graceful stop flushes the state store.
        assert!(harness.cluster.node(victim).stop().await.success());
        let data_dir = harness.cluster.node(victim).data_dir();
        let (file, end) = match round % 2 {
            0 => end_of_log(&data_dir),
            _ => {
                let (file, end) = largest_table(&data_dir);
                // Avoid the filter blocks after the rows: a corrupt filter is ignored and has no other effect.
                (file, end / 2)
            }
        };
        let at = flip_a_bit(&file, end);
        let node = harness.cluster.node(victim);
        let repairs = node.log().matches(REPAIRED).count();
        node.start().expect("spawn the server");
        let flip = format!("the flip of bit {at} in {}", file.display());
        if round % 2 == 0 {
            assert!(!node.wait_for_exit().await.success(), "{flip} was not detected");
            harness.replace(victim, id).await;
        } else {
            let node = &*node;
            let is_repaired = || async {
                (node.log().matches(REPAIRED).count() > repairs)
                    .then_some(())
                    .ok_or("none")
            };
            until(&format!("the repair of {flip}"), is_repaired).await;
            harness.recover().await;
        }
    }
    harness
        .finish("a bit flip in the log or a table, all detected", rounds)
        .await;
}

/// Flips a random bit in the first `bytes` bytes of `file`, and returns its position.
pub(super) fn flip_a_bit(file: &Path, bytes: u64) -> u64 {
    let at = mode::choose(0..bytes * 8);
    let open = OpenOptions::new()
        .read(true)
        .write(true)
        .open(file)
        .expect("the path exists");
    let mut byte = [0];
    open.read_exact_at(&mut byte, at / 8)
        .expect("the offset is within the file");
    open.write_all_at(&[byte[0] ^ (1 << (at % 8))], at / 8)
        .expect("writable");
    at
}

fn largest_table(data_dir: &Path) -> (PathBuf, u64) {
    let tables = fs::read_dir(data_dir.join("state"))
        .expect("the path exists")
        .map(|entry| entry.expect("readable").path());
    let tables = tables.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
    let sized = tables.map(|path| (fs::metadata(&path).expect("the path exists").len(), path));
    let (length, path) = sized.max().expect("a graceful stop flushes a table");
    (path, length)
}
