//! An erasure of deleted data, while a node is down and another loses power.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::admin::{EraseDeletedRequest, EraseDeletedResponse};
use tokio::time::sleep;

use super::{TestCluster, until};
use crate::nemesis::admin;
use crate::node::SimNode;

/// The erasure ends only when every member has done it, and no acknowledged start is lost.
pub(super) async fn under_faults(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (_, [leader, asked, absent]) = cluster.roles().await?;
    cluster.start_workflows(10).await?;
    world.crash(&absent, true);
    cluster.start_workflows(10).await?;

    let has_finished = async |id, count| {
        let response = erase(cluster, &asked, id).await;
        response.is_some_and(|response| response.finished.len() == count)
    };
    let others = until("the running members to erase", async || has_finished(1, 2).await).await;
    others.context("violated: erasure")?;
    let response = erase(cluster, &asked, 1).await.context("no response")?;
    ensure!(response.unfinished.len() == 1, "violated: erasure: {response:?}");
    world.start(&absent);
    cluster.recovered().await?;

    // Interrupt a second erasure, at a step that depends on the seed.
    erase(cluster, &asked, 2).await;
    sleep(Duration::from_millis(world.options.seed % 16 * 100)).await;
    world.crash(&leader, true);
    world.start(&leader);
    cluster.start_workflows(10).await?;
    let all = until("all members to erase", async || has_finished(2, 3).await).await;
    all.context("violated: erasure")?;
    cluster.recovered().await?;
    cluster.check_lists().await
}

pub(super) async fn erase(cluster: &TestCluster, node: &Arc<SimNode>, erasure_id: u64) -> Option<EraseDeletedResponse> {
    let request = EraseDeletedRequest { erasure_id };
    let response = admin(&cluster.world, node).erase_deleted(request).await.ok()?;
    Some(response.into_inner())
}
