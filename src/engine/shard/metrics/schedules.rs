//! Metrics of schedules: the actions that they take and miss.

use bristlecone_base::prometheus::{Group, Namespace, Registrar};
use bristlecone_machine::schedule::Missed;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::time::nanos;
use metrics::Counter;

use super::{BatchMetrics, Transition};

struct Series {
    started: Counter,
    late: Counter,
    overlapped: Counter,
    buffer_full: Counter,
    rejected: Counter,
    removed: Counter,
}

/// Creates a namespace's schedule counters at zero, and keeps them. A series that first appears at 1 shows no increase,
/// so it would not trigger an alert.
pub fn announce_counters(namespace: &Namespace) {
    namespace.group::<Series>(&[], &[]);
}

/// Adds the actions that a step took or missed, and the removal of an idle schedule.
pub(super) fn record(batch: &mut BatchMetrics, transition: &Transition<'_>) {
    let Transition {
        namespace,
        before,
        input,
        step,
        ..
    } = transition;
    let after = step.next.as_ref().and_then(|next| next.schedule.as_ref());
    let counts = before
        .schedule
        .as_ref()
        .zip(after)
        .map(|(old, new)| new.head.action_count - old.head.action_count);
    let started = usize::try_from(counts.unwrap_or(0)).unwrap_or(0);
    let is_removed = before.schedule.is_some()
        && step.next.is_some()
        && after.is_none()
        && matches!(input.kind, Some(Kind::Wake(_)));
    if is_removed {
        tracing::info!(
            namespace = before.id.namespace,
            schedule = before.id.business_id(),
            "removing an idle schedule"
        );
    } else if started == 0 && step.missed.is_empty() {
        return;
    }
    let Some(series) = namespace.group::<Series>(&[], &[]) else {
        return;
    };
    for missed in &step.missed {
        let counter = match missed {
            Missed::Late => &series.late,
            Missed::Overlap => &series.overlapped,
            Missed::BufferFull => &series.buffer_full,
            Missed::Rejected => &series.rejected,
        };
        batch.count(counter, 1);
    }
    batch.count(&series.started, started as u64);
    batch.count(&series.removed, is_removed.into());
    for action in after
        .iter()
        .flat_map(|schedule| schedule.head.recent_actions.iter().rev().take(started))
    {
        if let (Some(due), Some(actual)) = (&action.schedule_time, &action.actual_time) {
            batch.duration(
                &namespace.histogram("schedule_action_delay", &[], &[]),
                nanos(due),
                nanos(actual),
            );
        }
    }
}

impl Group for Series {
    fn new(registrar: &mut Registrar<'_>) -> Self {
        Self {
            started: registrar.counter("schedule_action_success", &[]),
            late: registrar.counter("schedule_missed_catchup_window", &[]),
            overlapped: registrar.counter("schedule_overlap_skipped", &[]),
            buffer_full: registrar.counter("schedule_buffer_overruns", &[]),
            removed: registrar.counter("schedule_idle_removals", &[]),
            rejected: registrar.counter("schedule_action_errors", &[]),
        }
    }
}
