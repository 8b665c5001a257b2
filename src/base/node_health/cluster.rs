//! The cluster's health as one node sees it: the only answer to "can that member be used?".
//!
//! `assessment.rs` computes the value, and the health monitor (`src/node/reconciler/monitor.rs`) publishes it through a
//! [`HealthWatch`]. Everything else only reads it.
//!
//! # Contract
//! - Each node decides its own [`Condition`] and [`StopPhase`], and announces them in its heartbeats. So all nodes
//!   agree on them, and choose the same brokers. A member's [`Reachability`] and [`Link`] are the reader's own view.
//! - The value holds conclusions, and no measurements that vary on a sound cluster. It therefore rarely changes.
//! - No safety property depends on it. It can be wrong in both directions for a few seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bristlecone_proto::node::{Condition, NodeFault, StopPhase};
use bristlecone_runtime::timings::STATUS_WAIT_MIN;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::Room;

/// The health of a node that this node has never heard of.
static UNKNOWN: MemberHealth = MemberHealth {
    reachability: Reachability::Silent { since: None },
    link: Link::Broken {
        fault: LinkFault::NoHeartbeats,
        is_lasting: false,
    },
    relay: None,
    condition: None,
    stop_phase: StopPhase::Running,
    unconnected: Vec::new(),
};

/// The health of this node and of all its peers. The default knows no node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterHealth {
    pub(super) me: u64,
    /// By node id. A peer can be here before the local metadata lists it.
    pub(super) members: BTreeMap<u64, MemberHealth>,
    pub(super) is_starved: bool,
}

/// The health of one member. This node itself is always heard, and has a direct link.
#[derive(Debug, Clone, PartialEq)]
pub struct MemberHealth {
    /// Whether anything arrives from the member.
    pub reachability: Reachability,
    /// How this node and the member are connected.
    pub link: Link,
    /// The node through which this node reaches the member, because it cannot connect directly. The other direction
    /// may fail at the same time, so there can be a relay while the link is [`Link::Broken`].
    pub relay: Option<u64>,
    /// What the member says about itself. `None` unless its current process has sent a recent heartbeat, which a
    /// process does only once it has started.
    pub condition: Option<Condition>,
    /// The phase that the member announced last. It is kept after an exit, until the next process connects.
    pub stop_phase: StopPhase,
    /// The nodes to which the member has no direct connection.
    pub(super) unconnected: Vec<u64>,
}

/// Whether anything arrives from a member. Time in which this process was paused does not count as silence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reachability {
    /// Data has arrived within the last second.
    Heard,
    /// Nothing has arrived for a second.
    Quiet,
    /// All connections have closed and a new one has failed, usually because the process has exited. The member becomes
    /// silent unless it is back within about two seconds.
    Disconnected,
    /// Nothing has arrived for about two seconds, so the member is presumed down.
    Silent {
        /// When data last arrived, if any has since this process started.
        since: Option<Instant>,
    },
}

/// The pair of connections with a member. Each node sends on the connections that it has dialled, so a link can work in
/// one direction only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    /// Both nodes have dialled each other without a relay.
    Direct,
    /// At least one of the nodes reaches the other through a relay, or a connection is being opened again.
    Indirect,
    /// At least one direction does not work.
    Broken {
        /// The direction. If both fail, it is the outbound one.
        fault: LinkFault,
        /// Whether the link has been broken for longer than an election or a reconnection takes.
        is_lasting: bool,
    },
}

/// The direction in which a link fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFault {
    /// This node fails to connect to the member.
    CannotDial,
    /// The member's heartbeats do not arrive, so it is down, is starting, or cannot connect to this node.
    NoHeartbeats,
}

/// Passes the latest [`ClusterHealth`] from the health monitor to its readers. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct HealthWatch {
    latest: Arc<watch::Sender<Arc<ClusterHealth>>>,
    wakeup: Arc<Notify>,
}

impl ClusterHealth {
    /// Returns the health of any node. An unknown node is presumed down.
    pub fn member(&self, node_id: u64) -> &MemberHealth {
        self.members.get(&node_id).unwrap_or(&UNKNOWN)
    }

    /// Returns the health of this node.
    pub fn own(&self) -> &MemberHealth {
        self.member(self.me)
    }

    /// Returns those of `nodes` that are not presumed down.
    pub fn live(&self, nodes: impl Iterator<Item = u64>) -> BTreeSet<u64> {
        nodes.filter(|node| !self.member(*node).is_down()).collect()
    }

    /// Returns whether this node, or most of its peers, recently had to wait for CPU or disk time. In that case, a late
    /// message does not mean that its sender has failed.
    pub fn is_starved(&self) -> bool {
        self.is_starved
    }

    /// Returns whether replicas and leaders belong on the same nodes as they did in `earlier`.
    pub fn places_like(&self, earlier: &Self) -> bool {
        self.members.keys().chain(earlier.members.keys()).all(|node| {
            let now = self.member(*node);
            let before = earlier.member(*node);
            now.is_down() == before.is_down() && now.stop_phase == before.stop_phase && now.faults().eq(before.faults())
        })
    }
}

impl MemberHealth {
    /// Returns whether the member is presumed down.
    pub fn is_down(&self) -> bool {
        matches!(self.reachability, Reachability::Silent { .. })
    }

    /// Returns whether the member is very likely alive, so that it is worth calling and waiting for.
    pub fn is_heard(&self) -> bool {
        self.reachability == Reachability::Heard
    }

