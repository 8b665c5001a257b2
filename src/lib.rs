//! Bristlecone: a durable-workflow server that speaks Temporal's public gRPC API and needs no database.
//!
//! This crate is what is *served*: the API's edge, shards, task queues, the cluster's life. What is
//! decided stands in `bristlecone-machine`, what is agreed in `bristlecone-raft`, what is kept in
//! `bristlecone-storage`, what is said in `bristlecone-proto`.

#![forbid(unsafe_code)]

pub mod bench;
pub mod cli;
pub mod config;
pub mod config_file;
pub mod frontend;
pub mod health;
pub mod in_flight;
pub mod jobs;
pub mod listen;
pub mod matching;
pub mod memory;
pub mod metadata;
pub mod metrics;
pub mod node;
pub mod process;
pub mod query;
pub mod routing;
pub mod shard;
pub mod stdio;
pub mod token;
pub mod transport;
