//! Starts a run's successor: a retry, the next cron run, or a continue-as-new.
//!
//! # Contract
//! The previous run must already have a close event that names the new run id. A retry uses the original memo and
//! search attributes and ignores later upserts. A continue-as-new command supplies its own. No successor inherits the
//! lead of a run that was ahead when the clock was repaired (`entity/adjust.rs`).

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bristlecone_proto::temporal::api::command::v1::ContinueAsNewWorkflowExecutionCommandAttributes;
use bristlecone_proto::temporal::api::common::v1::{Callback, Payloads, WorkerVersionStamp};
use bristlecone_proto::temporal::api::enums::v1::{ContinueAsNewInitiator, RetryState, VersioningBehavior};
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bristlecone_proto::temporal::api::history::v1::WorkflowExecutionStartedEventAttributes;
use bristlecone_proto::temporal::api::workflow::v1::ResetPoints;
use bristlecone_proto::time::{NANOS_PER_MS, SECOND, UnixNanos, duration, duration_nanos, nanos, timestamp};
use prost_types::Duration;

use crate::context::StepContext;
use crate::entity::Run;
use crate::entity::deadline;
use crate::entity::draft::Draft;
use crate::schedule::cron;
use crate::stuck::failed_runs;
use crate::workflow::new_run::{self, NewRun};
use crate::workflow::routing::{self, inherit};
use crate::workflow::{retry, time_skipping};

/// A retry or cron run that the server starts after a run closes.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub initiator: ContinueAsNewInitiator,
    /// Nanoseconds until the first workflow task of the new run.
    backoff: i64,
    run_id: String,
}

/// Plans the successor of a run that failed or timed out: a retry if allowed, otherwise the next cron run, if any. Also
/// returns the retry state for the close event.
pub(crate) fn after_failure(draft: &mut Draft<'_>, run_id: &str, failure: &Failure) -> (Option<Plan>, RetryState) {
    let now = draft.now();
    let run = draft.run(run_id);
    let retried = match &run.started.retry_policy {
        None => Err(RetryState::RetryPolicyNotSet),
        Some(policy) => {
            let expiration = deadline::execution_expiration(run);
            retry::backoff(now, run.started.attempt, policy, expiration, Some(failure), false)
        }
    };
    match retried {
        Ok(backoff) => {
            let plan = Plan {
                initiator: ContinueAsNewInitiator::Retry,
                backoff,
                run_id: draft.new_run_id(),
            };
            (Some(plan), RetryState::InProgress)
        }
        Err(state) => (after_success(draft, run_id), state),
    }
}

/// Plans the next cron run, if the run has a cron schedule.
pub(crate) fn after_success(draft: &mut Draft<'_>, run_id: &str) -> Option<Plan> {
    let run = draft.run(run_id);
    let cron = &run.started.cron_schedule;
    let scheduled = execution_time(run);
    let lead = run.head.clock_lead;
    let now = draft.now().saturating_sub(lead);
    let mut backoff = cron::backoff(cron, scheduled.saturating_sub(lead), now)?;
    // A run with a lead has run before its cron time has really come. Do not run for that time again. Backoffs are
    // rounded up to whole seconds, so both times are less than a second after the cron time.
    if lead > 0 && now.saturating_add(backoff).abs_diff(scheduled) < SECOND.unsigned_abs() {
        backoff = backoff.saturating_add(cron::backoff(cron, scheduled, scheduled)?);
    }
    Some(Plan {
        initiator: ContinueAsNewInitiator::CronSchedule,
        backoff,
        run_id: draft.new_run_id(),
    })
}

/// Returns the `new_execution_run_id` of a close event, which is empty if no run follows.
pub(crate) fn new_execution_run_id(plan: Option<&Plan>) -> String {
    match plan {
        Some(plan) => plan.run_id.clone(),
        None => String::new(),
    }
}

