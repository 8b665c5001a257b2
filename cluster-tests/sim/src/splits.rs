//! An operator who splits shards, and the faults that are aimed at the moment of a split.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::admin::SplitShardRequest;
use bristlecone_proto::record::Shard;
use tokio::time::{Instant, sleep, timeout};

use super::invariants::lists;
use super::nemesis::{self, admin};
use super::node::Running;
use super::options::Fault;
use super::rng::Rng;
use super::world::World;

/// The faults that any seed may aim at a split, besides its own.
const FAULTS: [Fault; 5] = [
    Fault::PowerCut,
    Fault::PowerCutAll,
    Fault::Kill,
    Fault::CutOff,
    Fault::Pause,
];
/// How long a fault waits for its step. An earlier fault or a move can delay a split for longer.
const STEP_TIMEOUT: Duration = Duration::from_secs(4);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const ATTEMPTS: u32 = 10;

/// A moment of a split. It is reached when the first node gets there.
#[derive(Debug, Clone, Copy)]
pub enum Step {
    /// The metadata has the intent.
    Decided,
    /// A replica of the parent has given up the child's slots.
    Applied,
    /// A replica of the child has them.
    Opened,
    /// The child has a leader.
    Led,
    /// The map has both halves.
    Published,
}

impl Step {
    pub const ALL: [Self; 5] = [Self::Decided, Self::Applied, Self::Opened, Self::Led, Self::Published];

    /// Waits until the split of `parent` has reached this step, and returns `false` if it does not in time.
    pub async fn wait(self, world: &World, parent: &Shard) -> bool {
        let end = Instant::now() + STEP_TIMEOUT;
        while !world
            .nodes()
            .iter()
            .filter_map(|node| node.up())
            .any(|up| self.is_reached(&up, parent))
        {
            if Instant::now() > end {
                return false;
            }
            sleep(Duration::from_millis(1)).await;
        }
        true
    }

    fn is_reached(self, up: &Running, parent: &Shard) -> bool {
        let view = up.internals.meta.view();
        let record = view.shard(parent.group_id);
        let is_published = record.is_some_and(|record| record.generation > parent.generation);
        let mut halves = up.internals.groups.list().into_iter().filter(|group| {
            let slots = parent.first_slot..parent.end_slot;
            group
                .extent()
                .is_some_and(|held| held.generation > parent.generation && slots.contains(&held.first_slot))
        });
        match self {
            Self::Decided => is_published || record.is_some_and(|record| record.current_split.is_some()),
            Self::Applied => halves.next().is_some(),
            Self::Opened => halves.any(|group| group.id() != parent.group_id),
            Self::Led => halves.any(|group| group.id() != parent.group_id && group.leadership().borrow().is_local),
            Self::Published => is_published,
        }
    }
}

/// Returns when each of the seed's splits is due, the last one first.
pub fn schedule(world: &World) -> Vec<Instant> {
    let mut rng = Rng::of(world.options.seed, "times of splits");
    let now = Instant::now();
    (0..world.options.splits)
        .rev()
        .map(|number| now + rng.millis(7_000 * number..=7_000 * number + 4_000))
        .collect()
}

/// Splits a random shard, and injects a fault at a random step.
pub async fn inject(world: &Arc<World>, rng: &mut Rng) {
    let shards = world.shards();
    let nodes = world.nodes();
    let (Some(parent), Some(node)) = (rng.pick(&shards), rng.pick(&nodes)) else {
        return;
    };
    let fault = if rng.per_mille(500) {
        rng.pick(&FAULTS)
    } else {
        rng.pick(&world.options.faults)
    }
    .copied();
    let repairs = world.options.faults.contains(&Fault::CorruptionAtRest) && rng.per_mille(500);
    // This fault needs a fully replicated cluster, so it goes first. Its lagging replica and its older copy of the
    // files are then from before the split.
    let delay = if repairs {
        rng.millis(200..=1_000)
    } else {
        Duration::ZERO
    };
    let split = request(Arc::clone(world), Arc::clone(parent));
    tokio::spawn(async move {
        sleep(delay).await;
        split.await
    });
    if repairs {
        return nemesis::inject(world, rng, Fault::CorruptionAtRest, node).await;
    }
    if rng.per_mille(400) {
        make_stale(world, rng);
    }
    let (Some(step), Some(fault)) = (rng.pick(&Step::ALL), fault) else {
        return;
    };
    if !step.wait(world, parent).await {
        return;
    }
    for node in &nodes {
        let world = Arc::clone(world);
        let node = Arc::clone(node);
        let mut rng = Rng::of(rng.next(), "list");
        tokio::spawn(async move { drop(lists::check(&world, &mut rng, Some(&node)).await) });
    }
    let victim = match rng.below(4) {
        0 => world.leader(META_GROUP),
        1 => None,
        _ => world.leader(parent.group_id),
    };
    world.counters.count(&format!("split disturbed when {step:?}"));
    nemesis::inject(world, rng, fault, victim.as_ref().unwrap_or(node)).await;
}

/// Asks one node after another to split this generation of a shard, and returns whether that was acknowledged.
pub async fn request(world: Arc<World>, parent: Arc<Shard>) -> bool {
    let request = SplitShardRequest {
        group_id: parent.group_id,
        generation: Some(parent.generation),
    };
    let mut rng = Rng::of(
        world.options.seed,
        &format!("split {} {}", parent.group_id, parent.generation),
    );
    world.trace.line(&format!("shard {} is to be split", parent.group_id));
    for _ in 0..ATTEMPTS {
        let running: Vec<_> = world.nodes().into_iter().filter(|node| node.up().is_some()).collect();
        if let Some(mut client) = rng.pick(&running).map(|node| admin(&world, node))
            && matches!(timeout(CALL_TIMEOUT, client.split_shard(request)).await, Ok(Ok(_)))
        {
            return true;
        }
        sleep(Duration::from_secs(1)).await;
    }
    false
}

/// Cuts a node off from the meta group's leader for a while. It keeps serving, with the map from before the split.
fn make_stale(world: &Arc<World>, rng: &mut Rng) {
    let Some(leader) = world.leader(META_GROUP) else { return };
    let others: Vec<_> = world
        .nodes()
        .into_iter()
        .filter(|node| node.number != leader.number)
        .collect();
    let Some(stale) = rng.pick(&others) else { return };
    world.trace.line(&format!("node {} keeps its map", stale.number));
    world.counters.count("split with a stale map");
    world.network.cut_both(&stale.host, &leader.host);
    nemesis::heal_later(world, stale, &leader, rng.millis(2_000..=8_000));
}
