//! Advances a schedule: buffers due and backfilled actions, starts buffered actions, and sets the next deadline.

use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::temporal::api::enums::v1::ScheduleOverlapPolicy;
use bristlecone_proto::{Message, record};

use super::describe::{FutureTimes, future_times};
use super::{ActionTime, BUFFER_MAX, action, overlap, seed, spend, start_workflow, time_skipping};
use crate::entity::Schedule;
use crate::entity::draft::Draft;
use crate::time::{SECOND, UnixNanos, duration_nanos, nanos, timestamp};

/// Maximum number of due times that one step processes. The next step handles the rest.
const TIMES_MAX: usize = 10_000;
/// Search budget of one step, shared by due times, backfills and the search for the next time.
const STEP_PROBES: usize = 40_000;
/// Delay after a step that exhausted its search budget. A crafted spec can keep a search running indefinitely, and
/// this delay limits it to a small share of one core.
const SEARCH_BACKOFF: i64 = SECOND / 10;
/// A search that used more probes than this persists its progress, so that the next search does not repeat the work.
const CHECKPOINT_PROBES: usize = 1_000;
/// Maximum number of backfill times that one step buffers.
const BACKFILL_TIMES_MAX: usize = 100;
/// Backfills stop at half the buffer, which leaves space for regular actions.
const BACKFILL_BUFFER_MAX: usize = BUFFER_MAX / 2;
/// Maximum number of starts in flight.
const STARTS_MAX: usize = 100;
/// Maximum total size of the starts in flight. Each carries the workflow's input, and a step's messages must fit in
/// one log entry.
const STARTS_BYTES_MAX: usize = 8 << 20;
/// Maximum total size of the starts that one step sends. The remaining starts are sent when the replies arrive.
const STEP_STARTS_BYTES_MAX: usize = 1 << 20;
/// Delay before retrying starts that were held back because the node was low on memory.
const MEMORY_BACKOFF: i64 = SECOND / 2;
/// How long a schedule with no actions left is kept.
const RETENTION: i64 = 7 * 24 * 3_600 * SECOND;

/// The reason why a due action did not start a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missed {
    /// The action was overdue by more than the catchup window.
    Late,
    /// The overlap policy skipped the action because an earlier run was still open.
    Overlap,
    /// The buffer was full.
    BufferFull,
    /// The start was rejected, for example because the workflow id was in use.
    Rejected,
}

/// Counts a missed action.
pub(super) fn record_miss(draft: &mut Draft<'_>, reason: Missed) {
    let Some(schedule) = draft.schedule_mut() else { return };
    if matches!(reason, Missed::Overlap | Missed::BufferFull) {
        schedule.head.skipped_actions = schedule.head.skipped_actions.saturating_add(1);
    }
    match reason {
        Missed::Late => schedule.head.missed_catchup_window += 1,
        Missed::Overlap => schedule.head.overlap_skipped += 1,
        Missed::BufferFull => schedule.head.buffer_dropped += 1,
        // `ScheduleInfo` has no counter for rejected starts.
        Missed::Rejected => {}
    }
    draft.missed.push(reason);
}

/// Does all the work that is currently due, within the step's budget, and sets the next deadline.
pub(super) fn run(draft: &mut Draft<'_>) {
    let mut probes = STEP_PROBES;
    let caught_up = buffer_due_times(draft, &mut probes);
    buffer_backfills(draft, &mut probes);
    let is_held = drain_buffer(draft);
    set_deadline(draft, caught_up, is_held, probes);
}

/// Processes due actions under the current definition. Call this before changing the schedule. After a failover, a
/// pause request can arrive before the overdue wake, and would otherwise drop the actions that were already due.
pub(super) fn catch_up(draft: &mut Draft<'_>) {
    let mut probes = STEP_PROBES;
    buffer_due_times(draft, &mut probes);
    drain_buffer(draft);
}

