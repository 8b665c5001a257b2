//! A node that one peer cannot reach stays unready, and does not make that peer unready.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::sleep;

use super::{TestCluster, internals, leads, until};

/// The shard's preferred leader restarts at an address that only the node without any leadership cannot reach.
pub(super) async fn preferred_leader_restarts(cluster: &TestCluster) -> anyhow::Result<()> {
    let (world, (shard, [preferred, meta_leader, third])) = (&cluster.world, cluster.roles().await?);
    preferred.request_shutdown();
    until("the stop", async || preferred.has_stopped()).await?;
    world.crash(&preferred, false);
    if !leads(&meta_leader, shard) {
        cluster.transfer(shard, &meta_leader).await?;
    }
    world.network.drop_dials(&third.host, &preferred.host);
    world.start(&preferred);
    for _ in 0..80 {
        sleep(Duration::from_millis(250)).await;
        let is_ready = |node| internals(node).is_ok_and(|node| node.health.is_ready());
        ensure!(!is_ready(&preferred), "violated: readiness: a node is ready although a peer cannot reach it");
        ensure!(is_ready(&third), "violated: readiness: the restart of another node has made a node unready");
    }
    world.network.heal_both(&third.host, &preferred.host);
    cluster.recovered().await
}
