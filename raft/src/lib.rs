//! Multi-group Raft replication of write batches, built on openraft.
//!
//! A group replicates opaque batches of mutations to all its members in the same order, and applies them to the rows
//! of its slots. [`Groups`] manages the groups of a node, and a [`Group`] is used to propose writes and confirm reads.
//! The node supplies a [`Transport`] and an [`Observer`].
//!
//! # Contract
//! - Only this crate depends on openraft, and none of openraft's types is stored or sent.
//! - A write that [`Group::propose`] acknowledged survives the loss of any minority of the group's nodes.
//! - A proposed batch (a *decision*) that was based on stale in-memory state is never applied (`cursor.rs`).
//! - A storage error stops the group and is reported to [`Observer::fatal`]. The node must then exit.
//! - An entry or snapshot that this node does not understand also stops the group. It is never skipped.

#![forbid(unsafe_code)]

mod cold_start;
mod config;
mod cursor;
mod entry;
mod erasure;
mod error;
mod frame;
mod gate;
mod group;
mod groups;
mod heartbeat;
mod inbound;
mod log_store;
mod membership;
mod meters;
mod network;
mod observer;
mod pacing;
mod pipeline;
mod purge;
mod rebuild;
mod replay;
mod round_trip;
mod row_hash;
mod runtime;
mod shared;
mod shipping;
mod sleep;
mod snapshot;
mod snapshot_await;
mod snapshot_export;
mod snapshot_send;
mod snapshot_throttle;
mod split;
mod stalls;
mod state_machine;
mod tombstone;
mod transport;
mod types;

#[cfg(test)]
mod tests;

pub use config::RaftConfig;
pub use cursor::{EpochId, RejectReason};
pub use error::{Error, ProposeError, ReadError, UnsupportedLevel};
pub use gate::Position;
pub use group::{Applied, Decision, Epoch, Group, Leadership};
pub use groups::{Env, FIRST_INDEX, Groups, Members};
pub use observer::Observer;
pub use rebuild::Rebuild;
pub use replay::{Replay, ReplayError, extent_keys};
pub use round_trip::{RoundTrip, RoundTripEstimator, Wait};
pub use row_hash::RowDigest;
pub use split::Split;
pub use transport::{Lane, PAYLOAD_MAX, Transport, TransportError};
pub use types::{GroupId, NodeId};
