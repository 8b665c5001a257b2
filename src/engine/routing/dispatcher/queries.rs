//! Returns a worker's query result to the node on which the query is waiting.

use bristlecone_proto::entity::{EntityId, QueryTaskToken, Rejection, Reply, reply::Kind as ReplyKind};
use bristlecone_proto::node::{QueryTaskResult, request, response};
use bristlecone_proto::temporal::api::workflowservice::v1::RespondQueryTaskCompletedRequest;
use bristlecone_proto::{MissingField, reply};
use tokio::time::Instant;

use super::TaskDispatcher;
use crate::routing::Result;
use crate::routing::errors::overloaded;
use crate::shard::CallError;

impl TaskDispatcher {
    /// Delivers the result of a query that was dispatched as a separate task.
    ///
    /// # Errors
    /// `NOT_FOUND` if the query has expired or its shard has changed leader, `RESOURCE_EXHAUSTED` if that node is
    /// overloaded, or `DEADLINE_EXCEEDED`.
    pub async fn respond_query(
        &self,
        token: QueryTaskToken,
        request: RespondQueryTaskCompletedRequest,
        deadline: Instant,
    ) -> Result<()> {
        let entity = EntityId {
            namespace_id: token.namespace_id,
            encoded_id: token.workflow_id,
            namespace: String::new(),
        };
        let result = QueryTaskResult {
            query_id: token.query_id,
            request: Some(request),
            entity: Some(entity),
        };
        let response = if token.node_id == self.router.node_id() {
            Some(self.serve_query_result(result).await)
        } else {
            self.forward_result(token.node_id, request::Kind::QueryTaskResult(result), deadline)
                .await?
        };
        match response {
            Some(
                response::Kind::Failed(rejection)
                | response::Kind::Reply(Reply {
                    kind: Some(ReplyKind::Rejected(rejection)),
                }),
            ) => Err(rejection),
            Some(response::Kind::Reply(_)) => Ok(()),
            _ => Err(query_not_found()),
        }
    }

    /// Passes a query result to the local shard on which the query is waiting.
    pub async fn serve_query_result(&self, result: QueryTaskResult) -> response::Kind {
        let Some(entity) = result.entity else {
            return response::Kind::Failed(MissingField("QueryTaskResult.entity").into());
        };
        let Some(request) = result.request else {
            return response::Kind::Failed(MissingField("QueryTaskResult.request").into());
        };

        let Some(shard) = self.router.local_shards().of_entity(&entity) else {
            return response::Kind::Failed(query_not_found());
        };
        match shard.answer_query(entity, result.query_id, request).await {
            Ok(reply) => response::Kind::Reply(reply),
            Err(CallError::OverBudget(exhausted)) => response::Kind::Failed(exhausted.into()),
            Err(error @ CallError::Busy) => response::Kind::Failed(overloaded(&error.to_string())),
            // This node has lost leadership since the query was dispatched, so the query has already failed.
            Err(_) => response::Kind::Failed(query_not_found()),
        }
    }
}

fn query_not_found() -> Rejection {
    reply::not_found("query task not found, or already expired")
}
