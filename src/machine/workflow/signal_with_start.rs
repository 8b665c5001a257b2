//! SignalWithStartWorkflowExecution: signals the open run, or starts a new run with the signal as its second event.
//!
//! # Contract
//! An open run receives each request's signal once. A retry of the request that started a run returns that run,
//! because the first response may have been lost. A request with a different signal, reuse policy or conflict policy is
//! not a retry, even if it has the same id. Its policies then decide whether a new run starts.

use alloc::string::String;

use bristlecone_proto::entity::{Rejection, Reply, reply};
use bristlecone_proto::reply::invalid_argument;
use bristlecone_proto::temporal::api::enums::v1::WorkflowIdConflictPolicy;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    SignalWithStartWorkflowExecutionRequest, SignalWithStartWorkflowExecutionResponse, StartWorkflowExecutionRequest,
};

use crate::Step;
use crate::entity::draft::Draft;
use crate::entity::ids;
use crate::workflow::signal::{self, Signal};
use crate::workflow::start::policy::{self, Decision};
use crate::workflow::{new_run, start};

/// Handles SignalWithStartWorkflowExecution.
pub(crate) fn signal_with_start(draft: Draft<'_>, request: &SignalWithStartWorkflowExecutionRequest) -> Step {
    let signal = signal_of(request);
    let checked = match checked(&draft, request) {
        Ok(checked) => checked,
        Err(rejection) => return draft.reject(rejection),
    };
    let fingerprint = fingerprint(request, &signal);
    if let Some(run_id) = started_by(&draft, &signal, fingerprint) {
        let reply = response(&draft, run_id, &signal, false);
        return draft.unchanged(reply);
    }
    match policy::decide(
        &draft,
        checked.workflow_id_reuse_policy(),
        checked.workflow_id_conflict_policy(),
    ) {
        Err(rejection) => draft.reject(rejection),
        Ok(Decision::UseExisting(run_id)) => signal_existing(draft, &run_id, &signal),
        Ok(Decision::Create) => create(draft, checked, &signal, fingerprint, None),
        Ok(Decision::TerminateExisting(run_id)) => create(draft, checked, &signal, fingerprint, Some(&run_id)),
    }
}

/// Validates the request, and returns its start request with the defaults filled in.
///
/// # Errors
/// As [`start::checked`].
pub(crate) fn checked(
    draft: &Draft<'_>,
    request: &SignalWithStartWorkflowExecutionRequest,
) -> Result<StartWorkflowExecutionRequest, Rejection> {
    // Temporal words these two differently here than for a signal or a start.
    if request.signal_name.is_empty() {
        return Err(invalid_argument("signal not set"));
    }
    let workflow_type = request.workflow_type.as_ref();
    if workflow_type.is_none_or(|workflow_type| workflow_type.name.is_empty()) {
        return Err(invalid_argument("workflow type not set"));
    }
    signal::check_fields(draft, &signal_of(request))?;
    start::checked(draft, &start_request(request), WorkflowIdConflictPolicy::UseExisting)
        .and_then(with_supported_policy)
}

fn signal_of(request: &SignalWithStartWorkflowExecutionRequest) -> Signal<'_> {
    Signal {
        name: &request.signal_name,
        input: request.signal_input.as_ref(),
        header: request.header.as_ref(),
        identity: &request.identity,
        request_id: &request.request_id,
        links: &request.links,
        sender: None,
    }
}

/// Rejects the `Fail` conflict policy, under which the signal could not be delivered to an open run.
fn with_supported_policy(request: StartWorkflowExecutionRequest) -> Result<StartWorkflowExecutionRequest, Rejection> {
    if request.workflow_id_conflict_policy() != WorkflowIdConflictPolicy::Fail {
        return Ok(request);
    }
    Err(invalid_argument(
        "Invalid WorkflowIDConflictPolicy: WORKFLOW_ID_CONFLICT_POLICY_FAIL is not supported for this operation.",
    ))
}

/// Returns the current run if an earlier attempt of this request started it.
fn started_by(draft: &Draft<'_>, signal: &Signal<'_>, fingerprint: u64) -> Option<String> {
    let record = draft.record()?;
    let info = record.request_ids.get(signal.request_id)?;
    (info.signal_hash == fingerprint).then(|| record.current_run_id.clone())
}

