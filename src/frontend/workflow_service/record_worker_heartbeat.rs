//! RecordWorkerHeartbeat: what workers tell of themselves, for people to look at.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    RecordWorkerHeartbeatRequest, RecordWorkerHeartbeatResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Edge, Result};

pub async fn handle(
    edge: Edge,
    _: Call,
    request: RecordWorkerHeartbeatRequest,
) -> Result<RecordWorkerHeartbeatResponse> {
    let namespace = edge.namespace(&request.namespace)?;
    edge.note_workers(&namespace.record, request.worker_heartbeat)?;
    Ok(RecordWorkerHeartbeatResponse {})
}
