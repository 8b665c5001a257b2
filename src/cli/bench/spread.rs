//! The `queues` and `namespaces` scenarios of `bristlecone bench`, in which each workflow has a task queue or a
//! namespace of its own.

use std::time::Duration;

use anyhow::{Context, bail};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, PollWorkflowTaskQueueRequest, RegisterNamespaceRequest,
    RespondWorkflowTaskCompletedRequest,
};
use tonic::{Code, Request};

use super::client::Client;
use super::plan::{Plan, Progress, Scenario};
use super::worker::POLL_TIMEOUT;

const RETENTION: Duration = Duration::from_secs(86_400);
/// The most polls for one workflow's task. A second poll is needed only if a node stops or stalls.
const POLLS_MAX: usize = 3;

/// Returns the namespace of a workflow.
pub fn namespace(client: &Client, plan: &Plan, number: u64) -> String {
    if plan.scenario == Scenario::Namespaces {
        format!("{}-{number}", plan.queue)
    } else {
        client.namespace()
    }
}

/// Returns the task queue of a workflow.
pub fn task_queue(plan: &Plan, number: u64) -> TaskQueue {
    let shared = plan.task_queue();
    if plan.scenario == Scenario::Queues {
        TaskQueue {
            name: format!("{}-{number}", plan.queue),
            ..shared
        }
    } else {
        shared
    }
}

/// Registers the namespace of a workflow, if it has its own.
///
/// # Errors
/// Fails if the server rejects the namespace.
pub async fn register(client: &Client, plan: &Plan, number: u64) -> anyhow::Result<()> {
    if plan.scenario != Scenario::Namespaces {
        return Ok(());
    }
    let request = RegisterNamespaceRequest {
        namespace: namespace(client, plan, number),
        workflow_execution_retention_period: prost_types::Duration::try_from(RETENTION).ok(),
        ..RegisterNamespaceRequest::default()
    };
    let registered = client.call(&request, |mut service, request| async move {
        service.register_namespace(request).await
    });
    match registered.await {
        // An earlier attempt succeeded, but its response was lost.
        Err(status) if status.code() == Code::AlreadyExists => Ok(()),
        registered => registered
            .map(drop)
            .with_context(|| format!("registering {}", request.namespace)),
    }
}

/// Polls the task queue of a workflow, and completes the workflow.
///
/// # Errors
/// Fails if the workflow is still open after a few polls, or a call fails permanently.
pub async fn complete(client: &Client, plan: &Plan, number: u64) -> anyhow::Result<()> {
    for _ in 0..POLLS_MAX {
        // A task that is not found has either timed out, or was completed by an attempt whose response was lost. So
        // check whether the workflow has closed before polling again.
        if try_complete(client, plan, number).await? || is_closed(client, plan, number).await? {
            return Ok(());
        }
    }
    bail!("{} is still open after {POLLS_MAX} polls", plan.workflow_id(number))
}

/// Polls once, and returns whether that yielded a task whose completion was accepted.
async fn try_complete(client: &Client, plan: &Plan, number: u64) -> anyhow::Result<bool> {
    let namespace = namespace(client, plan, number);
    let workflow_id = plan.workflow_id(number);
    let poll = PollWorkflowTaskQueueRequest {
        namespace: namespace.clone(),
        task_queue: Some(task_queue(plan, number)),
        ..PollWorkflowTaskQueueRequest::default()
    };
    let polled = client.call(&poll, |mut service, poll| {
        let mut request = Request::new(poll);
        request.set_timeout(POLL_TIMEOUT);
        async move { service.poll_workflow_task_queue(request).await }
    });
    let task_token = polled
        .await
        .with_context(|| format!("polling for {workflow_id}"))?
        .task_token;
    if task_token.is_empty() {
        return Ok(false);
    }
    let commands = plan.decide(&workflow_id, &Progress::default()).commands;
    let request = RespondWorkflowTaskCompletedRequest {
        namespace,
        task_token,
        commands,
        ..Default::default()
    };
    let completed = client.call(&request, |mut service, request| async move {
        service.respond_workflow_task_completed(request).await
    });
    match completed.await {
        Err(status) if status.code() == Code::NotFound => Ok(false),
        completed => completed
            .map(|_| true)
            .with_context(|| format!("completing {workflow_id}")),
    }
}

async fn is_closed(client: &Client, plan: &Plan, number: u64) -> anyhow::Result<bool> {
    let workflow_id = plan.workflow_id(number);
    let request = DescribeWorkflowExecutionRequest {
        namespace: namespace(client, plan, number),
        execution: Some(WorkflowExecution {
            workflow_id: workflow_id.clone(),
            run_id: String::new(),
        }),
    };
    let described = client.call(&request, |mut service, request| async move {
        service.describe_workflow_execution(request).await
    });
    let info = described
        .await
        .with_context(|| format!("describing {workflow_id}"))?
        .workflow_execution_info;
    Ok(info.is_some_and(|info| info.close_time.is_some()))
}
