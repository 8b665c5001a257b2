//! Derives the metrics of workflows, activities and schedules from what each step produced.
//!
//! # Contract
//! Only the leader counts, after the batch is applied, so the sum over all nodes has no duplicates. A retried request
//! changes nothing, and so counts nothing. A batch that was in flight when its leader crashed is not counted. The names
//! and labels are Temporal's wherever Temporal has the same metric.

mod activities;
mod runs;
mod schedules;
mod workflow_tasks;

use std::sync::Arc;

use bristlecone_machine::entity::row::TaskKind;
use bristlecone_machine::{Entity, Input, Row, Run, Step};
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::temporal::api::enums::v1::TimeoutType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::time::{RealTime, UnixNanos};
use metrics::{Counter, Histogram};

pub use self::schedules::announce_counters;
use bristlecone_base::prometheus::calls::Service;
use bristlecone_base::prometheus::{self, Group, Namespace, Registrar};

const ACTIVITY_TIMEOUT: &str = "TimerActiveTaskActivityTimeout";
const WORKFLOW_TASK_TIMEOUT: &str = "TimerActiveTaskWorkflowTaskTimeout";

/// The values that the steps of one batch have produced.
#[derive(Debug, Default)]
pub struct BatchMetrics {
    increments: Vec<(Counter, u64)>,
    samples: Vec<(Histogram, f64)>,
}

/// A step, with what it started from.
pub struct Transition<'a> {
    /// The metrics of the entity's namespace.
    pub namespace: &'a Namespace,
    /// The entity before the step.
    pub before: &'a Entity,
    /// The step's input.
    pub input: &'a Input,
    /// The step's result.
    pub step: &'a Step,
    /// The step's time.
    pub now: RealTime,
}

/// The series of a namespace that most steps use, or that must exist at zero so that an alert sees their first
/// increase.
struct StepSeries {
    transitions: Histogram,
    workflow_tasks_added: Counter,
    activity_tasks_added: Counter,
    workflow_tasks: workflow_tasks::Series,
    activity_timeouts: [Counter; 4],
}

impl BatchMetrics {
    /// Adds the values of a step.
    pub fn record(&mut self, transition: &Transition<'_>) {
        let Transition {
            namespace,
            before,
            step,
            ..
        } = transition;
        if !prometheus::is_enabled() {
            return;
        }
        schedules::record(self, transition);
        if step.next.is_none() && step.rows.is_empty() {
            return;
        }
        if let Some(Kind::Stage(_)) = transition.input() {
            let events = |row: &Row| {
                if let Row::History { events, .. } = row {
                    events.len() as u64
                } else {
                    0
                }
            };
            return self.count(
                &namespace.counter("staged_events", &[], &[]),
                step.rows.iter().map(events).sum(),
            );
        }
        let Some(series) = namespace.group::<StepSeries>(&[], &[]) else {
            return;
        };
        for row in &step.rows {
            match row {
                Row::Head {
                    run_id,
                    head: Some(head),
                } if before
                    .runs
                    .get(run_id)
                    .is_none_or(|run| run.head.transitions < head.transitions) =>
                {
                    self.sample(&series.transitions, head.transitions as f64);
                }
                Row::Task { key, task: Some(_) } if key.kind != TaskKind::StartQueue => {
                    self.count(series.tasks_added(key.kind), 1);
                }
                Row::Visibility {
                    run_id, now: Some(_), ..
                } => runs::record_stuck(self, transition, run_id),
                Row::History {
                    run_id,
                    first_event_id,
                    events,
                } => {
                    runs::record(self, transition, run_id, *first_event_id, events);
                }
                _ => {}
            }
        }
        for (key, _) in step.offers.iter().filter(|(_, task)| task.is_some()) {
            self.count(series.tasks_added(key.kind), 1);
        }
        workflow_tasks::record(self, transition, &series.workflow_tasks);
        activities::record(self, transition, &series);
    }

    /// Records the values. Call this after the batch is applied.
    pub fn publish(self) {
        for (counter, amount) in self.increments {
            counter.increment(amount);
        }
        for (histogram, value) in self.samples {
            histogram.record(value);
        }
    }

    /// Records the values of a step that waits for no batch.
    pub fn publish_step(transition: &Transition<'_>) {
        let mut values = Self::default();
        values.record(transition);
        values.publish();
    }

    fn count(&mut self, counter: &Counter, amount: u64) {
        self.increments.push((counter.clone(), amount));
    }

