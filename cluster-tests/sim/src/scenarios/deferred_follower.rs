//! A deferred follower counts towards no commit, takes over at once when it is needed, and is never far behind.
//!
//! One follower has a slower link than the other, so it is deferred for most of the time while writes continue.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::{Instant, interval, sleep};

use super::metadata::register;
use super::{TestCluster, internals};
use crate::node::SimNode;
use crate::tenants::Tenant;

/// Well above the delays of pacing, and well below an election timeout.
const DELAY_MAX: Duration = Duration::from_millis(150);
/// Each round meets the deferral at another moment.
const ROUNDS: usize = 8;
/// A heartbeat also announces commits, which could hide a missing notification. Writes at this interval meet the
/// heartbeats at every phase.
const IDLE_INTERVAL: Duration = Duration::from_millis(220);
const IDLE_WRITES: usize = 12;

/// A shard whose followers respond at different speeds.
struct Shard<'a> {
    cluster: &'a TestCluster,
    id: u64,
    leader: Arc<SimNode>,
    fast: Arc<SimNode>,
    slow: Arc<SimNode>,
    tenant: Tenant,
}

pub(super) async fn deferred_follower(cluster: &TestCluster) -> anyhow::Result<()> {
    let (id, [leader, slow, fast]) = cluster.roles().await?;
    let tenant = register(cluster, &leader).await?;
    for (follower, millis) in [(&fast, 1), (&slow, 5)] {
        let latency = Duration::from_millis(millis);
        cluster
            .world
            .network
            .set_latency(&leader.host, &follower.host, latency..=latency);
        cluster
            .world
            .network
            .set_latency(&follower.host, &leader.host, latency..=latency);
    }
    let shard = Shard {
        cluster,
        id,
        leader,
        fast,
        slow,
        tenant,
    };
    for round in 0..ROUNDS {
        for write in 0..4 + round {
            shard.write(&format!("busy-{round}-{write}")).await?;
        }
        shard.write_without_fast_follower(&format!("takeover-{round}")).await?;
        shard.check_followers_caught_up().await?;
    }
    let mut ticker = interval(IDLE_INTERVAL);
    for write in 0..IDLE_WRITES {
        ticker.tick().await;
        shard.write(&format!("idle-{write}")).await?;
        shard.check_followers_caught_up().await?;
    }
    Ok(())
}

impl Shard<'_> {
    /// Starts a workflow, and checks that this is quick and that a follower has the entry.
    async fn write(&self, workflow_id: &str) -> anyhow::Result<()> {
        let before = self.applied(&self.leader)?;
        let began = Instant::now();
        let started = self
            .cluster
            .api(&self.leader)
            .start_workflow_execution(self.tenant.start(workflow_id))
            .await;
        let took = began.elapsed();
        ensure!(
            started.is_ok() && took < DELAY_MAX,
            "violated: deferred-followers: {workflow_id} took {took:?}: {started:?}"
        );
        let last = |node: &SimNode| anyhow::Ok(internals(node)?.groups.log().state(self.id).last.map(|id| id.index));
        let replicated = last(&self.fast)?.max(last(&self.slow)?);
        ensure!(
            replicated > Some(before),
            "violated: deferred-followers: {workflow_id} was acknowledged, but no follower has it"
        );
        Ok(())
    }

    async fn write_without_fast_follower(&self, workflow_id: &str) -> anyhow::Result<()> {
        let network = &self.cluster.world.network;
        network.clog(&self.leader.host, &self.fast.host);
        self.write(workflow_id).await?;
        network.heal(&self.leader.host, &self.fast.host);
        Ok(())
    }

    async fn check_followers_caught_up(&self) -> anyhow::Result<()> {
        let index = self.applied(&self.leader)?;
        sleep(DELAY_MAX).await;
        for follower in [&self.fast, &self.slow] {
            let applied = self.applied(follower)?;
            ensure!(
                applied >= index,
                "violated: deferred-followers: node {} is at entry {applied} of {index}",
                follower.number
            );
        }
        Ok(())
    }

    fn applied(&self, node: &SimNode) -> anyhow::Result<u64> {
        Ok(internals(node)?
            .groups
            .group(self.id)
            .context("the node has no replica")?
            .applied())
    }
}
