//! Records the outcome of a standalone activity. The shared activity code adds a closing event, as it does in a
//! workflow. A standalone activity does not store that event: this module stores the outcome and closes the run
//! instead.

use alloc::string::String;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::Payloads;
use bristlecone_proto::temporal::api::enums::v1::{RetryState, TimeoutType, WorkflowExecutionStatus as Status};
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::failure::v1::{CanceledFailureInfo, Failure, TerminatedFailureInfo};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;
use bristlecone_proto::time::timestamp;

use super::{SCHEDULED_EVENT_ID, stored_mut};
use crate::entity::draft::Draft;
use crate::workflow::fold;

/// The final outcome of the activity.
struct Outcome {
    status: Status,
    result: Option<Payloads>,
    failure: Option<Failure>,
    retry_state: RetryState,
    /// Whether the last attempt itself completed, failed or timed out.
    ended_by_attempt: bool,
    /// The identity of the worker that reported the outcome.
    worker: Option<String>,
}

/// Closes the run if `event` is a closing event, and ignores it otherwise. Writes nothing to history.
pub(crate) fn record_outcome(draft: &mut Draft<'_>, run_id: &str, event: HistoryEvent) {
    let failed = |status, failure, retry_state, ended_by_attempt, worker| Outcome {
        status,
        result: None,
        failure,
        retry_state,
        ended_by_attempt,
        worker,
    };
    let outcome = match event.attributes {
        Some(A::ActivityTaskCompletedEventAttributes(a)) => Outcome {
            status: Status::Completed,
            result: Some(a.result.unwrap_or_default()),
            failure: None,
            retry_state: RetryState::Unspecified,
            ended_by_attempt: true,
            worker: Some(a.identity),
        },
        Some(A::ActivityTaskFailedEventAttributes(a)) => {
            let retry_state = a.retry_state();
            // Without a failure, a client would conclude that the run is still open. So make one up if the worker has
            // sent none.
            let missing = || Failure {
                message: "activity task failed without failure details".into(),
                ..Failure::default()
            };
            failed(
                Status::Failed,
                Some(a.failure.unwrap_or_else(missing)),
                retry_state,
                true,
                Some(a.identity),
            )
        }
        Some(A::ActivityTaskTimedOutEventAttributes(a)) => {
            let ended_by_attempt = matches!(
                timeout_type(a.failure.as_ref()),
                TimeoutType::StartToClose | TimeoutType::Heartbeat
            );
            let retry_state = a.retry_state();
            failed(Status::TimedOut, a.failure, retry_state, ended_by_attempt, None)
        }
        Some(A::ActivityTaskCanceledEventAttributes(a)) => {
            let asked = draft
                .run(run_id)
                .head
                .standalone
                .as_deref()
                .map(|stored| stored.cancel_identity.clone());
            let info = CanceledFailureInfo {
                details: a.details,
                identity: asked.unwrap_or_default(),
            };
            let failure = Failure {
                message: "Activity canceled".into(),
                failure_info: Some(FailureInfo::CanceledFailureInfo(info)),
                ..Failure::default()
            };
            failed(Status::Canceled, Some(failure), RetryState::Unspecified, false, None)
        }
        Some(A::WorkflowExecutionTerminatedEventAttributes(a)) => {
            let info = TerminatedFailureInfo { identity: a.identity };
            let failure = Failure {
                message: a.reason,
                failure_info: Some(FailureInfo::TerminatedFailureInfo(info)),
                ..Failure::default()
            };
            failed(Status::Terminated, Some(failure), RetryState::Unspecified, false, None)
        }
        _ => return,
    };
    close(draft, run_id, outcome);
}

fn close(draft: &mut Draft<'_>, run_id: &str, outcome: Outcome) {
    let now = timestamp(draft.now());
    let principal = draft.principal();
    if let Some(stored) = stored_mut(draft, run_id) {
        stored.closed_by = principal.cloned();
    }
    let run = draft.run_mut(run_id);
    let mut closed = run.activities.get(&SCHEDULED_EVENT_ID).cloned().unwrap_or_default();
    fold::activity::closed(run, SCHEDULED_EVENT_ID);
    closed.offered = false;
    if outcome.ended_by_attempt {
        // A completion by id needs no running attempt, so there may be no start time yet.
        closed.started_time.get_or_insert(now);
        closed.last_attempt_complete_time = Some(now);
        if outcome.failure.is_some() {
            closed.last_failure.clone_from(&outcome.failure);
            closed.current_retry_interval = None;
        }
    }
    if let Some(worker) = outcome.worker {
        closed.identity.clone_from(&worker);
        closed.last_worker_identity = worker;
    }
    run.head.status = outcome.status.into();
    run.head.close_time = Some(now);
    let stored: &mut record::Standalone = run.head.standalone.get_or_insert_default();
    stored.closed = Some(closed);
    stored.result = outcome.result;
    stored.failure = outcome.failure;
    stored.retry_state = outcome.retry_state.into();
}

fn timeout_type(failure: Option<&Failure>) -> TimeoutType {
    match failure.and_then(|failure| failure.failure_info.as_ref()) {
        Some(FailureInfo::TimeoutFailureInfo(info)) => info.timeout_type(),
        _ => TimeoutType::Unspecified,
    }
}
