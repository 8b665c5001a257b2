//! Applies changes of a schedule to workflow starts that it has already sent, but that are still waiting in its outbox.
//! Otherwise a paused or deleted schedule could start workflows much later.
//!
//! An *action* is one start of the schedule's workflow, and the *buffer* holds the actions that are due but not yet
//! sent. To *abort* a start is to take its message back (`entity/outbox.rs`).
//!
//! # Contract
//! A start *waits* if its delivery is blocked, for example by a quota, or if its namespace has a start rate limit. A
//! waiting start is reported as a buffered action. An action is *automatic* if it comes from the spec, and not from a
//! trigger or a backfill.
//!
//! | Event | Waiting starts that are aborted | Once the abort is confirmed, their actions |
//! |---|---|---|
//! | the schedule is deleted | all | are forgotten |
//! | its action, policies or remaining actions are updated | all | return to the buffer |
//! | it is paused | automatic ones | return to the buffer, which drops them |
//! | the catchup window ends | automatic ones | are missed, like the late actions that are buffered behind them |
//!
//! Any other start is about to take effect, and is left alone. If it is blocked later, these rules apply then.

use alloc::vec::Vec;

use bristlecone_proto::entity::send::State;
use bristlecone_proto::record::{ScheduleBuffered, ScheduleStarting};
use bristlecone_proto::time::{UnixNanos, nanos};

use super::action::REJECTION_CHARS_MAX;
use super::advance::{self, Missed};
use super::{catchup_window, is_paused};
use crate::entity::draft::Draft;
use crate::entity::outbox;

/// Handles the report that the start of `action` is blocked.
pub(crate) fn blocked(draft: &mut Draft<'_>, action: u64, message: &str) {
    if !in_flight(draft).any(|(start, _)| start.action == action) {
        // The schedule that sent the start has been deleted, so the workflow must not start.
        return outbox::abort(draft, action);
    }
    if let Some(schedule) = draft.schedule_mut() {
        schedule.head.blocked_by = message.chars().take(REJECTION_CHARS_MAX).collect();
    }
    advance::run(draft);
}

/// Aborts the automatic starts that a pause or the catchup window rules out.
pub(super) fn review(draft: &mut Draft<'_>) {
    let is_paused = draft
        .entity()
        .schedule
        .as_ref()
        .is_some_and(|schedule| is_paused(&schedule.head));
    abort(draft, |draft, start| {
        is_automatic(start) && (is_paused || is_late(draft, start))
    });
    if !in_flight(draft).any(|(_, state)| state != State::Pending)
        && let Some(schedule) = draft
            .schedule_mut()
            .filter(|schedule| !schedule.head.blocked_by.is_empty())
    {
        schedule.head.blocked_by.clear();
    }
}

/// Aborts the waiting starts that `selects` accepts.
pub(super) fn abort(draft: &mut Draft<'_>, selects: impl Fn(&Draft<'_>, &ScheduleStarting) -> bool) {
    let actions: Vec<u64> = starts(draft)
        .filter(|start| selects(draft, start))
        .map(|start| start.action)
        .collect();
    for action in actions {
        outbox::abort(draft, action);
    }
}

/// Subtracts the aborted automatic starts from a limit on actions that an update has just set. [`aborted`] adds one
/// action back for each of them, which would otherwise exceed the new limit. The remaining actions can be negative
/// until then.
pub(super) fn charge_to_new_limit(draft: &mut Draft<'_>) {
    let starts = in_flight(draft)
        .filter(|(start, state)| is_automatic(start) && *state == State::Aborted)
        .count();
    let Some(schedule) = draft.schedule_mut() else { return };
    if let Some(state) = schedule.head.state.as_mut().filter(|state| state.limited_actions) {
        state.remaining_actions = state
            .remaining_actions
            .saturating_sub(i64::try_from(starts).unwrap_or(i64::MAX));
    }
}

/// Handles the confirmation that an aborted start has not taken effect.
pub(super) fn aborted(draft: &mut Draft<'_>, start: &ScheduleStarting) {
    let is_late = is_late(draft, start);
    let buffer_max = draft.ctx().limits.schedules.buffer_max;
    let Some((action, schedule)) = start.buffered.zip(draft.schedule_mut()) else {
        return;
    };
    let head = &mut *schedule.head;
    if let Some(state) = head
        .state
        .as_mut()
        .filter(|state| state.limited_actions && !action.manual)
    {
        state.remaining_actions = state.remaining_actions.saturating_add(1);
        head.conflict_token += 1;
    }
    if is_late && !action.manual {
        advance::record_miss(draft, Missed::Late);
    } else if head.buffered.len() >= buffer_max {
        advance::record_miss(draft, Missed::BufferFull);
    } else {
        head.buffered.insert(0, action);
    }
}

/// If a start has waited beyond its catchup window, drops the automatic actions in the buffer whose own windows ended
/// during that wait.
pub(super) fn drop_late_behind(draft: &mut Draft<'_>, start: &ScheduleStarting) {
    let now = draft.now();
    if !is_late(draft, start) {
        return;
    }
    let Some(schedule) = draft.schedule_mut() else {
        return;
    };
    let earliest = now.saturating_sub(catchup_window(schedule));
    let is_missed = |action: &mut ScheduleBuffered| {
        !action.manual && action.actual_time.as_ref().is_some_and(|due| nanos(due) < earliest)
    };
    let missed = schedule.head.buffered.extract_if(.., is_missed).count();
    for _ in 0..missed {
        advance::record_miss(draft, Missed::Late);
    }
}

/// Returns when the catchup window of the next waiting automatic start ends.
pub(super) fn next_expiry(draft: &Draft<'_>) -> Option<UnixNanos> {
    starts(draft)
        .filter(|start| is_automatic(start))
        .filter_map(|start| window_end(draft, start))
        .min()
}

/// Iterates over the waiting starts.
pub(super) fn starts<'d>(draft: &'d Draft<'_>) -> impl Iterator<Item = &'d ScheduleStarting> {
    let is_limited = draft.ctx().limits.schedule_starts_per_second > 0.0;
    in_flight(draft).filter_map(move |(start, state)| match state {
        State::Pending => is_limited.then_some(start),
        State::Blocked => Some(start),
        State::Aborted => None,
    })
}

/// Iterates over the starts that have no reply yet, with the states of their messages.
pub(super) fn in_flight<'d>(draft: &'d Draft<'_>) -> impl Iterator<Item = (&'d ScheduleStarting, State)> {
    let entity = draft.entity();
    let starts = entity.schedule.iter().flat_map(|schedule| &schedule.head.starting);
    starts.filter_map(|start| Some((start, entity.sends.get(&start.action)?.state())))
}

fn is_automatic(start: &ScheduleStarting) -> bool {
    start.buffered.is_some_and(|action| !action.manual)
}

fn is_late(draft: &Draft<'_>, start: &ScheduleStarting) -> bool {
    window_end(draft, start).is_some_and(|end| end <= draft.now())
}

fn window_end(draft: &Draft<'_>, start: &ScheduleStarting) -> Option<UnixNanos> {
    Some(nanos(start.window_start.as_ref()?).saturating_add(catchup_window(draft.entity().schedule.as_ref()?)))
}
