//! Completion callbacks of workflows, updates, standalone activities and standalone Nexus operations.
//!
//! A callback is a request that the server sends to report an outcome. A callback is on *standby* until the outcome is
//! known, and then *due* until its delivery ends. This module tracks each callback's state, and a background job on the
//! shard's leader makes the calls.
//!
//! # Contract
//! | State | Stored in | Trigger | Next state |
//! |---|---|---|---|
//! | standby, for a close | the run's first event, or its head | the run closes with no successor | due |
//! | standby, for an update | a row of the run | the update has an outcome, or the run closes | due |
//! | due | a row of the entity | an attempt fails and can be retried | due, after a backoff |
//! | due | a row of the entity | any other outcome of an attempt | finished |
//! | finished | a row of the run, if that still exists | | |
//!
//! A due callback is an outbound call ([`crate::entity::calls`]). The result that it delivers is in a separate row,
//! which the state machine never loads. Both rows belong to the entity instead of the run, so they outlive the run's
//! retention.
//!
//! A run has a successor if it is retried, continues as new or is reset. Its callbacks then stay on standby, and the
//! successor gets copies of them. Callbacks that a reset does not copy become due.
//!
//! A callback's *number* identifies it within its run.

mod attach;
mod describe;
mod limits;
mod trigger;

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bristlecone_proto::entity::CallbackAttempted;
use bristlecone_proto::record::{self, CallState};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::{Callback, callback};
use bristlecone_proto::temporal::api::enums::v1::CallbackState;
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::failure::v1::{ApplicationFailureInfo, Failure};
use bristlecone_proto::time::timestamp;
use url::Url;

use crate::entity::calls::{self, CallKey, CallKind};
use crate::entity::draft::Draft;
use crate::entity::{Run, ids};
use crate::{Step, stuck};

pub(crate) use attach::{Subject, attach_to_close, attach_to_update, check, check_room, check_room_for_update};
pub(crate) use describe::{describe, describe_workflow};
pub use limits::CallbackLimits;
pub use trigger::delivered_result;
pub(crate) use trigger::{before_delete, trigger};

/// The number of a run's first update callback. Callbacks for its close are numbered from 0.
const FIRST_UPDATE_NUMBER: i64 = 1 << 32;

/// Returns the request id that a callback's receiver can use to recognize repeated deliveries.
pub fn request_id(run_id: &str, number: i64) -> String {
    let high = u128::from(ids::hash(run_id.bytes()));
    let low = u128::from(ids::hash(run_id.bytes().rev()));
    ids::uuid(high << 64 | low, number.unsigned_abs())
}

/// Returns the destination of a callback's calls: the scheme, host and port of its URL, or its task queue. It contains
/// no credentials, so it may be logged.
pub fn destination(callback: &Callback) -> String {
    match &callback.variant {
        Some(callback::Variant::Nexus(nexus)) => Url::parse(&nexus.url).map_or_default(|url| {
            let port = url.port().map_or_default(|port| format!(":{port}"));
            format!("{}://{}{port}", url.scheme(), url.host_str().unwrap_or_default())
        }),
        Some(callback::Variant::NexusHandler(handler)) => format!("worker://{}", handler.task_queue_name),
        Some(callback::Variant::Internal(_)) | None => String::new(),
    }
}

/// Returns the call of a due callback.
pub fn pending_call(run_id: &str, number: i64, due: &record::Callback) -> Option<CallKey> {
    CallKey::of(run_id, CallKind::Callback, number, &due.destination, due.call.as_ref()?)
}

/// Iterates over the callbacks of a run and of its updates. A finished callback may appear twice.
pub fn all(run: &Run) -> impl Iterator<Item = &Callback> {
    of_close(run).chain(run.callbacks.iter().filter_map(|(_, row)| row.callback.as_ref()))
}

/// Records the outcome of an attempt. Ignores it if the callback no longer waits for that attempt.
pub(crate) fn attempted(mut draft: Draft<'_>, input: &CallbackAttempted) -> Step {
    let key = (input.run_id.clone(), input.number);
    let is_awaited = |due: &&record::Callback| due.call.as_ref().is_some_and(|call| calls::awaits(call, input.attempt));
    let Some(mut due) = draft.entity().due_callbacks.get(&key).filter(is_awaited).cloned() else {
        return draft.unchanged(reply::done());
    };
    match &input.error {
        Some(message) if input.retryable => {
            let state = due.call.unwrap_or_default();
            let backoff = draft.ctx().limits.callbacks.backoff();
            due.call = Some(calls::retried(&mut draft, &state, failure(message, false), backoff));
            // The end of a step recomputes why a run is stuck (`stuck.rs`), but only for the runs that the step has
            // changed. So mark the run as changed.
            if due.call.as_ref().is_some_and(stuck::is_failing) && draft.get(&input.run_id).is_some() {
                draft.begin_quietly(&input.run_id);
            }
            draft.due_callbacks_mut().put(key, due);
        }
        error => {
            draft.due_callbacks_mut().remove(&key);
            finish(&mut draft, &input.run_id, input.number, due, error.as_deref());
        }
    }
    draft.finish(reply::done())
}

