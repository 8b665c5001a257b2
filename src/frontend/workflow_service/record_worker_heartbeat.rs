//! RecordWorkerHeartbeat: what workers tell of themselves, for people to look at.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    RecordWorkerHeartbeatRequest, RecordWorkerHeartbeatResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    _: Call,
    request: RecordWorkerHeartbeatRequest,
) -> Result<RecordWorkerHeartbeatResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    frontend.note_workers(&namespace.record, request.worker_heartbeat)?;
    Ok(RecordWorkerHeartbeatResponse {})
}
