//! Generates the workflow starts and calls of `bristlecone bench`, and verifies the outcomes. The *plan* is the
//! scenario together with the parameters of one benchmark run, and it numbers the workflows and calls from 0. The load
//! is either a closed loop, which keeps a fixed number of operations in flight, or a fixed rate.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow};
use bristlecone_proto::temporal::api::common::v1::{Priority, WorkflowExecution, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::{HistoryEventFilterType, UpdateWorkflowExecutionLifecycleStage};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::update::v1::{self as update, Meta, WaitPolicy};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, GetWorkflowExecutionHistoryRequest, SignalWorkflowExecutionRequest,
    StartWorkflowExecutionRequest, UpdateWorkflowExecutionRequest,
};
use rand::seq::index::sample;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;

use super::Config;
use super::client::Client;
use super::outcomes::Outcomes;
use super::plan::{Plan, Scenario};
use super::{schedule, search, spread};

const IDENTITY: &str = "bristlecone-bench";
/// Number of workflows verified concurrently.
const CHECKERS: usize = 64;
/// Maximum number of calls in flight at a fixed rate, so that a stalled server cannot exhaust the generator's memory.
const IN_FLIGHT_MAX: usize = 20_000;

/// Starts all workflows of the plan.
///
/// # Errors
/// Fails if a start fails permanently, or if a closed loop stalls.
pub async fn start_all(
    config: &Config,
    client: &Client,
    plan: &Arc<Plan>,
    outcomes: &Arc<Outcomes>,
) -> anyhow::Result<()> {
    let waits = config.scenario.waits() && config.rate.is_none();
    let one = {
        let client = client.clone();
        let plan = Arc::clone(plan);
        let outcomes = Arc::clone(outcomes);
        move |number: u64, due: Instant| {
            let client = client.clone();
            let plan = Arc::clone(&plan);
            let outcomes = Arc::clone(&outcomes);
            async move {
                let completed = outcomes.due(number, due);
                let run_id = match plan.scenario {
                    Scenario::Schedules => schedule::create(&client, &plan, number).await.map(|()| String::new())?,
                    _ => start(&client, &plan, number).await?,
                };
                outcomes.started(number, run_id, due);
                if waits {
                    // No timeout is needed here: `wait_all` below detects stalls.
                    completed.await.map_err(|_| anyhow!("the benchmark has stopped"))?;
                }
                Ok(())
            }
        }
    };
    // In a scenario that measures calls, the rate applies to those calls. The workflows that receive the calls are
    // started without a rate limit.
    let rate = if config.scenario.calls().is_none() {
        config.rate
    } else {
        None
    };
    let drive = drive(plan.workflows(), config.concurrency, rate, one);
    tokio::select! {
        driven = drive => driven,
        // Fail if the workflows stop completing. Otherwise a lost workflow would block its starter forever.
        lost = outcomes.wait_all(), if waits => lost,
    }
}

/// Makes all of the plan's signal, update or visibility calls.
///
/// # Errors
/// Fails if a call fails permanently or returns a wrong result.
pub async fn call_all(
    config: &Config,
    client: &Client,
    plan: &Arc<Plan>,
    outcomes: &Arc<Outcomes>,
) -> anyhow::Result<()> {
    let client = client.clone();
    let plan = Arc::clone(plan);
    let outcomes = Arc::clone(outcomes);
    let count = plan.count();
    let one = move |number: u64, due: Instant| {
        let client = client.clone();
        let plan = Arc::clone(&plan);
        let outcomes = Arc::clone(&outcomes);
        async move {
            match plan.scenario {
                // One count call for every four list calls.
                Scenario::Search if number % 5 == 4 => {
                    search::count(&client).await?;
                    outcomes.counted(due);
                    return Ok(());
                }
                Scenario::Search => search::page(&client, number).await?,
                Scenario::Update => update(&client, &plan, number).await?,
                _ => signal(&client, &plan, number).await?,
            }
            outcomes.called(due);
            Ok(())
        }
    };
    drive(count, config.concurrency, config.rate, one).await
}

/// Polls each workflow's own task queue, and completes the workflow.
///
/// # Errors
/// Fails if a task is not dispatched, or a call fails permanently.
pub async fn poll_each_queue(
    config: &Config,
    client: &Client,
    plan: &Arc<Plan>,
    outcomes: &Arc<Outcomes>,
) -> anyhow::Result<()> {
    let client = client.clone();
    let plan = Arc::clone(plan);
    let outcomes = Arc::clone(outcomes);
    let count = plan.workflows();
    let one = move |number: u64, _: Instant| {
        let client = client.clone();
        let plan = Arc::clone(&plan);
        let outcomes = Arc::clone(&outcomes);
        async move {
            spread::complete(&client, &plan, number)
                .await
                .map(|()| outcomes.completed(number))
        }
    };
    drive(count, config.pollers, None, one).await
}

