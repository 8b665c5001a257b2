//! Computes the [`ClusterHealth`] from heartbeats and local measurements.
//!
//! # Contract
//! - [`Assessment::next`] is a pure function of the previous assessment, the observations and the time.
//! - It must be called at least every [`SAMPLE_INTERVAL`]. A much longer gap means that this process was paused. It
//!   could not hear its peers in that time, so the gap counts towards no timeout for a peer.
//! - A fault of this node that is measured against a threshold ends at a lower threshold, or after a delay, so that it
//!   does not come and go.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_proto::node::{Condition, NodeFault, StopPhase};
use bristlecone_runtime::planted;
use bristlecone_runtime::timings::{
    DIAL_FAILURE_TTL, DOWN_AFTER, HEARTBEAT_TTL, ISOLATED_AFTER, LINK_GRACE, LOG_HUNG_AFTER, PAUSE_MIN, QUIET_AFTER,
    SAMPLE_INTERVAL, SKEW_RECOVERY, SLOW_WAIT, STALL_COOLDOWN, STALL_COOLDOWN_MAX, STALL_RELAPSE_WINDOW, STARVED_DELAY,
    STORE_HUNG_AFTER,
};
use tokio::time::Instant;

use super::Room;
use super::cluster::{ClusterHealth, Link, LinkFault, MemberHealth, Reachability, bars_leading};
use super::delays::{Delays, median};
use super::quorum::Redundancy;

/// A starved node is stalled if its median delay is at least this many times that of its peers.
const PEER_FACTOR: u32 = 4;
/// Used instead of [`PEER_FACTOR`] if the peers are starved too. They would be just as late if they took over this
/// node's load.
const STARVED_PEER_FACTOR: u32 = 20;

/// Everything that a node measures or is told at one instant.
#[derive(Debug, Clone, Default)]
pub struct Observations {
    /// By node id.
    pub peers: BTreeMap<u64, PeerObservation>,
    /// Each set of the meta group's voters that needs a majority. Empty until this node knows the voters.
    pub meta_voters: Vec<Vec<u64>>,
    /// This node's waits for its CPU and disk.
    pub delays: Delays,
    /// This node's free disk space.
    pub room: Room,
    /// How this node's clock compares with those of its peers.
    pub clock: ClockCheck,
    /// Whether this node is joining, drained or leaving.
    pub is_inactive: bool,
    /// This node's own phase.
    pub stop_phase: StopPhase,
}

/// What the transport knows about one peer.
#[derive(Debug, Clone, Default)]
pub struct PeerObservation {
    /// When data last arrived on any connection.
    pub heard_at: Option<Instant>,
    /// How much longer than on a LAN the peer may be silent.
    pub silence_allowance: Duration,
    /// Whether any connection is open.
    pub has_connection: bool,
    /// Whether both nodes have dialled each other without a relay.
    pub is_linked: bool,
    /// The member that relays a connection to the peer.
    pub relay: Option<u64>,
    /// When an attempt to connect last failed, unless one has succeeded since.
    pub dial_failed_at: Option<Instant>,
    /// The latest heartbeat of the peer's current process.
    pub announcement: Option<Announcement>,
    /// The phase that the peer's latest process has announced.
    pub stop_phase: StopPhase,
}

/// What a peer's heartbeat says about the peer.
#[derive(Debug, Clone)]
pub struct Announcement {
    /// When the heartbeat arrived.
    pub at: Instant,
    /// The peer's condition.
    pub condition: Condition,
    /// The members to which the peer has no direct connection.
    pub unconnected: Vec<u64>,
    /// The peer's [`Delays::peak_median`].
    pub peak_delay: Duration,
}

/// The result of comparing this node's clock with those of its peers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClockCheck {
    /// Shards may use the clock.
    #[default]
    Trusted,
    /// The process has only just started.
    Pending,
    /// No majority has agreed with the clock, although there has been time for that.
    Unconfirmed,
    /// The clock is too far from the median.
    Skewed,
}

/// A [`ClusterHealth`], and the times that the next one depends on.
#[derive(Debug)]
pub struct Assessment {
    health: ClusterHealth,
    at: Instant,
    peers: BTreeMap<u64, PeerTimes>,
    /// Since when this node has had no direct links with a majority.
    unlinked_since: Option<Instant>,
    /// When the clock was last skewed.
    skewed_at: Option<Instant>,
    cooldown: Option<Cooldown>,
    silence_due: Option<Instant>,
}

/// The instants from which the timeouts for a peer count. Each is moved forward by the pauses of this process.
#[derive(Debug, Clone, Copy, Default)]
struct PeerTimes {
    heard_at: Option<Instant>,
    announced_at: Option<Instant>,
    broken_since: Option<Instant>,
}

/// The latest period in which this node counts as stalled.
#[derive(Debug, Clone, Copy)]
struct Cooldown {
    until: Instant,
    length: Duration,
}

/// The time of an assessment, and for how long this process was paused since the previous one.
#[derive(Debug, Clone, Copy)]
struct Moment {
    now: Instant,
    pause: Duration,
}

