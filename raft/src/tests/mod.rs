//! Tests of whole groups: real Raft cores with simulated disks, network and time.

mod cluster;
mod conformance;
mod crashes;
mod distance;
mod elections;
mod epochs;
mod erasure;
mod faults;
mod feature_levels;
mod gate;
mod guards;
mod members;
mod mutated;
mod network;
mod pacing;
mod purging;
mod rebuild;
mod sleep;
mod snapshots;
mod splits;
mod tombstones;
mod transfers;

pub(crate) use cluster::{Cluster, Driver};