/// Deletes the plan's schedules.
///
/// # Errors
/// Fails if a deletion fails permanently.
pub async fn delete_schedules(config: &Config, client: &Client, plan: &Arc<Plan>) -> anyhow::Result<()> {
    let client = client.clone();
    let plan = Arc::clone(plan);
    let count = plan.count();
    let one = move |number: u64, _: Instant| {
        let client = client.clone();
        let plan = Arc::clone(&plan);
        async move { schedule::delete(&client, &plan, number).await }
    };
    drive(count, config.concurrency, None, one).await
}

/// Calls `one` for each number in `0..count`: at `rate` per second if set, otherwise `concurrency` at a time.
async fn drive<F>(
    count: u64,
    concurrency: usize,
    rate: Option<f64>,
    one: impl Fn(u64, Instant) -> F + Clone + Send + 'static,
) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let mut running = JoinSet::new();
    match rate {
        None => {
            let next = Arc::new(AtomicU64::new(0));
            for _ in 0..concurrency {
                let next = Arc::clone(&next);
                let one = one.clone();
                running.spawn(async move {
                    loop {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        if number >= count {
                            return Ok(());
                        }
                        one(number, Instant::now()).await?;
                    }
                });
            }
        }
        Some(rate) => {
            let mut ticks = ticks(count, rate);
            while let Some((number, due)) = ticks.recv().await {
                while running.len() >= IN_FLIGHT_MAX || running.try_join_next().map(flatten).transpose()?.is_some() {
                    if running.len() >= IN_FLIGHT_MAX {
                        running.join_next().await.map(flatten).transpose()?;
                    }
                }
                running.spawn(one(number, due));
            }
        }
    }
    while let Some(ended) = running.join_next().await {
        flatten(ended)?;
    }
    Ok(())
}

/// Yields each number in `0..count` with its due time, once that time arrives. This uses a thread because the runtime's
/// timers fire a millisecond or two late, which would be counted as server latency.
fn ticks(count: u64, per_second: f64) -> mpsc::Receiver<(u64, Instant)> {
    let (sender, ticks) = mpsc::channel(IN_FLIGHT_MAX);
    std::thread::spawn(move || {
        let started_at = Instant::now();
        (0..count).try_for_each(|number| {
            let due = started_at + Duration::from_secs_f64(number as f64 / per_second);
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            sender.blocking_send((number, due))
        })
    });
    ticks
}

fn flatten(ended: Result<anyhow::Result<()>, tokio::task::JoinError>) -> anyhow::Result<()> {
    ended.context("a load generator task failed")?
}

async fn start(client: &Client, plan: &Plan, number: u64) -> anyhow::Result<String> {
    spread::register(client, plan, number).await?;
    let request = StartWorkflowExecutionRequest {
        namespace: spread::namespace(client, plan, number),
        workflow_id: plan.workflow_id(number),
        workflow_type: Some(WorkflowType { name: "bench".into() }),
        task_queue: Some(spread::task_queue(plan, number)),
        input: Some(plan.payload(plan.workflow_id(number))),
        identity: IDENTITY.into(),
        // A fixed request id makes retries idempotent.
        request_id: format!("{}-start", plan.workflow_id(number)),
        priority: priority(plan.priority(number)),
        ..StartWorkflowExecutionRequest::default()
    };
    let started = client.call(&request, |mut service, request| async move {
        service.start_workflow_execution(request).await
    });
    Ok(started
        .await
        .with_context(|| format!("starting {}", plan.workflow_id(number)))?
        .run_id)
}

async fn signal(client: &Client, plan: &Plan, number: u64) -> anyhow::Result<()> {
    let workflow_id = plan.workflow_id(plan.receiver(number));
    let request = SignalWorkflowExecutionRequest {
        namespace: client.namespace(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id,
            run_id: String::new(),
        }),
        signal_name: "bench".into(),
        input: Some(plan.payload(format!("{}-signal-{number}", plan.run))),
        identity: IDENTITY.into(),
        request_id: format!("{}-signal-{number}", plan.run),
        ..SignalWorkflowExecutionRequest::default()
    };
    let signalled = client.call(&request, |mut service, request| async move {
        service.signal_workflow_execution(request).await
    });
    signalled.await.with_context(|| format!("signal {number}"))?;
    Ok(())
}

async fn update(client: &Client, plan: &Plan, number: u64) -> anyhow::Result<()> {
    let workflow_id = plan.workflow_id(plan.receiver(number));
    let update_id = format!("{}-update-{number}", plan.run);
    let input = plan.payload(&update_id);
    let request = UpdateWorkflowExecutionRequest {
        namespace: client.namespace(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id,
            run_id: String::new(),
        }),
        wait_policy: Some(WaitPolicy {
            lifecycle_stage: UpdateWorkflowExecutionLifecycleStage::Completed.into(),
        }),
        request: Some(update::Request {
            meta: Some(Meta {
                update_id,
                identity: IDENTITY.into(),
            }),
            input: Some(update::Input {
                name: "bench".into(),
                args: Some(input.clone()),
                header: None,
            }),
            ..update::Request::default()
        }),
        ..UpdateWorkflowExecutionRequest::default()
    };
    let outcome = loop {
        let updated = client.call(&request, |mut service, request| async move {
            service.update_workflow_execution(request).await
        });
        // A response without an outcome means that the client should retry.
        if let Some(outcome) = updated.await.with_context(|| format!("update {number}"))?.outcome {
            break outcome;
        }
    };
    match outcome.value {
        Some(update::outcome::Value::Success(result)) if result == input => Ok(()),
        other => Err(anyhow!("update {number}: unexpected result: {other:?}")),
    }
}

