//! An operator who joins, drains and retires several nodes at once, without waiting for the moves.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::admin::{DrainNodeRequest, LeaveNodeRequest, UndrainNodeRequest};
use bristlecone_proto::record::member::State;
use tokio::time::{sleep, timeout};

use super::nemesis::{admin, has_spare_machines};
use super::node::SimNode;
use super::rng::Rng;
use super::run::until;
use super::world::World;

/// The largest cluster.
pub const NODES_MAX: u64 = 12;
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Adds up to three nodes, and then drains or retires up to three others. Returns whether it did anything.
pub async fn inject(world: &Arc<World>, rng: &mut Rng) -> bool {
    let mut old = world.nodes();
    let is_first = world.counters.get("fault Resize") == 0;
    // Replacing all voters of a shard is the hardest case, and independent choices would rarely add up to it.
    let replaces_three = is_first && world.options.seed % 16 == 5;
    let joining = if replaces_three { 3 } else { rng.between(1..=3) }.min(NODES_MAX.saturating_sub(old.len() as u64));
    // Later, other nodes may be about to leave, so only the first change shrinks the cluster.
    let spare = if is_first { world.options.nodes - 3 } else { 0 };
    if joining + spare == 0 || !has_spare_machines(world) {
        return false;
    }
    let new: Vec<_> = (0..joining).map(|_| world.add_node()).collect();
    if until(world, || new.iter().all(|node| node.id().is_some())).await {
        let (count, is_drain) = if replaces_three {
            (3, false)
        } else {
            (rng.below(4), rng.per_mille(250))
        };
        for _ in 0..count.min(joining + spare).min(old.len() as u64) {
            let node = old.swap_remove(usize::try_from(rng.below(old.len() as u64)).unwrap_or(0));
            match is_drain {
                true => drop(tokio::spawn(drain(Arc::clone(world), node, rng.millis(1_000..=20_000)))),
                false => drop(tokio::spawn(leave(Arc::clone(world), node))),
            }
        }
    }
    true
}

/// Asks a node to leave, until it has.
pub async fn leave(world: Arc<World>, node: Arc<SimNode>) {
    while world.node(node.number).is_some() {
        // A waiting call polls all nodes, which would take most of the run's CPU time.
        let is_moving = |(node_id, asked): &(u64, Arc<SimNode>)| {
            let view = asked.up().map_or_default(|up| up.internals.meta.view());
            view.state_of(*node_id) == State::Leaving && view.shards().any(|shard| shard.replicas.contains(node_id))
        };
        if let Some((node_id, asked)) = node.id().zip(newest_running(&world)).filter(|call| !is_moving(call)) {
            drop(
                timeout(
                    CALL_TIMEOUT,
                    admin(&world, &asked).leave_node(LeaveNodeRequest {
                        node_id,
                        force: true,
                        ..Default::default()
                    }),
                )
                .await,
            );
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Drains a node, and undrains it after `time`.
async fn drain(world: Arc<World>, node: Arc<SimNode>, time: Duration) {
    let Some((node_id, asked)) = node.id().zip(newest_running(&world)) else {
        return;
    };
    drop(
        timeout(
            CALL_TIMEOUT,
            admin(&world, &asked).drain_node(DrainNodeRequest { node_id }),
        )
        .await,
    );
    sleep(time).await;
    // A delayed copy of the request can drain the node again at any time.
    while world.node(node.number).is_some() {
        let state = node.up().map(|up| up.internals.meta.view().state_of(node_id));
        if state == Some(State::Draining) {
            drop(
                timeout(
                    CALL_TIMEOUT,
                    admin(&world, &node).undrain_node(UndrainNodeRequest { node_id }),
                )
                .await,
            );
        }
        sleep(Duration::from_secs(1)).await;
    }
}

fn newest_running(world: &World) -> Option<Arc<SimNode>> {
    world.nodes().into_iter().rev().find(|node| node.up().is_some())
}
