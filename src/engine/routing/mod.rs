//! Sends each call to the node that can serve it.
//!
//! [`Router`] finds the leader of a shard and retries across failovers. The other components build on it:
//!
//! | Component | Purpose |
//! | --- | --- |
//! | [`HistoryClient`] | Reads and follows workflow histories |
//! | [`WorkflowClient`] | Updates and resets, which also read history |
//! | [`TaskDispatcher`] | Polls, task responses and query results |
//! | [`VisibilityClient`] | Visibility queries and audits across all shards |
//! | [`NamespaceData`] | Fences and scans for namespace deletion, lists task queues, sweeps receipts, and repairs time |
//! | [`ShardSender`] | Outbox deliveries on behalf of shards |
//!
//! # Contract
//! Any node can serve any call. A call is retried within the caller's deadline when that is safe, and an entity's reply
//! is returned only when it is durable and linearizable. Errors are [`Rejection`]s: gRPC statuses with typed details.

mod batch_condition;
mod blocked_work;
mod clock_repair;
mod dispatcher;
pub mod errors;
pub(crate) mod fan_out;
mod history;
mod metrics;
mod namespace_data;
mod nexus;
mod principal;
mod receipts;
mod requests;
mod reset;
pub mod router;
mod shard_sender;
mod store;
mod task_queues;
mod unfinished;
mod visibility;
mod workflows;

use bristlecone_proto::entity::Rejection;
use bristlecone_runtime::Entropy;

pub use batch_condition::only_if;
pub use dispatcher::TaskDispatcher;
pub use errors::{deadline_exceeded, overloaded};
pub use history::{EventOrder, HistoryClient};
pub use namespace_data::{NamespaceData, Sweep};
pub use principal::{Client, current_client, on_behalf_of};
pub use requests::EntityRequest;
pub use router::Router;
pub use shard_sender::ShardSender;
pub use store::LocalStore;
pub use visibility::{AuditPosition, VisibilityClient};
pub use workflows::WorkflowClient;

/// The result of a routed call.
pub type Result<T> = std::result::Result<T, Rejection>;

/// Returns a random UUID.
pub fn new_id(entropy: &dyn Entropy) -> String {
    uuid::Builder::from_random_bytes(entropy.next().to_be_bytes())
        .into_uuid()
        .to_string()
}