fn priority(key: u64) -> Option<Priority> {
    let priority_key = i32::try_from(key).unwrap_or(i32::MAX);
    (key > 0).then(|| Priority {
        priority_key,
        ..Priority::default()
    })
}

/// The result of verifying workflow outcomes with the server.
#[derive(Debug, Clone, Default)]
pub struct Checked {
    /// Number of workflows checked.
    pub workflows: u64,
    /// Number of workflows with a wrong outcome.
    pub wrong: u64,
    /// Descriptions of the first few wrong outcomes.
    pub examples: Vec<String>,
    /// State transitions per workflow, as reported by the server; 0 if unavailable.
    pub transitions_each: u64,
}

/// Verifies the outcomes of all workflows, or of a random sample if there are more than `max`.
pub async fn check(client: &Client, plan: &Arc<Plan>, outcomes: &Arc<Outcomes>, max: u64) -> Checked {
    let all = plan.workflows();
    let numbers: Vec<u64> = if all <= max {
        (0..all).collect()
    } else {
        let all = usize::try_from(all).unwrap_or(usize::MAX);
        let max = usize::try_from(max).unwrap_or(usize::MAX);
        sample(&mut rand::rng(), all, max)
            .into_iter()
            .map(|number| number as u64)
            .collect()
    };
    let mut checked = Checked {
        workflows: numbers.len() as u64,
        ..Checked::default()
    };
    let numbers = Arc::new(parking_lot::Mutex::new(numbers.into_iter()));
    let mut checkers = JoinSet::new();
    for _ in 0..CHECKERS {
        let client = client.clone();
        let plan = Arc::clone(plan);
        let outcomes = Arc::clone(outcomes);
        let numbers = Arc::clone(&numbers);
        checkers.spawn(async move {
            let mut wrong = Vec::new();
            loop {
                let Some(number) = numbers.lock().next() else {
                    return wrong;
                };
                if let Err(error) = outcome(&client, &plan, &outcomes, number).await {
                    wrong.push(format!("{}: {error:#}", plan.workflow_id(number)));
                }
            }
        });
    }
    while let Some(wrong) = checkers.join_next().await {
        let wrong = wrong.unwrap_or_else(|error| vec![error.to_string()]);
        checked.wrong += wrong.len() as u64;
        checked.examples.extend(wrong);
    }
    checked.examples.truncate(5);
    checked.transitions_each = transitions(client, plan).await.unwrap_or(0);
    checked
}

/// Checks that a run completed with the expected result or, if the scenario leaves runs open, that it exists.
async fn outcome(client: &Client, plan: &Plan, outcomes: &Outcomes, number: u64) -> anyhow::Result<()> {
    let closes = !plan.scenario.leaves_open();
    let filter = if closes {
        HistoryEventFilterType::CloseEvent
    } else {
        HistoryEventFilterType::AllEvent
    };
    let request = GetWorkflowExecutionHistoryRequest {
        namespace: spread::namespace(client, plan, number),
        execution: Some(WorkflowExecution {
            workflow_id: plan.workflow_id(number),
            run_id: outcomes.run_id(number),
        }),
        history_event_filter_type: filter.into(),
        ..GetWorkflowExecutionHistoryRequest::default()
    };
    let history = client.call(&request, |mut service, request| async move {
        service.get_workflow_execution_history(request).await
    });
    let history = match history.await {
        Ok(response) => response.history.unwrap_or_default(),
        Err(status) if status.code() == Code::NotFound => return Err(anyhow!("lost: {}", status.message())),
        Err(status) => return Err(status.into()),
    };
    let last = history.events.last();
    match last.and_then(|event| event.attributes.as_ref()) {
        Some(Attributes::WorkflowExecutionCompletedEventAttributes(completed)) if closes => {
            let expected = plan.result(&plan.workflow_id(number));
            anyhow::ensure!(
                completed.result.as_ref() == Some(&expected),
                "the workflow completed with an unexpected result"
            );
            Ok(())
        }
        Some(_) if !closes => Ok(()),
        Some(_) => Err(anyhow!(
            "unexpected last event: {}",
            last.map_or("", |event| event.event_type().as_str_name())
        )),
        None => Err(anyhow!("the history is empty")),
    }
}

async fn transitions(client: &Client, plan: &Plan) -> Option<u64> {
    let request = DescribeWorkflowExecutionRequest {
        namespace: spread::namespace(client, plan, 0),
        execution: Some(WorkflowExecution {
            workflow_id: plan.workflow_id(0),
            run_id: String::new(),
        }),
    };
    let described = client.call(&request, |mut service, request| async move {
        service.describe_workflow_execution(request).await
    });
    let count = described.await.ok()?.workflow_execution_info?.state_transition_count;
    u64::try_from(count).ok()
}
