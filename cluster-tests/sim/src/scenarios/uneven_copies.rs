//! A cluster is started from copies of its disks, of which one is newer than the others.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeWorkflowExecutionRequest;
use tokio::time::sleep;

use super::{TestCluster, internals, splits, until};
use crate::clients::NAMESPACE;
use crate::copies::COPY_OFFSET;
use crate::node::SimNode;
use crate::run::{is_formed, retry_until_ok};
use crate::tenants::{Tenant, execution, timed};
use crate::{backups, invariants};

/// Whichever copy starts last, and however far the newest is ahead, the first two lose nothing that they acknowledge.
pub(super) async fn in_every_order(seed: u64) -> anyhow::Result<()> {
    for (last, elections) in [(2, 0), (2, 1), (2, 4), (1, 4), (0, 1)] {
        let outcome = restore(TestCluster::new(seed, 1).await?, last, elections).await;
        outcome.with_context(|| format!("violated: copies: copy {last} last, after {elections} elections"))?;
    }
    Ok(())
}

/// The newest copy has a split that the others lack. However soon after them it starts, it wins all groups or none.
pub(super) async fn across_a_split(seed: u64) -> anyhow::Result<()> {
    // Each start has another seed, because the order of the elections depends on their random timeouts.
    for (seed, delay) in (seed..).zip([0, 0, 0, 200, 400, 600, 900, 1_500, 2_000].map(Duration::from_millis)) {
        let outcome = restore_across_split(TestCluster::new(seed, 1).await?, delay).await;
        outcome.with_context(|| format!("violated: copies: the newest starts {delay:?} after the others"))?;
    }
    Ok(())
}

async fn restore_across_split(mut cluster: TestCluster, delay: Duration) -> anyhow::Result<()> {
    let world = &Arc::clone(&cluster.world);
    let originals = world.nodes();
    let copy = |node: &SimNode| node.copy(node.number + COPY_OFFSET, world.started_at);
    write(&cluster, &originals[0], "before", 3).await?;
    let mut copies = vec![Arc::new(copy(&originals[0])), Arc::new(copy(&originals[1]))];
    splits::split(&cluster, &splits::widest(&cluster)?).await?;
    write(&cluster, &originals[2], "only-in-the-newest", 8).await?;
    sleep(Duration::from_millis(200)).await;
    copies.push(Arc::new(copy(&originals[2])));
    backups::destroy_cluster(world).await;

    cluster.supervise();
    for copy in &copies {
        world.adopt(copy);
    }
    // If it comes too late, it cannot repair its store, and exits.
    copies[2].corrupted.store(true, Ordering::Relaxed);
    world.start(&copies[0]);
    world.start(&copies[1]);
    sleep(delay).await;
    world.start(&copies[2]);
    write(&cluster, &copies[0], "after", 12).await?;
    let node = internals(&copies[0])?;
    let mapped = node.meta.view().shards().count();
    let stored = node.groups.list().len() - 1;
    ensure!(
        mapped == stored,
        "the map has {mapped} shards, and the store has {stored}"
    );
    ensure!(
        mapped == 2 || !delay.is_zero(),
        "the newest copy has lost, although it started with the others"
    );
    backups::destroy_cluster(world).await;
    cluster.check()
}

async fn restore(mut cluster: TestCluster, last: usize, elections: usize) -> anyhow::Result<()> {
    let world = &Arc::clone(&cluster.world);
    let (shard, _) = cluster.roles().await?;
    let originals = world.nodes();
    let copy = |node: &SimNode| node.copy(node.number + COPY_OFFSET, world.started_at);
    write(&cluster, &originals[0], "before", 3).await?;
    let mut copies = vec![Arc::new(copy(&originals[0])), Arc::new(copy(&originals[1]))];
    for _ in 0..elections {
        cluster
            .transfer(shard, &cluster.other(&[&cluster.leader(shard)?])?)
            .await?;
    }
    write(&cluster, &originals[2], "only-in-the-newest", 30).await?;
    sleep(Duration::from_millis(200)).await;
    copies.push(Arc::new(copy(&originals[2])));
    backups::destroy_cluster(world).await;

    cluster.supervise();
    for copy in &copies {
        world.adopt(copy);
    }
    let late = copies.remove(last);
    // It may restart to repair its store.
    late.corrupted.store(true, Ordering::Relaxed);
    for copy in &copies {
        world.start(copy);
    }
    write(&cluster, &copies[0], "after", 10).await?;
    world.start(&late);
    for round in 0..10 {
        write(&cluster, &copies[1], &format!("meanwhile-{round}"), 1).await?;
        sleep(Duration::from_secs(1)).await;
    }
    until("a healthy cluster", async || is_formed(world)).await?;
    cluster.recovered().await?;
    invariants::replicas::rows(world);
    cluster.transfer(shard, &late).await?;
    for id in (0..10).map(|number| format!("after-{number}")) {
        let describe = DescribeWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            execution: execution(&id, ""),
        };
        retry_until_ok(async || {
            cluster
                .api(&late)
                .describe_workflow_execution(timed(describe.clone()))
                .await
        })
        .await?;
    }
    backups::destroy_cluster(world).await;
    cluster.check()
}

async fn write(cluster: &TestCluster, node: &Arc<SimNode>, prefix: &str, count: usize) -> anyhow::Result<()> {
    let tenant = Tenant {
        name: NAMESPACE.into(),
        id: String::new(),
    };
    for start in (0..count).map(|number| tenant.start(&format!("{prefix}-{number}"))) {
        retry_until_ok(async || cluster.api(node).start_workflow_execution(timed(start.clone())).await).await?;
    }
    Ok(())
}
