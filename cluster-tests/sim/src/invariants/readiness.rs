//! A node that reports that it is ready has working links with its peers, also on an idle cluster.
//!
//! # Contract
//! This runs after the workload, because writes leave an unreachable replica behind, which also keeps its node unready.
//! The clients of `waiters` keep waiting.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::shutdown::crashes;
use crate::node::SimNode;
use crate::rng::Rng;
use crate::run::{is_formed, until};
use crate::world::World;

/// The number of nodes that a rolling restart covers.
const RESTARTS_MAX: usize = 3;
/// How long a running node may take to notice that its links work in one direction only.
const NOTICE_TIME: Duration = Duration::from_secs(12);

/// Runs an idle period with a rolling restart, and then either one-way links or a lost quorum.
pub async fn run(world: &World) {
    if !world.options.idle_period || !until(world, || is_formed(world)).await {
        return;
    }
    let rng = &mut Rng::of(world.options.seed, "idle faults");
    let crashes_before = crashes(world);
    let outcome = idle_period(world, rng).await;
    for node in world.nodes() {
        heal(world, &node);
    }
    // A disk fault that was armed earlier may only trigger now.
    if let Err(violation) = outcome
        && crashes(world) == crashes_before
        && !world.ledger.has_failed()
    {
        world.report_violation(format!("readiness: {violation}"));
    }
    world.counters.count("idle period");
}

async fn idle_period(world: &World, rng: &mut Rng) -> Result<(), String> {
    let nodes = world.nodes();
    for node in nodes.iter().rev().take(RESTARTS_MAX) {
        restart(world, rng, node).await?;
    }
    let Some(node) = rng.pick(&nodes) else { return Ok(()) };
    let peers = peers_of(world, node);
    if rng.per_mille(700) {
        drop_dials(world, rng, node, &peers);
    } else {
        world.trace.line("all nodes are cut off from each other");
        for node in &nodes {
            for peer in peers_of(world, node) {
                world.network.cut(&node.host, &peer.host);
            }
        }
        sleep(rng.millis(0..=60_000)).await;
    }
    sleep(NOTICE_TIME).await;
    if node.is_ready() {
        return Err(format!("node {} is still ready without a working link", node.number));
    }
    for node in &nodes {
        heal(world, node);
    }
    until(world, || is_formed(world))
        .await
        .then_some(())
        .ok_or("the nodes did not become ready again".into())
}

/// Restarts a node whose links then work in one direction for a while. Returns as soon as it is ready.
async fn restart(world: &World, rng: &mut Rng, node: &Arc<SimNode>) -> Result<(), String> {
    let number = node.number;
    node.request_shutdown();
    if !until(world, || node.has_stopped()).await {
        return Err(format!("node {number} did not stop"));
    }
    world.crash(node, false);
    let peers = peers_of(world, node);
    let affected = if rng.per_mille(500) {
        peers.clone()
    } else {
        Vec::from_iter(rng.pick(&peers).cloned())
    };
    drop_dials(world, rng, node, &affected);
    world.start(node);
    let heals_at = Instant::now() + rng.millis(0..=10_000);
    while Instant::now() < heals_at {
        if node.is_ready() {
            return Err(format!(
                "node {number} is ready, although a link works in only one direction"
            ));
        }
        if !peers.iter().any(|peer| peer.is_ready()) {
            return Err(format!("the restart of node {number} has left no node ready"));
        }
        sleep(Duration::from_millis(50)).await;
    }
    heal(world, node);
    until(world, || node.is_ready())
        .await
        .then_some(())
        .ok_or(format!("node {number} did not become ready"))
}

/// Stops either the node from connecting to the peers, or the peers from connecting to it.
fn drop_dials(world: &World, rng: &mut Rng, node: &SimNode, peers: &[Arc<SimNode>]) {
    let is_inbound = rng.per_mille(700);
    for peer in peers {
        let (from, to) = if is_inbound {
            (&peer.host, &node.host)
        } else {
            (&node.host, &peer.host)
        };
        world.trace.line(&format!("{from} cannot connect to {to}"));
        world.network.drop_dials(from, to);
        world.network.reset(from, to);
    }
}

fn heal(world: &World, node: &SimNode) {
    for peer in peers_of(world, node) {
        world.network.heal_both(&node.host, &peer.host);
    }
}

fn peers_of(world: &World, node: &SimNode) -> Vec<Arc<SimNode>> {
    world
        .nodes()
        .into_iter()
        .filter(|other| other.number != node.number)
        .collect()
}
