//! Triggers completion callbacks at the end of a step: marks them as due for delivery when their run closes or their
//! update ends, and builds the results to deliver.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bristlecone_proto::record::{self, CallbackResult};
use bristlecone_proto::temporal::api::common::v1::link::workflow_event::{
    EventReference, Reference, RequestIdReference,
};
use bristlecone_proto::temporal::api::common::v1::{Link, Payloads, link};
use bristlecone_proto::temporal::api::enums::v1::{CallbackState, EventType, RetryState, WorkflowExecutionStatus};
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::failure::v1::{CanceledFailureInfo, Failure};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;
use bristlecone_proto::temporal::api::update::v1::{Outcome, outcome};
use bristlecone_proto::time::timestamp;
use bristlecone_proto::{EntityKind, Message};

use super::{all, destination, finish, of_close, registered};
use crate::entity::draft::Draft;
use crate::entity::{Run, calls};
use crate::workflow::update::{self, UpdateEvent};

/// Maximum size of an entity's due callbacks. Without this limit, an entity whose id is reused while the callbacks'
/// destination is down would grow until it cannot be loaded.
const DUE_BYTES_MAX: usize = 8 << 20;

/// Callbacks that share a trigger, with their numbers.
type Group = Vec<(i64, record::Callback)>;

/// Rebuilds, from a run's history, the result that one of its finished callbacks has delivered. The times are left
/// unset.
pub fn delivered_result(run: &Run, history: &[HistoryEvent], callback: &record::Callback) -> Option<CallbackResult> {
    if callback.update_id.is_empty() {
        return close_result(run, history.iter());
    }
    let completed_event_id = run.updates.get(&callback.update_id)?.completed_event_id;
    let event = history
        .iter()
        .find(|event| completed_event_id > 0 && event.event_id == completed_event_id);
    match event.and_then(|event| event.attributes.as_ref()) {
        Some(A::WorkflowExecutionUpdateCompletedEventAttributes(a)) => Some(of_outcome(a.outcome.as_ref())),
        _ => (!run.is_running()).then(|| failed(update::run_closed())),
    }
}

/// Marks as due the callbacks whose update or run has ended in this step. The caller must have called one of the
/// draft's `begin_` methods for the run.
pub(crate) fn trigger(draft: &mut Draft<'_>, run_id: &str) {
    let run = draft.run(run_id);
    if run.callbacks.is_empty() && of_close(run).next().is_none() {
        return;
    }
    if !draft.was_running(run_id) {
        return;
    }
    // A reset passes callbacks to the new run, except those that were attached in events that it does not reapply. Only
    // the callbacks that stay with this run become due.
    let replacement = draft.get(&run.head.reset_run_id);
    let passed: BTreeSet<Vec<u8>> = replacement
        .into_iter()
        .flat_map(all)
        .map(Message::encode_to_vec)
        .collect();
    let stays = |(_, row): &(i64, record::Callback)| {
        passed.is_empty()
            || row
                .callback
                .as_ref()
                .is_none_or(|callback| !passed.contains(&callback.encode_to_vec()))
    };
    for (update_id, group) in standby_by_update(run) {
        if let Some(result) = update_result(draft, run_id, &update_id) {
            make_due(draft, run_id, group.into_iter().filter(stays).collect(), result);
        }
    }
    let run = draft.run(run_id);
    if !run.is_running()
        && let Some(result) = close_result(run, draft.new_events(run_id))
    {
        let group = registered(run).filter(stays).collect();
        make_due(draft, run_id, group, result);
    }
}

/// Prepares for the explicit deletion of a run. If the run was open, its callbacks report a termination. If it was
/// closed, its undelivered callbacks are dropped.
pub(crate) fn before_delete(draft: &mut Draft<'_>, run_id: &str) {
    if draft.run(run_id).is_running() {
        let group = registered(draft.run(run_id)).collect();
        make_due(draft, run_id, group, terminated());
    } else if draft.was_running(run_id) {
        trigger(draft, run_id);
    } else {
        draft.drop_due_callbacks(|owner| owner == run_id);
    }
}

fn standby_by_update(run: &Run) -> BTreeMap<String, Group> {
    let mut groups = BTreeMap::<String, Group>::new();
    for (number, row) in run
        .callbacks
        .iter()
        .filter(|(_, row)| row.state() == CallbackState::Standby)
    {
        groups
            .entry(row.update_id.clone())
            .or_default()
            .push((*number, row.clone()));
    }
    groups
}

fn make_due(draft: &mut Draft<'_>, run_id: &str, group: Group, result: CallbackResult) {
    let now = draft.ctx().now.0;
    let mut bytes: usize = draft
        .entity()
        .due_callbacks
        .iter()
        .map(|(_, due)| due.encoded_len())
        .sum();
    let mut result_number = None;
    for (number, mut row) in group {
        bytes += row.encoded_len();
        if bytes > DUE_BYTES_MAX {
            finish(
                draft,
                run_id,
                number,
                row,
                Some("too many callbacks with this ID are waiting to be delivered"),
            );
            continue;
        }
        row.set_state(CallbackState::Scheduled);
        if !row.update_id.is_empty() {
            draft.run_mut(run_id).callbacks.put(number, row.clone());
        }
        let due = record::Callback {
            call: Some(calls::pending(now)),
            result: *result_number.get_or_insert(number),
            trigger_time: Some(timestamp(now)),
            link: Some(start_link(draft, run_id, &row)),
            destination: row.callback.as_ref().map_or_default(destination),
            ..row
        };
        draft.due_callbacks_mut().put((run_id.to_string(), number), due);
    }
    if let Some(number) = result_number {
        let run = draft.run(run_id);
        let close_time = result
            .close_time
            .or(run.head.close_time)
            .or(Some(timestamp(draft.now())));
        let result = CallbackResult {
            start_time: Some(timestamp(run.start_time)),
            close_time,
            ..result
        };
        draft.add_callback_result(run_id, number, result);
    }
}