impl Assessment {
    /// Returns the assessment of node `me` before it has observed anything.
    pub fn new(me: u64, now: Instant) -> Self {
        Self {
            health: ClusterHealth {
                me,
                ..ClusterHealth::default()
            },
            at: now,
            peers: BTreeMap::new(),
            unlinked_since: None,
            skewed_at: None,
            cooldown: None,
            silence_due: None,
        }
    }

    /// Returns the assessment that follows this one.
    pub fn next(&self, observed: &Observations, now: Instant) -> Self {
        let late = (now - self.at).saturating_sub(SAMPLE_INTERVAL);
        let pause = if late > PAUSE_MIN { late } else { Duration::ZERO };
        let moment = Moment { now, pause };

        let mut next = Self::new(self.health.me, now);
        let mut peer_delays = Vec::new();
        for (node, peer) in &observed.peers {
            let before = self.peers.get(node).copied().unwrap_or_default();
            let (member, times) = assess_peer(before, peer, moment);
            if member.condition.is_some() {
                peer_delays.extend(peer.announcement.as_ref().map(|announced| announced.peak_delay));
            }
            let due = silence_due(member.reachability, times, peer);
            next.silence_due = next.silence_due.into_iter().chain(due).min();
            next.peers.insert(*node, times);
            next.health.members.insert(*node, member);
        }

        let starved_peers = peer_delays.iter().filter(|delay| **delay >= STARVED_DELAY).count();
        next.health.is_starved = observed.delays.peak_median >= STARVED_DELAY || starved_peers > peer_delays.len() / 2;

        if !is_linked_with_majority(self.health.me, observed) {
            next.unlinked_since = Some(moment.continued(self.unlinked_since));
        }
        next.skewed_at = match observed.clock {
            ClockCheck::Skewed => Some(now),
            ClockCheck::Trusted | ClockCheck::Pending | ClockCheck::Unconfirmed => self.skewed_at,
        };
        next.cooldown = if is_outlier(observed.delays.sustained_median, peer_delays) {
            Some(Cooldown::after(self.cooldown, now))
        } else {
            self.cooldown
        };

        let own = MemberHealth {
            reachability: Reachability::Heard,
            link: Link::Direct,
            relay: None,
            condition: Some(next.own_condition(self.health.own(), observed)),
            stop_phase: observed.stop_phase,
            unconnected: Vec::new(),
        };
        next.health.members.insert(self.health.me, own);
        next
    }

    /// Returns the result.
    pub fn health(&self) -> &ClusterHealth {
        &self.health
    }

    /// Returns when the next peer becomes quiet or silent, unless something arrives from it first.
    pub fn silence_due(&self) -> Option<Instant> {
        self.silence_due
    }

    /// Decides this node's condition. `before` is its health in the previous assessment.
    fn own_condition(&self, before: &MemberHealth, observed: &Observations) -> Condition {
        let now = self.at;
        let delays = &observed.delays;
        let room_min = if before.has(NodeFault::DiskFull) {
            Room::FOR_RECOVERY
        } else {
            Room::FOR_NEW_WORK
        };
        let is_skewed = self.skewed_at.is_some_and(|at| now - at < SKEW_RECOVERY);
        let is_stalled = self.cooldown.is_some_and(|cooldown| now < cooldown.until);
        let is_isolated = self.unlinked_since.is_some_and(|since| now - since >= ISOLATED_AFTER);

        let checks = [
            (NodeFault::ClockSkewed, is_skewed),
            (NodeFault::ClockUnconfirmed, observed.clock == ClockCheck::Unconfirmed),
            (NodeFault::DiskFull, observed.room < room_min),
            (NodeFault::DiskHung, is_hung(delays, before.has(NodeFault::DiskHung))),
            (NodeFault::Stalled, is_stalled),
            (NodeFault::Isolated, is_isolated),
            (NodeFault::Slow, is_slow(delays, before.has(NodeFault::Slow))),
        ];
        let faults: Vec<NodeFault> = checks
            .into_iter()
            .filter_map(|(fault, is_present)| is_present.then_some(fault))
            .collect();

        let has_obstacle = faults.iter().copied().any(bars_leading);
        Condition {
            faults: faults.into_iter().map(i32::from).collect(),
            room: observed.room.0,
            declines_leadership: has_obstacle || observed.is_inactive || observed.clock != ClockCheck::Trusted,
        }
    }
}

impl Moment {
    /// Returns the instant from which the time since an event counts. The event last happened `at`, and `counted` is
    /// the result of the previous assessment.
    fn since(self, counted: Option<Instant>, at: Instant) -> Instant {
        let latest = counted.map_or(at, |counted| counted.max(at));
        (latest + self.pause).min(self.now)
    }

    /// Returns the instant from which a state that holds now counts. `since` is the result of the previous assessment,
    /// if the state held then too.
    fn continued(self, since: Option<Instant>) -> Instant {
        since.map_or(self.now, |since| since + self.pause)
    }
}

