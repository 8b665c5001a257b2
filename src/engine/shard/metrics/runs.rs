//! Metrics of workflow runs: their outcomes, durations and sizes.

use bristlecone_base::prometheus::{Group, Registrar};
use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use metrics::{Counter, Histogram};

use super::{BatchMetrics, Transition, history, task_queue, workflow_type};

/// The events that close a run, with their counters.
const OUTCOMES: [(EventType, &str); 6] = [
    (EventType::WorkflowExecutionCompleted, "workflow_success"),
    (EventType::WorkflowExecutionFailed, "workflow_failed"),
    (EventType::WorkflowExecutionCanceled, "workflow_cancel"),
    (EventType::WorkflowExecutionTimedOut, "workflow_timeout"),
    (EventType::WorkflowExecutionTerminated, "workflow_terminate"),
    (EventType::WorkflowExecutionContinuedAsNew, "workflow_continued_as_new"),
];

/// The series of one workflow type on one task queue.
struct TypeSeries {
    /// In the order of [`OUTCOMES`].
    outcomes: [Counter; 6],
    latency: Histogram,
}

/// The sizes of a namespace's closed runs.
struct SizeSeries {
    bytes: Histogram,
    events: Histogram,
}

/// Adds the values for the events that a step appended to a run.
pub(super) fn record(
    batch: &mut BatchMetrics,
    transition: &Transition<'_>,
    run_id: &str,
    first_event_id: i64,
    events: &[HistoryEvent],
) {
    let namespace = transition.namespace;
    let skips = events
        .iter()
        .filter(|event| event.event_type() == EventType::WorkflowExecutionTimeSkippingTransitioned);
    let skips = skips.count() as u64;
    if skips > 0 && !matches!(transition.input(), Some(Kind::Reset(_))) {
        batch.count(
            &namespace.counter("execution_time_skipping_transitioned_count", &[], &[]),
            skips,
        );
    }
    let last = events.last().map(HistoryEvent::event_type);
    let outcome = OUTCOMES.iter().position(|(event_type, _)| Some(*event_type) == last);
    // The series are created when a run starts, so that a scrape can see them at zero before it closes. So continue for
    // a run's first event as well as for its last.
    if (outcome.is_none() && first_event_id != 1) || transition.before.id.kind() != EntityKind::Workflow {
        return;
    }
    let Some(run) = transition.run(run_id) else { return };
    let fixed = history("CompletionStats");
    let chosen = [("taskqueue", task_queue(run)), ("workflowType", workflow_type(run))];
    let Some(series) = namespace.group::<TypeSeries>(&fixed, &chosen) else {
        return;
    };
    let Some(counter) = outcome.and_then(|outcome| series.outcomes.get(outcome)) else {
        return;
    };
    batch.count(counter, 1);
    batch.duration(&series.latency, run.start_time, run.virtual_time(transition.now));
    if let Some(sizes) = namespace.group::<SizeSeries>(&fixed, &[]) {
        batch.sample(&sizes.bytes, run.head.history_size as f64);
        batch.sample(&sizes.events, (run.head.next_event_id - 1) as f64);
    }
}

/// Counts a run that a step has marked as *stuck*, which means that it cannot make progress.
pub(super) fn record_stuck(batch: &mut BatchMetrics, transition: &Transition<'_>, run_id: &str) {
    let was_stuck = transition
        .before
        .runs
        .get(run_id)
        .is_some_and(|run| !run.head.stuck.is_empty());
    if !was_stuck && transition.run(run_id).is_some_and(|run| !run.head.stuck.is_empty()) {
        batch.count(&transition.namespace.counter("workflow_stuck", &[], &[]), 1);
    }
}

impl Group for TypeSeries {
    fn new(registrar: &mut Registrar<'_>) -> Self {
        Self {
            outcomes: OUTCOMES.map(|(_, name)| registrar.counter(name, &[])),
            latency: registrar.histogram("workflow_schedule_to_close_latency", &[]),
        }
    }
}

impl Group for SizeSeries {
    fn new(registrar: &mut Registrar<'_>) -> Self {
        Self {
            bytes: registrar.histogram("history_size", &[]),
            events: registrar.histogram("history_count", &[]),
        }
    }
}