/// Starts the retry or cron run described by `plan`.
pub(crate) fn start_again(
    draft: &mut Draft<'_>,
    closed_run_id: &str,
    plan: Plan,
    last_completion_result: Option<Payloads>,
    failure: Option<Failure>,
) {
    let run = draft.run(closed_run_id);
    let started = &run.started;
    let is_retry = plan.initiator == ContinueAsNewInitiator::Retry;
    let mut attributes = WorkflowExecutionStartedEventAttributes {
        workflow_type: started.workflow_type.clone(),
        task_queue: started.task_queue.clone(),
        input: started.input.clone(),
        workflow_run_timeout: started.workflow_run_timeout,
        workflow_task_timeout: started.workflow_task_timeout,
        initiator: plan.initiator.into(),
        continued_failure: failure,
        last_completion_result,
        retry_policy: started.retry_policy.clone(),
        attempt: if is_retry { started.attempt.saturating_add(1) } else { 1 },
        cron_schedule: started.cron_schedule.clone(),
        first_workflow_task_backoff: with_minimum_spacing(draft, run, Some(duration(plan.backoff))),
        memo: started.memo.clone(),
        search_attributes: started.search_attributes.clone(),
        header: started.header.clone(),
        source_version_stamp: if is_retry { versioned(run) } else { None },
        completion_callbacks: if is_retry { callbacks(run) } else { Vec::new() },
        inherited_build_id: started.inherited_build_id.clone(),
        priority: started.priority.clone(),
        ..inherited(draft, run, &plan.run_id)
    };
    inherit::apply(
        if is_retry {
            inherit::for_retry(run)
        } else {
            inherit::for_cron(run)
        },
        &mut attributes,
    );
    create(draft, closed_run_id, plan.run_id, attributes);
}

/// Starts the successor for a continue-as-new command. The caller must already have filled the command's unset fields
/// from the closed run.
pub(crate) fn continue_as_new(
    draft: &mut Draft<'_>,
    closed_run_id: &str,
    new_run_id: String,
    command: &ContinueAsNewWorkflowExecutionCommandAttributes,
) {
    let run = draft.run(closed_run_id);
    let is_retry = command.initiator() == ContinueAsNewInitiator::Retry;
    let mut attributes = WorkflowExecutionStartedEventAttributes {
        workflow_type: command.workflow_type.clone(),
        task_queue: command.task_queue.clone(),
        input: command.input.clone(),
        workflow_run_timeout: command.workflow_run_timeout,
        workflow_task_timeout: command.workflow_task_timeout,
        initiator: command.initiator,
        continued_failure: command.failure.clone(),
        last_completion_result: command.last_completion_result.clone(),
        retry_policy: command.retry_policy.clone(),
        attempt: if is_retry {
            run.started.attempt.saturating_add(1)
        } else {
            1
        },
        cron_schedule: command.cron_schedule.clone(),
        first_workflow_task_backoff: with_minimum_spacing(draft, run, command.backoff_start_interval),
        memo: new_run::memo(command.memo.clone()),
        search_attributes: new_run::search_attributes(command.search_attributes.clone()),
        header: command.header.clone(),
        source_version_stamp: if command.inherit_build_id { versioned(run) } else { None },
        completion_callbacks: callbacks(run),
        priority: run.head.priority.clone(),
        ..inherited(draft, run, &new_run_id)
    };
    let queue = command.task_queue.as_ref();
    let initial = command.initial_versioning_behavior();
    inherit::apply(
        inherit::for_continue_as_new(draft, run, queue, initial),
        &mut attributes,
    );
    create(draft, closed_run_id, new_run_id, attributes);
}

fn create(
    draft: &mut Draft<'_>,
    closed_run_id: &str,
    new_run_id: String,
    attributes: WorkflowExecutionStartedEventAttributes,
) {
    let links = draft.run(closed_run_id).links.to_vec();
    let scheduled_by = draft.run(closed_run_id).head.scheduled_by.clone();
    let stuck_state = failed_runs::for_successor(draft.run(closed_run_id), attributes.continued_failure.as_ref());
    let request_id = draft.new_id();
    let inherited = attributes.time_skipping_state_propagation.as_ref();
    draft.set_time_offset(time_skipping::inherited_offset(inherited));
    let new = NewRun {
        run_id: new_run_id.clone(),
        request_id,
        attributes,
        user_metadata: None,
        links,
    };
    draft.create_run(new);
    draft.run_mut(&new_run_id).head.scheduled_by = scheduled_by;
    draft.run_mut(&new_run_id).head.stuck_state = stuck_state;
    new_run::first_task(draft, &new_run_id);
}

