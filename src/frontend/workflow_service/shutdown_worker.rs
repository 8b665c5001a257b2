//! ShutdownWorker: its polls end, if that is switched on, and what waits on its sticky queue goes to the normal one.

use bristlecone_proto::temporal::api::workflowservice::v1::{ShutdownWorkerRequest, ShutdownWorkerResponse};

use crate::frontend::call::Call;
use crate::frontend::poll::check_worker_names;
use crate::frontend::{Edge, Result};

pub async fn handle(edge: Edge, _: Call, mut request: ShutdownWorkerRequest) -> Result<ShutdownWorkerResponse> {
    let namespace = edge.namespace(&request.namespace)?;
    // The shutdown does not depend on it.
    drop(edge.note_workers(&namespace.record, request.worker_heartbeat.take().into_iter().collect()));
    let names = [&request.worker_instance_key, &request.task_queue, &request.sticky_task_queue, &request.identity];
    check_worker_names(names.iter().map(|name| name.len()).sum(), &edge.cluster().settings().core)?;
    // Workers that are not told that their polls end do it themselves. Some go on with their sticky queue for a while
    // first, so that the workflows that they have come to an end.
    if !edge.cluster().settings_of(&request.namespace).edge.polls_end_at_shutdown {
        request.worker_instance_key.clear();
    }
    edge.cluster().shutdown_worker(&namespace.record.id, request).await;
    Ok(ShutdownWorkerResponse {})
}
