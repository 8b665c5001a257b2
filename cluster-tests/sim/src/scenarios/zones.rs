//! A cluster in three zones loses one during a move, and changes its replication factor.

use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::admin::MoveShardRequest;
use bristlecone_proto::node::ConfigurePlacement;
use tokio::time::sleep;

use super::splits::widest;
use super::{TestCluster, until};
use crate::nemesis::admin;
use crate::options::{Options, Topology};
use crate::zones::{ZONES, machines_in, zone_of};

const WORKFLOWS: usize = 48;
/// Longer than the election of new leaders takes.
const FAILOVER_TIME: Duration = Duration::from_secs(5);

/// While a replica moves within its zone, another zone is lost, and in a second round that one. No call fails.
pub(super) async fn lost_during_move(seed: u64) -> anyhow::Result<()> {
    let snapshot_pause_per_kib = Duration::from_millis(600);
    let options = Options {
        nodes: 6,
        shards: 6,
        snapshot_pause_per_kib,
        ..in_zones(seed)
    };
    let cluster = TestCluster::with_nodes(options).await?;
    let world = &cluster.world;
    cluster.start_workflows(WORKFLOWS).await?;
    for distance in [1, 0] {
        cluster.settle().await?;
        cluster.freeze(true).await?;
        let shard = widest(&cluster)?;
        let pair = machines_in(world, 0);
        let (sources, targets): (Vec<u64>, Vec<u64>) = pair
            .iter()
            .filter_map(|node| node.id())
            .partition(|id| shard.replicas.contains(id));
        ensure!(
            sources.len() == 1,
            "violated: moves: {shard:?} has {sources:?} in one zone"
        );
        let request = MoveShardRequest {
            group_id: shard.group_id,
            source: sources[0],
            target: targets[0],
        };
        // The target may still be deleting its replica from the first round.
        until("the move", async || {
            admin(world, &pair[0]).move_shard(request).await.is_ok()
        })
        .await?;
        sleep(Duration::from_millis(700)).await;
        ensure!(
            world.shards().iter().any(|shard| shard.current_move.is_some()),
            "the move has ended"
        );

        let lost = machines_in(world, (zone_of(&pair[0]) + distance) % ZONES);
        for node in &lost {
            world.crash(node, true);
        }
        sleep(FAILOVER_TIME).await;
        let survivors: Vec<_> = world.nodes().into_iter().filter(|node| node.up().is_some()).collect();
        // This goes on for longer than the move.
        for node in survivors.iter().cycle().take(WORKFLOWS / 2) {
            cluster
                .start_workflow_at(node)
                .await
                .context("violated: moves: a start without one zone")?;
            sleep(Duration::from_millis(500)).await;
        }
        cluster.check_lists().await?;
        for node in &lost {
            world.start(node);
        }
        cluster.freeze(false).await?;
    }
    cluster.settle().await?;
    cluster.check_lists().await
}

/// The replication factor takes each value, while workflows start.
pub(super) async fn change_factor(seed: u64) -> anyhow::Result<()> {
    let cluster = TestCluster::with_nodes(Options {
        nodes: 5,
        shards: 5,
        ..in_zones(seed)
    })
    .await?;
    for factor in [5, 1, 3] {
        cluster
            .configure(ConfigurePlacement {
                replication_factor: Some(factor),
                force: true,
                ..Default::default()
            })
            .await?;
        tokio::try_join!(biased; cluster.settle(), cluster.start_workflows(WORKFLOWS))?;
        let shards = cluster.world.shards();
        ensure!(
            shards.iter().all(|shard| shard.replicas.len() == factor as usize),
            "violated: moves: {shards:?}"
        );
        cluster.check_lists().await?;
    }
    Ok(())
}

fn in_zones(seed: u64) -> Options {
    Options {
        topology: Topology::Zones,
        mixed: false,
        ..Options::draw(seed)
    }
}
