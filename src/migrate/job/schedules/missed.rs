//! Works out which scheduled times a schedule has missed while a cutover kept it paused in Temporal. After a commit,
//! this cluster runs those times. After a rollback, they are backfilled in Temporal.
//!
//! A cutover either commits or is rolled back. `schedules.rs` calls this module.

use std::collections::BTreeSet;

use bristlecone_machine::schedule::automatic_starts_max;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeScheduleResponse, ListScheduleMatchingTimesRequest, ListScheduleMatchingTimesResponse,
};
use bristlecone_proto::time::{NANOS_PER_MS, nanos, timestamp};
use bristlecone_runtime::UnixNanos;

use super::{jitter, state_of};
use crate::job::Result;
use crate::source::Source;

/// How many of its latest actions a schedule's description shows.
const RECENT_ACTIONS: usize = 10;
/// The most scheduled times in one response of `ListScheduleMatchingTimes`.
const MATCHING_TIMES_MAX: usize = 1_000;

/// Returns the start of the range of times that a paused schedule has missed, if it had run up to `processed`. The
/// range starts after its last action, and before the next scheduled time without jitter.
pub(super) async fn first_missed(
    source: &Source,
    schedule_id: &str,
    description: &DescribeScheduleResponse,
    processed: UnixNanos,
) -> Result<UnixNanos> {
    let info = description.info.clone().unwrap_or_default();
    // A triggered action has no scheduled time, and a backfill can run times in the future. So only actions that were
    // due when they started count as taken.
    let taken = info.recent_actions.iter().filter_map(|action| {
        let due = nanos(action.schedule_time.as_ref()?);
        let started = nanos(action.actual_time.as_ref()?);
        (due <= started).then_some(due)
    });
    let taken: BTreeSet<UnixNanos> = taken.collect();
    let earliest = processed
        .saturating_sub(jitter(description))
        .max(info.create_time.as_ref().map_or(0, nanos));
    let latest = taken.last().map_or(processed, |last| processed.max(*last));
    // An earlier rollback backfilled its times without their jitter, so the listing below does not include them. Start
    // the search after the last of those times.
    let mut first = earliest.max(
        taken
            .range(..=processed)
            .rfind(|time| is_of_spec(**time))
            .copied()
            .unwrap_or(0),
    );
    while first < latest {
        let times = matching_times(source, schedule_id, first, latest).await?;
        match times
            .into_iter()
            .rfind(|time| *time <= processed || taken.contains(time))
        {
            Some(time) if time > first => first = time,
            _ => break,
        }
    }
    Ok(first + NANOS_PER_MS)
}

/// Returns the end of the range of times that a schedule has missed, from `first` until it was `resumed`.
pub(super) fn last_missed(description: &DescribeScheduleResponse, first: UnixNanos, resumed: UnixNanos) -> UnixNanos {
    let info = description.info.clone().unwrap_or_default();
    let recent = info
        .recent_actions
        .iter()
        .filter_map(|action| action.schedule_time.as_ref().map(nanos));
    let is_regular = |time: UnixNanos| is_of_spec(time) || (jitter(description) > 0 && time > resumed);
    let since: Vec<UnixNanos> = recent.filter(|time| *time >= first && is_regular(*time)).collect();
    let next = since
        .iter()
        .copied()
        .chain(info.future_action_times.first().map(nanos))
        .min();
    let last = match next {
        Some(next) if since.len() < RECENT_ACTIONS => next - NANOS_PER_MS,
        Some(_) | None => resumed,
    };
    // An action that is waiting, for example for Temporal's rate limit, is listed neither as recent nor as future, so
    // `last` may be too late. But the schedule runs all times after the update that resumed it, so the missed range
    // ends at that update at the latest.
    let updated = info
        .update_time
        .as_ref()
        .map(nanos)
        .filter(|time| *time >= resumed && jitter(description) == 0);
    updated.map_or(last, |updated| updated.min(last))
}

/// Returns whether a time can come from a schedule's spec. Without jitter, scheduled times are whole seconds, unlike
/// the times of triggers.
pub(super) fn is_of_spec(time: UnixNanos) -> bool {
    time % (1_000 * NANOS_PER_MS) == 0
}

/// Returns how many runs a backfill of a range may start within the schedule's remaining actions, and the time at which
/// the backfill must end to start no more than that.
pub(super) async fn limit_backfill(
    source: &Source,
    schedule_id: &str,
    description: &DescribeScheduleResponse,
    [first, last]: [UnixNanos; 2],
) -> Result<(usize, UnixNanos)> {
    let policy = description
        .schedule
        .as_ref()
        .and_then(|schedule| schedule.policies)
        .unwrap_or_default()
        .overlap_policy();
    let info = description.info.clone().unwrap_or_default();
    let count = automatic_starts_max(policy, &state_of(description), &info).min(MATCHING_TIMES_MAX - 1);
    if first > last || count == 0 {
        return Ok((0, first - NANOS_PER_MS));
    }
    let times = matching_times(source, schedule_id, first - NANOS_PER_MS, last).await?;
    // The jitter may be restored before the backfill ends, and can then delay a time until just before the next
    // scheduled time. So the range ends just before the first time that must not run.
    Ok((
        count.min(times.len()),
        times.get(count).map_or(last, |next| next - NANOS_PER_MS),
    ))
}

/// Returns the first [`MATCHING_TIMES_MAX`] times, with their jitter, that are due after `after` and happen by `last`.
pub(super) async fn matching_times(
    source: &Source,
    id: &str,
    after: UnixNanos,
    last: UnixNanos,
) -> Result<Vec<UnixNanos>> {
    let request = ListScheduleMatchingTimesRequest {
        namespace: source.client().namespace().to_owned(),
        schedule_id: id.to_owned(),
        start_time: Some(timestamp(after)),
        end_time: Some(timestamp(last)),
    };
    let times: ListScheduleMatchingTimesResponse =
        source.client().workflow("ListScheduleMatchingTimes", &request).await?;
    Ok(times.start_time.iter().map(nanos).collect())
}
