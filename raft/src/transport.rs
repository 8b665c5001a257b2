//! The interface through which a group sends requests to its replicas on other nodes. The node's peer transport
//! implements it.
//!
//! # Contract
//! - Payloads are opaque to the transport; `frame.rs` defines their format. Each call delivers its payload at most
//!   once, complete and unchanged, and returns the callee's response.
//! - For each pair of node and lane, requests are sent in the order of the calls to `call`, and the receiver passes
//!   them to [`crate::Groups::handle`] in order of arrival. Reordering causes retries but does not affect safety.
//! - [`Lane::Control`] carries small, urgent frames and must not wait behind other lanes. Frames of several groups may
//!   share one write.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::{GroupId, NodeId, RoundTrip};

/// Largest payload of one call in bytes: a replication batch with one oversized entry, or a snapshot chunk.
pub const PAYLOAD_MAX: usize = 64 << 20;

/// The traffic class of a request. Lanes keep urgent frames from waiting behind large ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Votes, heartbeats and leadership transfers of a few hundred bytes at most, and the pulses that replace the
    /// heartbeats of idle groups, at 20 bytes per group.
    Control,
    /// Log entries of one group. Frames of one group stay in order; groups are independent.
    Append {
        /// The group that the entries belong to.
        group: GroupId,
    },
    /// Files of a snapshot, in chunks of at most [`crate::RaftConfig::snapshot_chunk_bytes`].
    Snapshot,
}

/// Sends requests to other nodes.
pub trait Transport: Debug + Send + Sync + 'static {
    /// Sends `payload` to `to` and waits at most `timeout` for the response.
    ///
    /// The request is queued when this function is called, not when the future is polled. Dropping the future
    /// discards the response but does not cancel the request.
    ///
    /// # Errors
    /// The future yields a [`TransportError`] if the node is unreachable or does not respond in time.
    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>>;

    /// Returns the round-trip time to `to`, as measured on [`Lane::Control`]. The default is that of a LAN.
    fn round_trip(&self, _to: NodeId) -> RoundTrip {
        RoundTrip::default()
    }
}

/// Why a call got no response. In either case, the callee may or may not have processed the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// There is no connection, or it was lost. Back off before retrying.
    #[error("the node cannot be reached")]
    Unreachable,
    /// The callee did not respond within the timeout.
    #[error("the request timed out")]
    Timeout,
}
