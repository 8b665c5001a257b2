//! Applies the events of a standalone Nexus operation to its run, and closes the run when the operation ends.
//! `Draft::add_event` passes the events here instead of writing them to a history.

use alloc::vec;

use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads};
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::failure::v1::{Failure, TerminatedFailureInfo};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;
use bristlecone_proto::time::{UnixNanos, timestamp};

use super::SCHEDULED_EVENT_ID;
use crate::entity::draft::Draft;
use crate::entity::{Run, calls};
use crate::workflow::fold;

/// Applies an event that a workflow would record for the operation. Writes nothing to history.
pub(crate) fn record_event(draft: &mut Draft<'_>, run_id: &str, mut event: HistoryEvent) {
    let now = draft.now();
    let run = draft.run_mut(run_id);
    run.head
        .standalone
        .get_or_insert_default()
        .attached_links
        .append(&mut event.links);
    // The failure that wraps the cause only names the operation, which the client already knows. So keep only the
    // cause.
    let cause = |failure: Option<Failure>| *failure.and_then(|failure| failure.cause).unwrap_or_default();
    let (status, outcome) = match event.attributes {
        Some(A::NexusOperationCompletedEventAttributes(a)) => (Status::Completed, Ok(a.result)),
        Some(A::NexusOperationFailedEventAttributes(a)) => (Status::Failed, Err(cause(a.failure))),
        Some(A::NexusOperationCanceledEventAttributes(a)) => (Status::Canceled, Err(cause(a.failure))),
        Some(A::NexusOperationTimedOutEventAttributes(a)) => (Status::TimedOut, Err(cause(a.failure))),
        Some(A::WorkflowExecutionTerminatedEventAttributes(a)) => {
            let info = FailureInfo::TerminatedFailureInfo(TerminatedFailureInfo { identity: a.identity });
            (
                Status::Terminated,
                Err(Failure {
                    message: a.reason,
                    failure_info: Some(info),
                    ..Failure::default()
                }),
            )
        }
        attributes => return fold::nexus::apply(run, &HistoryEvent { attributes, ..event }, SCHEDULED_EVENT_ID),
    };
    close(run, now, status, outcome);
}

fn close(run: &mut Run, now: UnixNanos, status: Status, outcome: Result<Option<Payload>, Failure>) {
    let mut closed = run
        .nexus_operations
        .remove(&SCHEDULED_EVENT_ID)
        .as_deref()
        .cloned()
        .unwrap_or_default();
    let ended_by_attempt = closed.started_time.is_none() && matches!(status, Status::Failed | Status::Canceled);
    if ended_by_attempt {
        calls::finish(
            closed.start.get_or_insert_default(),
            now,
            outcome.as_ref().err().cloned(),
        );
    }
    run.head.status = status.into();
    run.head.close_time = Some(timestamp(now));
    let stored = run.head.standalone.get_or_insert_default();
    stored.closed_operation = Some(closed.into());
    match outcome {
        Ok(result) => stored.result = result.map(|result| Payloads { payloads: vec![result] }),
        Err(failure) => stored.failure = Some(failure),
    }
}
