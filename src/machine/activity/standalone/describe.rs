//! Handles `DescribeActivityExecution`.

use alloc::vec::Vec;

use bristlecone_proto::entity::{EntityId, reply::Kind};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::activity::v1::{
    ActivityExecutionInfo, ActivityExecutionOutcome, CallbackInfo, activity_execution_outcome::Value, callback_info,
};
use bristlecone_proto::temporal::api::common::v1::{Principal, ResolvedPrincipal};
use bristlecone_proto::temporal::api::enums::v1::{
    ActivityExecutionStatus, PendingActivityState, WorkflowExecutionStatus as Status,
};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeActivityExecutionRequest, DescribeActivityExecutionResponse,
};
use bristlecone_proto::time::{UnixNanos, duration, duration_nanos, nanos, timestamp};
use bristlecone_proto::{Message, record};

use super::{SCHEDULED_EVENT_ID, activity_type, attach, find, is_paused, latest};
use crate::entity::Run;
use crate::entity::draft::Draft;
use crate::workflow::describe::activity_state;
use crate::{Step, activity};

/// Describes a run. The frontend derives the long-poll token from the state transition count in the response.
pub(crate) fn describe(draft: Draft<'_>, request: &DescribeActivityExecutionRequest) -> Step {
    let run_id = match find(&draft, &request.activity_id, &request.run_id) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    let run = draft.run(&run_id);
    let response = DescribeActivityExecutionResponse {
        run_id: run_id.clone(),
        info: Some(info(draft.id(), run, request, draft.now())),
        input: if request.include_input {
            run.started.input.clone()
        } else {
            None
        },
        outcome: if request.include_outcome { outcome(run) } else { None },
        callbacks: callbacks(&draft, &run_id),
        ..DescribeActivityExecutionResponse::default()
    };
    draft.unchanged(reply::of(Kind::DescribeStandalone(response.into())))
}

fn callbacks(draft: &Draft<'_>, run_id: &str) -> Vec<CallbackInfo> {
    let variant = callback_info::trigger::Variant::ActivityClosed(callback_info::ActivityClosed {});
    let trigger = Some(callback_info::Trigger { variant: Some(variant) });
    let infos = crate::callback::describe(draft, run_id).into_iter();
    infos
        .map(|(_, info)| CallbackInfo {
            trigger,
            info: Some(info),
        })
        .collect()
}

/// Returns the run's result or failure, or `None` while it is open.
fn outcome(run: &Run) -> Option<ActivityExecutionOutcome> {
    if run.is_running() {
        return None;
    }
    let stored = run.head.standalone.as_deref()?;
    let value = match (&stored.result, &stored.failure) {
        (Some(result), _) => Value::Result(result.clone()),
        (None, Some(failure)) => Value::Failure(failure.clone()),
        (None, None) => return None,
    };
    Some(ActivityExecutionOutcome {
        value: Some(value),
        retry_state: stored.retry_state,
    })
}

