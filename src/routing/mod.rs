//! Sends each call to the node that can serve it, and serves the calls that other nodes send here.
//!
//! [`Router`] finds the leader of a shard and retries across failovers. The other components build on it:
//!
//! | Component | Purpose |
//! | --- | --- |
//! | [`HistoryClient`] | Reads and follows workflow histories |
//! | [`WorkflowClient`] | Updates and resets, which also read history |
//! | [`TaskDispatcher`] | Polls, task responses and query results |
//! | [`VisibilityClient`] | Visibility queries and audits across all shards |
//! | [`NamespaceData`] | Fences and scans for namespace deletion |
//! | [`ArchiveLocations`] | Checks of archival URIs on all members |
//! | [`WorkerRegistry`] | Worker heartbeats and shutdowns |
//! | [`ClusterControl`] | Node status, comparison of replicas, leadership transfer and retirement |
//! | [`Diagnoser`] | Measurements of all members, for `bristlecone doctor` |
//! | [`BackupAgent`] | Holds and uploads for the backup coordinator |
//! | [`ShardSender`] | Outbox deliveries on behalf of shards |
//! | [`PeerService`] | The receiving side of all of these |
//!
//! # Contract
//! Any node can serve any call. A call is retried within the caller's deadline when that is safe, and an entity's reply
//! is returned only when it is durable and linearizable. Errors are [`Rejection`]s: gRPC statuses with typed details.

mod archive_locations;
mod backup;
mod control;
mod diagnosis;
mod dispatcher;
mod errors;
mod history;
mod metrics;
mod namespace_data;
mod nexus;
mod peer_service;
mod principal;
mod requests;
mod router;
mod shard_sender;
mod store;
mod visibility;
mod workers;
mod workflows;

use bristlecone_proto::entity::Rejection;
use bristlecone_storage::runtime::Entropy;

pub use archive_locations::{ArchivalOptions, ArchiveLocations};
pub use backup::{
    BackupAgent, BackupContext, current_as_of, damage_warnings, foreign_point_warning, overdue, restorable,
    verification_overdue,
};
pub use control::{ClusterControl, Comparison, LocalLevels, NodeInfo, Sensors};
pub use diagnosis::Diagnoser;
pub use dispatcher::TaskDispatcher;
pub(crate) use errors::{deadline_exceeded, overloaded};
pub use history::HistoryClient;
pub use namespace_data::NamespaceData;
pub use peer_service::{PeerHandler, PeerService};
pub use principal::on_behalf_of;
pub use requests::EntityRequest;
pub use router::Router;
pub use shard_sender::ShardSender;
pub use store::LocalStore;
pub use visibility::VisibilityClient;
pub use workers::WorkerRegistry;
pub use workflows::WorkflowClient;

/// The result of a routed call.
pub type Result<T> = std::result::Result<T, Rejection>;

/// Returns a random UUID.
pub fn new_id(entropy: &dyn Entropy) -> String {
    uuid::Builder::from_random_bytes(entropy.next().to_be_bytes()).into_uuid().to_string()
}
