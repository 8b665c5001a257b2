//! Handles `DescribeWorkflowExecution`: reports a run's settings, status and pending work.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::{EntityId, reply::Kind};
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::activity::v1::ActivityOptions;
use bristlecone_proto::temporal::api::common::v1::{ActivityType, RetryPolicy, WorkflowExecution};
use bristlecone_proto::temporal::api::enums::v1::{
    EventType, PendingActivityState, PendingWorkflowTaskState, TaskQueueKind,
};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflow::v1::pending_activity_info::{PauseInfo, pause_info};
use bristlecone_proto::temporal::api::workflow::v1::{
    PendingActivityInfo, PendingChildExecutionInfo, PendingWorkflowTaskInfo, RequestIdInfo, WorkflowExecutionConfig,
    WorkflowExecutionExtendedInfo, WorkflowExecutionInfo,
};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, DescribeWorkflowExecutionResponse,
};
use bristlecone_proto::time::{duration, duration_nanos, nanos, timestamp};
use prost_types::Timestamp;

use crate::activity::rules::Rule;
use crate::context::StepContext;
use crate::entity::Run;
use crate::entity::deadline;
use crate::entity::draft::{Draft, normal_queue};
use crate::versioning::legacy_string;
use crate::workflow::{fold, options, successor, time_skipping};
use crate::{Step, activity, callback, nexus};

/// How many bytes of rules' identities and descriptions a response repeats, for all activities together.
const RULE_DETAILS_BYTES_MAX: usize = 1 << 20;
/// The expiration time reported for a run with no timeout: Go's zero `time.Time`, which Go clients treat as unset.
const NO_EXPIRATION: Timestamp = Timestamp {
    seconds: -62_135_596_800,
    nanos: 0,
};

/// Handles DescribeWorkflowExecution. Like [`crate::workflow::history_head`], it persists a soft start first, so that
/// the caller never sees a start that a leader change could undo. The start of a speculative task stays in memory.
pub(crate) fn describe(mut draft: Draft<'_>, request: &DescribeWorkflowExecutionRequest) -> Step {
    let run_id = match draft.find(request.execution.as_ref()) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    let run = draft.run(&run_id);
    let persists_start = run.soft_start.is_some() && run.speculative.is_none();
    if persists_start {
        draft.begin_transition(&run_id);
    }
    let mut response = response(draft.id(), draft.run(&run_id), draft.ctx());
    response.callbacks = callback::describe_workflow(&draft, &run_id);
    let reply = reply::of(Kind::Describe(response.into()));
    if persists_start {
        draft.finish(reply)
    } else {
        draft.unchanged(reply)
    }
}

fn response(entity: &EntityId, run: &Run, ctx: &StepContext<'_>) -> DescribeWorkflowExecutionResponse {
    let mut rule_bytes_left = RULE_DETAILS_BYTES_MAX;
    DescribeWorkflowExecutionResponse {
        execution_config: Some(config(run)),
        workflow_execution_info: Some(info(entity, run, ctx)),
        pending_activities: run
            .activities
            .iter()
            .map(|(_, activity)| pending_activity(run, activity, ctx, &mut rule_bytes_left))
            .collect(),
        pending_children: run.children.iter().map(|(_, child)| pending_child(child)).collect(),
        pending_workflow_task: run.pending_task().map(|task| pending_task(run, task)),
        callbacks: Vec::new(),
        pending_nexus_operations: nexus::describe::all(run, ctx.now),
        workflow_extended_info: Some(extended_info(run, ctx)),
    }
}

fn config(run: &Run) -> WorkflowExecutionConfig {
    WorkflowExecutionConfig {
        task_queue: Some(TaskQueue {
            name: normal_queue(run).into(),
            kind: TaskQueueKind::Normal.into(),
            ..TaskQueue::default()
        }),
        workflow_execution_timeout: run.started.workflow_execution_timeout,
        workflow_run_timeout: run.started.workflow_run_timeout,
        default_workflow_task_timeout: run.started.workflow_task_timeout,
        user_metadata: run.user_metadata.as_deref().cloned(),
    }
}

