//! Services that every layer of a node uses: the memory budget, rate and connection limits, the node's health, TLS,
//! signed tokens, metrics and traces. They depend neither on the workflow state machine nor on the engine.

pub mod config_file;
pub mod duration;
pub mod fair_queue;
pub mod in_flight;
pub mod limit_log;
pub mod listen;
pub mod live_charts;
pub mod members;
pub mod memory;
pub mod node_health;
pub mod platform;
pub mod prometheus;
pub mod proto_json;
pub mod rate_limit;
pub mod shell;
pub mod single_flight;
pub mod stdio;
pub mod time_slice;
pub mod tls;
pub mod token;
pub mod traces;
pub mod utf8;

pub use bristlecone_storage::permissions;
