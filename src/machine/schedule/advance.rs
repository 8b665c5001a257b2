//! What a schedule does by itself: it takes the times that have come, works off backfills and its buffer, and
//! notes when it has to be woken.

use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::ScheduleOverlapPolicy;
use prost::Message;

use super::show::{FutureTimes, future_times};
use super::{BUFFER_MAX, Next, SECOND, action, buffer as overlap, seed, spend, start_workflow};
use crate::entity::Schedule;
use crate::entity::draft::Draft;
use crate::time::{UnixNanos, duration_nanos, nanos, timestamp};

/// Times that one step looks at; the next step goes on.
const TIMES_MAX: usize = 10_000;
/// Search budget that due times, all backfills and the next time share in one step.
const STEP_LOOKS: usize = 40_000;
/// Pause after a step that used up its search budget. A spec can be made so that searches never end, and the pause
/// limits it to a small share of a core.
const SEARCH_PAUSE: i64 = SECOND / 10;
/// A search that took more looks than this records how far it came, so that the next one does not repeat them.
const RESUME_FROM_LOOKS: usize = 1_000;
/// Times of a backfill that one step takes.
const BACKFILL_TIMES_MAX: usize = 100;
/// Backfills leave the other half of the buffer to the spec's own times.
const BACKFILL_BUFFER_MAX: usize = BUFFER_MAX / 2;
/// Starts that are under way at once.
const STARTS_MAX: usize = 100;
/// Bytes of them: each carries the workflow's input, and what one step sends has to fit into one entry of the log.
const STARTS_BYTES_MAX: usize = 8 << 20;
/// Bytes of the starts that one step sends; their answers send the next ones.
const STEP_STARTS_BYTES_MAX: usize = 1 << 20;
/// Pause before a schedule tries again to send starts that the node had no memory for.
const MEMORY_PAUSE: i64 = SECOND / 2;
/// How long a schedule that has nothing to do any more stays.
const RETENTION: i64 = 7 * 24 * 3_600 * SECOND;

/// Why an action that was due led to no run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missed {
    /// Its time was longer ago than the catchup window.
    Late,
    /// A former run was open, and the overlap policy skips it then.
    Overlap,
    /// Too many others were waiting.
    BufferFull,
    /// The start was refused: the workflow id is taken, for instance.
    Refused,
}

/// Counts an action that is left out.
pub(super) fn miss(draft: &mut Draft<'_>, why: Missed) {
    let Some(schedule) = draft.schedule_mut() else { return };
    match why {
        Missed::Late => schedule.head.missed_catchup_window += 1,
        Missed::Overlap => schedule.head.overlap_skipped += 1,
        Missed::BufferFull => schedule.head.buffer_dropped += 1,
        // The API's description of a schedule has no place for it.
        Missed::Refused => {}
    }
    draft.missed.push(why);
}

/// Everything that can be done now.
pub(super) fn go_on(draft: &mut Draft<'_>) {
    let mut looks = STEP_LOOKS;
    let all_taken = take_times(draft, &mut looks);
    take_backfills(draft, &mut looks);
    let is_held = work_off(draft);
    note_wake(draft, all_taken, is_held, looks);
}

/// Before the schedule is changed: what was due by now was due as the schedule was. After a failover a pause may come
/// before the wake, and would drop it.
pub(super) fn catch_up(draft: &mut Draft<'_>) {
    let mut looks = STEP_LOOKS;
    take_times(draft, &mut looks);
    work_off(draft);
}

/// Buffers the actions whose times have come. Says whether no more are left.
fn take_times(draft: &mut Draft<'_>, looks: &mut usize) -> bool {
    let now = draft.now();
    let Some(schedule) = &draft.entity().schedule else { return true };
    let Ok(spec) = schedule.spec.clone() else { return true };
    let seed = seed(draft, schedule);
    if !takes_actions(schedule) {
        // Time that was spent paused is not made up for.
        set_processed(draft, now);
        return true;
    }
    let window = duration_nanos(schedule.definition.policies.as_ref().and_then(|p| p.catchup_window.as_ref()));
    let updated = schedule.head.update_time.as_ref().map_or(i64::MIN, nanos);
    let processed = schedule.head.processed.as_ref().map_or(now, nanos);
    let mut search = spec.after(&seed, processed, *looks).until(now);
    let mut taken = 0;
    for next in search.by_ref().take_while(|next| next.actual <= now).take(TIMES_MAX) {
        taken += 1;
        set_processed(draft, next.actual);
        if next.actual < updated {
            continue;
        }
        if now.saturating_sub(next.actual) > window {
            miss(draft, Missed::Late);
            continue;
        }
        buffer(draft, next, ScheduleOverlapPolicy::Unspecified, false);
    }
    if search.looks() > RESUME_FROM_LOOKS {
        set_processed(draft, search.cleared().min(now));
    }
    charge(draft, looks, search.looks());
    taken < TIMES_MAX && !search.is_exhausted()
}

