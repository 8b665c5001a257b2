//! `ShutdownWorker` moves the tasks on a worker's sticky queue to the normal queue, and ends its polls if that is
//! enabled.

use bristlecone_proto::temporal::api::workflowservice::v1::{ShutdownWorkerRequest, ShutdownWorkerResponse};

use crate::frontend::poll::check_worker_names;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(frontend: Frontend, _: Call, mut request: ShutdownWorkerRequest) -> Result<ShutdownWorkerResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    // A failure to record the heartbeat must not fail the shutdown.
    drop(frontend.record_workers(&namespace.record, request.worker_heartbeat.take().into_iter().collect()));
    let names = [
        &request.worker_instance_key,
        &request.task_queue,
        &request.sticky_task_queue,
        &request.identity,
    ];
    check_worker_names(names.iter().map(|name| name.len()).sum(), &frontend.settings().core)?;
    // If the server is configured not to end polls at shutdown, workers cancel their own polls. Some workers first keep
    // polling their sticky queue for a while, so that their cached workflows can finish.
    if !frontend.settings_of(&request.namespace).frontend.polls_end_at_shutdown {
        request.worker_instance_key.clear();
    }
    frontend.workers().shutdown_worker(&namespace.record.id, request).await;
    Ok(ShutdownWorkerResponse {})
}
