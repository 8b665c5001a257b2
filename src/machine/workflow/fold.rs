//! Applies history events to a run's state, which is called *folding* them. No other module changes state in response
//! to an event.
//!
//! # Contract
//! During live execution, a [`crate::entity::draft::Draft`] folds each event as it is added. A rebuild folds a stored
//! history from its first event. Both reach the same state, except for what history does not record: activity
//! attempts, heartbeats, sticky queues, and workflow tasks whose events are not written yet.
//!
//! A buffered event is folded on arrival, before it has an id. When the buffer is flushed, [`number`] updates the state
//! that depends on the id.

pub(crate) mod activity;
mod builds;
mod child;
mod close;
mod deferred;
mod external;
mod fields;
pub(crate) mod nexus;
mod options;
mod pause;
pub(crate) mod start;
pub(crate) mod time_skipping;
mod update;
pub(crate) mod workflow_task;

use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;

use crate::context::Limits;
use crate::entity::Run;
use crate::stuck::local_activity;

pub(crate) use builds::deployment_name;
pub(crate) use deferred::Deferred;
pub(crate) use fields::{is_nil, merge, set_attribute};

/// Placeholder for the id of an event that is still buffered. It is negative, so that it differs from every real id and
/// from 0, which means no event.
pub const BUFFERED_EVENT_ID: i64 = -123;

