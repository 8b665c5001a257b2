//! Bristlecone is a durable-workflow server that implements Temporal's public gRPC API and needs no external database.
//!
//! This crate is the server. It builds on `bristlecone-machine` (the pure state machine), `bristlecone-raft`
//! (replication), `bristlecone-storage` (the log and the state store) and `bristlecone-proto` (messages and records).
//!
//! To run a server inside your own application, see [`server`].
//!
//! # Layers
//! Each module may import only from the modules listed before it. `cluster-tests/tests/tidy.rs` enforces the order.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | [`process`], [`stdio`], [`in_flight`], [`rate_limit`], [`token`], [`memory`], [`listen`] | Utilities |
//! | [`telemetry`] | The catalog of metrics, their recorder and the limits on their labels |
//! | [`proto_json`] | The JSON form of Temporal's messages |
//! | [`statistics`] | The last 15 minutes of activity, for live charts |
//! | [`query`] | The visibility query language |
//! | [`config`] | Dynamic configuration |
//! | [`tls`] | Certificates and TLS for listeners and clients |
//! | [`trace`] | OpenTelemetry traces |
//! | [`transport`] | RPC between nodes |
//! | [`health`] | Readiness, clock skew, stalls and disk space |
//! | [`diagnostics`] | Measurements and recent warnings, for `bristlecone doctor` |
//! | [`blob`] | Object stores |
//! | [`backup`] | The format of backups |
//! | [`archive`] | The format of archives |
//! | [`nexus`] | The Nexus protocol over HTTP |
//! | [`metadata`] | Members, namespaces and the shard map |
//! | [`overview`] | The state of the cluster and its problems, derived from the nodes' reports |
//! | [`loader`] | Reads entities from the state store |
//! | [`visibility`] | The visibility index and searches over it |
//! | [`matching`] | Task queues: matches tasks with polls |
//! | [`shard`] | Runs entities and commits their changes |
//! | [`routing`] | Sends each call to the node that can serve it |
//! | [`auth`] | Authentication, authorization and the audit log |
//! | [`connection`] | The connections of the API and HTTP ports |
//! | [`frontend`] | Admission, and one handler per RPC |
//! | [`grpc`] | The gRPC server |
//! | [`mod@http`] | The HTTP server: the JSON API and the Nexus routes |
//! | [`console`] | The server side of the web console |
//! | [`jobs`] | Batch operations and namespace deletion |
//! | [`node`] | Startup, reconciliation, metrics and shutdown |
//! | [`recovery`] | Turns the disks that survive a lost quorum into a backup |
//! | [`server`] | The settings and the life cycle of a node, for the CLI and for applications that embed one |
//! | [`mod@bench`] | The load generator |
//! | [`cli`] | The command line |
//!
//! Where a lower layer has to call a higher one, it defines a trait for the higher layer to implement:
//! [`matching::LocalShards`] and [`shard::ClusterClient`].

#![forbid(unsafe_code)]

pub mod archive;
pub mod auth;
pub mod backup;
pub mod bench;
pub mod blob;
pub mod cli;
pub mod config;
pub mod connection;
pub mod console;
pub mod diagnostics;
pub mod frontend;
pub mod grpc;
pub mod health;
pub mod http;
pub mod in_flight;
pub mod jobs;
pub mod listen;
pub mod loader;
pub mod matching;
pub mod memory;
pub mod metadata;
pub mod nexus;
pub mod node;
pub mod overview;
pub mod process;
pub mod proto_json;
pub mod query;
pub mod rate_limit;
pub mod recovery;
pub mod routing;
pub mod server;
pub mod shard;
pub mod statistics;
pub mod stdio;
pub mod telemetry;
pub mod tls;
pub mod token;
pub mod trace;
pub mod transport;
pub mod visibility;
