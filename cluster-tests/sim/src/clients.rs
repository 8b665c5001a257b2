//! Simulated clients that start, signal, query and read workflows, and record the responses.
//!
//! # Contract
//! A call with an unknown outcome is retried with the same request id, on a randomly chosen node. Before a client sends
//! a read, it captures what has been acknowledged so far. The response is only required to reflect that much.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::temporal::api::common::v1::{WorkflowExecution, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::{EventType, WorkflowExecutionStatus};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::query::v1::WorkflowQuery;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, DescribeWorkflowExecutionResponse, GetWorkflowExecutionHistoryRequest,
    ListWorkflowExecutionsRequest, QueryWorkflowRequest, SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest,
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Status};

use super::invariants::{exactly_once, histories, reads};
use super::linear::{Call, CallResult};
use super::rng::Rng;
use super::script;
use super::updates;
use super::wire::Service;
use super::worker::is_retryable;
use super::world::World;

pub const NAMESPACE: &str = "default";
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A workflow that a client will start.
#[derive(Debug, Clone)]
pub struct Plan {
    pub workflow_id: String,
    pub request_id: String,
    pub script: String,
    pub after: Duration,
}

/// Generates the workload from the seed. Some workflow ids are shared by several clients.
pub fn plans(world: &World) -> Vec<Plan> {
    let rng = &mut Rng::of(world.options.seed, "plans");
    let span = u64::try_from(world.options.fault_phase.as_millis()).unwrap_or(30_000);
    let plans = (0..world.options.workflows).map(|number| {
        let shared = rng.per_mille(200);
        let workflow_id = if shared {
            format!("shared-{}", rng.below(3))
        } else {
            format!("w-{number}")
        };
        let script = script::draw(rng);
        let after = rng.millis(0..=span);
        let given = world.options.external_signals.then(|| {
            [script::SIGNAL_RECEIVER, script::SIGNAL_SENDER]
                .get(usize::try_from(number).ok()?)
                .copied()
        });
        if let Some((workflow_id, script)) = given.flatten() {
            let workflow_id = workflow_id.to_string();
            let script = script.to_string();
            return Plan {
                workflow_id,
                request_id: format!("r-{number}"),
                script,
                after: Duration::from_secs(3),
            };
        }
        if !shared && !script.contains('R') {
            world.ledger.known.lock().single_run.insert(workflow_id.clone());
        }
        Plan {
            workflow_id,
            request_id: format!("r-{number}"),
            script,
            after,
        }
    });
    plans.collect()
}

/// Starts a workflow, then signals and updates it until it closes.
pub async fn start(world: Arc<World>, plan: Plan, mut rng: Rng) {
    sleep(plan.after).await;
    let request = StartWorkflowExecutionRequest {
        namespace: NAMESPACE.to_string(),
        workflow_id: plan.workflow_id.clone(),
        workflow_type: Some(WorkflowType { name: "sim".into() }),
        task_queue: Some(script::queue()),
        input: Some(script::payload(&plan.script)),
        workflow_task_timeout: script::millis(3_000),
        request_id: plan.request_id.clone(),
        identity: "client".into(),
        ..StartWorkflowExecutionRequest::default()
    };
    world.counters.count("workflow to start");
    loop {
        let mut call = Request::new(request.clone());
        call.set_timeout(CALL_TIMEOUT);
        let handle = world.calls.call(&plan.workflow_id, Call::Start);
        if world.options.duplicated > 0 {
            // Record a second call with an unknown outcome, because the network may duplicate the request. Even if an
            // open run blocks the first copy, the second may arrive after that run has closed, and succeed.
            drop(world.calls.call(&plan.workflow_id, Call::Start));
        }
        let response = world.service(&mut rng).start_workflow_execution(call).await;
        let code = response.as_ref().map_or_else(Status::code, |_| Code::Ok);
        world
            .trace
            .line(&format!("start {} {}: {code:?}", plan.workflow_id, plan.request_id));
        match response {
            Ok(response) => {
                world.counters.count("workflow started");
                let run_id = response.into_inner().run_id;
                world.calls.returned(&handle, CallResult::Started(run_id.clone()));
                exactly_once::started(&world, &plan.workflow_id, &plan.request_id, &run_id);
                // Simulate a client that forgot the response and retries. It must get the same run.
                if rng.per_mille(150) {
                    world.counters.count("start repeated");
                    let mut call = Request::new(request.clone());
                    call.set_timeout(CALL_TIMEOUT);
                    let handle = world.calls.call(&plan.workflow_id, Call::Start);
                    if let Ok(response) = world.service(&mut rng).start_workflow_execution(call).await {
                        let run_id = response.into_inner().run_id;
                        world.calls.returned(&handle, CallResult::Started(run_id.clone()));
                        exactly_once::started(&world, &plan.workflow_id, &plan.request_id, &run_id);
                    }
                }
                let more = Rng::of(world.options.seed, &format!("updates {}", plan.request_id));
                let update = updates::update(Arc::clone(&world), plan.clone(), more);
                futures::join!(signal(world, plan, rng), update);
                return;
            }
            // Another client's run is open. Retry until it closes.
            Err(status) if status.code() == Code::AlreadyExists => {
                world.calls.returned(&handle, CallResult::Exists);
                exactly_once::start_rejected(&world, &plan.workflow_id);
            }
            Err(status) if is_retryable(&status) => {}
            Err(status) => return world.report_violation(format!("start of {}: {status}", plan.workflow_id)),
        }
        let pause = rng.millis(50..=1_000);
        sleep(pause).await;
    }
}

