//! A node must exit after a failed fsync, because the contents of its disk are then unknown.

use std::time::Duration;

use bristlecone_cluster_tests::preload::SyncFault;
use bristlecone_cluster_tests::until;
use tokio::time::Instant;

use super::{PROGRESS, Stage, WELL_AGAIN, rounds};

/// The file whose sync fails in each round: a log segment or a RocksDB table. The short form never reaches the table.
const FILES: [&str; 4] = [".seg", ".seg", ".seg", ".sst"];
/// The state store is flushed once a minute.
const SYNCED_WITHIN: Duration = Duration::from_secs(180);

#[tokio::test(flavor = "multi_thread")]
async fn f10_a_sync_fails_once() {
    let rounds = rounds(2);
    let (mut stage, faults) = Stage::preloaded("sync", SyncFault::install).await;
    for (round, file) in (0..rounds).zip(FILES.iter().cycle()) {
        let victim = 3 - round % 3;
        let led = stage.led_by(victim).await;
        stage.measure();
        let (node, fault) = (stage.cluster.node(victim), &faults[victim - 1]);
        fault.fail_next(file);
        until("a sync", SYNCED_WITHIN, || async { if fault.is_pending() { Err(file) } else { Ok(()) } }).await;
        let failed = Instant::now();
        assert!(!node.wait_for_exit(WELL_AGAIN).await.success(), "the node ends as if all were well");
        stage.times.add("gone after", failed.elapsed());
        let log = node.log();
        let why = log.lines().rfind(|line| line.contains("it stops")).expect("the node says that it stops");
        assert!(why.contains(file) && why.contains("Input/output error"), "the node does not say why: {why}");
        assert!(!log.contains(SyncFault::RETRIED), "a failed sync was tried again");
        stage.probes.wait_until_responsive(WELL_AGAIN).await;
        stage.note(&led);
        stage.load.wait_for(PROGRESS).await;
        stage.cluster.node(victim).start().expect("the program starts");
        stage.recover().await;
    }
    stage.clear("F-10 a sync fails once", rounds).await;
}
