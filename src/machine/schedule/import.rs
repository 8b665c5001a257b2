//! Imports a schedule so that it continues where its source stopped. The *source* is where the schedule comes from, and
//! `import.rs` at the top of this crate calls this module.
//!
//! A *copy* is an import that a migration keeps up to date while Temporal still runs the original. Any other import is
//! a *restore*. A *probe* is the unit in which a search for a schedule's times counts its work (`schedule/spec.rs`).
//!
//! # Contract
//! The import itself starts no workflow. It sets a deadline that is already due, and at that deadline the schedule
//! catches up on the scheduled times after `processed` (the latest time that the source has handled), as it would after
//! an outage. An action that falls due during a migration's cutover runs late, but exactly once, even if its catchup
//! window has ended.

use alloc::format;
use alloc::sync::Arc;

use bristlecone_proto::entity::{Import, ImportSchedule, Rejection};
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::schedule::v1::ScheduleInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::CreateScheduleRequest;
use bristlecone_proto::time::{SECOND, UnixNanos, nanos, timestamp};

use super::action::RECENT_ACTIONS;
use super::{BUFFER_MAX, FIRST_CONFLICT_TOKEN, PAUSED_BY_FAILURE, new_schedule, seed, spend};
use crate::entity::Schedule;
use crate::entity::draft::Draft;

/// The longest that a move between Temporal and this cluster delays a scheduled time, in nanoseconds. An older time was
/// missed for another reason.
pub const MOVE_DELAY_MAX: i64 = 900 * SECOND;
/// Search budget for finding out whether a recent action ran at a time of the spec.
const MATCH_PROBES: usize = 4_000;
/// Imported counters are capped, so that incrementing them cannot overflow.
const COUNT_MAX: i64 = i64::MAX / 2;

/// Creates the schedule, or replaces its earlier copy.
///
/// # Errors
/// `ALREADY_EXISTS` if a restore finds an existing schedule, and `INVALID_ARGUMENT` if this cluster would not allow the
/// imported schedule to be created.
pub(crate) fn import(draft: &mut Draft<'_>, input: &Import, imported: &ImportSchedule) -> Result<(), Rejection> {
    let request_id = format!("import-{:016x}", input.id);
    let existing = draft
        .entity()
        .schedule
        .as_ref()
        .map(|schedule| Arc::clone(&schedule.definition));
    match &existing {
        Some(existing) if !input.is_copy && existing.request_id == request_id => return Ok(()),
        Some(existing) if !input.is_copy => {
            let message = format!("schedule {:?} already exists", existing.schedule_id);
            return Err(reply::plain(reply::code::ALREADY_EXISTS, message));
        }
        Some(_) | None => {}
    }
    let description = imported.description.clone().unwrap_or_default();
    let info = description.info.unwrap_or_default();
    check(imported, &info)?;
    let request = CreateScheduleRequest {
        schedule_id: draft.id().business_id().into(),
        schedule: description.schedule,
        memo: description.memo,
        search_attributes: description.search_attributes,
        request_id,
        ..CreateScheduleRequest::default()
    };
    let mut schedule = new_schedule(draft, &request)?;
    if let Some(existing) = existing {
        // The visibility record is stored under the run id, so a new copy keeps the id of the earlier one.
        Arc::make_mut(&mut schedule.definition)
            .run_id
            .clone_from(&existing.run_id);
    }
    let processed = processed(draft, &schedule, imported, &info);
    let token = description
        .conflict_token
        .first_chunk()
        .map_or(0, |bytes| i64::from_be_bytes(*bytes));
    let running = |run: WorkflowExecution| record::ScheduleRunning {
        workflow_id: run.workflow_id,
        first_run_id: run.run_id,
        ..Default::default()
    };
    let older_actions = info.recent_actions.len().saturating_sub(RECENT_ACTIONS);
    // A description in Temporal's API shows the cause of a pause only in its notes.
    let is_paused_by_failure = schedule
        .head
        .state
        .as_ref()
        .is_some_and(|state| state.paused && state.notes.starts_with(PAUSED_BY_FAILURE));

    let head = record::ScheduleHead {
        conflict_token: token.clamp(FIRST_CONFLICT_TOKEN, COUNT_MAX),
        state: schedule.head.state.clone(),
        is_paused_by_failure,
        processed: Some(timestamp(processed)),
        // The deadline must be due now, even if the source's clock is ahead of ours. It must also be positive, because
        // a time of 0 means that there is no deadline row.
        wake: Some(timestamp(processed.min(draft.now()).max(1))),
        create_time: info.create_time.or(schedule.head.create_time),
        update_time: info.update_time,
        action_count: info.action_count.clamp(0, COUNT_MAX),
        missed_catchup_window: info.missed_catchup_window.clamp(0, COUNT_MAX),
        overlap_skipped: info.overlap_skipped.clamp(0, COUNT_MAX),
        buffer_dropped: info.buffer_dropped.clamp(0, COUNT_MAX),
        recent_actions: info.recent_actions.into_iter().skip(older_actions).collect(),
        running: info.running_workflows.into_iter().map(running).collect(),
        buffered: imported.buffered.clone(),
        backfills: imported.backfills.clone(),
        cutover_delay: imported.cutover_delay,
        // A workflow may have closed without its source's schedule having noticed, so ask each running workflow whether
        // it is still open.
        ask_running: true,
        ..record::ScheduleHead::default()
    };
    schedule.head = head.into();
    schedule.result = imported.result.clone().unwrap_or_default().into();
    draft.set_schedule(Some(schedule));
    Ok(())
}

