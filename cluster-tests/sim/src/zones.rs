//! Where machines are, and the faults that concern placement: a zone's outage and a new replication factor.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::admin::ConfigureClusterRequest;
use bristlecone_proto::node::ConfigurePlacement;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::nemesis::{admin, has_spare_machines, restart_later};
use super::node::SimNode;
use super::options::Topology;
use super::rng::Rng;
use super::world::World;

pub const ZONES: u64 = 3;
/// The mean time of a round trip between two regions.
pub const ROUND_TRIP: Duration = Duration::from_millis(80);
/// The latency of one direction between two regions.
pub const LATENCY: RangeInclusive<Duration> = Duration::from_millis(35)..=Duration::from_millis(45);
/// Counts the requests for five replicas. After one, a shard may have five voters.
pub const FIVE_REPLICAS_COUNTER: &str = "five replicas requested";
/// How long an outage waits for a move.
const MOVE_TIMEOUT: Duration = Duration::from_secs(4);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the number of a machine's zone or region. Machines are added to each in turn.
pub fn zone_of(node: &SimNode) -> u64 {
    node.number % ZONES
}

/// Returns a machine's `--locality`.
pub fn locality(topology: Topology, node: &SimNode) -> BTreeMap<String, String> {
    let label = |key: &str| (key.to_string(), format!("{key}-{}", zone_of(node)));
    match topology {
        Topology::Flat => BTreeMap::new(),
        Topology::Zones => [label("zone")].into(),
        Topology::Regions => [label("region"), label("zone")].into(),
    }
}

/// Returns the machines of a zone.
pub fn machines_in(world: &World, zone: u64) -> Vec<Arc<SimNode>> {
    world.nodes().into_iter().filter(|node| zone_of(node) == zone).collect()
}

/// Cuts the power of a whole zone for a while, if possible in the middle of a move.
pub async fn outage(world: &Arc<World>, rng: &mut Rng, zone: u64) {
    let is_moving = || world.shards().iter().any(|shard| shard.current_move.is_some());
    if !is_moving() && has_spare_machines(world) && world.nodes().len() < 6 {
        world.add_node();
        let end = Instant::now() + MOVE_TIMEOUT;
        while !is_moving() && Instant::now() < end {
            sleep(Duration::from_millis(10)).await;
        }
        sleep(rng.millis(0..=100)).await;
    }
    if is_moving() {
        world.counters.count("zone lost during a move");
    }
    let length = rng.millis(1_000..=8_000);
    for node in machines_in(world, zone).into_iter().filter(|node| node.has_process()) {
        world.crash(&node, true);
        restart_later(world, node, length);
    }
}

/// Changes the replication factor from three to five, or back. With one replica, other faults would destroy data.
pub async fn change_factor(world: &World, node: &Arc<SimNode>) -> bool {
    let Some(up) = node.up() else { return false };
    let factor = if up.internals.meta.view().cluster.replication_factor == 3 {
        5
    } else {
        3
    };
    configure(
        world,
        node,
        ConfigurePlacement {
            replication_factor: Some(factor),
            force: true,
            ..Default::default()
        },
    )
    .await
    .is_ok()
}

/// Changes the cluster's placement settings through `node`.
pub async fn configure(world: &World, node: &Arc<SimNode>, change: ConfigurePlacement) -> Result<(), Status> {
    if change.replication_factor == Some(5) {
        world.counters.count(FIVE_REPLICAS_COUNTER);
    }
    let mut client = admin(world, node);
    let request = ConfigureClusterRequest { change: Some(change) };
    let response = timeout(CALL_TIMEOUT, client.configure_cluster(request)).await;
    response
        .map_err(|_| Status::deadline_exceeded("no response"))?
        .map(drop)
}
