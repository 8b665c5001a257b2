//! Moves whose snapshots take more than a minute, moves that cannot finish, removals and drains.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_diagnostics::cluster_status::{ClusterView, REMOVABLE_AFTER};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::admin::{ClusterStatusRequest, DrainNodeRequest, MoveShardRequest, RemoveNodeRequest};
use bristlecone_proto::node::ConfigurePlacement;
use tokio::time::{Instant, sleep, timeout};

use super::metadata::register;
use super::{TestCluster, internals, until};
use crate::invariants::moves;
use crate::nemesis::admin;
use crate::node::SimNode;
use crate::options::Options;
use crate::resize::leave;
use crate::tenants::Tenant;

/// The longest that a call may take during planned moves.
const PAUSE_MAX: Duration = Duration::from_millis(300);

/// All three nodes are replaced at once. Calls through the new nodes neither fail nor wait.
pub(super) async fn replace_all(seed: u64) -> anyhow::Result<()> {
    let (cluster, tenant) = with_slow_snapshots(seed, 130).await?;
    let world = &cluster.world;
    let old = cluster.world.nodes();
    let new = [cluster.join().await?, cluster.join().await?, cluster.join().await?];
    for node in old {
        tokio::spawn(leave(Arc::clone(world), node));
    }
    let calls = async {
        for (number, node) in new.iter().cycle().enumerate() {
            let began = Instant::now();
            // Repeating a start keeps the shard small.
            cluster
                .api(node)
                .start_workflow_execution(tenant.start(&format!("w{}", number % 20)))
                .await?;
            ensure!(began.elapsed() < PAUSE_MAX, "a call took {:?}", began.elapsed());
            ensure!(number % 50 != 0 || status(&cluster, node).await?.moves.iter().all(|current| !current.stuck));
            sleep(Duration::from_millis(400)).await;
        }
        Ok(())
    };
    let outcome = tokio::select! {
        biased;
        settled = moves::settle(world) => settled,
        failed = calls => failed,
    };
    outcome.context("violated: moves")
}

/// A move whose target the shard's leader cannot reach is reported. Once there is another node, that takes its place.
pub(super) async fn stuck(seed: u64) -> anyhow::Result<()> {
    let (cluster, _) = with_slow_snapshots(seed, 20).await?;
    let world = &cluster.world;
    let (_, [leader, meta_leader, third]) = cluster.roles().await?;
    let target = cluster.join().await?;
    tokio::spawn(leave(Arc::clone(world), Arc::clone(&third)));
    let shows = async |holds: &dyn Fn(&ClusterView) -> bool| {
        status(&cluster, &meta_leader).await.is_ok_and(|view| holds(&view))
    };
    let copies_to = |view: &ClusterView, node: &SimNode| {
        view.moves
            .iter()
            .any(|current| current.target == node.id() && current.sent_bytes > 0)
    };
    let is_reported =
        |view: &ClusterView| !view.healthy && view.findings.iter().any(|found| found.kind == "move-stuck");
    until("a copy", async || shows(&|view| copies_to(view, &target)).await).await?;
    world.network.cut_both(&leader.host, &target.host);
    until("the problem", async || shows(&is_reported).await)
        .await
        .context("violated")?;
    ensure!(
        third.up().is_some(),
        "violated: moves: a node left before its replica had moved"
    );
    let spare = cluster.join().await?;
    until("another target", async || {
        shows(&|view| copies_to(view, &spare) && !is_reported(view)).await
    })
    .await?;
    world.network.heal_both(&leader.host, &target.host);
    cluster.settle().await?;
    until("the abandoned replica to go", async || {
        internals(&target).is_ok_and(|node| node.groups.list().len() == 1)
    })
    .await
}

/// An operator's move continues after all nodes have lost power, although its target is the last to return.
pub(super) async fn across_power_failure(seed: u64) -> anyhow::Result<()> {
    let (cluster, _) = with_slow_snapshots(seed, 20).await?;
    let world = &cluster.world;
    let (group_id, [_, meta_leader, source]) = cluster.roles().await?;
    let old = world.nodes();
    let target = cluster.join().await?;
    let ids = source.id().zip(target.id()).context("a node has no id")?;
    admin(world, &meta_leader)
        .move_shard(MoveShardRequest {
            group_id,
            source: ids.0,
            target: ids.1,
        })
        .await?;
    // These times are the schedule of the fault. The target is absent for less than the 30 s that abandon a move.
    sleep(Duration::from_secs(2)).await;
    world.nodes().iter().for_each(|node| world.crash(node, true));
    sleep(Duration::from_secs(9)).await;
    for node in &old {
        world.start(node);
    }
    sleep(Duration::from_secs(10)).await;
    world.start(&target);
    let has_moved = async || world.shards().iter().all(|shard| shard.replicas.contains(&ids.1));
    until("the move", has_moved)
        .await
        .context("violated: moves: the move was abandoned")
}

/// A leader whose metadata predates a move does not undo it.
pub(super) async fn stale_leader(seed: u64) -> anyhow::Result<()> {
    let (cluster, _) = with_slow_snapshots(seed, 20).await?;
    let world = &cluster.world;
    let (shard, [leader, meta_leader, stale]) = cluster.roles().await?;
    let target = cluster.join().await?;
    world.network.cut_both(&stale.host, &meta_leader.host);
    tokio::spawn(leave(Arc::clone(world), leader));
    let replica = internals(&stale)?.groups.group(shard).context("there is no replica")?;
    let has_target = || target.id().is_some_and(|id| replica.members().contains_key(&id));
    until("a learner", async || has_target()).await?;
    cluster.transfer(shard, &stale).await?;
    ensure!(
        cluster.leader(META_GROUP)?.number == meta_leader.number,
        "the metadata is not stale"
    );
    for _ in 0..100 {
        ensure!(
            has_target(),
            "violated: moves: a leader with stale metadata dropped the new replica"
        );
        sleep(Duration::from_millis(50)).await;
    }
    world.network.heal_both(&stale.host, &meta_leader.host);
    cluster.settle().await
}

