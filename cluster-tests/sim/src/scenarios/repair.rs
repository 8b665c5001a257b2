//! Scenarios in which nodes repair their state stores.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::admin::{CheckReplicasRequest, CheckReplicasResponse};
use bristlecone_proto::record::Divergence;
use bristlecone_storage::state::keys::{self, Key};
use bristlecone_storage::state::{BatchBuilder, Direction, Limit, Read, StateStore};
use bytes::Bytes;
use tokio::time::sleep;

use super::metadata::{exists, register};
use super::splits::{split, widest};
use super::{TestCluster, internals, until};
use crate::invariants::repair;
use crate::nemesis::{admin, restart_later};
use crate::node::{NodeEvent, SimNode};
use crate::options::Options;
use crate::run::is_formed;
use crate::tenants::Tenant;

/// More disk changes than one start of a repairing node makes.
const CHANGES_MAX: u64 = 500;

/// Returns a cluster that purges no log entries and compares replicas only on request.
pub(super) async fn cluster(seed: u64, shards: u32) -> anyhow::Result<TestCluster> {
    let flush_interval = Duration::from_secs(3_600);
    let options = Options {
        shards,
        mixed: false,
        flush_interval,
        keep_log_kib: 4_096,
        ..Options::draw(seed)
    };
    TestCluster::with_options(options).await
}

/// The only source is a replica that has missed elections and a write. The write is then only in the log of the node
/// that repairs itself. With `has_power_cuts`, that node loses power after each change to its disk in turn.
pub(super) async fn from_stale_replica(cluster: &TestCluster, has_power_cuts: bool) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (shard, [leader, victim, stale]) = cluster.roles().await?;
    let tenant = populate(cluster, &leader).await?;
    let row = history_row(&victim, shard)?;
    world.crash(&stale, false);
    for to in [&victim, &leader, &victim, &leader] {
        cluster.transfer(shard, to).await?;
    }
    cluster
        .api(&leader)
        .start_workflow_execution(tenant.start("last"))
        .await?;
    let vote = repair::vote(&victim, shard)?;
    world.crash(&leader, false);
    corrupt_at_rest(cluster, &victim, &row).await?;
    world.start(&stale);
    repair(cluster, &victim, has_power_cuts).await?;
    repair::check_vote(&victim, shard, vote)?;
    until("a new leader", async || exists(cluster, &stale, "last").await.is_ok()).await?;
    ensure!(
        exists(cluster, &stale, "last").await?,
        "violated: repair: an acknowledged start is lost"
    );
    world.start(&leader);
    check_rows(cluster).await
}

/// The parent of a split is damaged, and at first the only source is a replica from before that split.
pub(super) async fn across_split(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (shard, [leader, victim, stale]) = cluster.roles().await?;
    populate(cluster, &leader).await?;
    world.crash(&stale, false);
    split(cluster, &widest(cluster)?).await?;
    cluster.start_workflows(16).await?;
    let row = history_row(&victim, shard)?;
    victim.store().flush()?;
    world.crash(&leader, false);
    corrupt_at_rest(cluster, &victim, &row).await?;
    world.start(&stale);
    restart_later(world, leader, Duration::from_secs(10));
    repair(cluster, &victim, false).await?;
    check_rows(cluster).await?;
    cluster.check_lists().await
}

/// Flips a bit of `row` while the node is down, restarts it, and waits until it has found the corruption.
async fn corrupt_at_rest(cluster: &TestCluster, node: &Arc<SimNode>, row: &[u8]) -> anyhow::Result<()> {
    cluster.world.crash(node, false);
    ensure!(node.store().flip_bit(row, 0), "the row is empty");
    cluster.world.start(node);
    until("the corruption to be found", async || node.wants_restart()).await
}

/// A row of the leader changes without a trace. The leader is outvoted and repaired, until it has happened too often.
pub(super) async fn diverged_leader(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let (shard, [victim, other, _]) = cluster.roles().await?;
    populate(cluster, &victim).await?;
    let row = history_row(&victim, shard)?;
    for round in 0..4 {
        alter(&victim, &row, b"altered")?;
        let report = check(cluster, &other, shard).await?;
        ensure!(
            report.diverged == Vec::from_iter(victim.id()),
            "violated: repair: the check found {report:?}"
        );
        until("the node to end", async || victim.wants_restart()).await?;
        if round < 3 {
            repair(cluster, &victim, round == 0).await?;
            check_rows(cluster).await?;
        }
    }
    // The node must stay down however often it is started, because its rows are known to be wrong.
    for _ in 0..2 {
        cluster.world.crash(&victim, false);
        while cluster.node_events.try_recv().is_ok() {}
        cluster.world.start(&victim);
        let event = cluster.node_events.recv().await;
        let has_given_up = matches!(&event, Some(NodeEvent::Ended(_, why)) if why.contains("was repaired 3 times"));
        ensure!(
            has_given_up,
            "violated: repair: the fourth repair in a day led to {event:?}"
        );
    }
    Ok(())
}

