//! Cluster metadata: members, the shard map, namespaces, Nexus endpoints and task queue configurations. It is
//! replicated by a dedicated Raft group, the meta group.
//!
//! Other code reads the metadata through a [`MetaView`], which is an immutable snapshot of this node's replica. It
//! changes the metadata through [`Meta::call`], which sends the change to the meta group's leader. There, `decide.rs`
//! turns the change into rows.
//!
//! # Contract
//! Every node holds a replica (up to five are voters, the rest learners), so routing needs no remote lookup. A change
//! is acknowledged when every live member has applied it, or two seconds after it commits.

pub mod api_keys;
pub mod authority;
pub mod backup;
pub mod checks;
mod clock_repair;
pub mod concurrency;
pub mod decide;
mod deletions;
pub mod deployments;
pub mod endpoints;
pub mod feature_level;
mod forwarded;
pub mod grace;
#[cfg(test)]
mod guard_tests;
pub mod hold;
mod indexes;
pub mod jobs;
pub mod locality;
pub mod migration;
mod namespaces;
pub mod ownership;
pub mod peer_credentials;
pub mod placement;
pub mod retention;
pub mod rules;
mod service;
mod size;
pub mod slots;
pub mod splits;
pub mod time_mark;
pub mod token_keys;
mod view;

pub use deployments::QueueRouting;
pub use forwarded::{Forwarded, ForwardedCall};
pub use namespaces::FrozenNamespaces;
pub use service::{META_GROUP, Meta, MetaActor, MetaObserver};
pub use view::{MetaView, NamespaceEntry, QueueConfigs, node_label};

/// Temporal's internal namespace. Clients expect to find it in the list of namespaces.
pub const SYSTEM_NAMESPACE: &str = "temporal-system";
/// A deleted namespace is renamed to its original name, this infix, and a prefix of its id.
pub const DELETED_INFIX: &str = "-deleted-";

/// Maximum number of voters in the meta group.
pub const META_VOTERS_MAX: usize = 5;

/// Returns how many of `nodes` members vote in the meta group. Four voters would tolerate no more failures than three.
/// Two members can both vote, but a group does not grow from one voter to two (`placement/growth.rs`).
pub fn meta_voter_count(nodes: usize) -> usize {
    if nodes >= META_VOTERS_MAX {
        META_VOTERS_MAX
    } else {
        nodes.min(3)
    }
}

/// Returns how messages refer to a Raft group, such as `shard 3`.
pub fn group_name(group_id: u64) -> String {
    if group_id == META_GROUP {
        "the metadata group".to_string()
    } else {
        format!("shard {group_id}")
    }
}

/// Returns the number of live voters below which a group is under-replicated.
pub fn voters_wanted(group_id: u64, replication_factor: u32) -> usize {
    let factor = usize::try_from(replication_factor).unwrap_or(usize::MAX);
    if group_id == META_GROUP {
        meta_voter_count(factor)
    } else {
        factor
    }
}