/// Signals a workflow until it closes. If the workflow id can have further runs, keeps signaling indefinitely.
async fn signal(world: Arc<World>, plan: Plan, mut rng: Rng) {
    for number in 0.. {
        let pause = rng.millis(200..=6_000);
        sleep(pause).await;
        let name = format!("{}-{number}", plan.request_id);
        let request = SignalWorkflowExecutionRequest {
            namespace: NAMESPACE.to_string(),
            workflow_execution: Some(execution(&plan.workflow_id, "")),
            signal_name: name.clone(),
            request_id: name.clone(),
            identity: "client".into(),
            ..SignalWorkflowExecutionRequest::default()
        };
        let key = (plan.workflow_id.clone(), name.clone());
        world.ledger.known.lock().signals.insert(key.clone(), false);
        loop {
            let mut call = Request::new(request.clone());
            call.set_timeout(CALL_TIMEOUT);
            let handle = world
                .calls
                .call(&plan.workflow_id, Call::Signal { request: name.clone() });
            let response = world.service(&mut rng).signal_workflow_execution(call).await;
            let code = response.as_ref().map_or_else(Status::code, |_| Code::Ok);
            world
                .trace
                .line(&format!("signal {} {name}: {code:?}", plan.workflow_id));
            match response {
                Ok(_) => {
                    world.counters.count("signal accepted");
                    world.calls.returned(&handle, CallResult::Done);
                    world.ledger.known.lock().signals.insert(key, true);
                    break;
                }
                Err(status) if status.code() == Code::NotFound => {
                    world.calls.returned(&handle, CallResult::NotFound);
                    if world.ledger.known.lock().single_run.contains(&plan.workflow_id) {
                        return;
                    }
                    // A reset may reopen the workflow, which then needs more signals.
                    break;
                }
                Err(status) if is_retryable(&status) => {}
                Err(status) => return world.report_violation(format!("signal to {}: {status}", plan.workflow_id)),
            }
            let pause = rng.millis(50..=500);
            sleep(pause).await;
        }
    }
}

/// Until cancelled, repeatedly picks a random run and reads its history, describes it or queries it.
pub async fn read(world: Arc<World>, mut rng: Rng) {
    loop {
        let pause = rng.millis(50..=800);
        sleep(pause).await;
        let run = {
            let known = world.ledger.known.lock();
            let runs: Vec<_> = known
                .runs
                .iter()
                .map(|(run, of)| (of.workflow_id.clone(), run.clone()))
                .collect();
            rng.pick(&runs).cloned()
        };
        let Some((workflow_id, run_id)) = run else { continue };
        match rng.below(3) {
            0 => drop(history(&world, &mut rng, &workflow_id, &run_id).await),
            1 => drop(describe(&world, &mut rng, &workflow_id, &run_id).await),
            _ => query(&world, &mut rng, &workflow_id, &run_id).await,
        }
    }
}

