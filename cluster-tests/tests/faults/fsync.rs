//! A node must exit after a failed fsync, because the contents of its disk are then unknown.

use bristlecone_cluster_tests::preload::SyncFault;
use bristlecone_cluster_tests::wait::until;
use bristlecone_tier::tier;
use tokio::time::Instant;

use super::{Harness, PROGRESS, rounds};

/// The file whose sync fails in each round: a log segment or a RocksDB table. The short form never reaches the table.
const FILES: [&str; 4] = [".seg", ".seg", ".seg", ".sst"];

#[tier(ci, needs(go_sdk, python_sdk))]
async fn a_sync_fails_once() {
    let rounds = rounds(2);
    let (mut harness, faults) = Harness::preloaded("sync", SyncFault::install).await;
    for (round, file) in (0..rounds).zip(FILES.iter().cycle()) {
        let victim = 3 - round % 3;
        let led = harness.led_by(victim).await;
        harness.begin_outage();
        let node = harness.cluster.node(victim);
        let fault = &faults[victim - 1];
        fault.fail_next(file);
        until("a sync", || async {
            if fault.is_pending() { Err(file) } else { Ok(()) }
        })
        .await;
        let failed = Instant::now();
        assert!(
            !node.wait_for_exit().await.success(),
            "the node exited with success after a failed sync"
        );
        harness.times.add("time to exit", failed.elapsed());
        let log = node.log();
        let why = log
            .lines()
            .rfind(|line| line.contains("stopped because of a fatal error"))
            .expect("the node logs why it stopped");
        assert!(
            why.contains(file) && why.contains("Input/output error"),
            "the log line lacks the cause: {why}"
        );
        assert!(!log.contains(SyncFault::RETRIED), "a failed sync was retried");
        harness.probes.wait_until_responsive().await;
        harness.record_outage(&led);
        harness.load.wait_for(PROGRESS).await;
        harness.cluster.node(victim).start().expect("spawn the server");
        harness.recover().await;
    }
    harness.finish("a sync fails once", rounds).await;
}
