//! Performs the outbound calls of the shards that this node leads: completion callbacks and Nexus requests.

pub mod call;
pub mod http;
pub mod nexus;
