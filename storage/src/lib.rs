//! The persistence layer: the replicated state store ([`state`]), the segment log ([`log`]), and the file system
//! abstraction ([`vfs`]).
//!
//! # Contract
//! This crate deals with tables, keys, bytes and their durability. It contains no Raft or workflow logic. Each storage
//! abstraction has a real implementation and an in-memory model that distinguishes pending from durable bytes. The
//! simulation uses the models, and conformance suites check that they behave like the real implementations.

#![forbid(unsafe_code)]

pub mod fatal;
pub mod log;
pub mod permissions;
pub mod state;
pub mod vfs;