    /// Returns whether the member is neither down nor stopping.
    pub fn is_staying(&self) -> bool {
        !self.is_down() && self.stop_phase == StopPhase::Running
    }

    /// Returns whether the member's process has finished starting, and still runs.
    pub fn has_started(&self) -> bool {
        matches!(self.reachability, Reachability::Heard | Reachability::Quiet) && self.condition.is_some()
    }

    /// Returns whether the member has announced this fault.
    pub fn has(&self, fault: NodeFault) -> bool {
        self.condition.as_ref().is_some_and(|condition| condition.has(fault))
    }

    /// Returns the faults that the member has announced.
    pub fn faults(&self) -> impl Iterator<Item = NodeFault> {
        self.condition.iter().flat_map(Condition::faults)
    }

    /// Returns the member's free disk space, unless it is unknown or the disk hangs.
    pub fn room(&self) -> Option<Room> {
        let condition = self.condition.as_ref()?;
        (!condition.has(NodeFault::DiskHung)).then_some(Room(condition.room))
    }

    /// Returns the direction in which the link with the member fails.
    pub fn link_fault(&self) -> Option<LinkFault> {
        match self.link {
            Link::Broken { fault, .. } => Some(fault),
            Link::Direct | Link::Indirect => None,
        }
    }

    /// Returns whether attempts to connect to the member are failing. It may still be able to connect to this node.
    pub fn cannot_be_dialled(&self) -> bool {
        self.link_fault() == Some(LinkFault::CannotDial)
    }

    /// Returns whether a call to the member is likely to be answered. A call to a member that is about to exit would
    /// have an unknown outcome.
    pub fn takes_calls(&self) -> bool {
        self.is_heard()
            && self.stop_phase < StopPhase::Withdrawing
            && !self.has(NodeFault::DiskHung)
            && !self.cannot_be_dialled()
    }

    /// Returns a fault because of which the member must give up its leaderships.
    pub fn leadership_obstacle(&self) -> Option<NodeFault> {
        self.faults().find(|fault| bars_leading(*fault))
    }

    /// Returns whether leadership may be transferred to the member.
    pub fn accepts_leadership(&self) -> bool {
        self.is_staying()
            && self
                .condition
                .as_ref()
                .is_some_and(|condition| !condition.declines_leadership)
    }

    /// Returns whether the member should do work for other nodes, as a broker or as a relay. An isolated node declines,
    /// which leaves only brokers that can all reach each other.
    pub fn is_fit_to_mediate(&self) -> bool {
        self.has_started() && !self.faults().any(bars_mediating)
    }

    /// Returns whether the member has announced a direct connection to `target`, so that it can relay to it.
    pub fn is_connected_to(&self, target: u64) -> bool {
        self.condition.is_some() && !self.unconnected.contains(&target)
    }
}

impl HealthWatch {
    /// Returns the latest value.
    pub fn get(&self) -> Arc<ClusterHealth> {
        Arc::clone(&self.latest.borrow())
    }

    /// Subscribes to changes.
    pub fn subscribe(&self) -> watch::Receiver<Arc<ClusterHealth>> {
        self.latest.subscribe()
    }

    /// Waits until `holds` is true of the latest value.
    pub async fn until(&self, holds: impl Fn(&ClusterHealth) -> bool) {
        // Cannot fail: the sender lives in `self`.
        drop(self.subscribe().wait_for(|health| holds(health)).await);
    }

    /// Waits for a `call` that asks a member for its status. Returns `None` once [`STATUS_WAIT_MIN`] has passed and the
    /// member is presumed down. So a dead member delays little, and a slow one is not mistaken for dead.
    pub async fn unless_down<F: Future>(&self, node_id: u64, call: F) -> Option<F::Output> {
        let down = async {
            sleep(STATUS_WAIT_MIN).await;
            self.until(|health| health.member(node_id).is_down()).await;
        };
        tokio::select! {
            biased;
            response = call => Some(response),
            () = down => None,
        }
    }

    /// Makes the monitor assess the health now, because something that it observes has changed.
    pub fn wake_monitor(&self) {
        self.wakeup.notify_one();
    }

    /// Waits for [`HealthWatch::wake_monitor`]. Only the monitor may call this.
    pub async fn woken(&self) {
        self.wakeup.notified().await;
    }

    /// Publishes a value, unless it equals the latest one. Only the monitor may call this.
    pub fn publish(&self, health: &ClusterHealth) {
        if *self.get() != *health {
            self.latest.send_replace(Arc::new(health.clone()));
        }
    }
}

/// Returns whether a node with this fault must not lead.
pub(super) fn bars_leading(fault: NodeFault) -> bool {
    // A node that is slow while its peers are not is also stalled. If all are slow, one of them has to lead.
    !matches!(fault, NodeFault::Slow | NodeFault::Unspecified)
}

/// Returns whether work would stop or crawl if a group needed a replica on a node with this fault.
pub(super) fn impairs_replicas(fault: NodeFault) -> bool {
    matches!(fault, NodeFault::DiskFull | NodeFault::Slow)
}

fn bars_mediating(fault: NodeFault) -> bool {
    match fault {
        NodeFault::DiskHung | NodeFault::Stalled | NodeFault::Isolated | NodeFault::Repairing => true,
        NodeFault::Unspecified
        | NodeFault::ClockSkewed
        | NodeFault::ClockUnconfirmed
        | NodeFault::DiskFull
        | NodeFault::Slow => false,
    }
}
