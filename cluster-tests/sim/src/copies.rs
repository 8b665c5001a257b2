//! Copied disks: copies of one, some or all machines are started beside the originals while other faults go on.
//!
//! # Contract
//! Copies start only once every original has heard from every other after the copy was taken. Before that a copy cannot
//! be told from a node that has moved. Clients never talk to a copy. `invariants/b11_copies.rs` has what must hold.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::invariants::b11_copies::{self, Wiretap};
use super::nemesis::restart_later;
use super::node::{Happening, SimNode};
use super::rng::Rng;
use super::world::World;

/// Added to the number of a machine to give that of its copy.
pub const COPY_OFFSET: u64 = 100;
/// Long enough for every node to count a tick, report it, and have it stored by the others, also with slow disks.
const TICKS: Duration = Duration::from_secs(4);
/// How long a copy may take to end in a healed network.
const END_WITHIN: Duration = Duration::from_secs(12);

/// A machine with a copy of another's disk.
#[derive(Debug)]
pub struct DiskCopy {
    pub machine: Arc<SimNode>,
    pub original: Arc<SimNode>,
    tell: mpsc::UnboundedSender<Happening>,
    happened: Mutex<mpsc::UnboundedReceiver<Happening>>,
}

impl DiskCopy {
    fn of(world: &Arc<World>, original: &Arc<SimNode>) -> Self {
        let machine = original.copy(original.number + COPY_OFFSET, world.begun, Wiretap::new(world));
        let (tell, happened) = mpsc::unbounded_channel();
        Self { machine: Arc::new(machine), original: Arc::clone(original), tell, happened: Mutex::new(happened) }
    }

    fn start(&self, world: &World, seeds: &[String]) {
        self.ended(world);
        if !self.machine.runs() {
            world.trace.line(&format!("the copy of node {} starts", self.original.number));
            world.tally.count("copy started");
            self.machine.start(&world.options, seeds.to_vec(), &world.network, self.tell.clone());
        }
    }

    /// Whether the process has ended as a copy since the last call.
    fn ended(&self, world: &World) -> bool {
        let mut as_copy = false;
        while let Ok(happening) = self.happened.lock().try_recv() {
            let Happening::Ended(_, why) = happening else { continue };
            world.trace.line(&format!("the copy of node {} ended: {why}", self.original.number));
            self.machine.crash(false);
            as_copy |= b11_copies::check_ending(world, self, &why);
        }
        as_copy
    }
}

/// Copies disks and keeps starting the copies until the faults end; false when the cluster was not steady enough.
pub async fn inflict(world: &Arc<World>, rng: &mut Rng) -> bool {
    if !is_connected(world) {
        return false;
    }
    let mut originals = world.nodes();
    let count = if rng.per_mille(500) { originals.len() as u64 } else { rng.between(1..=2) };
    while originals.len() as u64 > count {
        originals.remove(usize::try_from(rng.below(originals.len() as u64)).unwrap_or(0));
    }
    let stopped = rng.per_mille(300).then(|| rng.pick(&originals).cloned()).flatten();
    if let Some(stopped) = &stopped {
        world.crash(stopped, false);
    }
    let copies: Vec<DiskCopy> = originals.iter().map(|original| DiskCopy::of(world, original)).collect();
    world.trace.line(&format!("{} disks are copied", copies.len()));
    if let Some(stopped) = stopped {
        restart_later(world, stopped, Duration::from_millis(10));
        sleep(Duration::from_secs(2)).await;
    }
    let since = Instant::now();
    while since.elapsed() < TICKS {
        if !is_connected(world) {
            return false;
        }
        sleep(Duration::from_millis(100)).await;
    }
    drop(world.copies.set(copies));
    tokio::spawn(run(Arc::clone(world), Rng::of(rng.next(), "copies")));
    true
}

/// Whether every node runs and hears every other.
fn is_connected(world: &World) -> bool {
    let nodes = world.nodes();
    nodes.iter().all(|node| {
        let Some(up) = node.up().filter(|_| node.has_power()) else { return false };
        let mut others = nodes.iter().filter(|other| other.number != node.number);
        others.all(|other| other.id().is_some_and(|id| up.internals.peers.heard_lately(id)))
    })
}

async fn run(world: Arc<World>, mut rng: Rng) {
    let Some(copies) = world.copies.get() else { return };
    let address = |node: &SimNode| format!("{}:7234", node.host);
    let each_other: Vec<String> = copies.iter().map(|copy| address(&copy.machine)).collect();
    let originals: Vec<String> = world.nodes().iter().map(|node| address(node)).collect();
    let seeds = [Vec::new(), each_other.clone(), originals];
    while !world.weather.is_calm() {
        let (Some(copy), Some(seeds)) = (rng.pick(copies), rng.pick(&seeds)) else { return };
        let (original, length) = (&copy.original, rng.millis(500..=4_000));
        let is_sound = original.up().is_some() && !original.damaged.load(Ordering::Relaxed);
        match rng.below(6) {
            0 => {
                // Apart from the originals, the copies find each other and may form a majority.
                set_cut(&world, copies, true);
                for copy in copies {
                    copy.start(&world, &each_other);
                }
                sleep(2 * length).await;
                let has_quorum =
                    |copy: &DiskCopy| copy.machine.up().is_some_and(|up| up.internals.health.is_caught_up());
                world.tally.add("copies formed a cluster", u64::from(copies.iter().any(has_quorum)));
                set_cut(&world, copies, false);
            }
            1 | 2 if is_sound => {
                world.crash(original, rng.per_mille(500));
                restart_later(&world, Arc::clone(original), rng.millis(0..=3_000));
                copy.start(&world, seeds);
            }
            3 if is_sound && original.pause() => {
                copy.start(&world, seeds);
                sleep(length).await;
                original.resume();
            }
            4 => {
                copy.machine.crash(true);
                sleep(Duration::from_millis(10)).await;
                if !world.weather.is_calm() {
                    copy.start(&world, seeds);
                }
            }
            _ => copy.start(&world, seeds),
        }
        sleep(length).await;
        b11_copies::check_addresses(&world);
    }
}

fn set_cut(world: &World, copies: &[DiskCopy], is_cut: bool) {
    for copy in copies {
        for number in 1..=world.machines() {
            let host = super::node::host(number);
            match is_cut {
                true => world.network.cut_both(&copy.machine.host, &host),
                false => world.network.heal_both(&copy.machine.host, &host),
            }
        }
    }
}

/// In the healed cluster, every copy of a node that still exists must end.
pub async fn finish(world: &World) {
    let Some(copies) = world.copies.get() else { return };
    set_cut(world, copies, false);
    for copy in copies.iter().filter(|copy| world.node(copy.original.number).is_some()) {
        // A copy in a cluster of copies gives way only to an older process, so it may take a restart.
        let mut has_ended = false;
        for _ in 0..3 {
            let since = Instant::now();
            copy.start(world, &[]);
            while !has_ended && copy.machine.runs() && since.elapsed() < END_WITHIN {
                sleep(Duration::from_millis(100)).await;
                has_ended = copy.ended(world);
            }
            copy.machine.crash(false);
            sleep(Duration::from_millis(10)).await;
            if has_ended {
                break;
            }
        }
        if !has_ended {
            world.violated(format!("B-11: the copy of node {} does not end", copy.original.number));
        }
    }
    for copy in copies {
        copy.machine.crash(false);
    }
    b11_copies::check_addresses(world);
}