/// Applies an event to an existing run. `batch_id` is the id of the first event in its *event batch* (the events that
/// are stored as one row), or 0 if the event is buffered.
pub fn apply(run: &mut Run, event: &HistoryEvent, batch_id: i64, limits: &Limits, deferred: &mut Deferred) {
    let Some(attributes) = &event.attributes else { return };
    match attributes {
        A::WorkflowExecutionStartedEventAttributes(_) => {}
        A::WorkflowTaskScheduledEventAttributes(a) => workflow_task::scheduled(run, event, a),
        A::WorkflowTaskStartedEventAttributes(a) => workflow_task::started(run, event, a),
        A::WorkflowTaskCompletedEventAttributes(a) => {
            workflow_task::completed(run, event, a, limits, &mut deferred.builds);
            local_activity::task_completed(run, a);
        }
        A::WorkflowTaskFailedEventAttributes(a) => workflow_task::failed_event(run, a, limits),
        A::WorkflowTaskTimedOutEventAttributes(a) => workflow_task::timed_out_event(run, a, limits),

        A::ActivityTaskScheduledEventAttributes(a) => activity::scheduled(run, event, a, batch_id, limits),
        A::ActivityTaskStartedEventAttributes(a) => activity::started(run, event, a),
        A::ActivityTaskCancelRequestedEventAttributes(a) => activity::cancel_requested(run, event, a),
        A::ActivityTaskCompletedEventAttributes(a) => activity::closed(run, a.scheduled_event_id),
        A::ActivityTaskFailedEventAttributes(a) => activity::closed(run, a.scheduled_event_id),
        A::ActivityTaskTimedOutEventAttributes(a) => activity::closed(run, a.scheduled_event_id),
        A::ActivityTaskCanceledEventAttributes(a) => activity::closed(run, a.scheduled_event_id),

        A::TimerStartedEventAttributes(a) => {
            fields::timer_started(run, event, a, limits);
            local_activity::timer_started(run, event.event_id, a);
        }
        A::TimerFiredEventAttributes(a) => fields::timer_closed(run, a.started_event_id),
        A::TimerCanceledEventAttributes(a) => {
            fields::timer_closed(run, a.started_event_id);
            local_activity::timer_canceled(run, a.started_event_id);
        }

        A::NexusOperationScheduledEventAttributes(_)
        | A::NexusOperationStartedEventAttributes(_)
        | A::NexusOperationCompletedEventAttributes(_)
        | A::NexusOperationFailedEventAttributes(_)
        | A::NexusOperationCanceledEventAttributes(_)
        | A::NexusOperationTimedOutEventAttributes(_)
        | A::NexusOperationCancelRequestedEventAttributes(_)
        | A::NexusOperationCancelRequestCompletedEventAttributes(_)
        | A::NexusOperationCancelRequestFailedEventAttributes(_) => nexus::apply(run, event, batch_id),

        A::StartChildWorkflowExecutionInitiatedEventAttributes(a) => child::initiated(run, event, a, batch_id),
        A::ChildWorkflowExecutionStartedEventAttributes(a) => child::started(run, event, a),
        A::StartChildWorkflowExecutionFailedEventAttributes(a) => child::closed(run, a.initiated_event_id),
        A::ChildWorkflowExecutionCompletedEventAttributes(a) => child::closed(run, a.initiated_event_id),
        A::ChildWorkflowExecutionFailedEventAttributes(a) => child::closed(run, a.initiated_event_id),
        A::ChildWorkflowExecutionCanceledEventAttributes(a) => child::closed(run, a.initiated_event_id),
        A::ChildWorkflowExecutionTimedOutEventAttributes(a) => child::closed(run, a.initiated_event_id),
        A::ChildWorkflowExecutionTerminatedEventAttributes(a) => child::closed(run, a.initiated_event_id),

        A::SignalExternalWorkflowExecutionInitiatedEventAttributes(a) => external::signal_initiated(run, event, a),
        A::SignalExternalWorkflowExecutionFailedEventAttributes(a) => external::signal_done(run, a.initiated_event_id),
        A::ExternalWorkflowExecutionSignaledEventAttributes(a) => external::signal_done(run, a.initiated_event_id),
        A::RequestCancelExternalWorkflowExecutionInitiatedEventAttributes(a) => {
            external::cancel_initiated(run, event, a);
        }
        A::RequestCancelExternalWorkflowExecutionFailedEventAttributes(a) => {
            external::cancel_done(run, a.initiated_event_id);
        }
        A::ExternalWorkflowExecutionCancelRequestedEventAttributes(a) => {
            external::cancel_done(run, a.initiated_event_id);
        }

        A::WorkflowExecutionSignaledEventAttributes(a) => fields::signaled(run, event, a, limits),
        A::WorkflowExecutionCancelRequestedEventAttributes(_) => run.head.cancel_requested = true,
        A::UpsertWorkflowSearchAttributesEventAttributes(a) => {
            deferred.builds.discard_upserted(a.search_attributes.as_ref());
            fields::search_attributes(run, a);
        }
        A::WorkflowPropertiesModifiedEventAttributes(a) => fields::memo(run, a),
        A::WorkflowExecutionOptionsUpdatedEventAttributes(a) => options::updated(run, event, a, limits, deferred),
        A::WorkflowExecutionPausedEventAttributes(a) => pause::paused(run, event, a, deferred),
        A::WorkflowExecutionUnpausedEventAttributes(a) => pause::unpaused(run, &a.request_id, deferred),
        A::WorkflowExecutionTimeSkippingTransitionedEventAttributes(a) => time_skipping::transitioned(run, event, a),
        A::MarkerRecordedEventAttributes(a) => local_activity::marker_recorded(run, event.event_id, a),

        A::WorkflowExecutionCompletedEventAttributes(a) => {
            close::closed(run, event, Status::Completed, &a.new_execution_run_id);
        }
        A::WorkflowExecutionFailedEventAttributes(a) => {
            close::closed(run, event, Status::Failed, &a.new_execution_run_id);
        }
        A::WorkflowExecutionTimedOutEventAttributes(a) => {
            close::closed(run, event, Status::TimedOut, &a.new_execution_run_id);
        }
        A::WorkflowExecutionTerminatedEventAttributes(_) => close::closed(run, event, Status::Terminated, ""),
        A::WorkflowExecutionCanceledEventAttributes(_) => close::closed(run, event, Status::Canceled, ""),
        A::WorkflowExecutionContinuedAsNewEventAttributes(a) => {
            close::closed(run, event, Status::ContinuedAsNew, &a.new_execution_run_id);
        }

        A::WorkflowExecutionUpdateAdmittedEventAttributes(a) => update::admitted(run, event, a),
        A::WorkflowExecutionUpdateAcceptedEventAttributes(a) => update::accepted(run, event, a),
        A::WorkflowExecutionUpdateCompletedEventAttributes(a) => update::completed(run, event, a),

        // This server does not write these events yet.
        A::WorkflowExecutionUpdateRejectedEventAttributes(_)
        | A::WorkflowPropertiesModifiedExternallyEventAttributes(_)
        | A::ActivityPropertiesModifiedExternallyEventAttributes(_) => {}
    }
}

/// Records the newly assigned id of an event that was folded while it was buffered.
pub fn number(run: &mut Run, event: &HistoryEvent) {
    match &event.attributes {
        Some(A::WorkflowExecutionSignaledEventAttributes(a)) => fields::signal_numbered(run, event, a),
        Some(A::ChildWorkflowExecutionStartedEventAttributes(a)) => child::numbered(run, event, a),
        Some(A::WorkflowExecutionOptionsUpdatedEventAttributes(a)) => options::numbered(run, event, a),
        Some(A::WorkflowExecutionUpdateAdmittedEventAttributes(a)) => update::numbered(run, event, a),
        _ => {}
    }
}
