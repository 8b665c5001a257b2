//! PollNexusTaskQueue: waits and answers empty, because there are no Nexus tasks. Workers poll it all the
//! same, and send their heartbeats with it.

use bristlecone_proto::temporal::api::workflowservice::v1::{PollNexusTaskQueueRequest, PollNexusTaskQueueResponse};

use crate::config::TaskType;
use crate::frontend::call::Call;
use crate::frontend::poll::Polled;
use crate::frontend::{Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: PollNexusTaskQueueRequest,
) -> Result<PollNexusTaskQueueResponse> {
    let waiting = frontend.accept_poll(
        &call,
        Polled {
            task_type: TaskType::Nexus,
            namespace: request.namespace,
            queue: request.task_queue,
            identity: request.identity,
            version: request.worker_version_capabilities,
            deployment: request.deployment_options,
            worker_instance_key: request.worker_instance_key,
            tasks_per_second_max: None,
        },
    )?;
    let namespace = &waiting.namespace.record;
    // The poll does not depend on it.
    drop(frontend.note_workers(namespace, request.worker_heartbeat));
    frontend.dispatcher().poll_nexus_task(namespace, waiting.poll, waiting.until).await?;
    Ok(PollNexusTaskQueueResponse::default())
}
