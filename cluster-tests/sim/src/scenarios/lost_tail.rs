//! A node whose disk has lost the end of its log must not form a quorum with a replica that lacks those entries.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_storage::vfs::corruption::{CorruptionKind, Image};
use tokio::time::sleep;

use super::metadata::{exists, register};
use super::{TestCluster, until};
use crate::node::{DATA, NodeEvent};

/// Long enough for the two nodes to elect a leader, if they wrongly could.
const LEADER_ABSENCE: Duration = Duration::from_secs(20);

pub(super) async fn is_refused(mut cluster: TestCluster) -> anyhow::Result<()> {
    let world = Arc::clone(&cluster.world);
    let (_, [leader, victim, stale]) = cluster.roles().await?;
    let tenant = register(&cluster, &leader).await?;
    world.crash(&stale, false);
    cluster.start_workflows(1).await?;
    let older = Image::capture(&victim.disk, Path::new(DATA))?;
    let older_rows = victim.store().durable_copy();
    cluster
        .api(&leader)
        .start_workflow_execution(tenant.start("last"))
        .await?;
    world.crash(&leader, false);
    world.crash(&victim, false);

    // The state store loses the write too, so that it does not reveal the loss.
    victim.set_store(older_rows);
    let changed = Image::capture(&victim.disk, Path::new(DATA))?.changed_since(&older);
    for segment in changed
        .iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "seg"))
    {
        CorruptionKind::OlderCopy.apply(&victim.disk, segment, &older)?;
    }
    while cluster.node_events.try_recv().is_ok() {}
    world.start(&victim);
    world.start(&stale);
    sleep(LEADER_ABSENCE).await;
    world.start(&leader);
    until("a leader", async || exists(&cluster, &stale, "last").await.is_ok()).await?;
    ensure!(
        exists(&cluster, &stale, "last").await?,
        "violated: durability: an acknowledged start is lost"
    );
    let events: Vec<_> = std::iter::from_fn(|| cluster.node_events.try_recv().ok()).collect();
    let is_refusal = |event| matches!(event, &NodeEvent::Ended(number, _) if number == victim.number);
    ensure!(
        events.iter().any(is_refusal),
        "violated: durability: the node has accepted its log: {events:?}"
    );
    Ok(())
}
