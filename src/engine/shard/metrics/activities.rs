//! Metrics of activities, including standalone ones: how their attempts start and end.
//!
//! An attempt that is retried writes no history event, so it is recognized by the change of its activity's row.

use std::collections::BTreeMap;

use bristlecone_base::prometheus::{Group, Registrar};
use bristlecone_machine::entity::row::TaskKind;
use bristlecone_machine::{Row, Run};
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::record::Activity;
use bristlecone_proto::temporal::api::enums::v1::{TimeoutType, WorkflowExecutionStatus as Status};
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::time::nanos;
use metrics::{Counter, Histogram};

use super::{ACTIVITY_TIMEOUT, BatchMetrics, StepSeries, Transition, history, workflow_type};

const COMPLETED: &str = "RespondActivityTaskCompleted";
const FAILED: &str = "RespondActivityTaskFailed";
const CANCELED: &str = "RespondActivityTaskCanceled";

/// How an attempt ended.
#[derive(Debug, Clone, Copy)]
enum Outcome {
    Completed,
    Failed,
    Canceled,
    TimedOut(TimeoutType),
}

/// An attempt that a step ended.
struct Ended<'a> {
    run: &'a Run,
    /// The activity before the step.
    activity: &'a Activity,
    outcome: Outcome,
    /// Whether the activity ended with this attempt, and is not retried.
    is_last: bool,
}

/// The counters of one activity type.
struct Outcomes {
    completed: Counter,
    failed: Counter,
    attempts_failed: Counter,
    canceled: Counter,
}

/// The durations of one activity type, for one outcome.
struct Latencies {
    attempt: Histogram,
    /// The same values as `attempt`, under the metric's former name.
    attempt_by_former_name: Histogram,
    total: Histogram,
}

/// Adds the values for the attempts that a step started or ended.
pub(super) fn record(batch: &mut BatchMetrics, transition: &Transition<'_>, series: &StepSeries) {
    // Built at most once, because one step can time out thousands of activities.
    let mut closing_events: Option<BTreeMap<i64, Outcome>> = None;
    for row in &transition.step.rows {
        let Row::Activity {
            run_id,
            scheduled_event_id: id,
            activity: after,
        } = row
        else {
            continue;
        };
        let before = transition
            .before
            .runs
            .get(run_id)
            .and_then(|run| run.activities.get(id));
        let (Some(activity), Some(run)) = (before, transition.run(run_id)) else {
            continue;
        };
        let outcome = match (after, transition.input()) {
            (Some(after), Some(Kind::StartActivity(_))) if activity.started_time.is_none() => {
                if let (Some(scheduled), Some(started)) = (&after.scheduled_time, &after.started_time) {
                    let waited = [nanos(scheduled), nanos(started)];
                    batch.task_started(transition.namespace, TaskKind::Activity, &after.task_queue, waited);
                }
                None
            }
            (Some(after), _) if after.last_attempt_complete_time == activity.last_attempt_complete_time => None,
            (Some(_), Some(Kind::FailActivity(_))) => Some(Outcome::Failed),
            (Some(after), Some(Kind::Wake(_))) => Some(timed_out(after.last_failure.as_ref())),
            (Some(_), _) => None,
            (None, _) if run.head.standalone.is_some() => standalone_outcome(run),
            (None, _) => {
                let outcomes = closing_events.get_or_insert_with(|| transition.events().filter_map(closes).collect());
                outcomes.get(id).copied()
            }
        };
        if let Some(outcome) = outcome {
            record_end(
                batch,
                transition,
                series,
                &Ended {
                    run,
                    activity,
                    outcome,
                    is_last: after.is_none(),
                },
            );
        }
    }
}

