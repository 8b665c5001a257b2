//! Keeps the last 15 minutes of a node's activity, for live charts that need no monitoring system.
//!
//! The API's handlers and the shards record their activity in the node's [`Statistics`], and the web console shows the
//! charts.
//!
//! # Contract
//! Calls and commits update relaxed atomic counters. Every two seconds, the counters are moved into a sample in a ring
//! of fixed size. Samples hold counts and monotonic times, so neither a restart nor a step of the wall clock can
//! distort a rate. Nothing here depends on the metrics recorder.
//!
//! The node that serves a chart copies the members' rings into a [`History`], which merges them.

mod histogram;
mod history;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bristlecone_proto::node::{Sample, SampleCursor, Samples};
use bristlecone_proto::reply::code;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use histogram::Histogram;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::platform;
pub use history::History;

/// The time between samples, and between the points of a chart.
const INTERVAL: Duration = Duration::from_secs(2);
/// The number of samples that a ring keeps, which cover 15 minutes.
const SAMPLES_MAX: usize = 450;
/// A longer sample is dropped. The process was suspended, which must show as a gap and not as a period without load.
const SAMPLE_DURATION_MAX: Duration = Duration::from_secs(6);

/// The activity of one node.
#[derive(Debug)]
pub struct Statistics {
    process: u64,
    requests: AtomicU64,
    errors: AtomicU64,
    workflows_started: AtomicU64,
    workflows_closed: AtomicU64,
    request_latency: Histogram,
    commit_latency: Histogram,
    ring: Mutex<Ring>,
}

/// Counts a call when it is dropped, so that a call whose client gave up still shows in the latency.
#[derive(Debug)]
pub struct CallRecord {
    statistics: Arc<Statistics>,
    /// `None` for a long poll.
    started: Option<Instant>,
}

/// The workflow runs that one of a shard's batches starts and closes.
#[derive(Debug, Default, Clone, Copy)]
pub struct RunCounts {
    started: u64,
    closed: u64,
}

#[derive(Debug, Default)]
struct Ring {
    /// Oldest first, each with the time at which it ended.
    samples: VecDeque<(Instant, Sample)>,
    /// The sequence number of the next sample.
    next: u64,
}

impl Statistics {
    /// Creates empty statistics. `process` must differ from that of the node's earlier starts.
    pub fn new(process: u64) -> Self {
        Self {
            process,
            requests: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            workflows_started: AtomicU64::new(0),
            workflows_closed: AtomicU64::new(0),
            request_latency: Histogram::new(),
            commit_latency: Histogram::new(),
            ring: Mutex::default(),
        }
    }

    /// Begins the record of a call that arrived at `started`. The latency of a long poll is not recorded.
    pub fn begin_call(self: &Arc<Self>, started: Instant, is_long_poll: bool) -> CallRecord {
        CallRecord {
            statistics: Arc::clone(self),
            started: (!is_long_poll).then_some(started),
        }
    }

    /// Records how long a shard took to commit a batch.
    pub fn record_commit(&self, latency: Duration) {
        self.commit_latency.record(latency);
    }

    /// Records the workflow runs that a committed batch has started and closed.
    pub fn record_runs(&self, runs: RunCounts) {
        self.workflows_started.fetch_add(runs.started, Relaxed);
        self.workflows_closed.fetch_add(runs.closed, Relaxed);
    }

    /// Takes a sample every two seconds. Never returns.
    pub async fn run(self: Arc<Self>) {
        let cpu_time = || platform::usage().map_or(Duration::ZERO, |usage| usage.cpu);
        let mut began = Instant::now();
        let mut cpu_before = cpu_time();
        loop {
            sleep(INTERVAL).await;
            let now = Instant::now();
            let cpu = cpu_time();
            self.take_sample(now - began, cpu.saturating_sub(cpu_before), platform::resident_bytes());
            began = now;
            cpu_before = cpu;
        }
    }

    /// Returns the samples from a position on. For a position of another process, returns all samples.
    pub fn samples_from(&self, cursor: SampleCursor) -> Samples {
        let ring = self.ring.lock();
        let from = if cursor.process == self.process {
            cursor.sequence
        } else {
            0
        };
        let wanted = usize::try_from(ring.next.saturating_sub(from)).unwrap_or(usize::MAX);
        let samples = ring.samples.iter().skip(ring.samples.len().saturating_sub(wanted));
        Samples {
            samples: samples
                .map(|(end, sample)| Sample {
                    age_ms: millis(end.elapsed()),
                    ..sample.clone()
                })
                .collect(),
            next: Some(SampleCursor {
                process: self.process,
                sequence: ring.next,
            }),
        }
    }

    /// Ends an interval that lasted for `duration`, and resets the counters.
    fn take_sample(&self, duration: Duration, cpu: Duration, memory_bytes: u64) {
        let sample = Sample {
            age_ms: 0,
            duration_ms: millis(duration),
            requests: self.requests.swap(0, Relaxed),
            errors: self.errors.swap(0, Relaxed),
            workflows_started: self.workflows_started.swap(0, Relaxed),
            workflows_closed: self.workflows_closed.swap(0, Relaxed),
            request_latency: self.request_latency.take(),
            commit_latency: self.commit_latency.take(),
            cpu_us: u64::try_from(cpu.as_micros()).unwrap_or(u64::MAX),
            memory_bytes,
        };
        if duration > SAMPLE_DURATION_MAX {
            return;
        }
        let mut ring = self.ring.lock();
        if ring.samples.len() == SAMPLES_MAX {
            ring.samples.pop_front();
        }
        ring.samples.push_back((Instant::now(), sample));
        ring.next += 1;
    }
}

impl RunCounts {
    /// Counts the runs that a batch of history events starts and closes.
    pub fn add(&mut self, events: &[HistoryEvent]) {
        let first = events.first().map(HistoryEvent::event_type);
        let last = events.last().map(HistoryEvent::event_type);
        self.started += u64::from(first == Some(EventType::WorkflowExecutionStarted));
        self.closed += u64::from(last.is_some_and(closes_run));
    }
}

impl CallRecord {
    /// Ends the call. `failure` is its `google.rpc.Code` if it failed, which counts only if the server is the cause.
    pub fn finish(self, failure: Option<i32>) {
        let is_error = match failure {
            Some(code::RESOURCE_EXHAUSTED | code::INTERNAL | code::UNAVAILABLE | code::DATA_LOSS) => true,
            // A long poll may wait for a worker until its deadline, so only other calls count as errors.
            Some(code::DEADLINE_EXCEEDED) => self.started.is_some(),
            _ => false,
        };
        if is_error {
            self.statistics.errors.fetch_add(1, Relaxed);
        }
    }
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        self.statistics.requests.fetch_add(1, Relaxed);
        if let Some(started) = self.started {
            self.statistics.request_latency.record(started.elapsed());
        }
    }
}

fn closes_run(event: EventType) -> bool {
    matches!(
        event,
        EventType::WorkflowExecutionCompleted
            | EventType::WorkflowExecutionFailed
            | EventType::WorkflowExecutionCanceled
            | EventType::WorkflowExecutionTimedOut
            | EventType::WorkflowExecutionTerminated
            | EventType::WorkflowExecutionContinuedAsNew
    )
}

fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}