/// Without `--force`, a dead node is removed only after minutes, and only if enough other nodes run.
pub(super) async fn guarded_removal(seed: u64) -> anyhow::Result<()> {
    let (cluster, _) = with_slow_snapshots(seed, 0).await?;
    let world = &cluster.world;
    let (_, [_, meta_leader, dead]) = cluster.roles().await?;
    let request = RemoveNodeRequest {
        node_id: dead.id().context("no id")?,
        ..Default::default()
    };
    let remove = async || admin(world, &meta_leader).remove_node(request).await;
    world.drop_node(dead.number);
    for (wait, reason) in [
        (Duration::from_secs(10), "may come back"),
        (REMOVABLE_AFTER, "replication factor"),
    ] {
        sleep(wait).await;
        let outcome = remove().await;
        ensure!(
            outcome.as_ref().is_err_and(|status| status.message().contains(reason)),
            "violated: {outcome:?}"
        );
    }
    cluster.join().await?;
    remove()
        .await
        .context("violated: the removal is refused although a replacement has joined")?;
    cluster.settle().await
}

/// A dead node's replica is rebuilt after the delay, although each metadata leader restarts before that has passed.
pub(super) async fn rebuild_across_meta_leaders(seed: u64) -> anyhow::Result<()> {
    const DELAY: Duration = Duration::from_secs(100);
    let (cluster, _) = with_slow_snapshots(seed, 0).await?;
    let world = &cluster.world;
    let (_, [.., dead]) = cluster.roles().await?;
    cluster
        .configure(ConfigurePlacement {
            rebuild_after: DELAY.try_into().ok(),
            ..Default::default()
        })
        .await?;
    cluster.join().await?;
    let dead_id = dead.id().context("no id")?;
    let died = Instant::now();
    world.crash(&dead, true);
    loop {
        sleep(DELAY * 2 / 5).await;
        if world.shards().iter().all(|shard| !shard.replicas.contains(&dead_id)) {
            ensure!(
                died.elapsed() >= DELAY,
                "violated: moves: the replica was rebuilt early"
            );
            return cluster.check();
        }
        ensure!(
            died.elapsed() < DELAY * 3,
            "violated: moves: each leader starts the delay over"
        );
        let leader = cluster.leader(META_GROUP)?;
        world.crash(&leader, false);
        world.start(&leader);
    }
}

/// A removal succeeds although the meta group's leader dies while it has the request.
pub(super) async fn removal_across_election(seed: u64) -> anyhow::Result<()> {
    let (cluster, _) = with_slow_snapshots(seed, 0).await?;
    let world = &cluster.world;
    let dead = cluster.join().await?;
    let request = RemoveNodeRequest {
        node_id: dead.id().context("no id")?,
        force: true,
        accept_data_loss: false,
    };
    world.drop_node(dead.number);
    sleep(Duration::from_secs(10)).await;
    let meta_leader = cluster.leader(META_GROUP)?;
    let mut client = admin(world, &cluster.other(&[&meta_leader])?);
    internals(&meta_leader)?
        .groups
        .group(META_GROUP)
        .context("no replica")?
        .pause_proposals(Duration::from_secs(60));
    let crash = async {
        // By then the request for the dead node's status has timed out.
        sleep(Duration::from_millis(2_500)).await;
        world.crash(&meta_leader, false);
    };
    let (outcome, ()) = tokio::join!(biased; client.remove_node(request), crash);
    outcome
        .map(drop)
        .context("violated: a removal failed during an election")
}

/// A node is not drained while another has announced a transfer to it.
pub(super) async fn drain_during_transfer(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [leader, meta_leader, drained]) = cluster.roles().await?;
    let node_id = drained.id().context("no id")?;
    let control = internals(&leader)?.control;
    let is_drained = async || {
        let mut client = admin(&cluster.world, &meta_leader);
        let outcome = timeout(Duration::from_secs(5), client.drain_node(DrainNodeRequest { node_id })).await;
        matches!(outcome, Ok(Ok(response)) if response.get_ref().leaderships_left == 0)
    };
    let announced = control.announce_transfer(node_id);
    ensure!(
        !is_drained().await,
        "violated: a drain did not wait for an announced transfer"
    );
    drop(announced);
    ensure!(is_drained().await, "violated: a drain did not end");
    Ok(())
}

/// Returns a supervised cluster with one shard, whose snapshot takes more than half a second for each workflow.
async fn with_slow_snapshots(seed: u64, workflows: u32) -> anyhow::Result<(TestCluster, Tenant)> {
    let snapshot_pause_per_kib = Duration::from_millis(600);
    let options = Options {
        shards: 1,
        mixed: false,
        snapshot_pause_per_kib,
        ..Options::draw(seed)
    };
    let mut cluster = TestCluster::with_options(options).await?;
    cluster.supervise();
    // Otherwise the shard would split when nodes join.
    cluster.freeze(true).await?;
    let node = cluster.leader(META_GROUP)?;
    let tenant = register(&cluster, &node).await?;
    for number in 0..workflows {
        cluster
            .api(&node)
            .start_workflow_execution(tenant.start(&format!("w{number}")))
            .await?;
    }
    Ok((cluster, tenant))
}

async fn status(cluster: &TestCluster, node: &Arc<SimNode>) -> anyhow::Result<ClusterView> {
    Ok(ClusterView::new(
        admin(&cluster.world, node)
            .cluster_status(ClusterStatusRequest::default())
            .await?
            .get_ref(),
    ))
}
