//! Detects local activities that keep failing. They run inside workflow tasks, so only the SDKs' records show them.
//!
//! `workflow/fold.rs` calls this module for the events that matter.
//!
//! # Contract
//! - For a long backoff, an SDK records a marker with the failure and starts a timer. The backoff is remembered until
//!   the timer is canceled, or has fired and a workflow task has completed.
//! - For a short backoff, the SDK retries in memory and counts the retries in its workflow task heartbeats. The counts
//!   are added up until a local activity has an outcome or the heartbeats end.
//!
//! A marker that cannot be read, for example because a codec has encrypted it, is ignored.

use alloc::format;
use alloc::string::String;

use bristlecone_proto::record::LocalBackoff;
use bristlecone_proto::temporal::api::history::v1::{
    MarkerRecordedEventAttributes, TimerStartedEventAttributes, WorkflowTaskCompletedEventAttributes,
};
use bristlecone_proto::time::{NANOS_PER_MS, duration_nanos};
use serde_json::Value;

use super::{FAILURES_MIN, REASONS_MAX, is_benign, workflow_type};
use crate::entity::Run;

/// The marker's name in the SDKs that are built on Temporal's Rust core.
const CORE_MARKER: &str = "core_local_activity";
/// The marker's name in the Go and Java SDKs.
const MARKER: &str = "LocalActivity";
/// Larger marker details are not parsed. The details that the SDKs write have about 300 bytes.
const DETAIL_BYTES_MAX: usize = 1_024;
/// SDKs round the length of a backoff's timer, so a timer matches a backoff if they differ by at most this much.
const ROUNDING_MS: u64 = 1_000;

/// Folds a completed workflow task, and forgets the backoffs whose timers are no longer pending. If such an activity
/// has failed again, the task's commands, which are folded next, record its new backoff.
pub(crate) fn task_completed(run: &mut Run, completed: &WorkflowTaskCompletedEventAttributes) {
    let retries = completed
        .metering_metadata
        .as_ref()
        .map_or(0, |metering| metering.nonfirst_local_activity_execution_attempts);
    if retries > 0 || run.head.stuck_state.is_some() {
        let state = run.head.stuck_state.get_or_insert_default();
        state.local_retries = state.local_retries.saturating_add(retries);
        state
            .local_backoffs
            .retain(|backoff| run.timers.contains(&backoff.timer_event_id));
    }
}

/// Folds a marker.
pub(crate) fn marker_recorded(run: &mut Run, marker_event_id: i64, marker: &MarkerRecordedEventAttributes) {
    if ![CORE_MARKER, MARKER].contains(&marker.marker_name.as_str()) {
        return;
    }
    if let Some(state) = &mut run.head.stuck_state {
        state.local_retries = 0;
    }
    // The Java SDK wraps the activity's failure, so check the cause too.
    let mut failures = marker
        .failure
        .iter()
        .chain(marker.failure.as_ref().and_then(|failure| failure.cause.as_deref()));
    if marker.failure.is_none() || failures.any(is_benign) {
        return;
    }
    let Some(backoff) = read(marker).filter(|backoff| backoff.backoff_ms > 0) else {
        return;
    };
    let backoffs = &mut run.head.stuck_state.get_or_insert_default().local_backoffs;
    backoffs.push(LocalBackoff {
        marker_event_id,
        ..backoff
    });
    backoffs.sort_by_key(|backoff| core::cmp::Reverse(backoff.attempt));
    backoffs.truncate(REASONS_MAX);
}

/// Folds the start of a timer, which may be that of a backoff.
pub(crate) fn timer_started(run: &mut Run, event_id: i64, timer: &TimerStartedEventAttributes) {
    let Some(state) = &mut run.head.stuck_state else { return };
    let length_ms = duration_nanos(timer.start_to_fire_timeout.as_ref()) / NANOS_PER_MS;
    // A `timer_event_id` of 0 means that the backoff has no timer yet.
    let fits = |backoff: &&mut LocalBackoff| {
        backoff.timer_event_id == 0 && backoff.backoff_ms.abs_diff(length_ms) <= ROUNDING_MS
    };
    if let Some(backoff) = state.local_backoffs.iter_mut().find(fits) {
        backoff.timer_event_id = event_id;
    }
}

/// Folds the cancellation of a timer.
pub(crate) fn timer_canceled(run: &mut Run, started_event_id: i64) {
    if let Some(state) = &mut run.head.stuck_state {
        state
            .local_backoffs
            .retain(|backoff| backoff.timer_event_id != started_event_id);
    }
}

/// Resets the count of retries that a worker has made in memory, once the run has no workflow task in which they could
/// continue.
pub(super) fn end_of_step(run: &mut Run) {
    if run.head.workflow_task.is_none()
        && run
            .head
            .stuck_state
            .as_ref()
            .is_some_and(|state| state.local_retries > 0)
    {
        run.head.stuck_state.get_or_insert_default().local_retries = 0;
    }
}

/// Iterates over the local activities that wait for their next attempt.
pub(super) fn backoffs(run: &Run) -> impl Iterator<Item = &LocalBackoff> {
    let all = run.head.stuck_state.iter().flat_map(|state| &state.local_backoffs);
    all.filter(|backoff| backoff.timer_event_id != 0 && run.is_running())
}

pub(super) fn reasons(run: &Run) -> impl Iterator<Item = String> {
    let retries = run.head.stuck_state.as_ref().map_or(0, |state| state.local_retries);
    let in_memory =
        (retries >= FAILURES_MIN.unsigned_abs()).then(|| format!("LocalActivityRetrying:{}", workflow_type(run)));
    let failing = backoffs(run).filter(|backoff| backoff.attempt >= FAILURES_MIN);
    failing
        .map(|backoff| format!("LocalActivityFailing:{}", backoff.activity_type))
        .chain(in_memory)
}

/// Reads the type, the attempt and the backoff. The core, Java and Go SDKs each have their own layout.
fn read(marker: &MarkerRecordedEventAttributes) -> Option<LocalBackoff> {
    let detail = |key: &str| -> Option<Value> {
        let payload = marker
            .details
            .get(key)?
            .payloads
            .first()
            .filter(|payload| payload.data.len() <= DETAIL_BYTES_MAX)?;
        serde_json::from_slice(&payload.data).ok()
    };
    let number = |value: &Value, path: &str| value.pointer(path)?.as_i64();
    let (name, attempt, backoff_ms) = if marker.marker_name == CORE_MARKER {
        let data = detail("data")?;
        let whole_ms = number(&data, "/backoff/seconds")?.saturating_mul(1_000);
        let backoff_ms = whole_ms.saturating_add(number(&data, "/backoff/nanos").unwrap_or(0) / NANOS_PER_MS);
        (
            data.get("activity_type")?.clone(),
            number(&data, "/attempt")?,
            backoff_ms,
        )
    } else if let Some(meta) = detail("meta") {
        (detail("type")?, number(&meta, "/atpt")?, number(&meta, "/backoff")?)
    } else {
        let data = detail("data")?;
        (
            data.get("ActivityType")?.clone(),
            number(&data, "/Attempt")?,
            number(&data, "/Backoff")? / NANOS_PER_MS,
        )
    };
    let activity_type = name.as_str()?.into();
    let attempt = attempt.try_into().ok()?;
    Some(LocalBackoff {
        activity_type,
        attempt,
        backoff_ms,
        ..LocalBackoff::default()
    })
}