fn info(entity: &EntityId, run: &Run, ctx: &StepContext<'_>) -> WorkflowExecutionInfo {
    let this = WorkflowExecution {
        workflow_id: entity.encoded_id.clone(),
        run_id: run.id.clone(),
    };
    let execution_time = successor::execution_time(run);
    let close_time = run.head.close_time.as_ref();
    let versioning = run.head.versioning.as_ref();
    let auto_reset_points = match close_time {
        Some(close) if !run.head.successor_run_id.is_empty() => successor::reset_points(run, nanos(close), ctx),
        _ => run.head.auto_reset_points.clone(),
    };
    WorkflowExecutionInfo {
        root_execution: run
            .started
            .root_workflow_execution
            .clone()
            .or_else(|| Some(this.clone())),
        execution: Some(this),
        r#type: run.started.workflow_type.clone(),
        start_time: Some(timestamp(run.start_time)),
        close_time: close_time.copied(),
        status: run.head.status,
        history_length: run.head.next_event_id - 1,
        parent_namespace_id: run.started.parent_workflow_namespace_id.clone(),
        parent_execution: run.started.parent_workflow_execution.clone(),
        execution_time: Some(timestamp(execution_time)),
        memo: Some(run.fields.memo.clone().unwrap_or_default()),
        search_attributes: Some(run.fields.search_attributes.clone().unwrap_or_default()),
        auto_reset_points,
        task_queue: normal_queue(run).into(),
        state_transition_count: run.head.transitions,
        history_size_bytes: run.head.history_size,
        most_recent_worker_version_stamp: run.head.worker_version.clone(),
        execution_duration: close_time.map(|close| duration(nanos(close).saturating_sub(execution_time))),
        assigned_build_id: String::new(),
        inherited_build_id: run.started.inherited_build_id.clone(),
        first_run_id: run.started.first_execution_run_id.clone(),
        versioning_info: versioning.map(options::for_description),
        worker_deployment_name: fold::deployment_name(run),
        priority: run.head.priority.clone(),
        external_payload_size_bytes: run.head.external_payload_bytes,
        external_payload_count: run.head.external_payload_count,
    }
}

fn extended_info(run: &Run, ctx: &StepContext<'_>) -> WorkflowExecutionExtendedInfo {
    // A reset's request id is stored only to detect retries, so it is not reported.
    let shown = |info: &record::RequestIdInfo| info.event_type != EventType::WorkflowTaskFailed as i32;
    // A signal's event id is 0 if the namespace does not record it, and negative while the event is buffered.
    let signals = run
        .signal_requests
        .iter()
        .filter(|(_, request)| request.event_id != 0)
        .map(|(id, request)| {
            let event_type = EventType::WorkflowExecutionSignaled.into();
            let event_id = request.event_id.max(0);
            (
                id.clone(),
                RequestIdInfo {
                    event_type,
                    event_id,
                    buffered: event_id == 0,
                },
            )
        });
    let request_id_infos: BTreeMap<String, RequestIdInfo> = run
        .head
        .request_ids
        .iter()
        .filter(|(_, info)| shown(info))
        .map(|(id, info)| {
            let buffered = info.event_id == 0;
            (
                id.clone(),
                RequestIdInfo {
                    event_type: info.event_type,
                    event_id: info.event_id,
                    buffered,
                },
            )
        })
        .chain(signals)
        .collect();
    WorkflowExecutionExtendedInfo {
        execution_expiration_time: deadline::execution_expiration(run).map(timestamp),
        run_expiration_time: Some(deadline::run_expiration(run).map_or(NO_EXPIRATION, timestamp)),
        cancel_requested: run.head.cancel_requested,
        last_reset_time: run.head.last_reset_time,
        original_start_time: Some(timestamp(run.first_event_time)),
        reset_run_id: run.head.reset_run_id.clone(),
        request_id_infos,
        pause_info: run.head.pause.clone(),
        propagated_nexus_serialization_context: run.started.propagated_nexus_serialization_context.clone(),
        time_skipping_info: time_skipping::describe(run, ctx),
    }
}

fn pending_task(run: &Run, task: &record::WorkflowTask) -> PendingWorkflowTaskInfo {
    let soft_start = run.soft_start.as_ref();
    let state = if task.started_event_id == 0 && soft_start.is_none() {
        PendingWorkflowTaskState::Scheduled
    } else {
        PendingWorkflowTaskState::Started
    };
    PendingWorkflowTaskInfo {
        state: state.into(),
        scheduled_time: task.scheduled_time,
        original_scheduled_time: task.original_scheduled_time,
        started_time: task.started_time.or_else(|| soft_start.map(|soft| timestamp(soft.at))),
        attempt: task.attempt,
    }
}

fn pending_child(child: &record::Child) -> PendingChildExecutionInfo {
    PendingChildExecutionInfo {
        workflow_id: child.workflow_id.clone(),
        run_id: child.run_id.clone(),
        workflow_type_name: child.workflow_type.clone(),
        initiated_id: child.initiated_event_id,
        parent_close_policy: child.parent_close_policy,
    }
}