/// Describes one run on all nodes concurrently, until cancelled. This catches stale reads from a former leader.
pub async fn compare(world: Arc<World>, mut rng: Rng) {
    loop {
        let pause = rng.millis(100..=600);
        sleep(pause).await;
        // The most recently observed run is the most likely to expose a stale read.
        let Some((workflow_id, run_id)) = world.ledger.known.lock().latest.clone() else {
            continue;
        };
        let reads = world.nodes().into_iter().map(|node| {
            let world = Arc::clone(&world);
            let workflow_id = workflow_id.clone();
            let run_id = run_id.clone();
            tokio::spawn(async move {
                let service = world.service_of(node);
                drop(describe_at(&world, service, &workflow_id, &run_id).await);
            })
        });
        // Do not wait for the spawned reads, because a paused node may never respond.
        let reads: Vec<_> = reads.collect();
        drop(reads);
    }
}

/// Reads a run's full history and checks it against all earlier observations.
///
/// # Errors
/// Returns the status of a failed RPC.
pub async fn history(
    world: &World,
    rng: &mut Rng,
    workflow_id: &str,
    run_id: &str,
) -> Result<Vec<HistoryEvent>, Status> {
    let expected = reads::expectations(world, workflow_id, run_id);
    let handle = world.calls.call(
        workflow_id,
        Call::Describe {
            run: Some(run_id.to_string()),
        },
    );
    let mut events = Vec::new();
    let mut token = bytes::Bytes::new();
    loop {
        let mut request = Request::new(GetWorkflowExecutionHistoryRequest {
            namespace: NAMESPACE.to_string(),
            execution: Some(execution(workflow_id, run_id)),
            next_page_token: token,
            maximum_page_size: if rng.per_mille(300) { 3 } else { 0 },
            ..GetWorkflowExecutionHistoryRequest::default()
        });
        request.set_timeout(CALL_TIMEOUT);
        let page = world.service(rng).get_workflow_execution_history(request).await;
        let page = page
            .inspect_err(|status| reads::failed(world, run_id, status))?
            .into_inner();
        events.extend(page.history.unwrap_or_default().events);
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    let running = !events.last().is_some_and(is_close_event);
    world.calls.returned(
        &handle,
        CallResult::Described {
            run: run_id.to_string(),
            running,
        },
    );
    world.counters.count("history read");
    world
        .trace
        .line(&format!("history of {workflow_id} {run_id}: {} events", events.len()));
    histories::contiguous(world, workflow_id, run_id, &events);
    histories::observed(world, workflow_id, run_id, &events);
    reads::history(world, run_id, &expected, &events);
    Ok(events)
}

/// Lists all runs, as a map from run id to workflow id.
///
/// # Errors
/// Returns the status of a failed RPC.
pub async fn list(world: &World, rng: &mut Rng) -> Result<BTreeMap<String, String>, Status> {
    let mut runs = BTreeMap::new();
    let mut token = bytes::Bytes::new();
    loop {
        let mut request = Request::new(ListWorkflowExecutionsRequest {
            namespace: NAMESPACE.to_string(),
            next_page_token: token,
            ..ListWorkflowExecutionsRequest::default()
        });
        request.set_timeout(CALL_TIMEOUT);
        let page = world.service(rng).list_workflow_executions(request).await?.into_inner();
        let listed = page.executions.into_iter().filter_map(|info| info.execution);
        runs.extend(listed.map(|execution| (execution.run_id, execution.workflow_id)));
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(runs);
        }
    }
}

/// Describes a run, or the current run if `run_id` is empty.
///
/// # Errors
/// Returns the status of a failed RPC.
pub async fn describe(
    world: &World,
    rng: &mut Rng,
    workflow_id: &str,
    run_id: &str,
) -> Result<DescribeWorkflowExecutionResponse, Status> {
    let service = world.service(rng);
    describe_at(world, service, workflow_id, run_id).await
}

