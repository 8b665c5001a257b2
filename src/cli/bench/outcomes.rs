//! Records the outcome and latencies of each workflow in `bristlecone bench`. The load generator and the workers write
//! here, and the report reads the totals. A call is *due* when the generator should send it, and latency is measured
//! from that time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::bail;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

/// If no workflow completes for this long, the remaining ones are considered lost.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Largest recordable latency: one hour, in microseconds.
const LATENCY_MAX: u64 = 3_600_000_000;

/// The state of a benchmark's workflows, indexed by workflow number.
#[derive(Debug)]
pub struct Outcomes {
    started_at: Instant,
    inner: Mutex<Inner>,
    started: AtomicU64,
    completed: AtomicU64,
    called: AtomicU64,
    /// Tasks that were delivered out of priority order.
    overtaken: AtomicU64,
    /// Repeated completions of the same workflow.
    duplicates: AtomicU64,
    finished: Notify,
}

#[derive(Debug)]
struct Inner {
    workflows: Vec<Workflow>,
    /// Notifies the tasks that wait for a workflow to complete.
    waiting: std::collections::HashMap<u64, oneshot::Sender<()>>,
    latencies: Latencies,
    /// Number of undelivered workflows per priority. `None` unless the delivery order is being checked.
    waiting_by_priority: Option<BTreeMap<u64, u64>>,
}

#[derive(Debug, Clone, Default)]
struct Workflow {
    /// When the start was due, relative to the creation of the outcomes.
    due: Option<Duration>,
    run_id: String,
    completed: bool,
    /// Whether a completion has received a successful response.
    acknowledged: bool,
}

/// Latency histograms, in microseconds.
#[derive(Debug, Clone)]
pub struct Latencies {
    /// From when a start was due until its response.
    pub start: Histogram<u64>,
    /// From when a workflow task was scheduled until it reached the worker.
    pub schedule_to_start: Histogram<u64>,
    /// From when a start was due until the workflow's completion was acknowledged.
    pub completed: Histogram<u64>,
    /// From when a signal, update or list call was due until its response.
    pub call: Histogram<u64>,
    /// From when a count call was due until its response.
    pub count: Histogram<u64>,
    /// From when a schedule was due until its workflow started.
    pub due_to_start: Histogram<u64>,
}

impl Default for Latencies {
    fn default() -> Self {
        // Keep three significant digits.
        let histogram = || Histogram::new_with_bounds(1, LATENCY_MAX, 3).expect("the bounds are in order");
        Self {
            start: histogram(),
            schedule_to_start: histogram(),
            completed: histogram(),
            call: histogram(),
            count: histogram(),
            due_to_start: histogram(),
        }
    }
}

impl Outcomes {
    pub fn new(workflows: u64) -> Self {
        let workflows = vec![Workflow::default(); usize::try_from(workflows).expect("the count fits in usize")];
        Self {
            started_at: Instant::now(),
            inner: Mutex::new(Inner {
                workflows,
                waiting: Default::default(),
                latencies: Latencies::default(),
                waiting_by_priority: None,
            }),
            started: AtomicU64::new(0),
            completed: AtomicU64::new(0),
            called: AtomicU64::new(0),
            overtaken: AtomicU64::new(0),
            duplicates: AtomicU64::new(0),
            finished: Notify::new(),
        }
    }

    /// Records when a start is due. The returned receiver resolves when the workflow completes.
    pub fn due(&self, number: u64, due: Instant) -> oneshot::Receiver<()> {
        let (done, completed) = oneshot::channel();
        let mut inner = self.inner.lock();
        if let Some(workflow) = inner.at(number) {
            workflow.due = Some(due.duration_since(self.started_at));
        }
        inner.waiting.insert(number, done);
        completed
    }

    /// Records an acknowledged start.
    pub fn started(&self, number: u64, run_id: String, due: Instant) {
        self.started.fetch_add(1, Ordering::Relaxed);
        let mut inner = self.inner.lock();
        inner.latencies.start.saturating_record(micros(due.elapsed()));
        if let Some(workflow) = inner.at(number) {
            workflow.run_id = run_id;
        }
    }

    /// Records a successful signal, update or list call.
    pub fn called(&self, due: Instant) {
        self.called.fetch_add(1, Ordering::Relaxed);
        self.inner
            .lock()
            .latencies
            .call
            .saturating_record(micros(due.elapsed()));
    }

    /// Records a successful count call.
    pub fn counted(&self, due: Instant) {
        self.called.fetch_add(1, Ordering::Relaxed);
        self.inner
            .lock()
            .latencies
            .count
            .saturating_record(micros(due.elapsed()));
    }

    /// Records that a workflow started by a schedule reached a worker. `start_after` is how long after its due time the
    /// workflow started.
    pub fn record_scheduled_start(&self, number: u64, run_id: &str, start_after: Duration) {
        let due = self.started_at.elapsed().saturating_sub(start_after);
        let mut inner = self.inner.lock();
        inner.latencies.due_to_start.saturating_record(micros(start_after));
        if let Some(workflow) = inner.at(number) {
            workflow.run_id = run_id.to_string();
            workflow.due = Some(due);
        }
    }

    /// Starts checking that workflows with these priorities reach the workers in priority order.
    pub fn expect_in_order(&self, priorities: impl Iterator<Item = u64>) {
        let mut waiting = BTreeMap::new();
        priorities.for_each(|priority| *waiting.entry(priority).or_default() += 1);
        self.inner.lock().waiting_by_priority = Some(waiting);
    }

