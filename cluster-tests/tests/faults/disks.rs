//! A node with a full disk sheds load, reports it, and recovers without a restart.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::until;
use tokio::time::Instant;
use tonic::Code;

use super::{PROGRESS, Stage, WELL_AGAIN, rounds};

const BACK_WITHIN: Duration = Duration::from_secs(10);

/// Rounds alternate between filling one disk and all three.
#[tokio::test(flavor = "multi_thread")]
async fn f9_disks_fill_up() {
    let mut stage = Stage::on_machines("full").await;
    Api::new(&stage.cluster.addresses()).start("before", "W", "q", &(), "before").await.expect("there is room");
    let rounds = rounds(2);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let full = if round % 2 == 0 { vec![victim] } else { stage.cluster.numbers() };
        let led = stage.led_by(victim).await;
        stage.measure();
        for number in &full {
            stage.cluster.node(*number).disk().fill();
        }
        until("shedding", WELL_AGAIN, || async {
            let health = stage.cluster.cli(victim, &["health"]);
            ensure!(health.status.code() == Some(2), "still healthy");
            let shedding = String::from_utf8_lossy(&health.stdout).matches("sheds load: the disk").count();
            ensure!(shedding == full.len(), "{health:?}");
            Ok(())
        })
        .await;
        if full.len() == 1 {
            stage.wait_leads_nothing(victim).await;
            stage.load.wait_for(PROGRESS).await;
            stage.note(&led);
        }
        let (api, id) = (Api::once(&stage.cluster.address(victim)), format!("round-{round}"));
        let refused = api.start(&id, "W", "q", &(), &id).await.expect_err("there is no room");
        assert_eq!(refused.code(), Code::ResourceExhausted, "{refused:?}");
        api.signal("before", "s", &1, &id).await.expect("known workflows go on");
        assert_eq!(api.history("before", "").await.expect("readable").len(), 3 + round);
        stage.cluster.assert_no_node_exited();

        for number in &full {
            stage.cluster.node(*number).disk().free_space();
        }
        let begun = Instant::now();
        until("a start", BACK_WITHIN, || api.start(&id, "W", "q", &(), &id)).await;
        stage.times.add("starts are back after", begun.elapsed());
        stage.recover().await;
    }
    stage.clear("F-9 full disks", rounds).await;
}
