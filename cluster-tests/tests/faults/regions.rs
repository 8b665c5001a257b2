//! One node in each of three regions, which are 80 ms apart, with jitter.

use std::ops::RangeInclusive;
use std::time::Duration;

use bristlecone_cluster_tests::backup::{self, Backups};
use bristlecone_cluster_tests::cluster::connect;
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::wait::sleep_for;
use bristlecone_cluster_tests::{Cluster, ObjectStore};
use bristlecone_proto::admin::BackupStatusRequest;
use bristlecone_proto::grpc::AdminServiceClient;
use bristlecone_tier::tier;
use tokio::time::Instant;

use super::{FAILOVER_TARGET, Harness, PROGRESS};

/// The delay of each direction.
const DELAY_MS: RangeInclusive<u32> = 35..=45;
/// A failed step is reported until its next attempt succeeds, which takes longer than this.
const STATUS_INTERVAL: Duration = Duration::from_millis(100);
/// The workers use the other two nodes.
const LOST: usize = 3;

/// Without a fault there is no election, and no restore point fails. Then a region is lost for good.
#[tier(long, alone, slow, needs(go_sdk, python3, python_sdk, root, tun))]
async fn distant_regions_are_stable_and_one_can_be_lost() {
    let mut cluster = Cluster::on_machines("regions", 3);
    for number in cluster.numbers() {
        cluster.node(number).flags.push(format!("--locality=region=r{number}"));
    }
    let distance = cluster
        .network()
        .make_lossy(0.0, 0.0, DELAY_MS)
        .expect("delay the packets");
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store);
    let mut harness = Harness::start_with("regions", cluster).await;
    backups.schedule(&harness.cluster, &["--continuous"]).await;
    backup::wait_current(&harness.cluster).await;

    let terms = harness.terms_by_group().await;
    let time = Duration::from_secs(if is_full() { 600 } else { 10 });
    let (throughput, ()) = tokio::join!(harness.measure_throughput(time), watch_backups(&harness.cluster, time));
    assert_eq!(harness.terms_by_group().await, terms, "there was an election");
    harness.remarks.push(format!(
        "no election and no failed restore point in {time:?}: {throughput}"
    ));

    let id = harness.cluster.id_of(LOST).await;
    let led = harness.wait_leads_shards(LOST).await;
    harness.begin_outage();
    // Unlike a killed process, a frozen one closes no connection, so its peers notice nothing but its silence.
    harness.cluster.node(LOST).pause();
    harness.probes.wait_until_responsive().await;
    harness.record_outage(&led);
    harness.target_outage(FAILOVER_TARGET);
    harness.cluster.node(LOST).kill();
    harness.load.wait_for(PROGRESS).await;
    harness.replace(LOST, id).await;
    harness
        .remarks
        .push(format!("{} intact restore points", backups.verify_all()));
    // Reading everything back would take a round trip for each workflow.
    harness.remarks.push(distance.end());
    harness.finish("three regions at 80 ms", 1).await;
}

async fn watch_backups(cluster: &Cluster, time: Duration) {
    let mut admin = AdminServiceClient::new(connect(&cluster.address(1)).await.expect("the node runs"));
    let begun = Instant::now();
    while begun.elapsed() < time {
        let status = admin
            .backup_status(BackupStatusRequest {})
            .await
            .expect("the status")
            .into_inner();
        let reports = status.nodes.into_values().filter_map(|report| report.coordinator);
        let failures: Vec<_> = reports.flat_map(|report| report.failures).collect();
        assert!(failures.is_empty(), "a step of the backup failed: {failures:?}");
        sleep_for(STATUS_INTERVAL).await;
    }
}