/// Buffers the actions that are due. Returns `false` if it stopped at a limit and more may be due.
fn buffer_due_times(draft: &mut Draft<'_>, probes: &mut usize) -> bool {
    let now = draft.now();
    let Some(schedule) = &draft.entity().schedule else { return true };
    let Ok(spec) = schedule.spec.clone() else { return true };
    let seed = seed(draft, schedule);
    if !takes_actions(schedule) {
        // Times that pass while the schedule is paused are not caught up later.
        set_processed(draft, now);
        return true;
    }
    let window = duration_nanos(schedule.definition.policies.as_ref().and_then(|p| p.catchup_window.as_ref()));
    let updated = schedule.head.update_time.as_ref().map_or(i64::MIN, nanos);
    let processed = schedule.head.processed.as_ref().map_or(now, nanos);
    let mut search = spec.after(&seed, processed, *probes).until(now);
    let mut taken = 0;
    for next in search.by_ref().take_while(|next| next.actual <= now).take(TIMES_MAX) {
        taken += 1;
        set_processed(draft, next.actual);
        if next.actual < updated {
            continue;
        }
        if now.saturating_sub(next.actual) > window {
            record_miss(draft, Missed::Late);
            continue;
        }
        buffer(draft, next, ScheduleOverlapPolicy::Unspecified, false);
    }
    if search.probes() > CHECKPOINT_PROBES {
        set_processed(draft, search.searched_until().min(now));
    }
    charge(draft, probes, search.probes());
    taken < TIMES_MAX && !search.is_exhausted()
}

/// Charges the `used` probes to the step and subtracts them from the budget that is `left`.
fn charge(draft: &Draft<'_>, left: &mut usize, used: usize) {
    spend(draft, used);
    *left = left.saturating_sub(used);
}

/// Skips the past times that match an updated spec. No action runs for these times, and there may be millions of them
/// since the last action. Times that jitter could move into the future are kept.
pub(super) fn skip_past_times(draft: &mut Draft<'_>) {
    let Some(schedule) = &draft.entity().schedule else { return };
    let jitter = duration_nanos(schedule.definition.spec.as_ref().and_then(|spec| spec.jitter.as_ref())).max(0);
    let earliest = draft.now().saturating_sub(jitter).saturating_sub(SECOND);
    set_processed(draft, earliest);
}

fn set_processed(draft: &mut Draft<'_>, at: UnixNanos) {
    if let Some(schedule) = draft.schedule_mut()
        && schedule.head.processed.as_ref().is_none_or(|processed| nanos(processed) < at)
    {
        schedule.head.processed = Some(timestamp(at));
    }
}

/// Adds an action to the buffer, or counts it as missed if the buffer is full.
pub(super) fn buffer(draft: &mut Draft<'_>, at: ActionTime, overlap_policy: ScheduleOverlapPolicy, manual: bool) {
    let Some(schedule) = draft.schedule_mut() else { return };
    let head = &mut *schedule.head;
    if head.buffered.len() >= BUFFER_MAX {
        return record_miss(draft, Missed::BufferFull);
    }
    head.buffered.push(record::ScheduleBuffered {
        nominal_time: Some(timestamp(at.nominal)),
        actual_time: Some(timestamp(at.actual)),
        overlap_policy: overlap_policy.into(),
        manual,
    });
    head.ask_running = true;
    // Request cancellation again for each action: a successor of the run may not have seen the earlier request.
    for run in &mut head.running {
        run.cancel_sent = false;
    }
}

/// Buffers the next actions of the pending backfills, in order.
fn buffer_backfills(draft: &mut Draft<'_>, probes: &mut usize) {
    let Some(schedule) = &draft.entity().schedule else { return };
    let Ok(spec) = schedule.spec.clone() else { return };
    let seed = seed(draft, schedule);
    let mut left = BACKFILL_TIMES_MAX;
    while left > 0
        && *probes > 0
        && let Some(schedule) = &draft.entity().schedule
        && schedule.head.buffered.len() < BACKFILL_BUFFER_MAX
        && let Some(backfill) = schedule.head.backfills.first().copied()
    {
        let end = backfill.end_time.as_ref().map_or(0, nanos);
        let (mut after, mut done) = (backfill.start_time.as_ref().map_or(0, nanos), true);
        let mut times = spec.after(&seed, after, *probes).until(end);
        while let Some(next) = times.next().filter(|next| next.actual <= end) {
            if left == 0 {
                done = false;
                break;
            }
            buffer(draft, next, backfill.overlap_policy(), true);
            after = next.actual;
            left -= 1;
        }
        charge(draft, probes, times.probes());
        done &= !times.is_exhausted();
        let Some(schedule) = draft.schedule_mut() else { return };
        if done {
            schedule.head.backfills.remove(0);
        } else if let Some(first) = schedule.head.backfills.first_mut() {
            first.start_time = Some(timestamp(after.max(times.searched_until())));
        }
    }
}

