//! ShutdownWorker: its polls end, if that is switched on, and what waits on its sticky queue goes to the normal one.

use bristlecone_proto::temporal::api::workflowservice::v1::{ShutdownWorkerRequest, ShutdownWorkerResponse};

use crate::frontend::call::Call;
use crate::frontend::poll::check_worker_names;
use crate::frontend::{Frontend, Result};

pub async fn handle(frontend: Frontend, _: Call, mut request: ShutdownWorkerRequest) -> Result<ShutdownWorkerResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    // The shutdown does not depend on it.
    drop(frontend.note_workers(&namespace.record, request.worker_heartbeat.take().into_iter().collect()));
    let names = [&request.worker_instance_key, &request.task_queue, &request.sticky_task_queue, &request.identity];
    check_worker_names(names.iter().map(|name| name.len()).sum(), &frontend.settings().core)?;
    // Workers that are not told that their polls end do it themselves. Some go on with their sticky queue for a while
    // first, so that the workflows that they have come to an end.
    if !frontend.settings_of(&request.namespace).frontend.polls_end_at_shutdown {
        request.worker_instance_key.clear();
    }
    frontend.workers().shutdown_worker(&namespace.record.id, request).await;
    Ok(ShutdownWorkerResponse {})
}
