//! The state store, which holds the replicated rows of all Raft groups on a node: tables, keys, batches and snapshots.
//!
//! # Contract
//! All rows share one ordered key space with no write-ahead log. After a crash the store reverts to its last flush,
//! which includes each group's applied log id ([`keys::GroupRow::State`]), and the Raft log replays the rest. This is
//! safe because the rows and the applied id are written in one batch, and writes become durable in order.
//! [`StateStore`] documents the guarantees of each call.
//!
//! There are two implementations: [`RocksStore`], on disk or in memory, and `ModelStore`, whose flushes, crashes and
//! faults the simulation controls. Both must pass the same conformance suite (`conformance.rs`).

pub mod batch;
mod buffer;
#[cfg(test)]
mod conformance;
mod error;
mod hash;
pub mod keys;
#[cfg(any(test, feature = "simulation"))]
pub mod model;
mod range;
pub mod rocks;
mod snapshot;
mod store;

pub use batch::{Batch, BatchBuilder, Malformed, Op, Savepoint};
pub use error::{Error, Result};
pub use hash::{hash_row, state_hash};
#[cfg(any(test, feature = "simulation"))]
pub use model::{ModelOptions, ModelStore};
pub use range::KeyRange;
pub use rocks::{ERASURE_INTERVAL, RocksOptions, RocksStore, is_store_file};
pub use store::{
    Activity, Cursor, Direction, EmptyRangeCheck, ErasureProgress, Limit, Page, Read, SnapshotFile, SnapshotPart,
    StateStore, Usage, View, Visitor,
};