/// Starts the buffered actions that the overlap policies allow.
///
/// Returns `true` if the caller must arrange a retry. That is the case if low memory prevented the starts and no
/// earlier start is in flight, because then no reply will arrive to trigger another attempt.
fn drain_buffer(draft: &mut Draft<'_>) -> bool {
    let mut workflow_bytes = None;
    loop {
        let Some(schedule) = &draft.entity().schedule else { return false };
        let definition = schedule.definition.clone();
        let Some(workflow) = start_workflow(definition.action.as_ref()) else {
            // The schedule has no action, so discard all pending work.
            if let Some(schedule) = draft.schedule_mut() {
                schedule.head.buffered.clear();
                schedule.head.backfills.clear();
            }
            return false;
        };
        watch_running(draft);
        let Some(schedule) = &draft.entity().schedule else { return false };
        let head = &schedule.head;
        if head.buffered.is_empty() {
            return false;
        }
        let capacity =
            start_capacity(*workflow_bytes.get_or_insert_with(|| workflow.encoded_len()), head.starting.len());
        let capacity = capacity.min(draft.ctx().schedule_starts_max);
        if capacity == 0 {
            return head.starting.is_empty();
        }
        let is_running = !head.running.is_empty() || head.starting.iter().any(|start| !start.overlapping);
        let default = definition.policies.unwrap_or_default().overlap_policy();
        let mut plan = if head.running.iter().any(|run| run.asked) {
            overlap::plan_while_unknown(&head.buffered, default)
        } else {
            overlap::plan(&head.buffered, is_running, default)
        };
        // Starts beyond the limit go back to the front of the buffer.
        let later = plan.overlapping.split_off(plan.overlapping.len().min(capacity));
        drop(plan.kept.splice(0..0, later));
        if let Some(schedule) = draft.schedule_mut() {
            schedule.head.buffered = plan.kept;
        }
        for _ in 0..plan.skipped {
            record_miss(draft, Missed::Overlap);
        }
        let overlapping = plan.overlapping.into_iter().map(|start| (start, true));
        let starts: Vec<_> = overlapping.chain(plan.exclusive.map(|start| (start, false))).collect();
        let mut dropped = false;
        for (start, overlapping) in starts {
            if consume_action(draft, start.manual) {
                action::send_start(draft, workflow, &start, overlapping);
            } else {
                dropped = true;
            }
        }
        if plan.terminate {
            action::send_terminate(draft);
        } else if plan.cancel {
            action::send_cancel(draft);
        }
        if !dropped {
            return false;
        }
    }
}

/// Returns how many more starts of this encoded size the step may send, given the number already in flight.
fn start_capacity(workflow_bytes: usize, in_flight: usize) -> usize {
    let fitting = |bytes_max: usize| (bytes_max / workflow_bytes.max(1)).clamp(1, STARTS_MAX);
    fitting(STARTS_BYTES_MAX).saturating_sub(in_flight).min(fitting(STEP_STARTS_BYTES_MAX))
}

/// Asks the running workflows whether they are still open, if a buffered action depends on that.
fn watch_running(draft: &mut Draft<'_>) {
    let Some(schedule) = &draft.entity().schedule else { return };
    let head = &schedule.head;
    if !head.ask_running || head.buffered.is_empty() {
        return;
    }
    let default = schedule.definition.policies.unwrap_or_default().overlap_policy();
    let matters = head.buffered.iter().any(|start| overlap::policy(start, default) != ScheduleOverlapPolicy::AllowAll);
    let runs: Vec<String> =
        head.running.iter().filter(|run| matters && !run.asked).map(|run| run.first_run_id.clone()).collect();
    for run in runs {
        action::send_watch(draft, &run);
    }
    if let Some(schedule) = draft.schedule_mut() {
        schedule.head.ask_running = false;
    }
}

