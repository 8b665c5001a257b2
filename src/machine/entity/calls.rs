//! Outbound calls: requests that the server sends for an entity, and repeats until they have an outcome.
//!
//! # Contract
//! A completion callback, the start of a Nexus operation and its cancellation are each a *call*, whose progress is a
//! [`CallState`]. A call is *pending* while its `due` time is set. A pending call has one [`Row::Call`], whose key is
//! derived from the state with [`CallKey::of`].
//!
//! The key contains the time of the next attempt, so the leader finds due calls by their keys. The end of a backoff
//! therefore needs no deadline and no write. Starting an attempt writes nothing either. The shard's leader reports each
//! outcome in an input that names the attempt, and an outcome that [`awaits`] rejects must be ignored. An attempt may
//! therefore be sent more than once.

use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::Reply;
use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::record::CallState;
use bristlecone_proto::temporal::api::common::v1::Callback;
use bristlecone_proto::temporal::api::enums::v1::{
    CallbackState, NexusOperationCancellationState, PendingNexusOperationState,
};
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bristlecone_proto::time::{UnixNanos, nanos, timestamp};
use prost_types::Timestamp;

use crate::callback;
use crate::entity::draft::Draft;
use crate::entity::row::Row;

/// The position of a pending call in its namespace's queue for one destination.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallKey {
    /// The unit of concurrency limits and circuit breaking: a Nexus endpoint's name, or a callback's scheme and host.
    pub destination: String,
    /// When the next attempt may start, in the shard's time.
    pub due: UnixNanos,
    /// The run that the call is for.
    pub run_id: String,
    /// The type of the call.
    pub kind: CallKind,
    /// Identifies the call among the run's calls of its kind: a scheduled event id, or the number of a callback.
    pub number: i64,
}

/// The type of a call. The discriminants are stored in keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum CallKind {
    /// Delivers a completion callback.
    Callback = 1,
    /// Starts a Nexus operation.
    NexusStart = 2,
    /// Requests the cancellation of a Nexus operation.
    NexusCancel = 3,
}

/// The delays between attempts, in nanoseconds. They double from `initial` up to `max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The delay after the first attempt.
    pub initial: i64,
    /// The longest delay, or 0 for no limit.
    pub max: i64,
}

impl CallKey {
    /// Returns the key of a call's row, or `None` if the call is not pending.
    pub fn of(run_id: &str, kind: CallKind, number: i64, destination: &str, state: &CallState) -> Option<Self> {
        let due = nanos(state.due.as_ref()?);
        Some(Self {
            destination: destination.into(),
            due,
            run_id: run_id.into(),
            kind,
            number,
        })
    }
}

impl CallKind {
    /// Returns the kind with this discriminant.
    pub fn from_tag(tag: u8) -> Option<Self> {
        [Self::Callback, Self::NexusStart, Self::NexusCancel]
            .into_iter()
            .find(|kind| *kind as u8 == tag)
    }
}

/// Returns the state of a call whose first attempt is due at `now`.
pub fn pending(now: UnixNanos) -> CallState {
    CallState {
        due: Some(timestamp(now)),
        ..CallState::default()
    }
}

/// Returns whether the call waits for the outcome of the attempt that began when `CallState::attempt` was `attempt`.
pub fn awaits(state: &CallState, attempt: i32) -> bool {
    state.due.is_some() && state.attempt == attempt
}

/// Returns when the next attempt starts, if the call is backing off at `now`.
pub fn backs_off_until(state: &CallState, now: UnixNanos) -> Option<Timestamp> {
    state.due.filter(|due| state.attempt > 0 && nanos(due) > now)
}

/// Records the last attempt of a call, with its failure if it failed. The call is no longer pending.
pub fn finish(state: &mut CallState, now: UnixNanos, failure: Option<Failure>) {
    *state = CallState {
        attempt: state.attempt.saturating_add(1),
        due: None,
        last_failure: failure,
        last_complete_time: Some(timestamp(now)),
    };
}

