//! The names of span attributes. Those that start with `temporal` follow Temporal's server and SDKs.

use bristlecone_proto::EntityKind;

/// The name of the namespace.
pub const NAMESPACE: &str = "temporalNamespace";
/// The id of a workflow.
pub const WORKFLOW_ID: &str = "temporalWorkflowID";
/// The id of a run.
pub const RUN_ID: &str = "temporalRunID";
/// The id of an activity.
pub const ACTIVITY_ID: &str = "temporalActivityID";
/// The name of a task queue.
pub const TASK_QUEUE: &str = "temporalTaskQueue";
/// The attempt of a task, starting at 1.
pub const ATTEMPT: &str = "temporalAttempt";
/// The status of a gRPC call, as a number.
pub const GRPC_STATUS: &str = "rpc.grpc.status_code";
/// The SDK or tool that made a call.
pub const CLIENT_NAME: &str = "user_agent.name";
/// How an operation without a gRPC status ended, as one of a fixed set of words.
pub const OUTCOME: &str = "bristlecone.outcome";
/// The id of the node at the other end of a call between nodes.
pub const PEER: &str = "bristlecone.peer.id";
/// The id of a shard's Raft group.
pub const GROUP: &str = "bristlecone.raft.group";
/// The log index of a committed entry.
pub const INDEX: &str = "bristlecone.raft.index";
/// The number of requests that waited for a batch.
pub const BATCH_REQUESTS: &str = "bristlecone.batch.requests";
/// The size of a batch's writes.
pub const BATCH_BYTES: &str = "bristlecone.batch.bytes";

/// Returns the attribute that holds the id of an entity of this kind.
pub fn id_of(kind: EntityKind) -> &'static str {
    match kind {
        EntityKind::Workflow => WORKFLOW_ID,
        EntityKind::Activity => ACTIVITY_ID,
        EntityKind::Schedule => "temporalScheduleID",
        EntityKind::NexusOperation => "temporalNexusOperationID",
    }
}
