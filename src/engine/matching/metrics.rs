//! Metrics of task queues: their polls, their matches and their backlogs.
//!
//! # Contract
//! A poll is counted on the node that its worker called. A backlog is reported only by the queue's current broker. The
//! queues of single workers have unique names, so their polls count towards their normal queue, and their backlogs are
//! not reported.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::prometheus::calls::Service;
use bristlecone_base::prometheus::{self, Group, Namespace, Registrar, SampledGauges};
use bristlecone_machine::validate::INTERNAL_TASK_QUEUE;
use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{Claim, QueueKey, TaskKind, deliver};
use bristlecone_proto::reply::{code, plain};
use bristlecone_proto::temporal::api::enums::v1::TaskQueueKind;
use bristlecone_proto::time::nanos;
use metrics::{Counter, Histogram};
use tokio::time::Instant;

use super::Queues;

/// The `taskqueue` label of a single worker's queue that names no normal queue.
const STICKY: &str = "__sticky__";

/// The series of one task queue.
#[derive(Debug)]
pub struct QueueSeries {
    matched: Counter,
    matched_at_once: Counter,
    timed_out: Counter,
    unpolled_tasks: Counter,
    throttled: Counter,
    sync_latency: Histogram,
    async_latency: Histogram,
}

/// A claim in progress, which corresponds to a request from Temporal's matching service to its history service.
#[derive(Debug)]
pub(super) struct ClaimTimer {
    namespace: Arc<Namespace>,
    /// The claim's two `operation` labels: on the shard that serves it, and on the broker that sends it.
    operation: (&'static str, &'static str),
    began: Instant,
}

impl QueueSeries {
    /// Returns the series that count `poll`, or `None` if metrics are not enabled.
    pub fn of_poll(namespace: &Namespace, kind: TaskKind, poll: &Poll) -> Option<Arc<Self>> {
        let queue = poll.queue.as_ref()?;
        let name = match (is_private(poll), queue.normal_name.as_str()) {
            (false, _) => queue.name.as_str(),
            (true, "") => STICKY,
            (true, normal) => normal,
        };
        Self::of(namespace, kind, name)
    }

    /// Records a poll that ended after `waited`, with a task or without one.
    pub fn record_poll(&self, task: Option<&deliver::Task>, waited: Duration) {
        let Some(task) = task else {
            return self.timed_out.increment(1);
        };
        self.matched.increment(1);
        match time_in_queue(task) {
            Some(age) if age > waited => self.async_latency.record(age),
            Some(age) => {
                self.matched_at_once.increment(1);
                self.sync_latency.record(age);
            }
            None => self.matched_at_once.increment(1),
        }
    }

    fn of_queue(queue: &QueueKey) -> Option<Arc<Self>> {
        let namespace = prometheus::is_enabled().then(|| prometheus::namespace(&queue.namespace_id))?;
        Self::of(&namespace, queue.kind(), &queue.name)
    }

    fn of(namespace: &Namespace, kind: TaskKind, name: &str) -> Option<Arc<Self>> {
        namespace.group(&[task_type(kind), ("service_name", "matching")], &[("taskqueue", name)])
    }
}

impl Group for QueueSeries {
    const IDLE_MAX: Duration = Duration::from_secs(10 * 60);

    fn new(registrar: &mut Registrar<'_>) -> Self {
        let own = [("operation", "TaskQueueMgr")];
        Self {
            matched: registrar.counter("poll_success", &own),
            matched_at_once: registrar.counter("poll_success_sync", &own),
            timed_out: registrar.counter("poll_timeouts", &own),
            unpolled_tasks: registrar.counter("no_poller_tasks", &own),
            throttled: registrar.counter("sync_throttle_count", &own),
            sync_latency: registrar.histogram("syncmatch_latency", &own),
            async_latency: registrar.histogram("asyncmatch_latency", &own),
        }
    }
}

impl ClaimTimer {
    /// Returns `None` for the claim of a query or of a run in a start queue, and if metrics are not enabled.
    pub fn start(claim: &Claim) -> Option<Self> {
        let is_task = claim.task.as_ref().is_some_and(|task| task.query_id == 0);
        if !is_task || !prometheus::is_enabled() {
            return None;
        }

        let queue = claim.queue.as_ref()?;
        let operation = match queue.kind() {
            TaskKind::StartQueue => return None,
            TaskKind::Activity => ("RecordActivityTaskStarted", "HistoryClientRecordActivityTaskStarted"),
            _ => ("RecordWorkflowTaskStarted", "HistoryClientRecordWorkflowTaskStarted"),
        };
        Some(Self {
            namespace: prometheus::namespace(&queue.namespace_id),
            operation,
            began: Instant::now(),
        })
    }

