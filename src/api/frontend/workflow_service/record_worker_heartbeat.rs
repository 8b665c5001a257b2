//! `RecordWorkerHeartbeat` records the status that workers report, for display to operators.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    RecordWorkerHeartbeatRequest, RecordWorkerHeartbeatResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    _: Call,
    request: RecordWorkerHeartbeatRequest,
) -> Result<RecordWorkerHeartbeatResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    frontend.record_workers(&namespace.record, request.worker_heartbeat)?;
    Ok(RecordWorkerHeartbeatResponse {})
}
