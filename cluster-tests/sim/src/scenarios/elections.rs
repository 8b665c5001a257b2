//! A term has at most one leader, also across restarts.
//!
//! Pre-votes and leases make it unlikely that a forgotten vote leads to a second leader, so random faults rarely show
//! one. These scenarios check the terms themselves.

use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::{sleep, timeout};

use super::{TestCluster, internals, until};
use crate::invariants::repair;
use crate::node::SimNode;

/// Long enough for two nodes to elect a leader, if they wrongly could.
const HANG_TIME: Duration = Duration::from_secs(10);

/// An election needs the vote of a node whose syncs hang for a while. Afterwards, the voter loses power and restarts
/// without its peers, so only its disk can tell it of the vote.
pub(super) async fn vote_survives_power_failure(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (shard, [old_leader, _, slow]) = cluster.roles().await?;
    slow.disk.set_sync_delay(Duration::MAX);
    world.crash(&old_leader, true);
    let election = until("a new leader", async || cluster.leader(shard).is_ok());
    ensure!(
        timeout(HANG_TIME, election).await.is_err(),
        "violated: elections: a leader was elected with a vote that was not synced"
    );

    slow.disk.set_sync_delay(Duration::ZERO);
    until("a new leader", async || cluster.leader(shard).is_ok()).await?;
    let leader = cluster.leader(shard)?;
    let voter = cluster.other(&[&old_leader, &leader])?;
    let granted = (term(&leader, shard)?, leader.id().context("the node has no id")?);

    world.crash(&leader, true);
    world.crash(&voter, true);
    world.start(&voter);
    until("the voter's replica", async || term(&voter, shard).is_ok()).await?;
    let stored = repair::vote(&voter, shard).ok();
    ensure!(
        stored >= Some(granted),
        "violated: elections: a node granted the vote {granted:?}, and has {stored:?} after a power failure"
    );
    Ok(())
}

/// A leader loses power, and may have lost entries that it had sent. So it must not write in the same term again.
pub(super) async fn restarted_leader_needs_new_term(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (shard, [leader, ..]) = cluster.roles().await?;
    let before = term(&leader, shard)?;
    world.crash(&leader, true);
    // Too short for the others to begin an election.
    sleep(Duration::from_millis(10)).await;
    world.start(&leader);

    until("a leader", async || cluster.leader(shard).is_ok()).await?;
    let after = term(&*cluster.leader(shard)?, shard)?;
    ensure!(
        after > before,
        "violated: elections: a leader has resumed its term {before} after a power failure"
    );
    Ok(())
}

fn term(node: &SimNode, group: u64) -> anyhow::Result<u64> {
    let replica = internals(node)?
        .groups
        .group(group)
        .context("the node has no replica")?;
    Ok(replica.leadership().borrow().term)
}
