//! Close events for older clients, which follow a run to its successor only after a continue-as-new event. `history.rs`
//! uses this for a caller that does not announce the feature `follows-next-run-id`.

use bristlecone_proto::temporal::api::enums::v1::{EventType, TimeoutType};
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::failure::v1::{Failure, TimeoutFailureInfo};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{
    HistoryEvent, WorkflowExecutionContinuedAsNewEventAttributes as Continued,
};

/// Rewrites a close event that names a successor run (a retry or cron run) as a continue-as-new event.
#[expect(deprecated, reason = "older clients read the failure from this field")]
pub(super) fn as_continue_as_new(event: HistoryEvent) -> HistoryEvent {
    let continued = match &event.attributes {
        Some(Attributes::WorkflowExecutionCompletedEventAttributes(end)) => Continued {
            new_execution_run_id: end.new_execution_run_id.clone(),
            last_completion_result: end.result.clone(),
            ..Continued::default()
        },
        Some(Attributes::WorkflowExecutionFailedEventAttributes(end)) => Continued {
            new_execution_run_id: end.new_execution_run_id.clone(),
            failure: end.failure.clone(),
            ..Continued::default()
        },
        Some(Attributes::WorkflowExecutionTimedOutEventAttributes(end)) => Continued {
            new_execution_run_id: end.new_execution_run_id.clone(),
            failure: Some(timeout()),
            ..Continued::default()
        },
        _ => return event,
    };
    if continued.new_execution_run_id.is_empty() {
        return event;
    }
    HistoryEvent {
        event_id: event.event_id,
        event_time: event.event_time,
        event_type: EventType::WorkflowExecutionContinuedAsNew.into(),
        version: event.version,
        task_id: event.task_id,
        attributes: Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(continued)),
        ..HistoryEvent::default()
    }
}

fn timeout() -> Failure {
    let info = TimeoutFailureInfo {
        timeout_type: TimeoutType::StartToClose.into(),
        last_heartbeat_details: None,
    };
    Failure {
        message: "workflow timeout".to_owned(),
        source: "Server".to_owned(),
        failure_info: Some(FailureInfo::TimeoutFailureInfo(info)),
        ..Failure::default()
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::temporal::api::history::v1::WorkflowExecutionTimedOutEventAttributes as TimedOut;

    use super::*;

    fn timed_out(next: &str) -> HistoryEvent {
        let end = TimedOut {
            new_execution_run_id: next.to_owned(),
            ..TimedOut::default()
        };
        HistoryEvent {
            event_id: 5,
            event_type: EventType::WorkflowExecutionTimedOut.into(),
            attributes: Some(Attributes::WorkflowExecutionTimedOutEventAttributes(end)),
            ..HistoryEvent::default()
        }
    }

    #[test]
    #[expect(deprecated, reason = "older clients read the failure from this field")]
    fn rewrites_only_runs_with_a_successor() {
        assert_eq!(as_continue_as_new(timed_out("")), timed_out(""));
        let rewritten = as_continue_as_new(timed_out("next"));
        assert_eq!(
            (rewritten.event_id, rewritten.event_type()),
            (5, EventType::WorkflowExecutionContinuedAsNew)
        );
        let Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(continued)) = rewritten.attributes else {
            panic!("not {:?}", rewritten.attributes)
        };
        assert_eq!(continued.new_execution_run_id, "next");
        assert_eq!(
            continued.failure.map(|failure| failure.message).as_deref(),
            Some("workflow timeout")
        );
    }
}
