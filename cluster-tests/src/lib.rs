//! Clusters of real processes, real SDK workers, and the faults that they have to survive.
//!
//! ```text
//! cluster.rs  a cluster: its nodes, its status, conditions to wait for       node.rs     one process, and where it listens
//! wait.rs     waiting for conditions, with a bound                           network.rs  nodes in network namespaces, to cut
//! api.rs      the API without an SDK: histories as bytes, single calls       worker.rs   SDK workers and clients
//! load.rs     work under way, and the record of what was acknowledged        probe.rs    how long shards do not answer
//! relay.rs    requests that come twice, or late                              preload/    clocks that are off, syncs that fail
//! limits.rs   processor time and disks that are short                        work/       workflows and activities
//! disk.rs     file systems whose power goes, and that fill up                flood.rs    as many writes as a cluster takes
//! ```
//!
//! # Contract
//! Nothing sleeps in order to wait for something: it waits for the condition, with a bound. A cluster that is
//! dropped takes its processes with it, and its directory too unless the test has failed.
//!
//! # Used by
//! The tests beside it: `cluster`, `sdk`, `faults`.

// Has no unit tests: `cargo test --lib` would build all of it once more, whatever the manifest says.
#![cfg(not(test))]
#![allow(clippy::indexing_slicing, reason = "a wrong index is a failed test")]

pub mod api;
pub mod cluster;
pub mod disk;
pub mod flood;
pub mod limits;
pub mod load;
pub mod mode;
pub mod network;
pub mod node;
pub mod preload;
pub mod probe;
pub mod raw;
pub mod relay;
mod replicas;
pub mod scrape;
pub mod wait;
pub mod work;
pub mod worker;

pub use cluster::Cluster;
pub use node::Node;
pub use wait::{until, within};
