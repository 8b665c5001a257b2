//! The services that every layer of a node uses. They know nothing about shards or clusters.

pub mod config;
pub mod duration;
pub mod in_flight;
pub mod listen;
pub mod live_charts;
pub mod members;
pub mod memory;
pub mod node_health;
pub mod platform;
pub mod prometheus;
pub mod proto_json;
pub mod rate_limit;
pub mod single_flight;
pub mod stdio;
pub mod time_slice;
pub mod tls;
pub mod token;
pub mod traces;