/// Returns the result of an update, or `None` if it may still get one.
fn update_result(draft: &Draft<'_>, run_id: &str, update_id: &String) -> Option<CallbackResult> {
    let run = draft.run(run_id);
    let row = run.updates.get(update_id);
    // The events that a reset copies count as new events of its step, so the new run delivers the outcomes of those
    // updates again, as in Temporal.
    if let Some(event) = row.and_then(|row| draft.new_event(run_id, row.completed_event_id))
        && let Some(A::WorkflowExecutionUpdateCompletedEventAttributes(completed)) = &event.attributes
    {
        return Some(CallbackResult {
            close_time: event.event_time,
            ..of_outcome(completed.outcome.as_ref())
        });
    }
    let change = draft
        .update_changes
        .iter()
        .rfind(|change| change.run_id == run_id && change.update_id == *update_id);
    match change.map(|change| &change.event) {
        Some(UpdateEvent::Completed(outcome)) => Some(CallbackResult {
            rejected: row.is_none(),
            ..of_outcome(Some(&**outcome))
        }),
        _ => (!run.is_running()).then(|| failed(update::run_closed())),
    }
}

/// Returns the result of a closed run, or `None` if its callbacks pass to the next run. `events` include its last one.
///
/// A result may go to a third party, so it omits the reason for a termination.
fn close_result<'a>(run: &Run, mut events: impl Iterator<Item = &'a HistoryEvent>) -> Option<CallbackResult> {
    if let Some(standalone) = &run.head.standalone {
        let canceled = run.head.status() == WorkflowExecutionStatus::Canceled;
        return Some(CallbackResult {
            failure: standalone.failure.clone(),
            canceled,
            ..succeeded(standalone.result.as_ref())
        });
    }
    events.find_map(|event| match event.attributes.as_ref()? {
        A::WorkflowExecutionCompletedEventAttributes(a) => Some(succeeded(a.result.as_ref())),
        A::WorkflowExecutionFailedEventAttributes(a) if a.retry_state() != RetryState::InProgress => {
            Some(failed(a.failure.clone().unwrap_or_default()))
        }
        A::WorkflowExecutionTimedOutEventAttributes(a) if a.retry_state() != RetryState::InProgress => Some(ended(
            "operation exceeded internal timeout",
            FailureInfo::TimeoutFailureInfo(Default::default()),
        )),
        A::WorkflowExecutionCanceledEventAttributes(a) => {
            let info = CanceledFailureInfo {
                details: a.details.clone(),
                ..CanceledFailureInfo::default()
            };
            Some(CallbackResult {
                canceled: true,
                ..ended("operation canceled", FailureInfo::CanceledFailureInfo(info))
            })
        }
        A::WorkflowExecutionTerminatedEventAttributes(_) => Some(terminated()),
        _ => None,
    })
}

fn of_outcome(outcome: Option<&Outcome>) -> CallbackResult {
    match outcome.and_then(|outcome| outcome.value.as_ref()) {
        Some(outcome::Value::Success(result)) => succeeded(Some(result)),
        Some(outcome::Value::Failure(failure)) => failed(failure.clone()),
        None => succeeded(None),
    }
}

/// Returns a successful result. A Nexus operation cannot have several results, so only the first payload is delivered.
fn succeeded(result: Option<&Payloads>) -> CallbackResult {
    CallbackResult {
        result: result.and_then(|result| result.payloads.first().cloned()),
        ..CallbackResult::default()
    }
}

fn failed(failure: Failure) -> CallbackResult {
    CallbackResult {
        failure: Some(failure),
        ..CallbackResult::default()
    }
}

fn terminated() -> CallbackResult {
    ended(
        "operation terminated",
        FailureInfo::TerminatedFailureInfo(Default::default()),
    )
}

fn ended(message: &str, info: FailureInfo) -> CallbackResult {
    failed(Failure {
        message: message.into(),
        failure_info: Some(info),
        ..Failure::default()
    })
}

/// Returns the link to this run that is delivered with the result. The Nexus caller records the link if the result
/// arrives before the response to its start request.
fn start_link(draft: &Draft<'_>, run_id: &str, row: &record::Callback) -> Link {
    let namespace = draft.id().namespace.clone();
    let id = draft.id().business_id().to_string();
    let run = draft.run(run_id);
    let run_id = run_id.to_string();
    let variant = match draft.id().kind() {
        EntityKind::Activity => link::Variant::Activity(link::Activity {
            namespace,
            activity_id: id,
            run_id,
        }),
        EntityKind::NexusOperation => link::Variant::NexusOperation(link::NexusOperation {
            namespace,
            operation_id: id,
            run_id,
        }),
        EntityKind::Workflow | EntityKind::Schedule => {
            let reference = Some(registering_event(run, &row.request_id));
            link::Variant::WorkflowEvent(link::WorkflowEvent {
                namespace,
                workflow_id: id,
                run_id,
                reference,
            })
        }
    };
    Link { variant: Some(variant) }
}

/// Returns a reference to the event that registered a callback. Any event but the first may still be buffered and have
/// no id, so such an event is identified by its request id.
fn registering_event(run: &Run, request_id: &str) -> Reference {
    match run.head.request_ids.get(request_id) {
        Some(info) => Reference::RequestIdRef(RequestIdReference {
            request_id: request_id.into(),
            event_type: info.event_type,
        }),
        None => Reference::EventRef(EventReference {
            event_id: 1,
            event_type: EventType::WorkflowExecutionStarted.into(),
        }),
    }
}
