//! Implements the Raft crate's `Transport` on [`Peers`].
//!
//! # Contract
//! A message is queued as soon as `call` is called. A *lane* is a separate connection for one class of traffic.
//! Heartbeats and votes share one lane, snapshots have another, and all appends of a group use the same lane.

use std::time::Duration;

use bristlecone_raft::{Lane as RaftLane, NodeId, RoundTrip, Transport, TransportError};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::error::PeerError;
use super::lane::Lane;
use super::peers::Peers;

impl Transport for Peers {
    fn call(
        &self,
        to: NodeId,
        lane: RaftLane,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        self.raft_call(to, lane.into(), payload, timeout)
            .map(|answer| answer.map_err(transport_error))
            .boxed()
    }

    fn round_trip(&self, to: NodeId) -> RoundTrip {
        self.round_trip_to(to)
    }
}

impl From<RaftLane> for Lane {
    fn from(lane: RaftLane) -> Self {
        match lane {
            RaftLane::Control => Self::Control,
            RaftLane::Append { group } => Self::append(group),
            RaftLane::Snapshot => Self::Snapshot,
        }
    }
}

/// Converts an error to one of the two cases that Raft distinguishes. Raft retries after a timeout, and backs off after
/// any other error.
fn transport_error(error: PeerError) -> TransportError {
    match error {
        PeerError::TimedOut { .. } => TransportError::Timeout,
        PeerError::Unreachable(_)
        | PeerError::NotSent(_)
        | PeerError::Lost(_)
        | PeerError::Busy(_)
        | PeerError::Refused(_)
        | PeerError::TooLarge { .. }
        | PeerError::Failed(_) => TransportError::Unreachable,
    }
}