/// Returns the attributes that every successor inherits from its chain of runs.
fn inherited(draft: &Draft<'_>, run: &Run, new_run_id: &str) -> WorkflowExecutionStartedEventAttributes {
    let started = &run.started;
    let (time_skipping_config, time_skipping_state_propagation) = time_skipping::for_successor(run);
    let expiration = deadline::execution_expiration(run).map(|at| at.saturating_sub(run.head.clock_lead));
    WorkflowExecutionStartedEventAttributes {
        time_skipping_config,
        time_skipping_state_propagation,
        workflow_id: draft.id().encoded_id.clone(),
        parent_workflow_namespace: started.parent_workflow_namespace.clone(),
        parent_workflow_namespace_id: started.parent_workflow_namespace_id.clone(),
        parent_workflow_execution: started.parent_workflow_execution.clone(),
        parent_initiated_event_id: started.parent_initiated_event_id,
        parent_initiated_event_version: started.parent_initiated_event_version,
        root_workflow_execution: started.root_workflow_execution.clone(),
        workflow_execution_timeout: started.workflow_execution_timeout,
        workflow_execution_expiration_time: expiration.map(timestamp),
        first_execution_run_id: started.first_execution_run_id.clone(),
        continued_execution_run_id: run.id.clone(),
        original_execution_run_id: new_run_id.to_string(),
        propagated_nexus_serialization_context: started.propagated_nexus_serialization_context.clone(),
        prev_auto_reset_points: reset_points(run, draft.ctx().now.0, draft.ctx()),
        ..WorkflowExecutionStartedEventAttributes::default()
    }
}

/// Returns the reset points that the successor inherits from a run that closes at `now`. Expired points are dropped,
/// and the closed run's points are set to expire with its history.
pub(crate) fn reset_points(run: &Run, now: UnixNanos, ctx: &StepContext<'_>) -> Option<ResetPoints> {
    let retention = ctx.namespace.retention_of(run.head.status(), ctx.now);
    let mut points = run.head.auto_reset_points.clone()?;
    points
        .points
        .retain(|point| point.expire_time.as_ref().is_none_or(|at| nanos(at) >= now));
    if retention > 0 {
        for point in points.points.iter_mut().filter(|point| point.run_id == run.id) {
            point.expire_time = Some(timestamp(now.saturating_add(retention)));
        }
    }
    Some(points)
}

/// Returns the run's execution time: its start time plus the backoff of its first workflow task.
pub(crate) fn execution_time(run: &Run) -> UnixNanos {
    run.start_time.saturating_add(first_backoff(run))
}

/// Returns the backoff of the first workflow task in nanoseconds. A run created by a reset has none.
pub(crate) fn first_backoff(run: &Run) -> i64 {
    if run.head.reset_start_time.is_some() {
        return 0;
    }
    duration_nanos(run.started.first_workflow_task_backoff.as_ref())
}

/// Extends the backoff if needed to keep the minimum interval between consecutive runs.
fn with_minimum_spacing(draft: &Draft<'_>, run: &Run, backoff: Option<Duration>) -> Option<Duration> {
    let lifetime = draft.now().saturating_sub(execution_time(run));
    let minimum = draft.ctx().limits.successor_spacing_ms_min.saturating_mul(NANOS_PER_MS);
    if lifetime.saturating_add(duration_nanos(backoff.as_ref())) < minimum {
        Some(duration(minimum.saturating_sub(lifetime)))
    } else {
        backoff
    }
}

fn callbacks(run: &Run) -> Vec<Callback> {
    crate::callback::of_close(run).cloned().collect()
}

/// Returns the worker's build id (its `WorkerVersionStamp`) if the run uses build id versioning. Workers that use
/// deployment versioning may send a stamp too. That stamp is not returned, because a successor that kept it could never
/// move to unversioned workers.
fn versioned(run: &Run) -> Option<WorkerVersionStamp> {
    if routing::effective(run).0 != VersioningBehavior::Unspecified {
        return None;
    }
    run.head.worker_version.clone().filter(|version| version.use_versioning)
}