impl Cooldown {
    /// Returns the cooldown of a node that is later than its peers at `now`.
    fn after(previous: Option<Self>, now: Instant) -> Self {
        let length = match previous {
            Some(Self { until, length }) if now < until => length,
            Some(Self { until, length }) if now < until + STALL_RELAPSE_WINDOW => (length * 2).min(STALL_COOLDOWN_MAX),
            Some(_) | None => STALL_COOLDOWN,
        };
        Self {
            until: now + length,
            length,
        }
    }
}

fn assess_peer(before: PeerTimes, peer: &PeerObservation, moment: Moment) -> (MemberHealth, PeerTimes) {
    let now = moment.now;
    let down_after = DOWN_AFTER + peer.silence_allowance;
    let heard_at = peer.heard_at.map(|at| moment.since(before.heard_at, at));
    let announced_at = peer
        .announcement
        .as_ref()
        .map(|announced| moment.since(before.announced_at, announced.at));
    let is_within = |at: Option<Instant>, time: Duration| at.is_some_and(|at| now - at < time);

    let reachability = if !is_within(heard_at, down_after) {
        Reachability::Silent { since: peer.heard_at }
    } else if !peer.has_connection && peer.dial_failed_at >= peer.heard_at {
        Reachability::Disconnected
    } else if is_within(heard_at, QUIET_AFTER) {
        Reachability::Heard
    } else {
        Reachability::Quiet
    };

    // Unlike a response, a heartbeat arrives on a connection that the peer has dialled.
    let fault = if is_within(peer.dial_failed_at, DIAL_FAILURE_TTL) {
        Some(LinkFault::CannotDial)
    } else if is_within(announced_at, down_after) {
        None
    } else {
        Some(LinkFault::NoHeartbeats)
    };
    let broken_since = fault.is_some().then(|| moment.continued(before.broken_since));
    let link = match fault {
        Some(fault) => Link::Broken {
            fault,
            is_lasting: !is_within(broken_since, LINK_GRACE),
        },
        None if peer.is_linked && peer.relay.is_none() => Link::Direct,
        None => Link::Indirect,
    };

    let announced = if is_within(announced_at, HEARTBEAT_TTL) {
        peer.announcement.as_ref()
    } else {
        None
    };
    let member = MemberHealth {
        reachability,
        link,
        relay: peer.relay,
        condition: announced.map(|announced| announced.condition.clone()),
        stop_phase: peer.stop_phase,
        unconnected: announced.map_or_else(Vec::new, |announced| announced.unconnected.clone()),
    };
    let times = PeerTimes {
        heard_at,
        announced_at,
        broken_since,
    };
    (member, times)
}

/// Returns when further silence changes a peer's reachability.
fn silence_due(reachability: Reachability, times: PeerTimes, peer: &PeerObservation) -> Option<Instant> {
    let limit = match reachability {
        Reachability::Heard => QUIET_AFTER,
        Reachability::Quiet | Reachability::Disconnected => DOWN_AFTER + peer.silence_allowance,
        Reachability::Silent { .. } => return None,
    };
    Some(times.heard_at? + limit)
}

/// Returns whether node `me` has direct links with a majority of the meta group's voters. Majorities overlap, so two
/// such nodes either have a direct link, or share a neighbor that can relay between them.
fn is_linked_with_majority(me: u64, observed: &Observations) -> bool {
    let sets: Vec<&[u64]> = observed.meta_voters.iter().map(Vec::as_slice).collect();
    let is_linked = |node: u64| node == me || observed.peers.get(&node).is_some_and(|peer| peer.is_linked);
    sets.iter().all(|voters| voters.is_empty()) || Redundancy::of_voters(&sets, is_linked).has_quorum()
}

/// Returns whether this node is starved while its peers are not, for example by a container limit or a failing disk. A
/// slow leader delays every request, whereas a slow follower delays none. If all nodes are late, the cause is load.
fn is_outlier(own: Duration, peer_delays: Vec<Duration>) -> bool {
    if own < STARVED_DELAY || peer_delays.is_empty() {
        return false;
    }
    let usual = median(peer_delays);
    let factor = if usual < STARVED_DELAY {
        PEER_FACTOR
    } else {
        STARVED_PEER_FACTOR
    };
    own >= usual * factor
}

fn is_hung(delays: &Delays, was_hung: bool) -> bool {
    let sample = delays.latest;
    // If the whole process was paused, a write has waited for the process, and not for the disk. So a late sample
    // cannot be the first to find a hung disk.
    let is_credible = was_hung || sample.timer < PAUSE_MIN;
    is_credible && (sample.log >= LOG_HUNG_AFTER || sample.store >= STORE_HUNG_AFTER)
}

fn is_slow(delays: &Delays, was_slow: bool) -> bool {
    let stays_slow = was_slow && delays.recent_wait >= SLOW_WAIT && !planted!(SlowWithoutHysteresis);
    delays.frequent_wait >= SLOW_WAIT || stays_slow
}
