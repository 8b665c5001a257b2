//! Activity timers: the four timeouts and the retry backoff. `entity/wake.rs` calls [`wake`] when one of them is due.

use alloc::boxed::Box;
use alloc::format;

use bristlecone_proto::temporal::api::enums::v1::{RetryState, TimeoutType};
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::history::v1::ActivityTaskTimedOutEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::time::{UnixNanos, duration_nanos, nanos, timestamp};
use bristlecone_proto::{camel, record};
use prost_types::{Duration, Timestamp};

use super::{add_started_event, is_started, retry};
use crate::activity::rules;
use crate::entity::draft::Draft;
use crate::validate::failure;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Timer {
    TimeOut(TimeoutType),
    /// The backoff has ended, so offer the next attempt.
    Offer,
}

/// Returns the activity's next deadline: a timeout, or the end of its backoff.
pub(crate) fn due(activity: &record::Activity) -> Option<UnixNanos> {
    next(activity).map(|(at, _)| at)
}

/// Returns whether the activity's next deadline is a timeout.
pub(crate) fn times_out_next(activity: &record::Activity) -> bool {
    matches!(next(activity), Some((_, Timer::TimeOut(_))))
}

/// Returns whether the backoff has ended and no timeout is due at `now`.
pub(crate) fn only_offers(activity: &record::Activity, now: UnixNanos) -> bool {
    let offered = record::Activity {
        offered: true,
        ..activity.clone()
    };
    matches!(next(activity), Some((at, Timer::Offer)) if at <= now) && due(&offered).is_none_or(|at| at > now)
}

/// Fires the activity's due timers and returns whether it closed, in which case the caller must schedule a workflow
/// task. The transition must have begun.
pub(crate) fn wake(draft: &mut Draft<'_>, run_id: &str, scheduled_event_id: i64) -> bool {
    // Each round closes the activity, schedules a retry or offers an attempt, which moves its next deadline forward.
    // The bound only guards against zero-length intervals.
    const ROUNDS_MAX: usize = 4;
    for _ in 0..ROUNDS_MAX {
        let Some(activity) = draft.run(run_id).activities.get(&scheduled_event_id).cloned() else {
            return true;
        };
        match next(&activity) {
            Some((at, what)) if at <= draft.now() => match what {
                Timer::Offer => offer(draft, run_id, scheduled_event_id),
                Timer::TimeOut(_) if draft.ctx().timeouts_postponed_until().is_some() => return false,
                Timer::TimeOut(timeout_type) => time_out(draft, run_id, &activity, timeout_type),
            },
            _ => return false,
        }
    }
    !draft.run(run_id).activities.contains(&scheduled_event_id)
}

fn offer(draft: &mut Draft<'_>, run_id: &str, scheduled_event_id: i64) {
    if rules::pause_if_matched(draft, run_id, scheduled_event_id) {
        return;
    }
    if let Some(activity) = draft.run_mut(run_id).activities.get_mut(&scheduled_event_id) {
        activity.offered = true;
    }
}