/// A check has outvoted two replicas, but only one of them has been told. It must not fetch the other's rows.
pub(super) async fn beside_diverged_replica(cluster: &TestCluster) -> anyhow::Result<()> {
    let (group_id, [leader, ..]) = cluster.roles().await?;
    populate(cluster, &leader).await?;
    // Sources are asked in the order of their ids.
    let mut nodes = cluster.world.nodes();
    nodes.sort_by_key(|node| node.id());
    let [unaware, _, victim] = nodes.as_slice() else {
        anyhow::bail!("the cluster does not have three nodes")
    };
    let row = history_row(victim, group_id)?;
    let original = victim.store().get(&row)?;
    alter(unaware, &row, b"altered")?;
    alter(victim, &row, b"altered")?;
    let node_ids = [unaware, victim].into_iter().filter_map(|node| node.id()).collect();
    internals(victim)?.health.repair.report_divergence(Divergence {
        group_id,
        index: 1,
        node_ids,
    });
    until("the node to end", async || victim.wants_restart()).await?;
    repair(cluster, victim, false).await?;
    ensure!(
        victim.store().get(&row)? == original,
        "violated: repair: the rows came from a diverged replica"
    );
    Ok(())
}

/// Two nodes are corrupt in different shards while the third is down, so each is the other's only source. Later, all
/// replicas of one shard differ, and none may be repaired.
pub(super) async fn two_nodes(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (shard, [first, second, absent]) = cluster.roles().await?;
    populate(cluster, &first).await?;
    let rows = [history_row(&first, shard)?, history_row(&second, shard + 1)?];
    for node in world.nodes() {
        world.crash(&node, false);
    }
    for (node, row) in [&first, &second].into_iter().zip(&rows) {
        ensure!(node.store().flip_bit(row, 0), "the row is empty");
        world.start(node);
        until("the corruption to be found", async || node.wants_restart()).await?;
        world.crash(node, false);
    }
    tokio::try_join!(repair(cluster, &first, false), repair(cluster, &second, false))?;
    world.start(&absent);
    check_rows(cluster).await?;

    let [row, _] = rows;
    let original = first.store().get(&row)?.context("the row is gone")?;
    alter(&first, &row, b"one")?;
    alter(&second, &row, b"another")?;
    let report = check(cluster, &absent, shard).await?;
    sleep(Duration::from_secs(2)).await;
    let is_only_reported = report.is_disputed && world.nodes().iter().all(|node| !node.wants_restart());
    ensure!(
        is_only_reported,
        "violated: repair: without a majority, the check found {report:?}"
    );
    let health = internals(&absent)?.health;
    ensure!(
        health.repair.status().disputed_groups == [shard],
        "violated: repair: the dispute is not reported"
    );
    alter(&first, &row, &original)?;
    alter(&second, &row, &original)?;
    until("the end of the dispute", async || health.repair.disputes().is_empty()).await
}

/// Starts enough workflows to give each shard some, and makes their rows durable on all nodes.
async fn populate(cluster: &TestCluster, node: &Arc<SimNode>) -> anyhow::Result<Tenant> {
    let tenant = register(cluster, node).await?;
    for number in 0..16 {
        cluster
            .api(node)
            .start_workflow_execution(tenant.start(&format!("w{number}")))
            .await?;
    }
    sleep(Duration::from_secs(1)).await;
    for node in cluster.world.nodes() {
        node.store().flush()?;
    }
    Ok(tenant)
}

/// Restarts a node that has found damage until it is repaired and running.
async fn repair(cluster: &TestCluster, node: &Arc<SimNode>, has_power_cuts: bool) -> anyhow::Result<()> {
    let is_repaired = || {
        node.up()
            .is_some_and(|up| up.internals.health.repair.status().recent_repairs > 0)
    };
    let mut changes = 0;
    while changes < CHANGES_MAX {
        cluster.world.crash(node, true);
        if has_power_cuts {
            node.disk.cut_power_after(changes);
        }
        cluster.world.start(node);
        let ended = until("the repair", async || {
            is_repaired() || node.wants_restart() || !node.has_power()
        })
        .await;
        ended.context("violated: repair")?;
        if is_repaired() && node.has_power() {
            node.disk.cut_power_after(u64::MAX / 2);
            return Ok(());
        }
        changes = if node.wants_restart() { 0 } else { changes + 1 };
    }
    anyhow::bail!("violated: repair: the repair does not end")
}

async fn check(cluster: &TestCluster, node: &Arc<SimNode>, group_id: u64) -> anyhow::Result<CheckReplicasResponse> {
    let request = CheckReplicasRequest {
        group_id,
        start: Bytes::new(),
    };
    Ok(admin(&cluster.world, node).check_replicas(request).await?.into_inner())
}

async fn check_rows(cluster: &TestCluster) -> anyhow::Result<()> {
    until("all replicas to catch up", async || is_formed(&cluster.world)).await?;
    // The followers apply the last entry shortly after they have stored it.
    sleep(Duration::from_secs(1)).await;
    repair::check_rows(&cluster.world)
}

/// Returns the key of a batch of history events in the shard. Nothing changes such a row.
fn history_row(node: &SimNode, shard: u64) -> anyhow::Result<Bytes> {
    let extent = internals(node)?
        .groups
        .group(shard)
        .and_then(|group| group.extent())
        .context("no replica")?;
    let range = keys::slot_range(extent.first_slot.try_into()?, extent.end_slot.try_into()?);
    let rows = node
        .store()
        .page(
            &range,
            Direction::Forward,
            Limit {
                rows: usize::MAX,
                bytes: usize::MAX,
            },
        )?
        .rows;
    let mut keys = rows.into_iter().map(|(key, _)| key);
    keys.find(|key| matches!(Key::parse(key), Ok((_, Key::History { .. }))))
        .context("the shard has no history")
}

/// Changes a row on one node, with a valid checksum.
fn alter(node: &SimNode, key: &[u8], value: &[u8]) -> anyhow::Result<()> {
    let mut batch = BatchBuilder::new();
    batch.put(key, value);
    node.store().write(&[batch.finish()?])?;
    Ok(node.store().flush()?)
}