async fn describe_at(
    world: &World,
    mut service: Service,
    workflow_id: &str,
    run_id: &str,
) -> Result<DescribeWorkflowExecutionResponse, Status> {
    let expected = reads::expectations(world, workflow_id, run_id);
    let mut request = Request::new(DescribeWorkflowExecutionRequest {
        namespace: NAMESPACE.to_string(),
        execution: Some(execution(workflow_id, run_id)),
    });
    request.set_timeout(CALL_TIMEOUT);
    let requested_run = Some(run_id.to_string()).filter(|run| !run.is_empty());
    let handle = world.calls.call(workflow_id, Call::Describe { run: requested_run });
    let response = service.describe_workflow_execution(request).await;
    let response = response
        .inspect_err(|status| reads::failed(world, run_id, status))?
        .into_inner();
    world.counters.count("description read");
    let info = response.workflow_execution_info.clone().unwrap_or_default();
    world.trace.line(&format!(
        "{workflow_id} {run_id}: {:?}, {} events",
        info.status(),
        info.history_length
    ));
    let running = info.status() == WorkflowExecutionStatus::Running;
    let run = info.execution.clone().unwrap_or_default().run_id;
    world.calls.returned(&handle, CallResult::Described { run, running });
    reads::described(world, run_id, &expected, &info);
    Ok(response)
}

async fn query(world: &World, rng: &mut Rng, workflow_id: &str, run_id: &str) {
    let expected = reads::expectations(world, workflow_id, run_id);
    let mut request = Request::new(QueryWorkflowRequest {
        namespace: NAMESPACE.to_string(),
        execution: Some(execution(workflow_id, run_id)),
        query: Some(WorkflowQuery {
            query_type: "signals".into(),
            ..WorkflowQuery::default()
        }),
        ..QueryWorkflowRequest::default()
    });
    request.set_timeout(CALL_TIMEOUT);
    let mut service = world.service(rng);
    let response = timeout(CALL_TIMEOUT + Duration::from_secs(1), service.query_workflow(request)).await;
    let Ok(Ok(response)) = response else {
        return world.counters.count("query failed");
    };
    world.counters.count("query answered");
    let signals = script::text(response.into_inner().query_result.as_ref())
        .parse()
        .unwrap_or(0);
    world.trace.line(&format!("query of {workflow_id}: {signals} signals"));
    reads::queried(world, workflow_id, &expected, signals);
}

/// Returns whether the workflow's current run has closed without a successor, or `None` if the RPC fails.
pub async fn is_closed(world: &World, rng: &mut Rng, workflow_id: &str) -> Option<bool> {
    let response = describe(world, rng, workflow_id, "").await.ok()?;
    let info = response.workflow_execution_info.unwrap_or_default();
    let run_id = info.execution.clone().unwrap_or_default().run_id;
    match info.status() {
        WorkflowExecutionStatus::Running | WorkflowExecutionStatus::ContinuedAsNew => Some(false),
        WorkflowExecutionStatus::Completed => Some(true),
        // Resetting a parent to a point before it started a child terminates that child.
        WorkflowExecutionStatus::Terminated if has_reset_parent(world, workflow_id) => Some(true),
        other => {
            world.report_violation(format!("{workflow_id} {run_id} ended as {other:?}"));
            Some(true)
        }
    }
}

/// Returns whether the workflow is a child of one that was reset.
fn has_reset_parent(world: &World, workflow_id: &str) -> bool {
    let parent = workflow_id.split_once('/').map(|(parent, _)| parent);
    parent.is_some_and(|parent| world.ledger.known.lock().reset.contains(parent))
}

pub fn execution(workflow_id: &str, run_id: &str) -> WorkflowExecution {
    WorkflowExecution {
        workflow_id: workflow_id.to_string(),
        run_id: run_id.to_string(),
    }
}

fn is_close_event(event: &HistoryEvent) -> bool {
    use EventType::*;
    [
        WorkflowExecutionCompleted,
        WorkflowExecutionFailed,
        WorkflowExecutionCanceled,
        WorkflowExecutionTimedOut,
        WorkflowExecutionTerminated,
        WorkflowExecutionContinuedAsNew,
    ]
    .contains(&event.event_type())
}