fn check(imported: &ImportSchedule, info: &ScheduleInfo) -> Result<(), Rejection> {
    let longest = imported
        .buffered
        .len()
        .max(imported.backfills.len())
        .max(info.running_workflows.len());
    let faults = [
        (
            imported
                .description
                .as_ref()
                .is_none_or(|description| description.schedule.is_none()),
            "has no definition",
        ),
        (
            imported.processed.as_ref().is_none_or(|at| nanos(at) <= 0),
            "does not say which times have been processed",
        ),
        (
            longest > BUFFER_MAX,
            "has too many buffered actions, backfills or running workflows",
        ),
        (
            info.time_skipping_info.is_some(),
            "skips time, which cannot be imported",
        ),
    ];
    match faults.into_iter().find(|(applies, _)| *applies) {
        Some((_, fault)) => Err(reply::invalid_argument(format!("the schedule {fault}"))),
        None => Ok(()),
    }
}

/// Returns the latest time that the source has handled. A triggered action does not count, because the times before it
/// may have passed while the schedule was paused for the cutover.
fn processed(draft: &Draft<'_>, schedule: &Schedule, imported: &ImportSchedule, info: &ScheduleInfo) -> UnixNanos {
    let given = imported.processed.as_ref().map_or(0, nanos);
    let Ok(spec) = &schedule.spec else { return given };
    let seed = seed(draft, schedule);
    let is_in_spec = |at: &UnixNanos| {
        let mut search = spec.after(&seed, at.saturating_sub(1), MATCH_PROBES);
        let next = search.next();
        spend(draft, search.probes());
        next.is_some_and(|next| next.actual == *at)
    };
    let recent = info.recent_actions.iter().rev().take(RECENT_ACTIONS);
    // A backfill can start a workflow for a time in the future. The earlier times have not been handled, so
    // ignore such an action.
    let started = recent.filter_map(|action| {
        let due = nanos(action.schedule_time.as_ref()?);
        let actual = nanos(action.actual_time.as_ref()?);
        (due <= actual).then_some(due)
    });
    let buffered = imported
        .buffered
        .iter()
        .filter(|action| !action.manual)
        .filter_map(|action| action.actual_time.as_ref().map(nanos));
    started
        .filter(|at| *at > given)
        .filter(is_in_spec)
        .chain(buffered)
        .fold(given, i64::max)
}
