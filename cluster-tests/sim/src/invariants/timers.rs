//! A timer never fires early, whether measured by event timestamps or by simulated time. In a healed cluster, a
//! timer fires less than a second late.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use tokio::time::Instant;

use crate::world::World;

/// Maximum clock skew between two leaders. A node may lead only if its clock is within half a second of the median of
/// the nodes' clocks.
const CLOCK_SKEW_MAX: Duration = Duration::from_millis(1_100);
/// Time for leaders and clocks to settle after the last fault.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// How late a timer may fire in a settled cluster.
const LATE_MAX: Duration = Duration::from_secs(1);

/// Restarts the `SETTLE_TIME` period if any node is not ready. This is needed because node restarts and replacements
/// can continue after the fault phase has ended.
pub fn track_readiness(world: &World) {
    if let Some(since) = &mut world.ledger.known.lock().healed_since
        && !world
            .nodes()
            .iter()
            .all(|node| node.up().is_some_and(|up| up.internals.health.is_ready()))
    {
        *since = Instant::now();
    }
}

/// Checks the firing time of every timer in a history.
pub fn check(world: &World, run_id: &str, events: &[HistoryEvent]) {
    let mut timers = BTreeMap::new();
    let known = world.ledger.known.lock();
    let mut wrong = Vec::new();
    for event in events {
        match &event.attributes {
            Some(Attributes::TimerStartedEventAttributes(a)) => {
                let length = a
                    .start_to_fire_timeout
                    .and_then(|time| Duration::try_from(time).ok())
                    .unwrap_or_default();
                let completed = usize::try_from(a.workflow_task_completed_event_id - 1).unwrap_or(usize::MAX);
                let task = events.get(completed).and_then(|event| match &event.attributes {
                    Some(Attributes::WorkflowTaskCompletedEventAttributes(a)) => Some(a.started_event_id),
                    _ => None,
                });
                timers.insert(a.timer_id.clone(), (nanos(event), length, task));
            }
            Some(Attributes::TimerFiredEventAttributes(a)) => {
                let Some((began, length, task)) = timers.get(&a.timer_id) else {
                    continue;
                };
                let late = nanos(event) - began - length.as_nanos().cast_signed();
                if late < 0 {
                    wrong.push(format!(
                        "timers: timer {} of {run_id} fired early by event time",
                        a.timer_id
                    ));
                }
                let sent = task.and_then(|task| known.sent.get(&(run_id.to_string(), task)));
                if sent
                    .zip(known.healed_since)
                    .is_some_and(|(sent, healed)| *sent > healed + SETTLE_TIME)
                {
                    world.counters.count("timer checked in a healed cluster");
                    if late >= LATE_MAX.as_nanos().cast_signed() {
                        wrong.push(format!(
                            "timers: timer {} of {run_id} is {} ms late",
                            a.timer_id,
                            late / 1_000_000
                        ));
                    }
                }
                let observed = known.runs.get(run_id).and_then(|run| run.observed.get(&event.event_id));
                if let (Some(sent), Some(observed)) = (sent, observed)
                    && observed.duration_since(*sent) + CLOCK_SKEW_MAX < *length
                {
                    let after = observed.duration_since(*sent);
                    wrong.push(format!(
                        "timers: timer {} of {run_id}, {length:?}, fired after {after:?}",
                        a.timer_id
                    ));
                }
            }
            _ => {}
        }
    }
    drop(known);
    for what in wrong {
        world.report_violation(what);
    }
}

fn nanos(event: &HistoryEvent) -> i128 {
    let time = event.event_time.unwrap_or_default();
    i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanos)
}
