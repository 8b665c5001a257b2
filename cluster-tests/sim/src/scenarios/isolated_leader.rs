//! Scenarios in which a shard's leader is cut off from its followers, and gets a call before it has noticed.

use std::sync::Arc;

use anyhow::ensure;

use super::metadata::{exists, register};
use super::{TestCluster, until};
use crate::node::SimNode;
use crate::tenants::Tenant;

/// Checks that the leader serves no read, because it cannot know whether another node has taken over.
pub(super) async fn serves_no_read(cluster: &TestCluster) -> anyhow::Result<()> {
    let (leader, _, _) = isolate(cluster).await?;
    let read = exists(cluster, &leader, "before").await;
    ensure!(read.is_err(), "violated: a leader without a quorum served a read");
    Ok(())
}

/// Checks that the leader acknowledges no write that is then lost.
pub(super) async fn acknowledges_no_write(cluster: &TestCluster) -> anyhow::Result<()> {
    let (leader, follower, tenant) = isolate(cluster).await?;
    let is_acknowledged = cluster
        .api(&leader)
        .start_workflow_execution(tenant.start("during"))
        .await
        .is_ok();
    until("a new leader", async || {
        exists(cluster, &follower, "during").await.is_ok()
    })
    .await?;
    ensure!(
        !is_acknowledged || exists(cluster, &follower, "during").await?,
        "violated: an acknowledged start is lost"
    );
    Ok(())
}

/// Starts the workflow `before`, and cuts the shard's leader off. Returns that leader, a follower and the namespace.
async fn isolate(cluster: &TestCluster) -> anyhow::Result<(Arc<SimNode>, Arc<SimNode>, Tenant)> {
    let (_, [leader, meta_leader, follower]) = cluster.roles().await?;
    let tenant = register(cluster, &leader).await?;
    cluster
        .api(&leader)
        .start_workflow_execution(tenant.start("before"))
        .await?;
    for other in [&meta_leader, &follower] {
        cluster.world.network.cut_both(&leader.host, &other.host);
    }
    Ok((leader, follower, tenant))
}