fn pending_activity(
    run: &Run,
    pending: &record::Activity,
    ctx: &StepContext<'_>,
    rule_bytes_left: &mut usize,
) -> PendingActivityInfo {
    let policy = pending.retry_policy.clone().unwrap_or_default();
    let started = activity::is_started(pending);
    let state = activity_state(pending, started);
    let is_waiting =
        |due: &Timestamp| state == PendingActivityState::Scheduled && nanos(due) > run.virtual_time(ctx.now);
    let next_attempt = pending.scheduled_time.filter(is_waiting);
    let last_attempt = pending.last_attempt_complete_time.as_ref().map_or(0, nanos);
    let schedule_to_close = duration_nanos(pending.schedule_to_close_timeout.as_ref());
    let first = pending.first_scheduled_time.as_ref().map_or(0, nanos);
    let worker = if pending.identity.is_empty() {
        &pending.last_worker_identity
    } else {
        &pending.identity
    };
    let version = pending.last_deployment_version.as_ref();
    PendingActivityInfo {
        activity_id: pending.activity_id.clone(),
        activity_type: Some(ActivityType {
            name: pending.activity_type.clone(),
        }),
        state: state.into(),
        heartbeat_details: pending.heartbeat_details.clone(),
        last_heartbeat_time: pending.last_heartbeat_time,
        last_started_time: pending.started_time,
        attempt: pending.attempt.max(1),
        maximum_attempts: policy.maximum_attempts,
        scheduled_time: pending.scheduled_time,
        expiration_time: (schedule_to_close > 0).then(|| timestamp(first.saturating_add(schedule_to_close))),
        last_failure: pending.last_failure.clone(),
        last_worker_identity: worker.clone(),
        current_retry_interval: next_attempt.map(|next| duration(nanos(&next).saturating_sub(last_attempt))),
        last_attempt_complete_time: pending.last_attempt_complete_time,
        next_attempt_schedule_time: next_attempt,
        paused: pending.paused,
        last_deployment_version: pending.last_deployment_version.clone(),
        last_worker_deployment_version: version.map_or_default(|version| legacy_string(Some(version))),
        priority: pending.priority.clone(),
        pause_info: pause(pending, &ctx.namespace.rules, rule_bytes_left),
        activity_options: Some(options(pending, policy)),
        ..PendingActivityInfo::default()
    }
}

/// Returns the state that the API reports for a pending activity.
pub(crate) fn activity_state(pending: &record::Activity, started: bool) -> PendingActivityState {
    match (pending.cancel_requested, started, pending.paused) {
        (true, ..) => PendingActivityState::CancelRequested,
        (false, true, true) => PendingActivityState::PauseRequested,
        (false, true, false) => PendingActivityState::Started,
        (false, false, true) => PendingActivityState::Paused,
        (false, false, false) => PendingActivityState::Scheduled,
    }
}

/// Describes who paused the activity: an operator or a rule. A rule's details are included only while it exists, and
/// if they fit into `bytes_left`.
fn pause(pending: &record::Activity, rules: &[Rule], bytes_left: &mut usize) -> Option<PauseInfo> {
    let rule_id = &pending.paused_by_rule;
    let paused_by = if rule_id.is_empty() {
        let identity = pending.paused_by.clone();
        let reason = pending.pause_reason.clone();
        pause_info::PausedBy::Manual(pause_info::Manual { identity, reason })
    } else {
        let details_bytes = |rule: &Rule| rule.identity.len() + rule.description.len();
        let (identity, reason) = match rules.iter().find(|rule| rule.id == *rule_id) {
            Some(rule) if details_bytes(rule) <= *bytes_left => {
                *bytes_left -= details_bytes(rule);
                (rule.identity.clone(), rule.description.clone())
            }
            Some(_) | None => Default::default(),
        };
        pause_info::PausedBy::Rule(pause_info::Rule {
            rule_id: rule_id.clone(),
            identity,
            reason,
        })
    };
    pending.paused.then_some(PauseInfo {
        pause_time: pending.paused_time,
        paused_by: Some(paused_by),
    })
}

fn options(pending: &record::Activity, policy: RetryPolicy) -> ActivityOptions {
    ActivityOptions {
        task_queue: Some(TaskQueue {
            name: pending.task_queue.clone(),
            normal_name: pending.task_queue.clone(),
            ..TaskQueue::default()
        }),
        schedule_to_close_timeout: pending.schedule_to_close_timeout,
        schedule_to_start_timeout: pending.schedule_to_start_timeout,
        start_to_close_timeout: pending.start_to_close_timeout,
        heartbeat_timeout: pending.heartbeat_timeout,
        retry_policy: Some(RetryPolicy {
            non_retryable_error_types: Vec::new(),
            ..policy
        }),
        priority: pending.priority.clone(),
        ..ActivityOptions::default()
    }
}