/// Returns `state` after an attempt that failed and will be repeated. As in Temporal, jitter shortens the delay by up
/// to a fifth.
pub(crate) fn retried(draft: &mut Draft<'_>, state: &CallState, failure: Failure, backoff: Backoff) -> CallState {
    const DOUBLINGS_MAX: u32 = 62;
    let doublings = state.attempt.unsigned_abs().min(DOUBLINGS_MAX);
    let delay = backoff.initial.max(1).saturating_mul(1 << doublings);
    let delay = if backoff.max > 0 { delay.min(backoff.max) } else { delay };
    // Shorten the delay by up to a fifth, so that calls that have failed together are not retried together.
    let delay = delay - draft.random_below(delay / 5);
    let now = draft.ctx().now.0;
    let mut next = state.clone();
    finish(&mut next, now, Some(failure));
    CallState {
        due: Some(timestamp(now.saturating_add(delay))),
        ..next
    }
}

/// Appends the row changes that replace the call row `before` with `now`.
pub fn change(before: Option<CallKey>, now: Option<CallKey>, rows: &mut Vec<Row>) {
    if before != now {
        rows.extend(before.map(|key| Row::Call { key, is_due: false }));
        rows.extend(now.map(|key| Row::Call { key, is_due: true }));
    }
}

/// Changes the state of each scheduled call in a description to blocked, if `is_blocked` selects its destination. Only
/// the shard's leader knows which circuit breakers are open. Replies that are not descriptions are left unchanged.
pub fn mark_blocked(reply: &mut Reply, is_blocked: impl Fn(&str) -> bool) {
    let mark = |(state, reason): (&mut i32, &mut String), (scheduled, blocked): (i32, i32), destination: &str| {
        if *state == scheduled && is_blocked(destination) {
            *state = blocked;
            *reason = "The circuit breaker is open.".into();
        }
    };
    let mark_callback = |fields: (&mut i32, &mut String), callback: Option<&Callback>| {
        let states = (CallbackState::Scheduled.into(), CallbackState::Blocked.into());
        mark(fields, states, &callback.map_or_default(callback::destination));
    };
    let start = (
        PendingNexusOperationState::Scheduled.into(),
        PendingNexusOperationState::Blocked.into(),
    );
    let cancel = (
        NexusOperationCancellationState::Scheduled.into(),
        NexusOperationCancellationState::Blocked.into(),
    );
    match &mut reply.kind {
        Some(ReplyKind::Describe(workflow)) => {
            for callback in &mut workflow.callbacks {
                mark_callback(
                    (&mut callback.state, &mut callback.blocked_reason),
                    callback.callback.as_ref(),
                );
            }
            for operation in &mut workflow.pending_nexus_operations {
                mark(
                    (&mut operation.state, &mut operation.blocked_reason),
                    start,
                    &operation.endpoint,
                );
                if let Some(cancellation) = &mut operation.cancellation_info {
                    mark(
                        (&mut cancellation.state, &mut cancellation.blocked_reason),
                        cancel,
                        &operation.endpoint,
                    );
                }
            }
        }
        Some(ReplyKind::DescribeStandalone(activity)) => {
            for callback in activity
                .callbacks
                .iter_mut()
                .filter_map(|callback| callback.info.as_mut())
            {
                mark_callback(
                    (&mut callback.state, &mut callback.blocked_reason),
                    callback.callback.as_ref(),
                );
            }
        }
        Some(ReplyKind::DescribeNexus(described)) => {
            for callback in described
                .completion_callbacks
                .iter_mut()
                .filter_map(|callback| callback.info.as_mut())
            {
                mark_callback(
                    (&mut callback.state, &mut callback.blocked_reason),
                    callback.callback.as_ref(),
                );
            }
            if let Some(operation) = &mut described.info {
                mark(
                    (&mut operation.state, &mut operation.blocked_reason),
                    start,
                    &operation.endpoint,
                );
                if let Some(cancellation) = &mut operation.cancellation_info {
                    mark(
                        (&mut cancellation.state, &mut cancellation.blocked_reason),
                        cancel,
                        &operation.endpoint,
                    );
                }
            }
        }
        _ => {}
    }
}