fn record_end(batch: &mut BatchMetrics, transition: &Transition<'_>, series: &StepSeries, ended: &Ended<'_>) {
    let namespace = transition.namespace;
    let &Ended {
        run,
        activity,
        outcome,
        is_last,
    } = ended;
    let chosen = [
        ("taskqueue", activity.task_queue.as_str()),
        ("workflowType", workflow_type(run)),
        ("activityType", activity.activity_type.as_str()),
    ];
    let Some(outcomes) = namespace.group::<Outcomes>(&[], &chosen) else {
        return;
    };
    let operation = match outcome {
        Outcome::Completed => {
            batch.count(&outcomes.completed, 1);
            COMPLETED
        }
        Outcome::Canceled => {
            batch.count(&outcomes.canceled, 1);
            CANCELED
        }
        Outcome::Failed => {
            batch.count(&outcomes.attempts_failed, 1);
            batch.count(&outcomes.failed, is_last.into());
            FAILED
        }
        Outcome::TimedOut(timeout) => {
            let Some((of_namespace, timeout_type)) = series.activity_timeout(timeout) else {
                return;
            };
            let [operation, service] = history(ACTIVITY_TIMEOUT);
            let fixed = [operation, service, ("timeout_type", timeout_type)];
            batch.count(of_namespace, 1);
            batch.count(&namespace.counter("activity_task_timeout", &fixed, &chosen), 1);
            batch.count(&namespace.counter("activity_timeout", &fixed, &chosen), is_last.into());
            ACTIVITY_TIMEOUT
        }
    };
    let Some(latencies) = namespace.group::<Latencies>(&history(operation), &chosen) else {
        return;
    };
    let now = run.virtual_time(transition.now);
    if operation != ACTIVITY_TIMEOUT
        && let Some(started) = &activity.started_time
    {
        batch.duration(&latencies.attempt, nanos(started), now);
        batch.duration(&latencies.attempt_by_former_name, nanos(started), now);
    }
    if is_last && let Some(scheduled) = &activity.first_scheduled_time {
        batch.duration(&latencies.total, nanos(scheduled), now);
    }
}

/// Returns the scheduled event id and the outcome of the activity that an event closes.
fn closes(event: &HistoryEvent) -> Option<(i64, Outcome)> {
    Some(match event.attributes.as_ref()? {
        Attributes::ActivityTaskCompletedEventAttributes(event) => (event.scheduled_event_id, Outcome::Completed),
        Attributes::ActivityTaskFailedEventAttributes(event) => (event.scheduled_event_id, Outcome::Failed),
        Attributes::ActivityTaskCanceledEventAttributes(event) => (event.scheduled_event_id, Outcome::Canceled),
        Attributes::ActivityTaskTimedOutEventAttributes(event) => {
            (event.scheduled_event_id, timed_out(event.failure.as_ref()))
        }
        _ => return None,
    })
}

/// Returns the outcome of a standalone activity, which has no events.
fn standalone_outcome(run: &Run) -> Option<Outcome> {
    match run.head.status() {
        Status::Completed => Some(Outcome::Completed),
        Status::Failed => Some(Outcome::Failed),
        Status::Canceled => Some(Outcome::Canceled),
        Status::TimedOut => Some(timed_out(run.head.standalone.as_ref()?.failure.as_ref())),
        _ => None,
    }
}

fn timed_out(failure: Option<&Failure>) -> Outcome {
    Outcome::TimedOut(match failure.and_then(|failure| failure.failure_info.as_ref()) {
        Some(FailureInfo::TimeoutFailureInfo(info)) => info.timeout_type(),
        _ => TimeoutType::Unspecified,
    })
}

impl Group for Outcomes {
    fn new(registrar: &mut Registrar<'_>) -> Self {
        Self {
            completed: registrar.counter("activity_success", &history(COMPLETED)),
            failed: registrar.counter("activity_fail", &history(FAILED)),
            attempts_failed: registrar.counter("activity_task_fail", &history(FAILED)),
            canceled: registrar.counter("activity_cancel", &history(CANCELED)),
        }
    }
}

impl Group for Latencies {
    fn new(registrar: &mut Registrar<'_>) -> Self {
        Self {
            attempt: registrar.histogram("activity_start_to_close_latency", &[]),
            attempt_by_former_name: registrar.histogram("activity_end_to_end_latency", &[]),
            total: registrar.histogram("activity_schedule_to_close_latency", &[]),
        }
    }
}
