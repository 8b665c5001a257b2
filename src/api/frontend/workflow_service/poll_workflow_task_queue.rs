//! `PollWorkflowTaskQueue` waits for a workflow task. The response is empty if none arrives in time.

use bristlecone_config::TaskType;
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollWorkflowTaskQueueRequest, PollWorkflowTaskQueueResponse,
};

use crate::frontend::poll::PollFields;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: PollWorkflowTaskQueueRequest,
) -> Result<PollWorkflowTaskQueueResponse> {
    let waiting = frontend.accept_poll(
        &call,
        PollFields {
            task_type: TaskType::Workflow,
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
    if namespace.bad_binaries.contains_key(&request.binary_checksum) {
        let message = format!("Binary {} already marked as bad deployment.", request.binary_checksum);
        return Err(reply::invalid_argument(message));
    }
    frontend.register_poller(&waiting, TaskKind::Workflow).await?;
    let task = frontend
        .dispatcher()
        .poll_workflow_task(namespace, waiting.poll, waiting.until)
        .await?;
    Ok(task.unwrap_or_default())
}
