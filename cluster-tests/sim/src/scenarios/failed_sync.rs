//! A write whose sync has failed is not acknowledged. The cluster has one node, so that no replica can hide the loss.

use anyhow::{Context, ensure};

use super::metadata::{exists, register};
use super::{TestCluster, until};
use crate::options::Options;
use crate::run::is_formed;
use crate::tenants::timed;

/// A failed sync may store its data all the same, and the failure may hit another file than the log's.
const ROUNDS: usize = 5;

pub(super) async fn loses_no_acknowledged_write(seed: u64) -> anyhow::Result<()> {
    let options = Options {
        nodes: 1,
        shards: 1,
        ..Options::draw(seed)
    };
    let cluster = TestCluster::with_nodes(options).await?;
    let world = &cluster.world;
    let node = cluster.other(&[])?;
    let tenant = register(&cluster, &node).await?;

    for round in 0..ROUNDS {
        let id = format!("round-{round}");
        node.disk.fail_next_sync();
        let started = cluster
            .api(&node)
            .start_workflow_execution(timed(tenant.start(&id)))
            .await;

        world.crash(&node, true);
        world.start(&node);
        let restart = until("the restart", async || {
            is_formed(world) && exists(&cluster, &node, &id).await.is_ok()
        });
        restart.await.context("violated: durability")?;
        ensure!(
            started.is_err() || exists(&cluster, &node, &id).await?,
            "violated: durability: an acknowledged start is lost"
        );
    }
    Ok(())
}
