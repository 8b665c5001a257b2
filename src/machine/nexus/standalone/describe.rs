//! Handles `DescribeNexusOperationExecution`.

use alloc::vec::Vec;

use bristlecone_proto::Message;
use bristlecone_proto::entity::{EntityId, reply::Kind};
use bristlecone_proto::record::{self, CallState, NexusCancellation};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::{NexusOperationExecutionStatus, WorkflowExecutionStatus as Status};
use bristlecone_proto::temporal::api::nexus::v1::{
    NexusOperationExecutionCancellationInfo, NexusOperationExecutionInfo,
};
use bristlecone_proto::temporal::api::nexusoperation::v1::{CallbackInfo, callback_info};
use bristlecone_proto::temporal::api::workflow::v1::NexusOperationCancellationInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::describe_nexus_operation_execution_response::Outcome;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeNexusOperationExecutionRequest, DescribeNexusOperationExecutionResponse,
};
use bristlecone_proto::time::{UnixNanos, duration, duration_nanos, nanos, timestamp};

use super::{check_ids, input, operation};
use crate::entity::draft::Draft;
use crate::entity::{Run, calls};
use crate::nexus::describe::pending;
use crate::{Step, callback};

/// Converts the status of a run to the status of its standalone operation.
pub fn status(status: Status) -> NexusOperationExecutionStatus {
    match status {
        Status::Running | Status::Paused => NexusOperationExecutionStatus::Running,
        Status::Completed => NexusOperationExecutionStatus::Completed,
        Status::Failed => NexusOperationExecutionStatus::Failed,
        Status::Canceled => NexusOperationExecutionStatus::Canceled,
        Status::Terminated => NexusOperationExecutionStatus::Terminated,
        Status::TimedOut => NexusOperationExecutionStatus::TimedOut,
        Status::ContinuedAsNew | Status::Unspecified => NexusOperationExecutionStatus::Unspecified,
    }
}

/// Describes a run. The frontend derives the long-poll token from the state transition count in the response.
pub(crate) fn describe(draft: Draft<'_>, request: &DescribeNexusOperationExecutionRequest) -> Step {
    let checked = check_ids(&request.operation_id, &request.run_id, draft.ctx().limits);
    let run_id = match checked.and_then(|()| draft.find_run(&request.run_id)) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    let run = draft.run(&run_id);
    let response = DescribeNexusOperationExecutionResponse {
        info: info(draft.id(), run, draft.now()),
        input: if request.include_input {
            input(&run.started)
        } else {
            None
        },
        outcome: if request.include_outcome {
            run.head.standalone.as_deref().and_then(outcome)
        } else {
            None
        },
        completion_callbacks: callbacks(&draft, &run_id),
        run_id,
        ..DescribeNexusOperationExecutionResponse::default()
    };
    draft.unchanged(reply::of(Kind::DescribeNexus(response.into())))
}

fn callbacks(draft: &Draft<'_>, run_id: &str) -> Vec<CallbackInfo> {
    let variant = callback_info::trigger::Variant::OperationCompleted(callback_info::OperationCompleted {});
    let trigger = Some(callback_info::Trigger { variant: Some(variant) });
    callback::describe(draft, run_id)
        .into_iter()
        .map(|(_, info)| CallbackInfo {
            trigger,
            info: Some(info),
        })
        .collect()
}

fn outcome(stored: &record::Standalone) -> Option<Outcome> {
    let result = || stored.result.as_ref()?.payloads.first().cloned().map(Outcome::Result);
    stored.failure.clone().map(Outcome::Failure).or_else(result)
}

fn info(entity: &EntityId, run: &Run, now: UnixNanos) -> Option<NexusOperationExecutionInfo> {
    let operation = operation(run)?;
    let stored = run.head.standalone.as_deref()?;
    // A closed operation is described as it was when it closed.
    let now = run.head.close_time.as_ref().map_or(now, nanos);
    let shared = pending(operation, now);
    let expiration = |timeout| timestamp(run.start_time.saturating_add(duration_nanos(Some(&timeout))));
    let cancellation = operation.cancellation.as_deref().zip(shared.cancellation_info);
    let own_bytes = run.started.encoded_len() + run.head.encoded_len();
    Some(NexusOperationExecutionInfo {
        operation_id: entity.business_id().into(),
        run_id: run.id.clone(),
        endpoint: shared.endpoint,
        service: shared.service,
        operation: shared.operation,
        status: status(run.head.status()).into(),
        // A closed operation has the unspecified state, 0.
        state: if run.is_running() { shared.state } else { 0 },
        schedule_to_close_timeout: shared.schedule_to_close_timeout,
        schedule_to_start_timeout: shared.schedule_to_start_timeout,
        start_to_close_timeout: shared.start_to_close_timeout,
        attempt: current_attempt(operation.start.as_ref(), now),
        schedule_time: shared.scheduled_time,
        expiration_time: shared.schedule_to_close_timeout.map(expiration),
        close_time: run.head.close_time,
        last_attempt_complete_time: shared.last_attempt_complete_time,
        last_attempt_failure: shared.last_attempt_failure,
        next_attempt_schedule_time: if run.is_running() {
            shared.next_attempt_schedule_time
        } else {
            None
        },
        execution_duration: Some(duration(now.saturating_sub(run.start_time))),
        cancellation_info: cancellation.map(|(asked, shared)| cancellation_info(asked, shared, stored, now)),
        request_id: operation.request_id.clone(),
        operation_token: shared.operation_token,
        state_transition_count: run.head.transitions,
        search_attributes: Some(run.fields.search_attributes.clone().unwrap_or_default()),
        nexus_header: stored.nexus_header.clone(),
        user_metadata: run.user_metadata.as_deref().cloned(),
        links: run.links.iter().chain(&stored.attached_links).cloned().collect(),
        identity: run.started.identity.clone(),
        state_size_bytes: run
            .head
            .state_bytes
            .saturating_add(i64::try_from(own_bytes).unwrap_or(i64::MAX)),
        ..NexusOperationExecutionInfo::default()
    })
}

fn cancellation_info(
    asked: &NexusCancellation,
    shared: NexusOperationCancellationInfo,
    stored: &record::Standalone,
    now: UnixNanos,
) -> NexusOperationExecutionCancellationInfo {
    NexusOperationExecutionCancellationInfo {
        requested_time: asked.requested_time,
        state: shared.state,
        attempt: current_attempt(asked.call.as_ref(), now),
        last_attempt_complete_time: shared.last_attempt_complete_time,
        last_attempt_failure: shared.last_attempt_failure,
        next_attempt_schedule_time: shared.next_attempt_schedule_time,
        reason: stored.cancel_reason.clone(),
        ..NexusOperationExecutionCancellationInfo::default()
    }
}

/// Returns the number of the latest attempt that has become due. Unlike a workflow's description, this counts an
/// attempt in progress.
fn current_attempt(call: Option<&CallState>, now: UnixNanos) -> i32 {
    let Some(call) = call else { return 0 };
    let is_in_progress = call.due.is_some() && calls::backs_off_until(call, now).is_none();
    call.attempt.saturating_add(i32::from(is_in_progress))
}
