//! Damage at rest: a stopped machine loses part of its files while another replica lags, and those two start first.
//!
//! # Contract
//! The damaged node must refuse to start, or hold everything that it acknowledged. Otherwise the two elect a leader
//! that lacks committed entries, which the invariants detect. A node that refuses is replaced.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bristlecone_storage::state::ModelStore;
use bristlecone_storage::vfs::corruption::{CorruptionKind, Image};
use tokio::time::{Instant, sleep};

use super::nemesis::{MACHINES_MAX, gone, whole};
use super::node::{DATA, SimNode};
use super::rng::Rng;
use super::world::World;

/// How long the fault waits for every replica to hold everything.
const WHOLE_WITHIN: Duration = Duration::from_secs(4);

/// Runs the fault to its end, even when the faults end before; whether any damage was done.
pub async fn inflict(world: &Arc<World>, rng: &mut Rng, victim: &Arc<SimNode>, lagging: &Arc<SimNode>) -> bool {
    // Replicas are level only between two commits, and an earlier fault may still be under way.
    let since = Instant::now();
    while !whole(world) && since.elapsed() < WHOLE_WITHIN {
        sleep(Duration::from_millis(50)).await;
    }
    if world.machines() >= MACHINES_MAX || !whole(world) {
        return false;
    }
    let rng = Rng::of(rng.next(), "damage");
    tokio::spawn(run(Arc::clone(world), rng, Arc::clone(victim), Arc::clone(lagging))).await.unwrap_or(false)
}

async fn run(world: Arc<World>, mut rng: Rng, victim: Arc<SimNode>, lagging: Arc<SimNode>) -> bool {
    let Ok(older) = Image::capture(&victim.disk, Path::new(DATA)) else { return false };
    let older_rows = victim.store().durable_copy();
    victim.disk.cut_power_at(None);
    world.crash(&lagging, false);
    sleep(rng.millis(1_000..=4_000)).await;
    // A power cut together with damage to the last writes is beyond what a node can detect.
    if world.weather.is_calm() || victim.up().is_none() || !victim.has_power() {
        start_all(&world);
        return false;
    }

    for node in world.nodes() {
        world.crash(&node, false);
    }
    victim.damaged.store(true, Ordering::Relaxed);
    let what = damage(&mut rng, &victim, &older, older_rows);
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
        world.tally.count("damage at rest survived");
        victim.damaged.store(false, Ordering::Relaxed);
        return true;
    }
    world.tally.count("damage at rest refused");
    gone(&world, &victim, &lagging).await
}

/// Damages one file, the log's directory or the rows; says what it did.
fn damage(rng: &mut Rng, victim: &SimNode, older: &Image, older_rows: ModelStore) -> String {
    let now = Image::capture(&victim.disk, Path::new(DATA)).unwrap_or_default();
    let paths: Vec<PathBuf> = match rng.below(10) {
        0 => {
            let lost = rng.per_mille(300);
            victim.set_store(if lost { SimNode::fresh_store(&victim.disk) } else { older_rows });
            return format!("the rows are {}", if lost { "removed" } else { "an older copy" });
        }
        1 => vec![Path::new(DATA).join("log")],
        2 | 3 => now.paths(),
        // Mostly the segments that hold what the lagging replica lacks.
        _ => {
            now.changed_since(older).into_iter().filter(|path| path.starts_with(Path::new(DATA).join("log"))).collect()
        }
    };
    let (Some(path), Some(damage)) = (rng.pick(&paths), rng.pick(&CorruptionKind::ALL)) else {
        return "no damage".into();
    };
    // A disk fault that is still pending may cut it short, which is damage all the same.
    let outcome = damage.apply(&victim.disk, path, older);
    format!("{damage:?} of {}: {outcome:?}", path.display())
}

fn start(world: &World, node: &Arc<SimNode>) {
    if !node.runs() && world.node(node.number).is_some() {
        world.start(node);
    }
}

/// Starts every node that is down; a damaged one tries a second time.
fn start_all(world: &World) {
    for node in world.nodes() {
        start(world, &node);
    }
}