/// Records which of an imported run's close callbacks have finished. `known` has the states that the run's source
/// reported.
pub(crate) fn import_finished(run: &mut Run, known: &[record::Callback]) {
    fn target(row: &record::Callback) -> Option<&callback::Variant> {
        row.callback.as_ref()?.variant.as_ref()
    }
    let is_finished = |row: &&record::Callback| matches!(row.state(), CallbackState::Succeeded | CallbackState::Failed);
    for (number, row) in registered(run).collect::<Vec<_>>() {
        if let Some(found) = known
            .iter()
            .filter(is_finished)
            .find(|finished| target(finished) == target(&row))
        {
            let call = found.call.clone().map(|call| CallState { due: None, ..call });
            run.callbacks.put(
                number,
                record::Callback {
                    state: found.state,
                    call,
                    ..row
                },
            );
        }
    }
}

/// Iterates over the callbacks for the run's close, in the order of their numbers.
pub(crate) fn of_close(run: &Run) -> impl Iterator<Item = &Callback> {
    run.started
        .completion_callbacks
        .iter()
        .chain(&run.head.attached_callbacks)
}

/// Returns the callbacks for the run's close as they were registered, with their numbers.
fn registered(run: &Run) -> impl Iterator<Item = (i64, record::Callback)> {
    let attachments = &run.head.callback_attachments;
    let attached = attachments
        .iter()
        .flat_map(|request| (0..request.callbacks).map(move |_| Some(request)));
    let at_start = of_close(run).count().saturating_sub(attached.clone().count());
    let requests = core::iter::repeat_n(None, at_start).chain(attached);
    let rows = of_close(run).zip(requests).map(|(callback, request)| record::Callback {
        callback: Some(callback.clone()),
        registration_time: request.map_or(Some(timestamp(run.first_event_time)), |request| request.time),
        request_id: request.map_or_default(|request| request.request_id.clone()),
        state: CallbackState::Standby.into(),
        ..record::Callback::default()
    });
    // Temporal's schedules learn of a close through an internal callback, which an imported run still has. Our
    // schedules get an outbox message instead, so that callback is skipped.
    let is_scheduled = run.head.scheduled_by.is_some();
    (0..)
        .zip(rows)
        .filter(move |(_, row)| !(is_scheduled && is_internal(row)))
}

fn is_internal(row: &record::Callback) -> bool {
    match row.callback.as_ref().and_then(|callback| callback.variant.as_ref()) {
        Some(callback::Variant::Nexus(nexus)) => nexus.url == "temporal://internal",
        Some(callback::Variant::Internal(_)) => true,
        Some(callback::Variant::NexusHandler(_)) | None => false,
    }
}

/// Stores a callback's final state in its run. It succeeded unless there is an `error`.
fn finish(draft: &mut Draft<'_>, run_id: &str, number: i64, due: record::Callback, error: Option<&str>) {
    if draft.get(run_id).is_none() {
        return;
    }
    let mut call: CallState = due.call.unwrap_or_default();
    calls::finish(
        &mut call,
        draft.ctx().now.0,
        error.map(|message| failure(message, true)),
    );
    let finished = record::Callback {
        callback: due.callback,
        registration_time: due.registration_time,
        update_id: due.update_id,
        state: if error.is_some() {
            CallbackState::Failed
        } else {
            CallbackState::Succeeded
        }
        .into(),
        call: Some(call),
        ..record::Callback::default()
    };
    draft.begin_quietly(run_id);
    draft.run_mut(run_id).callbacks.put(number, finished);
}

fn failure(message: &str, non_retryable: bool) -> Failure {
    let info = ApplicationFailureInfo {
        non_retryable,
        ..ApplicationFailureInfo::default()
    };
    Failure {
        message: message.to_string(),
        failure_info: Some(FailureInfo::ApplicationFailureInfo(info)),
        ..Failure::default()
    }
}