/// Returns whether the schedule takes automatic actions: it is not paused and has actions remaining.
pub(super) fn takes_actions(schedule: &Schedule) -> bool {
    let Some(state) = &schedule.head.state else { return true };
    !state.paused && (!state.limited_actions || state.remaining_actions > 0)
}

/// Returns whether an action may run, and decrements the remaining actions if they are limited. Manual actions always
/// run and are not counted.
fn consume_action(draft: &mut Draft<'_>, manual: bool) -> bool {
    if manual {
        return true;
    }
    let Some(schedule) = draft.schedule_mut() else { return false };
    if !takes_actions(schedule) {
        return false;
    }
    let head = &mut *schedule.head;
    if let Some(state) = head.state.as_mut().filter(|state| state.limited_actions) {
        state.remaining_actions -= 1;
        head.conflict_token += 1;
    }
    true
}

/// Sets the schedule's next deadline, or removes the schedule if it is idle and its retention has expired.
fn set_deadline(draft: &mut Draft<'_>, caught_up: bool, is_held: bool, probes: usize) {
    let now = draft.now();
    let Some(schedule) = &draft.entity().schedule else { return };
    let next = if !caught_up || can_backfill(schedule) {
        Some(if probes == 0 { now.saturating_add(SEARCH_BACKOFF) } else { now })
    } else {
        next_time(draft, schedule, probes)
    };
    let retry = is_held.then(|| now.saturating_add(MEMORY_BACKOFF));
    let next = time_skipping::advance(draft, next.into_iter().chain(retry).min());
    let Some(schedule) = &draft.entity().schedule else { return };
    let wake = next.or_else(|| removal_time(schedule));
    if next.is_none() && wake.is_some_and(|wake| wake <= now) {
        draft.set_schedule(None);
        return;
    }
    let wake = wake.map(timestamp);
    if let Some(schedule) = draft.schedule_mut()
        && schedule.head.wake != wake
    {
        schedule.head.wake = wake;
    }
}

/// Returns whether a pending backfill can make progress now.
fn can_backfill(schedule: &Schedule) -> bool {
    let head = &schedule.head;
    !head.backfills.is_empty()
        && schedule.spec.is_ok()
        && head.buffered.len() < BACKFILL_BUFFER_MAX
        && head.starting.len() < STARTS_MAX
        && !head.running.iter().any(|run| run.asked)
}

/// Returns the time of the next action or, if the search exhausts its budget, the time at which to resume it.
fn next_time(draft: &Draft<'_>, schedule: &Schedule, probes: usize) -> Option<UnixNanos> {
    if !takes_actions(schedule) {
        return None;
    }
    let FutureTimes { times, stopped_at, probes } = future_times(schedule, &seed(draft, schedule), 0, 1, probes);
    spend(draft, probes);
    times.first().copied().or(stopped_at.map(|at| at.max(draft.now().saturating_add(SEARCH_BACKOFF))))
}

/// Returns when the schedule will be removed if it stays idle.
fn removal_time(schedule: &Schedule) -> Option<UnixNanos> {
    let head = &schedule.head;
    if head.state.as_ref().is_some_and(|state| state.paused) || !head.backfills.is_empty() || !head.starting.is_empty()
    {
        return None;
    }
    let last_action = head.recent_actions.last().and_then(|action| action.actual_time);
    // A fast-forward must not remove the schedule before its caller has seen it complete.
    let skipped_to = head.time_skipping.as_ref().and_then(|skipping| skipping.fast_forward_target);
    let last = [last_action, head.create_time, head.update_time, skipped_to].iter().flatten().map(nanos).max();
    last.map(|last| last.saturating_add(RETENTION))
}
