//! The workflow engine: replicated metadata, the shards that run entities, task matching, and the routing of calls.
//!
//! # Layers
//! Each module imports only from those before it: [`nexus`], [`metadata`], [`loader`], [`visibility`], [`matching`],
//! [`shard`], [`routing`], [`migration`]. Where an earlier module has to call a later one, the earlier module defines a
//! trait and the later module implements it: [`matching::LocalShards`] and [`shard::ClusterClient`].

pub mod loader;
pub mod matching;
pub mod metadata;
pub mod migration;
pub mod nexus;
pub mod put_row;
pub mod routing;
pub mod shard;
pub mod visibility;
