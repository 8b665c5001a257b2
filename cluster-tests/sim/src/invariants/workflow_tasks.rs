//! Unless a node fails, no workflow task reaches two workers, and none waits for its timeout.
//!
//! # Contract
//! A task that reached two workers leaves one of them with a started event that is not in the history. The workers here
//! respond to every task in time, so any timeout or failure in a history is the server's doing.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::enums::v1::{EventType, UpdateWorkflowExecutionLifecycleStage as Stage};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::update::v1 as update;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, PollWorkflowTaskQueueRequest, RespondWorkflowTaskCompletedRequest,
    SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest, UpdateWorkflowExecutionRequest,
};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::rng::Rng;
use crate::tenants::{Client, Tenant, call, execution};
use crate::world::World;
use crate::{script, updates};

const WORKFLOWS: u64 = 10;
/// Longer than the interval at which lost offers are repeated, and much shorter than the tasks' timeout.
const DRAIN_TIME: Duration = Duration::from_secs(15);

/// The workflow id and the started event of each task that a worker received and did not reject.
type Received = Arc<Mutex<Vec<(String, HistoryEvent)>>>;

/// Runs workflows that get signals and updates during `disturbance`, and checks their histories.
///
/// # Errors
/// The invariant is violated, or `disturbance` failed.
pub async fn check_during(
    world: &Arc<World>,
    tenant: &Tenant,
    disturbance: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let client = |name: String| Client {
        world: Arc::clone(world),
        rng: Rng::of(world.options.seed, &name),
    };
    let received = Received::default();
    let mut workers = JoinSet::new();
    let mut senders = JoinSet::new();
    for number in 0..WORKFLOWS {
        workers.spawn(work(
            client(format!("worker {number}")),
            tenant.name.clone(),
            Arc::clone(&received),
        ));
        senders.spawn(send(client(format!("sender {number}")), tenant.clone(), number));
    }
    sleep(Duration::from_secs(1)).await;
    disturbance.await?;
    drop(senders);
    sleep(DRAIN_TIME).await;
    let received = received.lock().clone();
    for id in (0..WORKFLOWS).map(|number| number.to_string()) {
        let events = history(client("reader".into()), tenant, &id).await?;
        let ends = [EventType::WorkflowTaskTimedOut, EventType::WorkflowTaskFailed];
        let mut pairs = events.iter().zip(events.iter().skip(1));
        let lost = pairs.find(|(before, end)| {
            before.event_type() == EventType::WorkflowTaskStarted && ends.contains(&end.event_type())
        });
        ensure!(
            lost.is_none(),
            "violated: workflow-tasks: a task of workflow {id} did not complete: {lost:?}"
        );
        let last = events.last().map(HistoryEvent::event_type);
        let is_done = matches!(
            last,
            Some(EventType::WorkflowTaskCompleted | EventType::WorkflowExecutionUpdateCompleted)
        );
        ensure!(
            is_done,
            "violated: workflow-tasks: workflow {id} still waits after {:?}",
            events.last()
        );
        for (_, started) in received.iter().filter(|(of, _)| *of == id) {
            ensure!(
                events.contains(started),
                "violated: workflow-tasks: a task of workflow {id} was run twice: {started:?}"
            );
        }
    }
    Ok(())
}

/// Starts a workflow, and keeps sending it signals if `number` is even, and otherwise updates.
async fn send(mut client: Client, tenant: Tenant, number: u64) {
    let id = number.to_string();
    let start = StartWorkflowExecutionRequest {
        workflow_task_timeout: script::millis(120_000),
        ..tenant.start(&id)
    };
    drop(call!(client, "workflow-tasks", start_workflow_execution, start));
    loop {
        sleep(client.rng.millis(0..=1_200)).await;
        let namespace = tenant.name.clone();
        let workflow_execution = execution(&id, "");
        let request_id = client.rng.next().to_string();
        let name = "note".to_owned();
        if number.is_multiple_of(2) {
            let signal = SignalWorkflowExecutionRequest {
                namespace,
                workflow_execution,
                signal_name: name,
                request_id,
                ..Default::default()
            };
            drop(call!(client, "workflow-tasks", signal_workflow_execution, signal));
        } else {
            let meta = Some(update::Meta {
                update_id: request_id,
                ..Default::default()
            });
            let input = Some(update::Input {
                name,
                ..Default::default()
            });
            let request = Some(update::Request {
                meta,
                input,
                ..Default::default()
            });
            let wait_policy = Some(update::WaitPolicy {
                lifecycle_stage: Stage::Completed.into(),
            });
            let update = UpdateWorkflowExecutionRequest {
                namespace,
                workflow_execution,
                request,
                wait_policy,
                ..Default::default()
            };
            drop(call!(client, "workflow-tasks", update_workflow_execution, update));
        }
    }
}

/// Polls through any node, and keeps each task for a while, as a local activity does.
async fn work(mut client: Client, namespace: String, received: Received) {
    let poll = PollWorkflowTaskQueueRequest {
        namespace,
        task_queue: Some(script::queue()),
        ..Default::default()
    };
    loop {
        let Some(Ok(task)) = call!(client, "workflow-tasks", poll_workflow_task_queue, poll.clone()) else {
            return;
        };
        let Some((execution, mut history)) = task.workflow_execution.zip(task.history) else {
            continue;
        };
        let updates::UpdateResponses { messages, commands } = updates::respond(&task.messages, &mut client.rng);
        if task.next_page_token.is_empty() && (messages.is_empty() || !commands.is_empty()) {
            received
                .lock()
                .extend(history.events.pop().map(|started| (execution.workflow_id, started)));
        }
        sleep(client.rng.millis(0..=900)).await;
        let completion = RespondWorkflowTaskCompletedRequest {
            task_token: task.task_token,
            messages,
            commands,
            ..Default::default()
        };
        drop(call!(
            client,
            "workflow-tasks",
            respond_workflow_task_completed,
            completion
        ));
    }
}

async fn history(mut client: Client, tenant: &Tenant, workflow_id: &str) -> anyhow::Result<Vec<HistoryEvent>> {
    let namespace = tenant.name.clone();
    let execution = execution(workflow_id, "");
    let mut request = GetWorkflowExecutionHistoryRequest {
        namespace,
        execution,
        ..Default::default()
    };
    let mut events = Vec::new();
    loop {
        let page = call!(
            client,
            "workflow-tasks",
            get_workflow_execution_history,
            request.clone()
        )
        .context("no response")??;
        events.extend(page.history.unwrap_or_default().events);
        if page.next_page_token.is_empty() {
            return Ok(events);
        }
        request.next_page_token = page.next_page_token;
    }
}
