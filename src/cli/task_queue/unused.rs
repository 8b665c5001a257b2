//! Warns about a limit on a workflow type or task queue that is not in use, which usually means a typo. `task-queue
//! limit set` and `workflow limit set` call this after they set the limit.

use std::time::Duration;

use bristlecone_proto::admin::{LimitedQueue, ListTaskQueuesRequest};
use bristlecone_proto::grpc::WorkflowServiceClient;
use bristlecone_proto::temporal::api::workflowservice::v1::ListWorkflowExecutionsRequest;

use crate::cluster::client::{Target, with_deadline};
use crate::output;

const TIMEOUT: Duration = Duration::from_secs(2);
/// The page size of the lookup by prefix. Queues are listed by name, so the entries with the exact name, one for each
/// kind of task, come first.
const QUEUES_MAX: u32 = 4;

/// Looks the name up with one small request. Best effort: if that fails or times out, there is no warning.
pub(super) async fn warn_if_unused(target: &Target, namespace: String, subject: &LimitedQueue) {
    let (is_used, warning) = match subject.workflow_type.as_deref() {
        // The limit is on all workflow types, so there is no name to check.
        Some("") => return,
        Some(name) => (
            has_workflow(target, namespace, name).await,
            format!("the namespace has no open or retained workflow of type {name:?}"),
        ),
        None => (
            has_task_queue(target, namespace, &subject.task_queue).await,
            format!(
                "task queue {:?} has no waiting task and no recent poller",
                subject.task_queue
            ),
        ),
    };
    if matches!(is_used, Ok(false)) {
        output::warn(format_args!("the limit is set, but {warning}; check the spelling"));
    }
}

async fn has_workflow(target: &Target, namespace: String, workflow_type: &str) -> anyhow::Result<bool> {
    let query = format!(
        "WorkflowType = {}",
        bristlecone_query::Value::Text(workflow_type.to_owned())
    );
    let request = ListWorkflowExecutionsRequest {
        namespace,
        query,
        page_size: 1,
        ..Default::default()
    };
    let mut service = WorkflowServiceClient::new(target.channel(TIMEOUT).await?);
    let page = service
        .list_workflow_executions(with_deadline(request, TIMEOUT))
        .await?
        .into_inner();
    Ok(!page.executions.is_empty() || !page.next_page_token.is_empty())
}

async fn has_task_queue(target: &Target, namespace: String, name: &str) -> anyhow::Result<bool> {
    let request = ListTaskQueuesRequest {
        namespace,
        name_prefix: name.to_owned(),
        page_size: QUEUES_MAX,
        ..Default::default()
    };
    let page = target
        .connect(TIMEOUT)
        .await?
        .list_task_queues(with_deadline(request, TIMEOUT))
        .await?
        .into_inner();
    Ok(page.queues.iter().any(|queue| queue.name == name))
}
