//! An operator who upgrades a cluster, rolls it back, upgrades it again and finalizes, while faults are injected.
//!
//! The new binary is this one with the test-only feature level. Machines that are added start with the old binary.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bristlecone_proto::admin::FinalizeUpgradeRequest;
use bristlecone_proto::{FEATURE_LEVEL_MAX, FEATURE_LEVEL_TEST};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::invariants::feature_levels;
use super::nemesis;
use super::node::SimNode;
use super::rng::Rng;
use super::world::World;

/// The highest feature levels of the two binaries.
pub const OLD: u32 = FEATURE_LEVEL_MAX;
pub const NEW: u32 = FEATURE_LEVEL_TEST;

const REQUESTED: &str = "finalize requested";
/// How many attempts to finalize race with a rollback.
const RACES: u32 = 4;
/// How long the operator waits for a restarted node, or for a call.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the upgrade may take once all faults are healed. Replacing a lost machine can take two minutes.
const FINISH_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs until the upgrade is finalized.
pub async fn run(world: Arc<World>) {
    let rng = &mut Rng::of(world.options.seed, "upgrade");
    for level in [NEW, OLD] {
        install_everywhere(&world, rng, level).await;
    }
    for attempt in 0.. {
        install_everywhere(&world, rng, NEW).await;
        let nodes = world.nodes();
        let (Some(asked), Some(other)) = (rng.pick(&nodes), rng.pick(&nodes)) else {
            return;
        };
        // Finalizing takes a few round trips, so this hits each of its stages.
        let delay = rng.millis(0..=4 + world.options.call_ms_max);
        let rollback = async {
            if attempt < RACES {
                sleep(delay).await;
                install(&world, other, OLD).await;
            }
        };
        match tokio::join!(biased; finalize(&world, asked), rollback) {
            (Ok(NEW), ()) => return world.trace.line("the upgrade is finalized"),
            _ => sleep(Duration::from_millis(500)).await,
        }
    }
}

/// Waits for [`run`] to end, on a healed cluster.
pub async fn finish(world: &World, operator: JoinHandle<()>) {
    if timeout(FINISH_TIMEOUT, operator).await.is_err() {
        world.report_violation("feature-levels: the upgrade could not be finalized".to_string());
    }
}

/// Handles a node that exited because of its feature levels, by installing the new binary for its next start.
pub fn recover(world: &World, node: &SimNode, why: &str) {
    feature_levels::check_exit(world, node.number, why);
    world.counters.count("old binary refused");
    node.installed_level.store(NEW, Ordering::Relaxed);
}

/// Returns whether any attempt to finalize has begun.
pub fn was_finalize_requested(world: &World) -> bool {
    world.counters.get(REQUESTED) > 0
}

/// Asks a node to finalize the upgrade, and returns the cluster's feature level.
pub async fn finalize(world: &World, node: &Arc<SimNode>) -> Result<u32, Status> {
    world.counters.count(REQUESTED);
    let mut admin = nemesis::admin(world, node);
    let response = timeout(STEP_TIMEOUT, admin.finalize_upgrade(FinalizeUpgradeRequest {})).await;
    let level = response
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("")))
        .map(|done| done.get_ref().feature_level);
    world.trace.line(&format!(
        "finalize at node {}: {:?}",
        node.number,
        level.as_ref().map_err(Status::message)
    ));
    level
}

/// Installs a binary on a machine. If its node is running another one, kills it, restarts it and waits for it.
pub async fn install(world: &Arc<World>, node: &Arc<SimNode>, level: u32) {
    let is_changed = node.installed_level.swap(level, Ordering::Relaxed) != level;
    if !is_changed || !node.has_process() {
        return;
    }
    world
        .trace
        .line(&format!("node {} gets the binary of level {level}", node.number));
    world.crash(node, false);
    nemesis::restart_later(world, Arc::clone(node), Duration::from_millis(50));
    let until = Instant::now() + STEP_TIMEOUT;
    while !node.up().is_some_and(|up| up.internals.health.is_ready()) && Instant::now() < until {
        sleep(Duration::from_millis(50)).await;
    }
}

async fn install_everywhere(world: &Arc<World>, rng: &mut Rng, level: u32) {
    for node in world.nodes() {
        install(world, &node, level).await;
        sleep(rng.millis(0..=500)).await;
    }
}
