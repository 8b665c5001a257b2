//! Scenarios in which leaders, epochs, shards and connections change while workers run workflow tasks. They check the
//! `workflow-tasks` invariant.

use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::admin::LeaveNodeRequest;
use tokio::time::sleep;

use super::metadata::register;
use super::splits::{split, widest};
use super::{TestCluster, internals, until};
use crate::invariants::{shutdown, workflow_tasks};
use crate::nemesis::admin;
use crate::run::is_formed;

const ROUNDS: usize = 4;
const PAUSE: Duration = Duration::from_millis(1_500);

/// Checks the `workflow-tasks` invariant on a cluster with two shards during `disturb`.
pub(super) async fn check(
    seed: u64,
    disturb: impl AsyncFnOnce(&TestCluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let cluster = TestCluster::new(seed, 2).await?;
    let tenant = register(&cluster, &cluster.other(&[])?).await?;
    workflow_tasks::check_during(&cluster.world, &tenant, disturb(&cluster)).await
}

/// Transfers the leadership of each shard.
pub(super) async fn transfers(cluster: &TestCluster) -> anyhow::Result<()> {
    for shard in shards(cluster)?.repeat(ROUNDS) {
        // The reconciler may be transferring the shard too.
        let transfer = async || {
            cluster
                .transfer(shard, &cluster.other(&[&cluster.leader(shard)?])?)
                .await
        };
        until("a transfer", async || transfer().await.is_ok()).await?;
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Splits one shard after another.
pub(super) async fn splits(cluster: &TestCluster) -> anyhow::Result<()> {
    for _ in 0..ROUNDS {
        split(cluster, &widest(cluster)?).await?;
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Opens an epoch behind each actor's back, so that its next batch fails although its node still leads.
pub(super) async fn epoch_restarts(cluster: &TestCluster) -> anyhow::Result<()> {
    for shard in shards(cluster)?.repeat(ROUNDS) {
        internals(&*cluster.leader(shard)?)?
            .groups
            .group(shard)
            .context("no replica")?
            .begin()
            .await?;
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Resets the connections between two nodes at a time.
pub(super) async fn connection_resets(cluster: &TestCluster) -> anyhow::Result<()> {
    let nodes = cluster.world.nodes();
    for (one, other) in nodes.iter().cycle().zip(nodes.iter().cycle().skip(1)).take(2 * ROUNDS) {
        cluster.world.network.reset(&one.host, &other.host);
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Restarts each node gracefully, and then all of them at once.
pub(super) async fn restarts(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let nodes = cluster.world.nodes();
    for stopped in nodes.chunks(1).chain([nodes.as_slice()]) {
        ensure!(shutdown::stop(world, stopped, true).await, "a node did not stop");
        for node in stopped {
            world.crash(node, false);
            world.start(node);
        }
        cluster.recovered().await?;
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Moves the replicas of a shard's leader to a new node.
pub(super) async fn replica_moves(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (_, [leader, other, _]) = cluster.roles().await?;
    world.add_node();
    until("the new node", async || is_formed(world)).await?;
    let request = LeaveNodeRequest {
        node_id: leader.id().context("the node has no id")?,
        force: true,
        ..Default::default()
    };
    let has_left = async || {
        admin(world, &other)
            .leave_node(request)
            .await
            .is_ok_and(|response| response.get_ref().replicas_left == 0)
    };
    until("the node to leave", has_left).await?;
    world.drop_node(leader.number);
    Ok(())
}

fn shards(cluster: &TestCluster) -> anyhow::Result<Vec<u64>> {
    Ok(internals(&*cluster.other(&[])?)?
        .meta
        .view()
        .shards()
        .map(|shard| shard.group_id)
        .collect())
}
