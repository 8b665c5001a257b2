//! The messages of `ImportWorkflowExecution` in Temporal's admin service, as far as an export uses them.

use bristlecone_proto::impl_message;
use bristlecone_proto::temporal::api::common::v1::{DataBlob, WorkflowExecution};
use bytes::Bytes;

/// Adds events to an import. A request with a token and no batches commits it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ImportRequest {
    /// The namespace's name.
    #[prost(string, tag = "1")]
    pub namespace: String,
    /// The run.
    #[prost(message, optional, tag = "2")]
    pub execution: Option<WorkflowExecution>,
    /// Each is an encoded `History`.
    #[prost(message, repeated, tag = "3")]
    pub history_batches: Vec<DataBlob>,
    /// Describes the whole history.
    #[prost(message, optional, tag = "4")]
    pub version_history: Option<VersionHistory>,
    /// From the previous response, or empty in the first request.
    #[prost(bytes = "bytes", tag = "5")]
    pub token: Bytes,
}

/// The response to an [`ImportRequest`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ImportResponse {
    /// The run's state so far. The next request must send it back.
    #[prost(bytes = "bytes", tag = "1")]
    pub token: Bytes,
}

impl_message!(ImportRequest, ImportResponse);

/// The failover versions of a history.
#[derive(Clone, PartialEq, prost::Message)]
pub struct VersionHistory {
    /// One item for each failover version.
    #[prost(message, repeated, tag = "2")]
    pub items: Vec<VersionHistoryItem>,
}

/// The end of a failover version. The version itself is always 0, as in any namespace that is not global.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct VersionHistoryItem {
    /// The last event with this version.
    #[prost(int64, tag = "1")]
    pub event_id: i64,
}
