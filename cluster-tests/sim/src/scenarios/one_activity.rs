//! A client and a worker without any delay of their own, for measuring what a workflow with one activity costs.

use std::time::Duration;

use bristlecone_proto::temporal::api::enums::v1::HistoryEventFilterType;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, PollActivityTaskQueueRequest, RespondActivityTaskCompletedRequest,
    RespondWorkflowTaskCompletedRequest, StartWorkflowExecutionRequest,
};
use tokio::time::Instant;

use super::{WAIT_TIMEOUT, poll};
use crate::clients::NAMESPACE;
use crate::script;
use crate::tenants::{Tenant, execution, timed};
use crate::wire::Service;

/// Runs a workflow, and returns the time until its result arrived.
pub(super) async fn run(mut api: Service, workflow_id: &str) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let tenant = Tenant {
        name: NAMESPACE.into(),
        id: String::new(),
    };
    let start = StartWorkflowExecutionRequest {
        input: Some(script::payload("A")),
        ..tenant.start(workflow_id)
    };
    let run_id = api.start_workflow_execution(start).await?.into_inner().run_id;
    let request = GetWorkflowExecutionHistoryRequest {
        namespace: NAMESPACE.into(),
        execution: execution(workflow_id, &run_id),
        wait_new_event: true,
        history_event_filter_type: HistoryEventFilterType::CloseEvent.into(),
        ..Default::default()
    };
    while began.elapsed() < WAIT_TIMEOUT {
        let history = api
            .get_workflow_execution_history(request.clone())
            .await?
            .into_inner()
            .history;
        if history.is_some_and(|history| !history.events.is_empty()) {
            return Ok(began.elapsed());
        }
    }
    anyhow::bail!("violated: {workflow_id} did not finish")
}

/// Performs tasks until a call fails.
pub(super) async fn work(api: Service) -> anyhow::Result<()> {
    tokio::try_join!(biased; workflow_tasks(api.clone()), activity_tasks(api)).map(drop)
}

async fn workflow_tasks(mut api: Service) -> anyhow::Result<()> {
    loop {
        let task = poll(&api, NAMESPACE).await?;
        let workflow_id = task.workflow_execution.unwrap_or_default().workflow_id;
        let task_token = task.task_token;
        let events = task.history.unwrap_or_default().events;
        let commands = script::decide(&workflow_id, &events);
        let request = RespondWorkflowTaskCompletedRequest {
            task_token,
            commands,
            ..Default::default()
        };
        api.respond_workflow_task_completed(request).await?;
    }
}

async fn activity_tasks(mut api: Service) -> anyhow::Result<()> {
    let task_queue = Some(script::queue());
    let request = PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue,
        ..Default::default()
    };
    loop {
        let task_token = api
            .poll_activity_task_queue(timed(request.clone()))
            .await?
            .into_inner()
            .task_token;
        if !task_token.is_empty() {
            let request = RespondActivityTaskCompletedRequest {
                task_token,
                ..Default::default()
            };
            api.respond_activity_task_completed(request).await?;
        }
    }
}
