//! `PollNexusTaskQueue` waits for a Nexus task or a worker command. The response is empty if none arrives in time.
//! Workers also send their heartbeats with this poll.

use bristlecone_config::TaskType;
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::temporal::api::enums::v1::TaskQueueKind;
use bristlecone_proto::temporal::api::workflowservice::v1::{PollNexusTaskQueueRequest, PollNexusTaskQueueResponse};

use crate::frontend::poll::PollFields;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: PollNexusTaskQueueRequest,
) -> Result<PollNexusTaskQueueResponse> {
    // A control queue, on which a worker receives commands, belongs to one process. Its tasks are therefore not routed
    // by deployment version.
    let is_control = request
        .task_queue
        .as_ref()
        .is_some_and(|queue| queue.kind() == TaskQueueKind::WorkerCommands);
    let waiting = frontend.accept_poll(
        &call,
        PollFields {
            task_type: TaskType::Nexus,
            namespace: request.namespace,
            queue: request.task_queue,
            identity: request.identity,
            version: request.worker_version_capabilities,
            deployment: if is_control { None } else { request.deployment_options },
            worker_instance_key: request.worker_instance_key,
            tasks_per_second_max: None,
        },
    )?;
    let namespace = &waiting.namespace.record;
    // A failure to record the heartbeats must not fail the poll.
    drop(frontend.record_workers(namespace, request.worker_heartbeat));
    frontend.register_poller(&waiting, TaskKind::Nexus).await?;
    let task = frontend
        .dispatcher()
        .poll_nexus_task(namespace, waiting.poll, waiting.until)
        .await?;
    Ok(task.unwrap_or_default())
}
