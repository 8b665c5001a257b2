//! Routes the completion of an asynchronous Nexus operation to the entity that waits for it. That entity is the
//! operation's *caller*. The completion comes from the operation's handler, over HTTP or from a callback within this
//! cluster.

use bristlecone_proto::entity::{CompleteNexusOperation, EntityId, NexusOutcome, Rejection};
use bristlecone_proto::reply::code;
use tokio::time::Instant;

use super::{Result, Router};
use crate::nexus::{Completion, CompletionToken, Outcome};

impl Router {
    /// Closes the operation that `token` names, in its original run or in the run to which a reset has moved it.
    /// Returns once the outcome is durable.
    ///
    /// # Errors
    /// `NOT_FOUND` if the operation is no longer pending, `INVALID_ARGUMENT` if the operation token or the result
    /// exceeds the caller's limits, `UNAVAILABLE` while the caller is quarantined, and otherwise as [`Router::call`].
    pub async fn complete_nexus_operation(
        &self,
        token: &CompletionToken,
        completion: Completion,
        deadline: Instant,
    ) -> Result<()> {
        let entity = EntityId {
            namespace_id: token.namespace_id.clone(),
            encoded_id: token.encoded_id.clone(),
            // Without a name, the request is unaffected by a rename of the namespace.
            namespace: String::new(),
        };
        let (result, failure, is_canceled) = match completion.outcome {
            Outcome::Succeeded(result) => (Some(result), None, false),
            Outcome::Failed(failure) => (None, Some(*failure), false),
            Outcome::Canceled(failure) => (None, Some(*failure), true),
        };
        let request = CompleteNexusOperation {
            scheduled_event_id: token.scheduled_event_id,
            request_id: token.request_id.clone(),
            outcome: Some(NexusOutcome {
                result,
                failure,
                is_canceled,
            }),
            operation_token: completion.operation_token,
            start_time: completion.start_time,
            links: completion.links,
        };
        self.call(&entity, request, deadline)
            .await
            .map_err(|rejection| match rejection.code {
                // The calling entity is quarantined. A handler would not retry this code, so the entity would wait
                // forever once an operator has released it. Return a code that handlers retry.
                code::FAILED_PRECONDITION => Rejection {
                    code: code::UNAVAILABLE,
                    ..rejection
                },
                _ => rejection,
            })
    }
}
