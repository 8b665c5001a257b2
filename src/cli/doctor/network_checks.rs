//! `doctor`'s checks that compare a node with its peers: its clock and its connections.

use bristlecone_base::node_health::clocks::CLOCK_SKEW_NANOS_MAX;
use bristlecone_proto::admin::DiagnoseResponse;
use bristlecone_proto::diagnostics::{Measurements, Peer};

use super::evidence::Evidence;
use super::report::{Check, milliseconds};

/// A larger clock offset is a warning. A synchronized clock is off by a few milliseconds at most.
const OFFSET_WARNING_US: u64 = 100_000;
/// A larger clock offset is a failure, because such a node does not lead any Raft group.
const OFFSET_FAILURE_US: u64 = CLOCK_SKEW_NANOS_MAX.unsigned_abs() / 1_000;
/// A slower round trip to a peer is a warning, because every commit waits for a round trip.
const ROUND_TRIP_WARNING_US: u64 = 100_000;

/// Compares a node's clock with the median of all clocks.
pub(super) fn clock(diagnosis: &DiagnoseResponse, node_id: u64) -> Check {
    const REMEDY: &str = "Synchronize the clocks of all nodes with NTP, for example with chrony.";
    let peers = diagnosis
        .nodes
        .get(&node_id)
        .into_iter()
        .flat_map(|measured| &measured.peers);
    let mut leads: Vec<i64> = peers.filter_map(|peer| lead_over(diagnosis, node_id, peer)).collect();
    if leads.is_empty() {
        return Check::skipped("clock", "no other clock to compare with");
    }
    // Include the node's own clock, whose lead over itself is 0.
    leads.push(0);
    leads.sort_unstable();
    // With an even number of clocks there are two middle values. Take the larger offset, because if the clocks are
    // split evenly, neither half has a majority.
    let middle = [(leads.len() - 1) / 2, leads.len() / 2]
        .into_iter()
        .filter_map(|index| leads.get(index).copied());
    let lead = middle.max_by_key(|lead| lead.unsigned_abs()).unwrap_or_default();
    let offset = lead.unsigned_abs();
    let measured = format!(
        "{} {} the median",
        milliseconds(offset),
        if lead < 0 { "behind" } else { "ahead of" }
    );
    let threshold = format!(
        "within {}; fails above {}",
        milliseconds(OFFSET_WARNING_US),
        milliseconds(OFFSET_FAILURE_US)
    );
    Check::new("clock", measured, threshold)
        .warn_if(offset > OFFSET_WARNING_US, REMEDY)
        .fail_if(
            offset > OFFSET_FAILURE_US,
            &format!("A node with this offset does not lead any Raft group. {REMEDY}"),
        )
}

/// Returns how far the node's clock is ahead of the peer's, in microseconds. Network delay makes each side see the
/// other as behind, so averaging the two views cancels the delay. That needs both sides to have received a heartbeat.
fn lead_over(diagnosis: &DiagnoseResponse, node_id: u64, peer: &Peer) -> Option<i64> {
    let own_view = peer.clock_ahead_us?.saturating_neg();
    let mut peers_of_peer = diagnosis
        .nodes
        .get(&peer.node_id)
        .into_iter()
        .flat_map(|measured| &measured.peers);
    let other_view = peers_of_peer
        .find(|other| other.node_id == node_id)
        .and_then(|other| other.clock_ahead_us);
    Some(other_view.map_or(own_view, |other_view| own_view.midpoint(other_view)))
}

/// Checks that a node reaches all others, and how quickly.
pub(super) fn peers(evidence: &Evidence, measured: &Measurements) -> Check {
    let peers = &measured.peers;
    if peers.is_empty() {
        return Check::skipped("peers", "no other node");
    }
    let missing: Vec<u64> = peers
        .iter()
        .filter(|peer| peer.round_trip_us.is_none())
        .map(|peer| peer.node_id)
        .collect();
    let slowest = peers.iter().filter_map(|peer| peer.round_trip_us).max();
    let mut text = format!("reaches {} of {}", peers.len() - missing.len(), peers.len());
    text.extend(slowest.map(|slowest| format!(" within {}", milliseconds(slowest))));
    text.extend(
        missing
            .iter()
            .map(|node_id| format!(", not {}", evidence.name_of(*node_id))),
    );
    Check::new(
        "peers",
        text,
        format!("all within {}", milliseconds(ROUND_TRIP_WARNING_US)),
    )
    .fail_if(
        missing
            .iter()
            .any(|node_id| evidence.status.nodes.contains_key(node_id)),
        "The unreachable node is running, so check the firewall, its --internal-advertise address, and the node \
         certificates.",
    )
    .warn_if(
        !missing.is_empty(),
        "Start the missing node, or repair the network between the nodes.",
    )
    .warn_if(
        slowest > Some(ROUND_TRIP_WARNING_US),
        "Every commit waits for a round trip. Check the network, and whether a node is short of CPU time.",
    )
}
