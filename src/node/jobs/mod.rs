//! Background jobs that reach the shards through the router. `startup/wiring.rs` creates them.
//!
//! [`outbound`] runs on every node, for the shards that the node leads. The other jobs run on the leader of the meta
//! group.

pub mod indexing;
pub mod namespace_deletion;
pub mod outbound;
pub mod workflow_limits;