    fn sample(&mut self, histogram: &Histogram, value: f64) {
        self.samples.push((histogram.clone(), value));
    }

    /// Adds the seconds between two times, or 0 if `to` is before `from`.
    fn duration(&mut self, histogram: &Histogram, from: UnixNanos, to: UnixNanos) {
        self.sample(histogram, to.saturating_sub(from).max(0) as f64 / 1e9);
    }

    /// Adds the time for which a task waited on `queue` until this step started it. `waited` is its schedule time and
    /// its start time.
    fn task_started(&mut self, namespace: &Namespace, kind: TaskKind, queue: &str, waited: [UnixNanos; 2]) {
        let (operation, task_type) = match kind {
            TaskKind::Workflow | TaskKind::StartQueue => ("RecordWorkflowTaskStarted", "Workflow"),
            TaskKind::Activity => ("RecordActivityTaskStarted", "Activity"),
        };
        let [operation, service] = history(operation);
        let fixed = [operation, service, ("task_type", task_type)];
        let latency = namespace.histogram("task_schedule_to_start_latency", &fixed, &[("taskqueue", queue)]);
        self.duration(&latency, waited[0], waited[1]);
    }
}

impl Transition<'_> {
    fn input(&self) -> Option<&Kind> {
        self.input.kind.as_ref()
    }

    /// Returns a run as the step left it, or as it was if the step removed it.
    fn run(&self, run_id: &str) -> Option<&Run> {
        let after = self.step.next.as_ref().and_then(|next| next.runs.get(run_id));
        after.or_else(|| self.before.runs.get(run_id)).map(Arc::as_ref)
    }

    /// Returns the events that the step wrote or buffered. For a reset, whose events are mostly copies, returns none.
    fn events(&self) -> impl Iterator<Item = &HistoryEvent> {
        let rows = if matches!(self.input(), Some(Kind::Reset(_))) {
            &[]
        } else {
            self.step.rows.as_slice()
        };
        rows.iter().flat_map(|row| match row {
            Row::History { events, .. } => events.as_slice(),
            Row::Buffered { event: Some(event), .. } => std::slice::from_ref(&**event),
            _ => &[],
        })
    }
}

impl StepSeries {
    fn tasks_added(&self, kind: TaskKind) -> &Counter {
        match kind {
            TaskKind::Workflow | TaskKind::StartQueue => &self.workflow_tasks_added,
            TaskKind::Activity => &self.activity_tasks_added,
        }
    }

    /// Returns the counter of an activity timeout, and its `timeout_type` label.
    fn activity_timeout(&self, timeout: TimeoutType) -> Option<(&Counter, &'static str)> {
        let [schedule_to_start, start_to_close, schedule_to_close, heartbeat] = &self.activity_timeouts;
        Some(match timeout {
            TimeoutType::ScheduleToStart => (schedule_to_start, "ScheduleToStart"),
            TimeoutType::StartToClose => (start_to_close, "StartToClose"),
            TimeoutType::ScheduleToClose => (schedule_to_close, "ScheduleToClose"),
            TimeoutType::Heartbeat => (heartbeat, "Heartbeat"),
            TimeoutType::Unspecified => return None,
        })
    }
}

impl Group for StepSeries {
    fn new(registrar: &mut Registrar<'_>) -> Self {
        let timeouts = [
            "schedule_to_start_timeout",
            "start_to_close_timeout",
            "schedule_to_close_timeout",
            "heartbeat_timeout",
        ];
        Self {
            transitions: registrar.histogram("state_transition_count", &history("WorkflowContext")),
            workflow_tasks_added: registrar.counter("service_requests", &Service::Matching.labels("AddWorkflowTask")),
            activity_tasks_added: registrar.counter("service_requests", &Service::Matching.labels("AddActivityTask")),
            workflow_tasks: workflow_tasks::Series::new(registrar),
            activity_timeouts: timeouts.map(|name| registrar.counter(name, &history(ACTIVITY_TIMEOUT))),
        }
    }
}

/// Returns the labels of an operation of Temporal's history service.
fn history(operation: &'static str) -> [(&'static str, &'static str); 2] {
    Service::History.labels(operation)
}

/// Returns the name of the task queue that a run was started on.
fn task_queue(run: &Run) -> &str {
    run.started.task_queue.as_ref().map_or("", |queue| &queue.name)
}

/// Returns a run's workflow type.
fn workflow_type(run: &Run) -> &str {
    run.started
        .workflow_type
        .as_ref()
        .map_or("", |workflow_type| &workflow_type.name)
}
