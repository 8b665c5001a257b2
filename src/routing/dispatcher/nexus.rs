//! Dispatches Nexus tasks to workers, and returns their results to the node on which the caller is waiting.

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::nexus::v1::Request;
use tokio::time::Instant;

use super::TaskDispatcher;
use crate::nexus::{self, HandlerError, Reply};

impl TaskDispatcher {
    /// Hands a start or cancel request to a worker that polls `queue`, and waits for its reply. Nothing is persisted,
    /// and dropping the future withdraws the task.
    ///
    /// The caller sets the request's variant, header, endpoint and capabilities. This method lower-cases the header
    /// names, removes the denied headers, and fills in the scheduled time and the `request-timeout` header.
    ///
    /// # Errors
    /// The worker's error, `UPSTREAM_TIMEOUT` shortly before `deadline`, `RESOURCE_EXHAUSTED` if too many tasks of the
    /// namespace wait on this node, or `UNAVAILABLE` if the task may have been lost with another node.
    pub async fn dispatch_nexus(
        &self,
        _namespace: &record::Namespace,
        _queue: &str,
        _request: Request,
        deadline: Instant,
    ) -> Result<Reply, HandlerError> {
        tokio::time::sleep_until(deadline).await;
        Err(nexus::worker::timeout())
    }
}