    /// Records that a shard on this node has decided the claim.
    pub fn served(self) {
        Service::History.record(&self.namespace, self.operation.0, self.began.elapsed(), None);
    }

    /// Records the outcome of a claim that this node's broker made.
    pub fn returned(self, outcome: Outcome) {
        let code = match outcome {
            Outcome::Started => None,
            Outcome::Stale => Some(code::NOT_FOUND),
            Outcome::Misrouted | Outcome::NoPermit | Outcome::NoPollers => Some(code::FAILED_PRECONDITION),
            Outcome::Retry | Outcome::Unspecified => Some(code::UNAVAILABLE),
        };
        let took = self.began.elapsed();
        let failure = code.map(|code| plain(code, ""));
        Service::Matching.record_sent(
            Service::History,
            &self.namespace,
            self.operation.1,
            took,
            failure.as_ref(),
        );
    }
}

impl Queues {
    /// Adds the backlogs of the queues that this node brokers to the current round of `gauges`.
    pub fn sample_backlogs(&self, gauges: &mut SampledGauges) {
        let backlogs = self.inner.brokers.read().backlogs(self.inner.clock.wall());
        // A queue that has moved to another broker stays here until it expires. Skip it, so that its backlog is not
        // reported twice.
        let is_reported =
            |queue: &QueueKey| queue.kind() != TaskKind::StartQueue && self.broker_of(queue) == self.inner.me;
        for (queue, count, age) in backlogs.iter().filter(|(queue, ..)| is_reported(queue)) {
            let namespace = prometheus::namespace(&queue.namespace_id);
            let [operation, service] = Service::Matching.labels("TaskQueuePartitionManager");
            let fixed = [operation, service, task_type(queue.kind())];
            let chosen = [("taskqueue", queue.name.as_str())];
            gauges.add(
                &namespace,
                "approximate_backlog_count",
                [&fixed, &chosen],
                *count as f64,
            );
            gauges.max(
                &namespace,
                "approximate_backlog_age_seconds",
                [&fixed, &chosen],
                age.as_secs_f64(),
            );
        }
    }
}

/// Counts tasks that were added to a queue without workers. The internal task queue is left out, because the server's
/// own workers start only once they have a task.
pub(super) fn count_unpolled_tasks(queue: &QueueKey, tasks: u64) {
    if tasks > 0
        && queue.name != INTERNAL_TASK_QUEUE
        && queue.kind() != TaskKind::StartQueue
        && let Some(series) = QueueSeries::of_queue(queue)
    {
        series.unpolled_tasks.increment(tasks);
    }
}

/// Counts that a rate limit kept a waiting poll from its task.
pub(super) fn count_throttled(queue: &QueueKey) {
    if let Some(series) = QueueSeries::of_queue(queue) {
        series.throttled.increment(1);
    }
}

/// Returns whether a poll is for the queue of a single worker: its sticky queue, or its queue of commands.
pub(super) fn is_private(poll: &Poll) -> bool {
    poll.queue
        .as_ref()
        .is_some_and(|queue| !matches!(queue.kind(), TaskQueueKind::Unspecified | TaskQueueKind::Normal))
}

fn task_type(kind: TaskKind) -> (&'static str, &'static str) {
    let name = match kind {
        TaskKind::Workflow | TaskKind::Query => "Workflow",
        TaskKind::Activity => "Activity",
        TaskKind::Nexus => "Nexus",
        TaskKind::Unspecified | TaskKind::StartQueue => "Unspecified",
    };
    ("task_type", name)
}

/// Returns how long a task waited, by its shard's clock. `None` for queries and Nexus tasks, which have no backlog.
fn time_in_queue(task: &deliver::Task) -> Option<Duration> {
    let (scheduled, started) = match task {
        deliver::Task::Workflow(delivery) => {
            let task = delivery.started.as_ref()?;
            (task.scheduled_time?, task.started_time?)
        }
        deliver::Task::Activity(task) => (task.current_attempt_scheduled_time?, task.started_time?),
        deliver::Task::Query(_) | deliver::Task::Nexus(_) => return None,
    };
    Some(Duration::from_nanos(
        u64::try_from(nanos(&started).saturating_sub(nanos(&scheduled))).unwrap_or(0),
    ))
}
