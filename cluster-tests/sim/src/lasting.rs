//! Faults that do not end. The checks are in `invariants/lasting.rs`.
//!
//! # Contract
//! A fault affects one node and its links, so the other nodes are a healthy, connected majority of every group. It is
//! applied again and again, because the timers of earlier faults would end it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::node_health::free_min;
use bristlecone_storage::vfs::Vfs;
use tokio::time::sleep;

use super::node::{DATA, SimNode};
use super::rng::Rng;
use super::world::World;

const RENEW_INTERVAL: Duration = Duration::from_millis(100);

/// A way in which a node stays half alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastingFault {
    /// Its link with one peer drops all packets.
    BrokenLink,
    /// Its packets to one peer are dropped.
    OneWayLink,
    /// Its link with one peer works and fails in turns.
    FlappingLink,
    /// Only its link with one peer works.
    SingleLink,
    /// No peer can connect to it.
    NoInbound,
    /// It can connect to no peer.
    NoOutbound,
    /// Large packets are dropped, either those that it sends or those that it receives.
    WrongMtu,
    /// No sync of its log completes.
    HungDisk,
    /// Each takes up to three seconds.
    SlowDisk,
    /// Other files keep its disk below its reserve.
    FullDisk,
    /// Its process is suspended most of the time.
    Starved,
    /// Its process keeps crashing.
    Flapping,
    /// It has no power.
    Dead,
}

impl LastingFault {
    /// Every kind.
    pub const ALL: [Self; 13] = [
        Self::BrokenLink,
        Self::OneWayLink,
        Self::FlappingLink,
        Self::SingleLink,
        Self::NoInbound,
        Self::NoOutbound,
        Self::HungDisk,
        Self::SlowDisk,
        Self::FullDisk,
        Self::Starved,
        Self::Flapping,
        Self::Dead,
        Self::WrongMtu,
    ];

    /// Returns whether the node's replicas must move to another node that can take them.
    pub fn needs_rebuild(self) -> bool {
        matches!(self, Self::NoInbound | Self::HungDisk | Self::FullDisk | Self::Dead)
    }

    /// Returns whether the node works well at times, so that the status may rightly count on it.
    pub fn is_intermittent(self) -> bool {
        matches!(
            self,
            Self::FlappingLink | Self::WrongMtu | Self::Starved | Self::Flapping
        )
    }

    /// Keeps `node` in this state until the future is dropped. `nemesis::heal` then undoes it.
    pub async fn apply(self, world: Arc<World>, node: Arc<SimNode>) {
        let mut rng = Rng::of(world.options.seed, &format!("{self:?} at {}", node.number));
        let peers: Vec<_> = world
            .nodes()
            .into_iter()
            .filter(|peer| peer.number != node.number)
            .collect();
        let Some(peer) = rng.pick(&peers).cloned() else { return };
        let network = &world.network;
        let sync_delay = rng.millis(50..=3_000);
        let percent = rng.between(30..=90);
        let is_completely_full = rng.per_mille(400);
        let is_inbound = rng.per_mille(500);
        world.trace.line(&format!(
            "lasting fault {self:?} at {}, with {}",
            node.number, peer.number
        ));
        world.counters.count(&format!("lasting {self:?}"));
        if matches!(self, Self::NoInbound | Self::NoOutbound) {
            for peer in &peers {
                network.reset(&node.host, &peer.host);
            }
        }
        loop {
            let others = world.nodes().into_iter().filter(|other| other.number != node.number);
            match self {
                Self::BrokenLink => network.cut_both(&node.host, &peer.host),
                Self::OneWayLink => network.cut(&node.host, &peer.host),
                Self::FlappingLink => {
                    network.cut_both(&node.host, &peer.host);
                    sleep(rng.millis(1_000..=6_000)).await;
                    network.heal_both(&node.host, &peer.host);
                    sleep(rng.millis(1_000..=6_000)).await;
                }
                Self::SingleLink => {
                    others
                        .filter(|other| other.number != peer.number)
                        .for_each(|other| network.cut_both(&node.host, &other.host));
                }
                Self::NoInbound => others.for_each(|other| network.drop_dials(&other.host, &node.host)),
                Self::NoOutbound => others.for_each(|other| network.drop_dials(&node.host, &other.host)),
                Self::WrongMtu if is_inbound => {
                    others.for_each(|other| network.drop_large_packets(&other.host, &node.host));
                }
                Self::WrongMtu => others.for_each(|other| network.drop_large_packets(&node.host, &other.host)),
                Self::HungDisk => node.disk.set_sync_delay(Duration::MAX),
                Self::SlowDisk => node.disk.set_sync_delay(sync_delay),
                Self::FullDisk => fill(&node, if is_completely_full { 0 } else { percent }),
                Self::Starved => {
                    node.pause();
                    sleep(rng.millis(200..=1_500)).await;
                    node.resume();
                }
                Self::Flapping => {
                    world.crash(&node, rng.per_mille(500));
                    sleep(rng.millis(100..=4_000)).await;
                    if !node.has_process() {
                        world.start(&node);
                    }
                    sleep(rng.millis(1_000..=10_000)).await;
                }
                Self::Dead if node.has_process() => world.crash(&node, true),
                Self::Dead => {}
            }
            sleep(RENEW_INTERVAL).await;
        }
    }
}

/// Lets other files take all of a disk but `percent` of its reserve.
pub fn fill(node: &SimNode, percent: u64) {
    node.disk.fill(
        node.disk
            .space(Path::new(DATA))
            .ok()
            .map(|space| free_min(space) * percent / 100),
    );
}
