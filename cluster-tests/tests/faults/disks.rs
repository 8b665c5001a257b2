//! A node with a full disk sheds load, reports it, and recovers without a restart.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::until;
use tokio::time::Instant;
use tonic::Code;

use super::{Harness, PROGRESS, SETTLE_TIMEOUT, rounds};

/// The target for how soon starts succeed again once space is freed.
const RECOVERY_TARGET: Duration = Duration::from_secs(10);

/// Rounds alternate between filling one disk and all three.
#[tokio::test(flavor = "multi_thread")]
async fn f9_disks_fill_up() {
    let mut harness = Harness::on_machines("full").await;
    Api::new(&harness.cluster.addresses())
        .start("before", "W", "q", &(), "before")
        .await
        .expect("the disks have space");
    let rounds = rounds(2);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let full = if round % 2 == 0 { vec![victim] } else { harness.cluster.numbers() };
        let led = harness.led_by(victim).await;
        harness.begin_outage();
        for number in &full {
            harness.cluster.node(*number).disk().fill();
        }
        until("shedding", SETTLE_TIMEOUT, || async {
            let health = harness.cluster.cli(victim, &["health"]);
            ensure!(health.status.code() == Some(2), "still healthy");
            let shedding = String::from_utf8_lossy(&health.stdout).matches("is shedding load: the disk").count();
            ensure!(shedding == full.len(), "{health:?}");
            Ok(())
        })
        .await;
        if full.len() == 1 {
            harness.wait_leads_nothing(victim).await;
            harness.load.wait_for(PROGRESS).await;
            harness.record_outage(&led);
        }
        let (api, id) = (Api::once(&harness.cluster.address(victim)), format!("round-{round}"));
        let rejected = api.start(&id, "W", "q", &(), &id).await.expect_err("the disk is full");
        assert_eq!(rejected.code(), Code::ResourceExhausted, "{rejected:?}");
        // Leaders may still be moving, so these calls retry.
        let retrying = Api::new(&[harness.cluster.address(victim)]);
        retrying.signal("before", "s", &1, &id).await.expect("existing workflows accept signals");
        assert_eq!(retrying.history("before", "").await.expect("readable").len(), 3 + round);
        harness.cluster.assert_no_node_exited();

        for number in &full {
            harness.cluster.node(*number).disk().free_space();
        }
        let begun = Instant::now();
        until("a start", SETTLE_TIMEOUT, || api.start(&id, "W", "q", &(), &id)).await;
        harness.times.add("time until starts succeed again", begun.elapsed());
        harness.recover().await;
    }
    let slowest = harness.times.percentile("time until starts succeed again", 100);
    harness.target(&format!("starts succeed again within {RECOVERY_TARGET:?}"), slowest < RECOVERY_TARGET);
    harness.finish("F-9 full disks", rounds).await;
}
