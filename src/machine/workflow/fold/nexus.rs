//! Folds the events of Nexus operations.
//!
//! A *call* is a request that the server sends to the operation's handler, and repeats until it has an outcome
//! (`entity/calls.rs`).
//!
//! # Contract
//! A cancellation request and the operation's start may be folded in either order, because a started event that was
//! buffered during a workflow task is written to the history after that task's commands. Whichever comes second makes
//! the cancel call pending.

use alloc::boxed::Box;
use alloc::vec::Vec;

use bristlecone_proto::record::nexus_cancellation::Outcome;
use bristlecone_proto::record::{NexusCancellation, NexusOperation};
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;
use bristlecone_proto::temporal::api::history::v1::{
    HistoryEvent, NexusOperationScheduledEventAttributes, NexusOperationStartedEventAttributes,
};
use bristlecone_proto::time::{UnixNanos, nanos};

use crate::entity::{Run, calls};
use crate::nexus;

/// Applies an event of a Nexus operation. `batch_id` is the id of the first event in the history row that stores the
/// event.
pub fn apply(run: &mut Run, event: &HistoryEvent, batch_id: i64) {
    let Some(attributes) = &event.attributes else { return };
    let time = event.event_time.as_ref().map_or(0, nanos);
    match attributes {
        A::NexusOperationScheduledEventAttributes(a) => scheduled(run, event, a, batch_id),
        A::NexusOperationStartedEventAttributes(a) => started(run, event, a),
        A::NexusOperationCancelRequestedEventAttributes(a) => cancel_requested(run, event, a.scheduled_event_id),
        A::NexusOperationCancelRequestCompletedEventAttributes(a) => {
            cancel_call_ended(run, a.scheduled_event_id, time, None);
        }
        A::NexusOperationCancelRequestFailedEventAttributes(a) => {
            cancel_call_ended(
                run,
                a.scheduled_event_id,
                time,
                Some(a.failure.clone().unwrap_or_default()),
            );
        }
        other => {
            if let Some((scheduled_event_id, _)) = nexus::closed_by(other) {
                run.nexus_operations.remove(&scheduled_event_id);
            }
        }
    }
}

/// Adds a pending operation, whose start call is due immediately.
pub fn scheduled(run: &mut Run, event: &HistoryEvent, a: &NexusOperationScheduledEventAttributes, batch_id: i64) {
    let operation = NexusOperation {
        scheduled_event_id: event.event_id,
        scheduled_batch_id: batch_id,
        endpoint: a.endpoint.clone(),
        endpoint_id: a.endpoint_id.clone(),
        service: a.service.clone(),
        operation: a.operation.clone(),
        request_id: a.request_id.clone(),
        schedule_to_close_timeout: a.schedule_to_close_timeout,
        schedule_to_start_timeout: a.schedule_to_start_timeout,
        start_to_close_timeout: a.start_to_close_timeout,
        scheduled_time: event.event_time,
        start: Some(calls::pending(event.event_time.as_ref().map_or(0, nanos))),
        ..NexusOperation::default()
    };
    run.nexus_operations.put(event.event_id, operation);
}

/// Records the end of the cancel call, with its failure if the handler did not accept it.
pub fn cancel_call_ended(run: &mut Run, scheduled_event_id: i64, time: UnixNanos, failure: Option<Failure>) {
    let operation = run.nexus_operations.get_mut(&scheduled_event_id);
    let Some(cancellation) = operation.and_then(|operation| operation.cancellation.as_mut()) else {
        return;
    };
    cancellation.set_outcome(if failure.is_some() {
        Outcome::Failed
    } else {
        Outcome::Accepted
    });
    calls::finish(cancellation.call.get_or_insert_default(), time, failure);
}

/// Stops the calls of a run that closes. Its operations are kept, so that callers can see what it was waiting for.
pub fn stop_calls(run: &mut Run) {
    let ids: Vec<i64> = run.nexus_operations.iter().map(|(id, _)| *id).collect();
    for id in ids {
        let Some(operation) = run.nexus_operations.get_mut(&id) else {
            continue;
        };
        let cancel = operation
            .cancellation
            .as_mut()
            .and_then(|cancellation| cancellation.call.as_mut());
        for call in operation.start.as_mut().into_iter().chain(cancel) {
            call.due = None;
        }
    }
}

fn started(run: &mut Run, event: &HistoryEvent, a: &NexusOperationStartedEventAttributes) {
    let Some(operation) = run.nexus_operations.get_mut(&a.scheduled_event_id) else {
        return;
    };
    let time = event.event_time.as_ref().map_or(0, nanos);
    operation.started_time = event.event_time;
    operation.operation_token.clone_from(&a.operation_token);
    calls::finish(operation.start.get_or_insert_default(), time, None);
    if let Some(cancellation) = &mut operation.cancellation {
        cancellation.call = Some(calls::pending(time));
    }
}

fn cancel_requested(run: &mut Run, event: &HistoryEvent, scheduled_event_id: i64) {
    let Some(operation) = run.nexus_operations.get_mut(&scheduled_event_id) else {
        return;
    };
    let time = event.event_time.as_ref().map_or(0, nanos);
    operation.cancellation = Some(Box::new(NexusCancellation {
        requested_event_id: event.event_id,
        requested_time: event.event_time,
        call: operation.started_time.map(|_| calls::pending(time)),
        outcome: Outcome::Pending.into(),
    }));
}
