//! The corruption-at-rest fault. It makes one node lag behind, stops all nodes, and corrupts the files of a second
//! node. It then starts the lagging node and the corrupted node before the others.
//!
//! # Contract
//! The corrupted node must refuse to start, or have everything it acknowledged, if necessary after a repair. Otherwise
//! the pair elects a leader that lacks committed entries, which the invariants detect. A node that stays down is
//! replaced.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bristlecone_storage::state::ModelStore;
use bristlecone_storage::vfs::corruption::{CorruptionKind, Image};
use tokio::time::{Instant, sleep};

use super::nemesis::{destroy_and_replace, has_spare_machines, is_fully_replicated};
use super::node::{DATA, SimNode};
use super::rng::Rng;
use super::world::World;

/// How long the fault waits for all replicas to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(4);

/// Injects the fault and returns whether it took effect. Runs to completion even if the fault phase ends first.
pub async fn inject(world: &Arc<World>, rng: &mut Rng, victim: &Arc<SimNode>, lagging: &Arc<SimNode>) -> bool {
    // Wait for all replicas to catch up. They are caught up only in the gaps between commits, and an earlier fault may
    // still be holding one back.
    let since = Instant::now();
    while !is_fully_replicated(world) && since.elapsed() < CATCH_UP_TIMEOUT {
        sleep(Duration::from_millis(50)).await;
    }
    if !has_spare_machines(world) || !is_fully_replicated(world) {
        return false;
    }
    let rng = Rng::of(rng.next(), "damage");
    tokio::spawn(run(Arc::clone(world), rng, Arc::clone(victim), Arc::clone(lagging)))
        .await
        .unwrap_or(false)
}

async fn run(world: Arc<World>, mut rng: Rng, victim: Arc<SimNode>, lagging: Arc<SimNode>) -> bool {
    let Ok(older) = Image::capture(&victim.disk, Path::new(DATA)) else {
        return false;
    };
    let older_rows = victim.store().durable_copy();
    victim.disk.cut_power_at(None);
    world.crash(&lagging, false);
    sleep(rng.millis(1_000..=4_000)).await;
    // Abandon the fault if the fault phase has ended, or if the victim is down or has lost power. After a power loss, a
    // node cannot detect that its last writes were corrupted.
    if world.call_faults.is_healed() || victim.up().is_none() || !victim.has_power() {
        start_all(&world);
        return false;
    }

    for node in world.nodes() {
        world.crash(&node, false);
    }
    victim.corrupted.store(true, Ordering::Relaxed);
    let what = corrupt(&mut rng, &victim, &older, older_rows);
    world.trace.line(&format!("node {}: {what}", victim.number));
    let mut first = [&victim, &lagging];
    first.rotate_left(usize::from(rng.per_mille(500)));
    for node in first {
        sleep(rng.millis(10..=300)).await;
        start(&world, node);
    }
    sleep(rng.millis(3_000..=5_000)).await;
    start_all(&world);
    sleep(rng.millis(500..=1_000)).await;

    if victim.up().is_some() {
        world.counters.count("corruption at rest survived");
        victim.corrupted.store(false, Ordering::Relaxed);
        return true;
    }
    world.counters.count("corruption at rest detected");
    destroy_and_replace(&world, &victim, &lagging).await
}

/// Corrupts one file, the log directory or the state store, and returns a description for the trace.
fn corrupt(rng: &mut Rng, victim: &SimNode, older: &Image, older_rows: ModelStore) -> String {
    let now = Image::capture(&victim.disk, Path::new(DATA)).unwrap_or_default();
    let paths: Vec<PathBuf> = match rng.below(10) {
        0 => {
            let lost = rng.per_mille(300);
            victim.set_store(if lost {
                SimNode::fresh_store(&victim.disk)
            } else {
                older_rows
            });
            return format!("the state store is {}", if lost { "removed" } else { "an older copy" });
        }
        1 => vec![Path::new(DATA).join("log")],
        2 | 3 => now.paths(),
        // Usually pick the segments with the entries that the lagging replica lacks.
        _ => now
            .changed_since(older)
            .into_iter()
            .filter(|path| path.starts_with(Path::new(DATA).join("log")))
            .collect(),
    };
    let (Some(path), Some(kind)) = (rng.pick(&paths), rng.pick(&CorruptionKind::ALL)) else {
        return "no corruption".into();
    };
    // A pending disk fault may interrupt this, which still leaves the file corrupt.
    let outcome = kind.apply(&victim.disk, path, older);
    format!("{kind:?} of {}: {outcome:?}", path.display())
}

fn start(world: &World, node: &Arc<SimNode>) {
    if !node.has_process() && world.node(node.number).is_some() {
        world.start(node);
    }
}

/// Starts every node that is down. This gives the corrupted node a second attempt.
fn start_all(world: &World) {
    for node in world.nodes() {
        start(world, &node);
    }
}
