//! Test harness that runs real server processes and SDK workers, and injects faults into them.
//!
//! Start with [`Cluster`]. [`api`] and [`worker`] call it; [`load`], [`probe`] and [`flood`] generate verified load;
//! [`network`], [`disk`], [`limits`], [`preload`] and [`relay`] inject faults.
//! [`ObjectStore`] holds archives and backups.
//!
//! # Contract
//! Tests wait for conditions with a timeout ([`wait::until`]) instead of sleeping. Dropping a cluster kills its processes
//! and deletes its directory. The directory is kept if the test has failed.

// There are no unit tests. Without this, `cargo test --lib` would compile the crate a second time.
#![cfg(not(test))]
#![allow(clippy::indexing_slicing, reason = "a wrong index is a failed test")]

pub mod api;
pub mod archival;
pub mod backup;
pub mod balancer;
pub mod calls;
pub mod cluster;
pub mod disk;
pub mod flood;
pub mod jwt;
pub mod limits;
pub mod load;
pub mod mode;
pub mod needs;
pub mod network;
pub mod node;
pub mod object_store;
pub mod preload;
pub mod probe;
pub mod program;
pub mod relay;
mod replicas;
pub mod restore;
pub mod scrape;
pub mod secure;
pub mod wait;
pub mod worker;

pub use cluster::Cluster;
pub use node::Node;
pub use object_store::ObjectStore;