    /// Records that a workflow reached a worker, and checks the priority order. Up to `concurrency` workflows can be in
    /// flight to the workers. So the delivery counts as out of order only if more than `concurrency` workflows of some
    /// higher priority are still undelivered.
    pub fn record_delivery(&self, priority: u64, concurrency: u64) {
        let mut inner = self.inner.lock();
        let Some(waiting) = &mut inner.waiting_by_priority else {
            return;
        };
        if waiting.range(..priority).any(|(_, left)| *left > concurrency) {
            self.overtaken.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(left) = waiting.get_mut(&priority) {
            *left = left.saturating_sub(1);
        }
    }

    /// Records the schedule-to-start latency of a workflow task.
    pub fn task_arrived(&self, after: Duration) {
        self.inner
            .lock()
            .latencies
            .schedule_to_start
            .saturating_record(micros(after));
    }

    /// Records that the server accepted a workflow's completion.
    pub fn completed(&self, number: u64) {
        if self
            .inner
            .lock()
            .at(number)
            .is_some_and(|workflow| std::mem::replace(&mut workflow.acknowledged, true))
        {
            self.duplicates.fetch_add(1, Ordering::Relaxed);
        }
        self.found_completed(number);
    }

    /// Records that a workflow is complete, whichever call has completed it.
    pub fn found_completed(&self, number: u64) {
        let now = self.started_at.elapsed();
        let mut inner = self.inner.lock();
        let Some(workflow) = inner.at(number) else { return };
        if std::mem::replace(&mut workflow.completed, true) {
            return;
        }
        let due = workflow.due.unwrap_or(now);
        inner
            .latencies
            .completed
            .saturating_record(micros(now.saturating_sub(due)));
        let waiting = inner.waiting.remove(&number);
        let all = inner.workflows.len() as u64;
        drop(inner);
        // Ignore a failed send: at a fixed rate, nobody waits for the workflow, and the receiver has been dropped.
        waiting.map(|done| done.send(()));
        if self.completed.fetch_add(1, Ordering::Relaxed) + 1 == all {
            self.finished.notify_one();
        }
    }

    /// Waits until all workflows have completed.
    ///
    /// # Errors
    /// Fails if no workflow completes for a minute.
    pub async fn wait_all(&self) -> anyhow::Result<()> {
        let all = self.inner.lock().workflows.len() as u64;
        loop {
            let before = self.completed_count();
            if before == all {
                return Ok(());
            }
            if timeout(STALL_TIMEOUT, self.finished.notified()).await.is_err() && self.completed_count() == before {
                bail!(
                    "the benchmark has stalled: {before} of {all} workflows have completed, and none in the last {} s",
                    STALL_TIMEOUT.as_secs()
                );
            }
        }
    }

    pub fn started_count(&self) -> u64 {
        self.started.load(Ordering::Relaxed)
    }

    pub fn completed_count(&self) -> u64 {
        self.completed.load(Ordering::Relaxed)
    }

    pub fn called_count(&self) -> u64 {
        self.called.load(Ordering::Relaxed)
    }

    pub fn overtaken(&self) -> u64 {
        self.overtaken.load(Ordering::Relaxed)
    }

    pub fn duplicates(&self) -> u64 {
        self.duplicates.load(Ordering::Relaxed)
    }

    pub fn latencies(&self) -> Latencies {
        self.inner.lock().latencies.clone()
    }

    /// Returns the workflow's run id, or an empty string if it has not started.
    pub fn run_id(&self, number: u64) -> String {
        self.inner
            .lock()
            .at(number)
            .map_or_default(|workflow| workflow.run_id.clone())
    }
}

impl Inner {
    fn at(&mut self, number: u64) -> Option<&mut Workflow> {
        self.workflows.get_mut(usize::try_from(number).ok()?)
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn measures_latency_from_due_time_and_counts_duplicates() {
        let outcomes = Outcomes::new(2);
        let due = Instant::now();
        let done = outcomes.due(0, due);
        tokio::time::advance(Duration::from_millis(10)).await;
        outcomes.started(0, "run".into(), due);
        tokio::time::advance(Duration::from_millis(10)).await;
        outcomes.completed(0);
        done.await.expect("it completed");
        outcomes.completed(0);
        assert_eq!(
            (outcomes.completed_count(), outcomes.duplicates(), outcomes.run_id(0)),
            (1, 1, "run".into())
        );
        let latencies = outcomes.latencies();
        assert!((9_900..=10_100).contains(&latencies.start.max()));
        assert!((19_900..=20_100).contains(&latencies.completed.max()));
        assert!(
            outcomes
                .wait_all()
                .await
                .expect_err("one is missing")
                .to_string()
                .contains("1 of 2")
        );
        outcomes.completed(1);
        outcomes.wait_all().await.expect("all");
    }

    #[test]
    fn counts_deliveries_out_of_priority_order() {
        let outcomes = Outcomes::new(0);
        outcomes.record_delivery(2, 1);
        outcomes.expect_in_order([1, 1, 1, 2, 2].into_iter());
        outcomes.record_delivery(2, 2);
        assert_eq!(outcomes.overtaken(), 1);
        outcomes.record_delivery(1, 2);
        outcomes.record_delivery(2, 2);
        assert_eq!(outcomes.overtaken(), 1, "two may be in flight");
    }
}