/// Takes the looks that a search `used` from what is `left` of the step's budget.
fn charge(draft: &Draft<'_>, left: &mut usize, used: usize) {
    spend(draft, used);
    *left = left.saturating_sub(used);
}

/// Leaves out what a new spec names before now: nothing of it is taken, and there may be millions of times since the
/// last action. Those that jitter may move past now stay.
pub(super) fn pass_over(draft: &mut Draft<'_>) {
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

/// One more action that waits.
pub(super) fn buffer(draft: &mut Draft<'_>, at: Next, overlap_policy: ScheduleOverlapPolicy, manual: bool) {
    let Some(schedule) = draft.schedule_mut() else { return };
    let head = &mut *schedule.head;
    if head.buffered.len() >= BUFFER_MAX {
        return miss(draft, Missed::BufferFull);
    }
    head.buffered.push(record::ScheduleBuffered {
        nominal_time: Some(timestamp(at.nominal)),
        actual_time: Some(timestamp(at.actual)),
        overlap_policy: overlap_policy.into(),
        manual,
    });
    head.ask_running = true;
    // Each action asks again: a run that took the place of one that was to cancel has not heard of it.
    for run in &mut head.running {
        run.cancel_sent = false;
    }
}

/// Takes the next times of the first backfill, and of those after it.
fn take_backfills(draft: &mut Draft<'_>, looks: &mut usize) {
    let Some(schedule) = &draft.entity().schedule else { return };
    let Ok(spec) = schedule.spec.clone() else { return };
    let seed = seed(draft, schedule);
    let mut left = BACKFILL_TIMES_MAX;
    while left > 0
        && *looks > 0
        && let Some(schedule) = &draft.entity().schedule
        && schedule.head.buffered.len() < BACKFILL_BUFFER_MAX
        && let Some(backfill) = schedule.head.backfills.first().copied()
    {
        let end = backfill.end_time.as_ref().map_or(0, nanos);
        let (mut after, mut done) = (backfill.start_time.as_ref().map_or(0, nanos), true);
        let mut times = spec.after(&seed, after, *looks).until(end);
        while let Some(next) = times.next().filter(|next| next.actual <= end) {
            if left == 0 {
                done = false;
                break;
            }
            buffer(draft, next, backfill.overlap_policy(), true);
            after = next.actual;
            left -= 1;
        }
        charge(draft, looks, times.looks());
        done &= !times.is_exhausted();
        let Some(schedule) = draft.schedule_mut() else { return };
        if done {
            schedule.head.backfills.remove(0);
        } else if let Some(first) = schedule.head.backfills.first_mut() {
            first.start_time = Some(timestamp(after.max(times.cleared())));
        }
    }
}

/// Starts what the overlap policies let start, as far as it is known what runs. Returns whether the node's
/// lack of memory holds back actions that no answer will release.
fn work_off(draft: &mut Draft<'_>) -> bool {
    let mut workflow_bytes = None;
    loop {
        let Some(schedule) = &draft.entity().schedule else { return false };
        let definition = schedule.definition.clone();
        let Some(workflow) = start_workflow(definition.action.as_ref()) else {
            // Nothing is to be done: nothing waits.
            if let Some(schedule) = draft.schedule_mut() {
                schedule.head.buffered.clear();
                schedule.head.backfills.clear();
            }
            return false;
        };
        ask_running(draft);
        let Some(schedule) = &draft.entity().schedule else { return false };
        let head = &schedule.head;
        if head.buffered.is_empty() {
            return false;
        }
        let room = room_for_starts(*workflow_bytes.get_or_insert_with(|| workflow.encoded_len()), head.starting.len());
        let room = room.min(draft.ctx().schedule_starts_max);
        if room == 0 {
            return head.starting.is_empty();
        }
        let is_running = !head.running.is_empty() || head.starting.iter().any(|start| !start.overlapping);
        let default = definition.policies.unwrap_or_default().overlap_policy();
        let mut plan = if head.running.iter().any(|run| run.asked) {
            overlap::regardless(&head.buffered, default)
        } else {
            overlap::plan(&head.buffered, is_running, default)
        };
        // What there is no room for waits in front of the others.
        let later = plan.overlapping.split_off(plan.overlapping.len().min(room));
        drop(plan.kept.splice(0..0, later));
        if let Some(schedule) = draft.schedule_mut() {
            schedule.head.buffered = plan.kept;
        }
        for _ in 0..plan.skipped {
            miss(draft, Missed::Overlap);
        }
        let overlapping = plan.overlapping.into_iter().map(|start| (start, true));
        let starts: Vec<_> = overlapping.chain(plan.alone.map(|start| (start, false))).collect();
        let mut dropped = false;
        for (start, overlapping) in starts {
            if take_one(draft, start.manual) {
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

/// How many starts of a workflow with this encoded size the step may send beside those that are `under_way`.
fn room_for_starts(workflow_bytes: usize, under_way: usize) -> usize {
    let fitting = |bytes_max: usize| (bytes_max / workflow_bytes.max(1)).clamp(1, STARTS_MAX);
    fitting(STARTS_BYTES_MAX).saturating_sub(under_way).min(fitting(STEP_STARTS_BYTES_MAX))
}

/// Asks after the workflows that were running when last heard of, if that matters to what is in the buffer.
fn ask_running(draft: &mut Draft<'_>) {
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

/// Whether the spec's times lead to actions at all.
pub(super) fn takes_actions(schedule: &Schedule) -> bool {
    let Some(state) = &schedule.head.state else { return true };
    !state.paused && (!state.limited_actions || state.remaining_actions > 0)
}

/// Whether an action may be taken, which counts if there are only so many. Manual ones always may.
fn take_one(draft: &mut Draft<'_>, manual: bool) -> bool {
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

fn note_wake(draft: &mut Draft<'_>, all_taken: bool, is_held: bool, looks: usize) {
    let now = draft.now();
    let Some(schedule) = &draft.entity().schedule else { return };
    let next = if !all_taken || can_backfill(schedule) {
        Some(if looks == 0 { now.saturating_add(SEARCH_PAUSE) } else { now })
    } else {
        next_time(draft, schedule, looks)
    };
    let retry = is_held.then(|| now.saturating_add(MEMORY_PAUSE));
    let next = next.into_iter().chain(retry).min();
    let wake = next.or_else(|| removal(schedule));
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

/// Whether the next times of a backfill have room in the buffer, and will leave it.
fn can_backfill(schedule: &Schedule) -> bool {
    let head = &schedule.head;
    !head.backfills.is_empty()
        && schedule.spec.is_ok()
        && head.buffered.len() < BACKFILL_BUFFER_MAX
        && head.starting.len() < STARTS_MAX
        && !head.running.iter().any(|run| run.asked)
}

/// The next time at which an action is to be taken or, if the search runs out of budget, at which it has to go on.
fn next_time(draft: &Draft<'_>, schedule: &Schedule, looks: usize) -> Option<UnixNanos> {
    if !takes_actions(schedule) {
        return None;
    }
    let FutureTimes { times, stopped_at, looks } = future_times(schedule, &seed(draft, schedule), 0, 1, looks);
    spend(draft, looks);
    times.first().copied().or(stopped_at.map(|at| at.max(draft.now().saturating_add(SEARCH_PAUSE))))
}

/// When the schedule goes, if nothing else happens to it.
fn removal(schedule: &Schedule) -> Option<UnixNanos> {
    let head = &schedule.head;
    if head.state.as_ref().is_some_and(|state| state.paused) || !head.backfills.is_empty() || !head.starting.is_empty()
    {
        return None;
    }
    let last_action = head.recent_actions.last().and_then(|action| action.actual_time);
    let last = [last_action, head.create_time, head.update_time].iter().flatten().map(nanos).max();
    last.map(|last| last.saturating_add(RETENTION))
}
