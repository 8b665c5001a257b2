//! Scenarios in which an operator holds a running cluster.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::admin::HoldClusterRequest;
use tokio::time::sleep;

use super::restore::first_point;
use super::{TestCluster, internals, until};
use crate::backups;
use crate::bank::Bank;
use crate::invariants::restore::check_nothing_lost;
use crate::nemesis::admin;
use crate::node::SimNode;
use crate::rng::Rng;

const TASK_TIMEOUT: Duration = Duration::from_secs(10);

/// The shard's leader cannot learn of the hold, so the hold must not be acknowledged while it accepts writes.
pub(super) async fn stale_leader(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [stale, meta_leader, current]) = cluster.roles().await?;
    let bank = Bank::new(&cluster.world);
    bank.start("journal", TASK_TIMEOUT).await?;
    cluster.world.network.cut_both(&stale.host, &meta_leader.host);
    if hold(cluster, &current, true).await {
        check_rejects(cluster, &bank, &stale).await?;
    }
    cluster.world.network.heal_both(&stale.host, &meta_leader.host);
    until("the hold", async || hold(cluster, &current, true).await).await?;
    check_rejects(cluster, &bank, &stale).await
}

/// A node that leads nothing cannot learn of the hold, and passes a write on to the shard.
pub(super) async fn stale_frontend(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [leader, meta_leader, stale]) = cluster.roles().await?;
    let bank = Bank::new(&cluster.world);
    bank.start("journal", TASK_TIMEOUT).await?;
    cluster.world.network.cut_both(&stale.host, &meta_leader.host);
    until("the hold", async || hold(cluster, &leader, true).await).await?;
    ensure!(!internals(&stale)?.meta.view().is_held(), "the frontend is not stale");
    check_rejects(cluster, &bank, &stale).await
}

/// Holds come and go while money moves. The last is read-only, outlasts a power cut, and ends with a move.
pub(super) async fn move_under_load(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let bank = Bank::new(&cluster.world);
    let node = cluster.other(&[])?;
    let mut rng = Rng::of(world.options.seed, "holds");
    bank.open_accounts().await?;
    let workload = (bank.spawn_workers(), bank.spawn_clients());
    for read_only in [false, true, false, true] {
        backups::resume(world).await?;
        sleep(rng.millis(500..=3_000)).await;
        until("the hold", async || hold(cluster, &node, read_only).await).await?;
        sleep(rng.millis(0..=2_000)).await;
    }
    let repository = backups::schedule(world).await?;
    let point = first_point(&repository).await?;
    for node in world.nodes() {
        world.crash(&node, true);
    }
    sleep(Duration::from_secs(1)).await;
    for node in world.nodes() {
        world.start(&node);
    }
    cluster.recovered().await?;
    sleep(Duration::from_secs(3)).await;
    drop(workload);

    backups::destroy_cluster(world).await;
    backups::restore_cluster(world, &repository, &point).await?;
    backups::resume(world).await?;
    let _workers = bank.spawn_workers();
    let books = bank.close().await.context("violated: holds")?;
    check_nothing_lost(&books, &bank.writes()).context("violated: holds")
}

/// Returns whether the hold was acknowledged.
async fn hold(cluster: &TestCluster, node: &Arc<SimNode>, read_only: bool) -> bool {
    admin(&cluster.world, node)
        .hold_cluster(HoldClusterRequest { read_only })
        .await
        .is_ok()
}

async fn check_rejects(cluster: &TestCluster, bank: &Bank, node: &Arc<SimNode>) -> anyhow::Result<()> {
    let sent = bank.signal_through(cluster.api(node), "journal", "note").await;
    ensure!(
        sent.is_err(),
        "violated: holds: a signal was acknowledged after the hold"
    );
    Ok(())
}
