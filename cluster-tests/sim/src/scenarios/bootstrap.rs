//! Scenario: machines with the same command line bootstrap a cluster under random faults.
//!
//! # Contract
//! One run is many short trials, each with a seed of its own. Bootstrapping takes only milliseconds once all machines
//! are up, so faults are aimed at the moments when a machine has just stored a promise or an identity.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bristlecone_node::Role;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep};

use super::WAIT_TIMEOUT;
use crate::clock::SimClock;
use crate::invariants::bootstrap::{Writes, unformed};
use crate::node::{CAPACITY, NodeEvent, SimNode, host};
use crate::options::Options;
use crate::rng::Rng;
use crate::world::World;

const TRIALS: u64 = 24;
/// The machine that changes its seeds in [`Seeds::Overlapping`].
const PIVOT: u64 = 3;
/// The trials take turns with these numbers of machines, values of `--bootstrap-expect`, and seeds.
const SHAPES: [(u64, u32, Seeds); 6] = [
    (3, 3, Seeds::First(3)),
    (4, 2, Seeds::First(4)),
    (3, 3, Seeds::First(3)),
    (4, 3, Seeds::First(3)),
    (5, 3, Seeds::Overlapping),
    (4, 2, Seeds::First(4)),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Seeds {
    /// Every machine lists the first so many machines.
    First(u64),
    /// The machines on each side of [`PIVOT`] list their own side and the pivot, which picks a side at each start. This
    /// mistake is corrected at the end.
    Overlapping,
}

/// Runs all trials.
pub(super) async fn run(seed: u64) -> anyhow::Result<()> {
    for (number, shape) in (0..TRIALS).zip(SHAPES.into_iter().cycle()) {
        let mut trial = Trial::new(Rng::of(seed, &format!("trial {number}")), shape)?;
        // Each shape gets this opening once, because random faults rarely keep both halves intact for long enough.
        if number < SHAPES.len() as u64 {
            trial.start_all_in_a_partition().await;
        }
        trial
            .run()
            .await
            .with_context(|| format!("violated in trial {number} of seed {seed}, {shape:?}"))?;
    }
    Ok(())
}

struct Trial {
    world: Arc<World>,
    events: UnboundedReceiver<NodeEvent>,
    rng: Rng,
    nodes: Vec<Arc<SimNode>>,
    expect: u32,
    seeds: Seeds,
    writes: Writes,
    attempts: u64,
    has_wiped: bool,
    /// The machines that were started with a power cut scheduled.
    doomed: Vec<u64>,
}

impl Trial {
    fn new(mut rng: Rng, (machines, expect, seeds): (u64, u32, Seeds)) -> anyhow::Result<Self> {
        let options = Options {
            shards: 2,
            faults: Vec::new(),
            call_ms_max: 3,
            ..Options::draw(rng.next())
        };
        let (world, events) = World::new(options, None)?;
        world.call_faults.heal();
        let nodes = (1..=machines)
            .map(|number| machine(&world, number, rng.next()))
            .collect();
        let writes = Writes::default();
        let doomed = Vec::new();
        Ok(Self {
            world,
            events,
            rng,
            nodes,
            expect,
            seeds,
            writes,
            attempts: 0,
            has_wiped: false,
            doomed,
        })
    }

    async fn start_all_in_a_partition(&mut self) {
        self.partition();
        for node in self.nodes.clone() {
            self.start(&node);
        }
        sleep(Duration::from_secs(15)).await;
        for node in self.nodes.clone() {
            self.write(&node).await;
        }
    }

    async fn run(&mut self) -> anyhow::Result<()> {
        self.supervise()?;
        if self.rng.per_mille(500) {
            self.partition();
        }
        for _ in 0..self.rng.between(5..=30) {
            self.step().await;
            self.supervise()?;
            for node in self.nodes.clone() {
                tokio::spawn(self.write(&node));
            }
        }
        self.heal();
        self.converge().await?;
        for node in &self.nodes {
            node.crash(false);
        }
        Ok(())
    }

    async fn step(&mut self) {
        let stopped: Vec<Arc<SimNode>> = self.nodes.iter().filter(|node| !node.has_process()).cloned().collect();
        if let Some(node) = self.rng.pick(&stopped)
            && self.rng.per_mille(750)
        {
            if self.rng.per_mille(200) {
                node.disk.cut_power_after(self.rng.below(60));
                self.doomed.push(node.number);
            }
            self.start(node);
        }
        let wait = self.rng.millis(0..=1_500);
        let progressed = self.next_progress(wait).await;
        let is_aimed = progressed.is_some();
        let Some(node) = progressed.or_else(|| self.rng.pick(&self.nodes).cloned()) else {
            return;
        };
        sleep(self.rng.millis(0..=if is_aimed { 60 } else { 0 })).await;
        match self.rng.below(if is_aimed { 8 } else { 20 }) {
            0 | 1 => self.wipe(&node),
            2 => node.crash(self.rng.per_mille(500)),
            3 => self.partition(),
            4 => self
                .world
                .network
                .clog(&node.host, &host(self.rng.between(1..=self.nodes.len() as u64))),
            8..=10 => self.heal_network(),
            _ => {}
        }
    }

    /// Waits at most `time` for a machine to store a promise or an identity, and returns that machine.
    async fn next_progress(&self, time: Duration) -> Option<Arc<SimNode>> {
        let files = |node: &SimNode| ["promised", "identity"].map(|name| node.has_file(name));
        let before = self.nodes.iter().map(|node| files(node)).collect::<Vec<_>>();
        let end = Instant::now() + time;
        while Instant::now() < end {
            sleep(Duration::from_millis(2)).await;
            if let Some((node, _)) = self
                .nodes
                .iter()
                .zip(&before)
                .find(|(node, before)| files(node) != **before)
            {
                return Some(Arc::clone(node));
            }
        }
        None
    }

    fn start(&mut self, node: &Arc<SimNode>) {
        let listed = match self.seeds {
            Seeds::First(count) => 1..=count,
            Seeds::Overlapping if node.number < PIVOT || (node.number == PIVOT && self.rng.per_mille(500)) => 1..=PIVOT,
            Seeds::Overlapping => PIVOT..=self.nodes.len() as u64,
        };
        let mut seeds: Vec<String> = listed.map(|number| format!("{}:7234", host(number))).collect();
        seeds.sort_by_cached_key(|_| self.rng.next());
        let shards = self.world.options.shards;
        *node.role.lock() = Some(Role::JoinOrBootstrap {
            seeds,
            expect: self.expect,
            shards,
            replication_factor: 3,
        });
        // The seed determines the process's random numbers, and a wiped machine must not draw its old key again.
        let options = Options {
            seed: self.rng.next(),
            ..self.world.options.clone()
        };
        node.start(&options, Vec::new(), &self.world, self.world.event_sender.clone());
    }

    /// Replaces a machine's disk, at most once. The pivot is spared: only its promise links the two sides.
    fn wipe(&mut self, node: &SimNode) {
        if self.has_wiped || (self.seeds == Seeds::Overlapping && node.number == PIVOT) {
            return;
        }
        self.has_wiped = true;
        node.crash(true);
        let fresh = machine(&self.world, node.number, self.rng.next());
        self.nodes.retain(|other| other.number != node.number);
        self.nodes.push(fresh);
    }

    /// Splits the machines into two halves.
    fn partition(&mut self) {
        let mut hosts: Vec<&str> = self.nodes.iter().map(|node| node.host.as_str()).collect();
        hosts.sort_by_cached_key(|_| self.rng.next());
        let (left, right) = hosts.split_at(hosts.len() / 2);
        for (one, other) in left.iter().flat_map(|one| right.iter().map(move |other| (one, other))) {
            self.world.network.cut_both(one, other);
        }
    }

    fn heal_network(&self) {
        for (one, other) in self
            .nodes
            .iter()
            .flat_map(|one| self.nodes.iter().map(move |other| (one, other)))
        {
            self.world.network.heal(&one.host, &other.host);
        }
    }

    /// Ends all faults and starts every machine. Running processes stay, unless their disk or their seeds are bad.
    fn heal(&mut self) {
        self.heal_network();
        let were_seeds_wrong = self.seeds == Seeds::Overlapping;
        if were_seeds_wrong {
            self.seeds = Seeds::First(self.nodes.len() as u64);
        }
        for node in self.nodes.clone() {
            if were_seeds_wrong || self.doomed.contains(&node.number) {
                node.crash(true);
            }
            if !node.has_process() {
                self.start(&node);
            }
        }
    }

    /// Completes the crash of each machine that has lost power. No process may exit for another reason.
    fn supervise(&mut self) -> anyhow::Result<()> {
        while let Ok(event) = self.events.try_recv() {
            if let NodeEvent::Ended(number, why) = event
                && !why.contains("the power is off")
            {
                bail!("bootstrap: machine {number} exited: {why}");
            }
        }
        for node in self.nodes.iter().filter(|node| !node.has_power()) {
            node.crash(true);
        }
        self.writes.check_one_cluster()
    }

    fn write(&mut self, node: &Arc<SimNode>) -> impl Future<Output = bool> + use<> {
        self.attempts += 1;
        let api = self.world.service_of(Arc::clone(node));
        self.writes
            .clone()
            .write(Arc::clone(node), api, format!("w-{}", self.attempts))
    }

    async fn converge(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + WAIT_TIMEOUT;
        while let Some(problem) = self.problem().await {
            self.supervise()?;
            if Instant::now() >= end {
                bail!("bootstrap: the cluster has not formed after healing: {problem}");
            }
            sleep(Duration::from_millis(200)).await;
        }
        self.supervise()
    }

    async fn problem(&mut self) -> Option<String> {
        if let Some(problem) = unformed(&self.nodes) {
            return Some(problem);
        }
        let node = Arc::clone(self.rng.pick(&self.nodes)?);
        if !self.write(&node).await {
            return Some(format!("machine {} rejects writes", node.number));
        }
        self.writes
            .missing(self.world.service_of(node))
            .await
            .map(|id| format!("the write {id} is lost"))
    }
}

fn machine(world: &World, number: u64, seed: u64) -> Arc<SimNode> {
    Arc::new(SimNode::new(number, seed, CAPACITY, SimClock::new(world.started_at)))
}
