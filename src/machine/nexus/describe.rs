//! Describes pending Nexus operations for describe responses. The `BLOCKED` state is added later by the shard
//! (`calls::mark_blocked`), because the state machine does not know which circuit breakers are open.

use alloc::vec::Vec;

use bristlecone_proto::record::nexus_cancellation::Outcome;
use bristlecone_proto::record::{NexusCancellation, NexusOperation};
use bristlecone_proto::temporal::api::enums::v1::{NexusOperationCancellationState, PendingNexusOperationState};
use bristlecone_proto::temporal::api::workflow::v1::{NexusOperationCancellationInfo, PendingNexusOperationInfo};
use bristlecone_proto::time::{RealTime, UnixNanos, nanos, timestamp};

use crate::entity::{Run, calls};

/// Describes the pending operations of a workflow.
pub(crate) fn all(run: &Run, now: RealTime) -> Vec<PendingNexusOperationInfo> {
    run.nexus_operations
        .iter()
        .map(|(_, operation)| pending(operation, run.virtual_time(now)))
        .collect()
}

/// Describes an operation at the time `now` on its run's clock. The result's `attempt` is the number of attempts that
/// have finished.
pub(crate) fn pending(operation: &NexusOperation, now: UnixNanos) -> PendingNexusOperationInfo {
    let call = operation.start.clone().unwrap_or_default();
    let next_attempt_schedule_time = calls::backs_off_until(&call, now);
    let state = match (operation.started_time, next_attempt_schedule_time) {
        (Some(_), _) => PendingNexusOperationState::Started,
        (None, Some(_)) => PendingNexusOperationState::BackingOff,
        (None, None) => PendingNexusOperationState::Scheduled,
    };
    PendingNexusOperationInfo {
        endpoint: operation.endpoint.clone(),
        service: operation.service.clone(),
        operation: operation.operation.clone(),
        operation_id: operation.operation_token.clone(),
        operation_token: operation.operation_token.clone(),
        scheduled_event_id: operation.scheduled_event_id,
        schedule_to_close_timeout: operation.schedule_to_close_timeout,
        schedule_to_start_timeout: operation.schedule_to_start_timeout,
        start_to_close_timeout: operation.start_to_close_timeout,
        scheduled_time: operation.scheduled_time,
        state: state.into(),
        attempt: call.attempt,
        last_attempt_complete_time: call.last_complete_time,
        last_attempt_failure: call.last_failure,
        next_attempt_schedule_time,
        cancellation_info: operation
            .cancellation
            .as_deref()
            .map(|asked| cancellation(operation, asked, now)),
        ..PendingNexusOperationInfo::default()
    }
}

fn cancellation(
    operation: &NexusOperation,
    asked: &NexusCancellation,
    now: UnixNanos,
) -> NexusOperationCancellationInfo {
    // As in Temporal, a request that waits for the operation to start has neither a state nor a time.
    let Some(started) = &operation.started_time else {
        return NexusOperationCancellationInfo::default();
    };
    let call = asked.call.clone().unwrap_or_default();
    let next_attempt_schedule_time = calls::backs_off_until(&call, now);
    let state = match (asked.outcome(), next_attempt_schedule_time) {
        (Outcome::Accepted, _) => NexusOperationCancellationState::Succeeded,
        (Outcome::Failed, _) => NexusOperationCancellationState::Failed,
        (Outcome::Pending, Some(_)) => NexusOperationCancellationState::BackingOff,
        (Outcome::Pending, None) => NexusOperationCancellationState::Scheduled,
    };
    NexusOperationCancellationInfo {
        requested_time: asked
            .requested_time
            .map(|requested| timestamp(nanos(&requested).max(nanos(started)))),
        state: state.into(),
        attempt: call.attempt,
        last_attempt_complete_time: call.last_complete_time,
        last_attempt_failure: call.last_failure,
        next_attempt_schedule_time,
        ..NexusOperationCancellationInfo::default()
    }
}