fn time_out(draft: &mut Draft<'_>, run_id: &str, activity: &record::Activity, timeout_type: TimeoutType) {
    let name = camel(timeout_type.as_str_name().trim_start_matches("TIMEOUT_TYPE_"));
    let mut timeout = failure::timeout(format!("activity {name} timeout"), timeout_type);
    let is_standalone = draft.id().kind().is_standalone_activity();
    if is_standalone {
        timeout.source.clear();
    }
    let retry_state = match retry::schedule_retry(draft, run_id, activity, Some(&timeout)) {
        Ok(()) => return,
        Err(state) => state,
    };
    let out_of_time = retry_state == RetryState::Timeout
        && timeout_type != TimeoutType::ScheduleToStart
        && !(is_standalone && timeout_type == TimeoutType::ScheduleToClose);
    let mut timeout = with_last_attempt(timeout, activity);
    if out_of_time {
        let of_attempt = core::mem::replace(&mut timeout, with_last_attempt(retry_deadline_exceeded(), activity));
        timeout.source.clone_from(&of_attempt.source);
        // A closed standalone activity still describes how its last attempt ended, so keep that attempt's own timeout.
        let now = timestamp(draft.now());
        if is_standalone && let Some(closing) = draft.run_mut(run_id).activities.get_mut(&activity.scheduled_event_id) {
            closing.last_failure = Some(of_attempt);
            closing.last_attempt_complete_time = Some(now);
        }
    }
    add_started_event(draft, run_id, activity, None);
    let attributes = ActivityTaskTimedOutEventAttributes {
        failure: Some(timeout),
        scheduled_event_id: activity.scheduled_event_id,
        retry_state: retry_state.into(),
        ..ActivityTaskTimedOutEventAttributes::default()
    };
    draft.add(run_id, Attributes::ActivityTaskTimedOutEventAttributes(attributes));
}

fn retry_deadline_exceeded() -> Failure {
    let message = "Not enough time to schedule next retry before activity ScheduleToClose timeout, giving up retrying";
    failure::timeout(message.into(), TimeoutType::ScheduleToClose)
}

/// Adds the last failure and the last heartbeat details to a timeout failure.
fn with_last_attempt(mut timeout: Failure, activity: &record::Activity) -> Failure {
    timeout.cause = activity.last_failure.clone().map(Box::new);
    if let Some(FailureInfo::TimeoutFailureInfo(info)) = &mut timeout.failure_info {
        info.last_heartbeat_details.clone_from(&activity.heartbeat_details);
    }
    timeout
}

/// Returns the earliest timer and its deadline.
///
/// If two deadlines are equal, the earlier entry in `events` wins. Ties occur for an eager activity, which is scheduled
/// and started at the same instant. The timeouts that count from scheduling win, because they logically began first.
fn next(activity: &record::Activity) -> Option<(UnixNanos, Timer)> {
    // A pause stops all timers of a workflow's activity. The timeouts of a paused standalone activity keep running.
    if activity.paused && !activity.is_standalone_pause {
        return None;
    }
    let started = is_started(activity);
    let waits = !started && activity.offered;
    let time = |time: &Option<Timestamp>| time.as_ref().map(nanos);
    let scheduled = time(&activity.scheduled_time);
    let last_seen = time(&activity.started_time).max(time(&activity.last_heartbeat_time));
    let events = [
        (
            waits,
            scheduled,
            activity.schedule_to_start_timeout,
            TimeoutType::ScheduleToStart,
        ),
        (
            true,
            time(&activity.first_scheduled_time),
            activity.schedule_to_close_timeout,
            TimeoutType::ScheduleToClose,
        ),
        (
            started,
            time(&activity.started_time),
            activity.start_to_close_timeout,
            TimeoutType::StartToClose,
        ),
        (started, last_seen, activity.heartbeat_timeout, TimeoutType::Heartbeat),
    ];
    let timeouts =
        events
            .into_iter()
            .filter(|(applies, ..)| *applies)
            .filter_map(|(_, from, timeout, timeout_type)| {
                Some((after(from?, timeout.as_ref())?, Timer::TimeOut(timeout_type)))
            });
    let is_backing_off = !started && !activity.offered && !activity.paused;
    let offer = if is_backing_off {
        scheduled.map(|at| (at, Timer::Offer))
    } else {
        None
    };
    timeouts.chain(offer).min_by_key(|(at, _)| *at)
}