/// Returns a hash that distinguishes a retry from a new request with the same request id. It is never 0, which is what
/// other kinds of request store.
fn fingerprint(request: &SignalWithStartWorkflowExecutionRequest, signal: &Signal<'_>) -> u64 {
    let policies = [request.workflow_id_reuse_policy, request.workflow_id_conflict_policy];
    ids::hash(
        policies
            .into_iter()
            .flat_map(i32::to_le_bytes)
            .chain(hash(signal).to_le_bytes()),
    )
    .max(1)
}

/// Hashes the signal's name and payload data. Never returns 0, which means "no signal".
fn hash(signal: &Signal<'_>) -> u64 {
    let payloads = signal
        .input
        .iter()
        .flat_map(|input| &input.payloads)
        .flat_map(|payload| &payload.data);
    ids::hash(signal.name.bytes().chain([0]).chain(payloads.copied())).max(1)
}

/// Signals an open run. Schedules a workflow task even if the run's start delay has not elapsed.
fn signal_existing(mut draft: Draft<'_>, run_id: &str, signal: &Signal<'_>) -> Step {
    if let Err(rejection) = signal::check(&draft, run_id, signal) {
        return draft.reject(rejection);
    }
    if signal::is_duplicate(&draft, run_id, signal) {
        let reply = response(&draft, run_id.into(), signal, false);
        return draft.unchanged(reply);
    }
    signal::deliver(&mut draft, run_id, signal);
    draft.schedule_workflow_task(run_id);
    let reply = response(&draft, run_id.into(), signal, false);
    draft.finish(reply)
}

fn create(
    mut draft: Draft<'_>,
    request: StartWorkflowExecutionRequest,
    signal: &Signal<'_>,
    fingerprint: u64,
    terminated: Option<&str>,
) -> Step {
    let run_id = draft.new_run_id();
    if let Some(existing) = terminated {
        start::terminate_existing(&mut draft, existing, &run_id);
    }
    let backoff = start::first_backoff(&draft, &request);
    let new = start::new_run(&draft, request, run_id.clone(), backoff, false);
    draft.create_run(new);
    if let Some(info) = draft.run_mut(&run_id).head.request_ids.get_mut(signal.request_id) {
        info.signal_hash = fingerprint;
    }
    signal::deliver(&mut draft, &run_id, signal);
    new_run::first_task(&mut draft, &run_id);
    let reply = response(&draft, run_id, signal, true);
    draft.finish(reply)
}

/// Builds the response. `run_id` must be the current run.
fn response(draft: &Draft<'_>, run_id: String, signal: &Signal<'_>, started: bool) -> Reply {
    bristlecone_proto::reply::of(reply::Kind::SignalWithStart(SignalWithStartWorkflowExecutionResponse {
        signal_link: Some(signal::link(draft, &run_id, signal)),
        run_id,
        first_execution_run_id: draft.record().map_or_default(|record| record.first_run_id.clone()),
        started,
    }))
}

fn start_request(request: &SignalWithStartWorkflowExecutionRequest) -> StartWorkflowExecutionRequest {
    let request = request.clone();
    StartWorkflowExecutionRequest {
        namespace: request.namespace,
        workflow_id: request.workflow_id,
        workflow_type: request.workflow_type,
        task_queue: request.task_queue,
        input: request.input,
        workflow_execution_timeout: request.workflow_execution_timeout,
        workflow_run_timeout: request.workflow_run_timeout,
        workflow_task_timeout: request.workflow_task_timeout,
        identity: request.identity,
        request_id: request.request_id,
        workflow_id_reuse_policy: request.workflow_id_reuse_policy,
        workflow_id_conflict_policy: request.workflow_id_conflict_policy,
        retry_policy: request.retry_policy,
        cron_schedule: request.cron_schedule,
        memo: request.memo,
        search_attributes: request.search_attributes,
        header: request.header,
        workflow_start_delay: request.workflow_start_delay,
        user_metadata: request.user_metadata,
        links: request.links,
        versioning_override: request.versioning_override,
        priority: request.priority,
        time_skipping_config: request.time_skipping_config,
        ..StartWorkflowExecutionRequest::default()
    }
}
