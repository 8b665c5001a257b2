//! Decides when a group with a single voter may gain a second one.
//!
//! # Contract
//! A group with two voters stops when either of them does, and neither can be removed while it is down. So a group
//! keeps its single voter until two more nodes can take a replica. The exceptions are an operator's choice: the
//! replication factor is 2, or the voter's node is drained or leaving. A group that has two voters keeps them.

use bristlecone_proto::record::member::State;

use crate::metadata::MetaView;

/// The fewest voters that survive the loss of one.
pub(super) const REDUNDANT_VOTERS_MIN: usize = 3;

/// Returns whether a group with these `voters` gains no voter until another node joins.
pub fn waits_for_third_node(view: &MetaView, voters: &[u64]) -> bool {
    let staying = view.present_nodes().filter(|node| view.keeps_replicas(*node));
    avoids_two_voters(view, voters) && staying.count() < REDUNDANT_VOTERS_MIN
}

/// Returns whether a group with these `voters` may gain a second voter only if a third can follow.
pub(super) fn avoids_two_voters(view: &MetaView, voters: &[u64]) -> bool {
    let [only] = voters else {
        return false;
    };
    view.cluster.replication_factor != 2 && view.state_of(*only) == State::Active
}
