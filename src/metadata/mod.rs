//! The cluster's metadata: members, shard map, namespaces; one Raft group of its own.
//!
//! ```text
//! view.rs       what this node's replica says, decoded        decide.rs     what a change comes to (pure)
//! rules.rs      workflow rules of namespaces (pure)           placement.rs  where replicas and leaders belong (pure)
//! endpoints.rs  Nexus endpoints (pure)                        service.rs    changes, through the group's leader
//! ```
//!
//! # Contract
//! Every node holds a replica (voters up to five, the rest learners), so routing never asks anybody. A
//! change is acknowledged when every live member has applied it, or after two seconds.
//!
//! # Depends on
//! `raft`, `storage` (rows in the meta slot), `crate::query` (the language of rules).

pub mod decide;
mod deletions;
pub mod endpoints;
pub mod placement;
pub mod rules;
mod service;
mod size;
mod view;

pub use service::{META_GROUP, Meta, MetaActor, MetaObserver};
pub use view::{MetaView, NamespaceEntry, QueueConfigs};

/// The namespace that Temporal's servers keep for themselves: clients expect to find it among the others.
pub const SYSTEM_NAMESPACE: &str = "temporal-system";
/// A deleted namespace is renamed to its name, this, and the start of its id.
pub const DELETED_INFIX: &str = "-deleted-";

/// Voters of the meta group at most.
pub const META_VOTERS_MAX: usize = 5;