/// Returns the deadline of a timeout that starts at `from`, or `None` if the timeout is unset.
fn after(from: UnixNanos, timeout: Option<&Duration>) -> Option<UnixNanos> {
    let timeout = duration_nanos(timeout);
    (timeout > 0).then(|| from.saturating_add(timeout))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bristlecone_proto::time::duration;

    const SECOND: i64 = 1_000_000_000;

    /// Returns an activity that was scheduled at 10 s and has all four timeouts.
    fn offered() -> record::Activity {
        record::Activity {
            offered: true,
            attempt: 1,
            first_scheduled_time: Some(timestamp(10 * SECOND)),
            scheduled_time: Some(timestamp(10 * SECOND)),
            schedule_to_close_timeout: Some(duration(100 * SECOND)),
            schedule_to_start_timeout: Some(duration(5 * SECOND)),
            start_to_close_timeout: Some(duration(20 * SECOND)),
            heartbeat_timeout: Some(duration(3 * SECOND)),
            ..record::Activity::default()
        }
    }

    fn started() -> record::Activity {
        record::Activity {
            offered: false,
            started_time: Some(timestamp(12 * SECOND)),
            ..offered()
        }
    }

    #[test]
    fn next_timer_depends_on_state() {
        use TimeoutType as T;
        let time_out = |at: i64, timeout_type| Some((at * SECOND, Timer::TimeOut(timeout_type)));
        assert_eq!(next(&offered()), time_out(15, T::ScheduleToStart));
        assert_eq!(next(&started()), time_out(15, T::Heartbeat));
        let last_seen = record::Activity {
            last_heartbeat_time: Some(timestamp(30 * SECOND)),
            ..started()
        };
        assert_eq!(next(&last_seen), time_out(32, T::StartToClose));
        let silent = record::Activity {
            heartbeat_timeout: None,
            ..started()
        };
        assert_eq!(next(&silent), time_out(32, T::StartToClose));
        let backing_off = record::Activity {
            offered: false,
            scheduled_time: Some(timestamp(50 * SECOND)),
            ..offered()
        };
        assert_eq!(next(&backing_off), Some((50 * SECOND, Timer::Offer)));
        let late = record::Activity {
            scheduled_time: Some(timestamp(200 * SECOND)),
            ..backing_off
        };
        assert_eq!(next(&late), time_out(110, T::ScheduleToClose));
        assert_eq!(
            next(&record::Activity {
                paused: true,
                ..started()
            }),
            None
        );
    }

    #[test]
    fn late_wake_finds_timeout_due_with_the_offer() {
        let backing_off = record::Activity {
            offered: false,
            scheduled_time: Some(timestamp(50 * SECOND)),
            ..offered()
        };
        let only_offers = |now: i64| only_offers(&backing_off, now * SECOND);
        assert_eq!(
            [49, 50, 54, 55, 200].map(only_offers),
            [false, true, true, false, false]
        );
        assert!(!super::only_offers(&started(), 200 * SECOND));
    }

    #[test]
    fn ignores_heartbeat_of_earlier_attempt() {
        let activity = record::Activity {
            last_heartbeat_time: Some(timestamp(SECOND)),
            ..started()
        };
        assert_eq!(
            next(&activity),
            Some((15 * SECOND, Timer::TimeOut(TimeoutType::Heartbeat)))
        );
    }

    #[test]
    fn tie_goes_to_timeout_that_began_first() {
        use TimeoutType as T;
        let eager = record::Activity {
            started_time: Some(timestamp(10 * SECOND)),
            ..started()
        };
        let whole = record::Activity {
            schedule_to_close_timeout: Some(duration(3 * SECOND)),
            ..eager.clone()
        };
        assert_eq!(next(&whole), Some((13 * SECOND, Timer::TimeOut(T::ScheduleToClose))));
        let attempt = record::Activity {
            start_to_close_timeout: Some(duration(3 * SECOND)),
            ..eager
        };
        assert_eq!(next(&attempt), Some((13 * SECOND, Timer::TimeOut(T::StartToClose))));
        let never_started = record::Activity {
            schedule_to_start_timeout: Some(duration(100 * SECOND)),
            ..offered()
        };
        assert_eq!(
            next(&never_started),
            Some((110 * SECOND, Timer::TimeOut(T::ScheduleToStart)))
        );
    }
}