fn info(
    entity: &EntityId,
    run: &Run,
    request: &DescribeActivityExecutionRequest,
    now: UnixNanos,
) -> ActivityExecutionInfo {
    let empty = record::Standalone::default();
    let stored = run.head.standalone.as_deref().unwrap_or(&empty);
    let pending = run.activities.get(&SCHEDULED_EVENT_ID);
    let missing = record::Activity::default();
    let activity = latest(run).unwrap_or(&missing);
    let started = activity::is_started(activity);
    let first = activity.first_scheduled_time.as_ref().map_or(run.start_time, nanos);
    let to_close = duration_nanos(activity.schedule_to_close_timeout.as_ref());
    let close = run.head.close_time.as_ref();
    let worker = if activity.identity.is_empty() {
        &activity.last_worker_identity
    } else {
        &activity.identity
    };
    let state = match pending {
        Some(pending) => activity_state(pending, started),
        None => PendingActivityState::Unspecified,
    };
    let next_attempt = activity
        .scheduled_time
        .filter(|at| state == PendingActivityState::Scheduled && nanos(at) > now);
    let last_worker = stored.last_worker.clone().unwrap_or_default();
    let own_bytes = run.started.encoded_len() + run.head.encoded_len();
    ActivityExecutionInfo {
        activity_id: entity.business_id().into(),
        run_id: run.id.clone(),
        activity_type: Some(activity_type(run)),
        status: status(if is_paused(run) {
            Status::Paused
        } else {
            run.head.status()
        })
        .into(),
        run_state: state.into(),
        task_queue: activity.task_queue.clone(),
        schedule_to_close_timeout: activity.schedule_to_close_timeout,
        schedule_to_start_timeout: activity.schedule_to_start_timeout,
        start_to_close_timeout: activity.start_to_close_timeout,
        heartbeat_timeout: activity.heartbeat_timeout,
        retry_policy: activity.retry_policy.clone(),
        heartbeat_details: if request.include_heartbeat_details {
            activity.heartbeat_details.clone()
        } else {
            None
        },
        last_heartbeat_time: activity.last_heartbeat_time,
        last_started_time: activity.started_time.or(stored.last_started_time),
        attempt: activity.attempt.max(1),
        execution_duration: close.map(|close| duration(nanos(close).saturating_sub(run.start_time))),
        schedule_time: Some(timestamp(run.start_time)),
        expiration_time: (to_close > 0).then(|| timestamp(first.saturating_add(to_close))),
        close_time: close.copied(),
        last_failure: if request.include_last_failure {
            activity.last_failure.clone()
        } else {
            None
        },
        last_worker_identity: worker.clone(),
        current_retry_interval: next_attempt.and(activity.current_retry_interval),
        last_attempt_complete_time: activity.last_attempt_complete_time,
        next_attempt_schedule_time: next_attempt,
        last_deployment_version: activity.last_deployment_version.clone(),
        priority: activity.priority.clone(),
        state_transition_count: run.head.transitions,
        search_attributes: Some(run.fields.search_attributes.clone().unwrap_or_default()),
        header: run.started.header.clone(),
        user_metadata: run.user_metadata.as_deref().cloned(),
        canceled_reason: stored.cancel_reason.clone(),
        links: run.links.iter().chain(attach::links(run)).cloned().collect(),
        total_heartbeat_count: stored.heartbeats,
        start_delay: stored.start_delay,
        execution_time: Some(timestamp(first)),
        state_size_bytes: run
            .head
            .state_bytes
            .saturating_add(i64::try_from(own_bytes).unwrap_or(i64::MAX)),
        propagated_nexus_serialization_context: run.started.propagated_nexus_serialization_context.clone(),
        eager_execution_accepted: run.started.eager_execution_accepted,
        started_by_principal: resolved(stored.started_by.as_ref()),
        closed_by_principal: resolved(stored.closed_by.as_ref()),
        last_worker_principal: resolved(last_worker.principal.as_ref()),
        sdk_name: last_worker.sdk_name,
        sdk_version: last_worker.sdk_version,
    }
}

fn resolved(principal: Option<&Principal>) -> Option<ResolvedPrincipal> {
    principal.map(|principal| ResolvedPrincipal {
        r#type: principal.r#type.clone(),
        name_at_write_time: principal.name.clone(),
    })
}

/// Converts the status in a run's visibility record to the status of its standalone activity.
pub fn status(status: Status) -> ActivityExecutionStatus {
    match status {
        Status::Running => ActivityExecutionStatus::Running,
        Status::Paused => ActivityExecutionStatus::Paused,
        Status::Completed => ActivityExecutionStatus::Completed,
        Status::Failed => ActivityExecutionStatus::Failed,
        Status::Canceled => ActivityExecutionStatus::Canceled,
        Status::Terminated => ActivityExecutionStatus::Terminated,
        Status::TimedOut => ActivityExecutionStatus::TimedOut,
        Status::ContinuedAsNew | Status::Unspecified => ActivityExecutionStatus::Unspecified,
    }
}
