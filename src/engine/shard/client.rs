//! The interface through which a shard calls the rest of the cluster.

use std::fmt::Debug;

use bristlecone_proto::entity::{ActivityTaskToken, EntityId, Input, Rejection, Reply};
use bristlecone_proto::node::{QueueDescription, QueueKey, VersionFilter};
use futures::future::BoxFuture;
use tokio::time::Instant;

/// The calls that a shard makes to other shards and to brokers. The routing layer implements it.
///
/// The futures are boxed, which also keeps the thousands of outbox tasks that may be waiting to retry small.
pub trait ClusterClient: Debug + Send + Sync {
    /// Delivers an outbox message to an entity on any shard. A rejection by that entity is a successful delivery.
    ///
    /// # Errors
    /// Fails if the message was not delivered or the outcome is unknown. The caller should retry.
    fn deliver<'a>(
        &'a self,
        target: &'a EntityId,
        input: Input,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Reply, Rejection>>;

    /// Tells the worker that polls `queue` to cancel these activity attempts. `queue` is the worker's control queue, on
    /// which it receives commands from the server. The command may be lost.
    fn cancel_activities<'a>(
        &'a self,
        namespace_id: &'a str,
        queue: &'a str,
        attempts: &'a [ActivityTaskToken],
    ) -> BoxFuture<'a, ()>;

    /// Asks the broker of a task queue to describe it.
    ///
    /// # Errors
    /// Fails if the broker is unreachable or overloaded.
    fn describe_queue(
        &self,
        queue: QueueKey,
        version: Option<VersionFilter>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<QueueDescription, Rejection>>;
}
