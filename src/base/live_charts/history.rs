//! Merges the activity samples of all members into the points of the live charts. The node that serves a chart keeps a
//! copy of each member's samples, with their times converted to its own monotonic clock.
//!
//! A *point* here is one two-second interval of a chart. A node keeps its own samples in a *ring* of fixed size
//! (`mod.rs`).
//!
//! # Contract
//! Nodes take their samples at different moments. So a sample is divided among the points that it overlaps, and a
//! node's rate is its share of the counts divided by the time that its samples cover. A node that covers too little of
//! a point is left out of it. A node's samples stay here after it dies or restarts, until they are 15 minutes old.

use std::collections::{BTreeMap, VecDeque};

use bristlecone_proto::admin::{StatisticsPoint, statistics_point};
use bristlecone_proto::node::{Sample, SampleCursor, Samples};
use bristlecone_proto::time::timestamp;
use bristlecone_proto::{MissingField, Required};
use bristlecone_runtime::UnixNanos;
use tokio::time::Instant;

use super::histogram::Merged;
use super::{INTERVAL, SAMPLE_DURATION_MAX, SAMPLES_MAX};

const NANOS_PER_MS: i64 = 1_000_000;
const POINT_MS: i64 = INTERVAL.as_millis() as i64;
const WINDOW_MS: i64 = POINT_MS * SAMPLES_MAX as i64;
/// A rate over less time than this would be too noisy.
const COVERED_MS_MIN: i64 = POINT_MS / 4;

/// The recent samples of all members. It holds at most one ring for each.
#[derive(Debug)]
pub struct History {
    /// Times are in milliseconds since this instant.
    origin: Instant,
    nodes: BTreeMap<u64, NodeHistory>,
}

#[derive(Debug, Default)]
struct NodeHistory {
    next: SampleCursor,
    /// In the order of their arrival, each with the time at which it ended.
    samples: VecDeque<(i64, Sample)>,
}

/// The parts of all samples that fall into one point.
#[derive(Debug, Default)]
struct PointSums {
    nodes: BTreeMap<u64, NodeSums>,
    request_latency: Merged,
    commit_latency: Merged,
}

#[derive(Debug, Default)]
struct NodeSums {
    covered_ms: i64,
    requests: f64,
    errors: f64,
    workflows_started: f64,
    workflows_closed: f64,
    cpu_seconds: f64,
    memory_bytes: u64,
}

impl Default for History {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            nodes: BTreeMap::new(),
        }
    }
}

impl History {
    /// Returns the position from which to ask a node for samples.
    pub fn cursor(&self, node_id: u64) -> SampleCursor {
        self.nodes.get(&node_id).map_or_default(|node| node.next)
    }

    /// Adds the samples that have just arrived from a node.
    ///
    /// # Errors
    /// The message has no cursor for the next request. Nothing is added then.
    pub fn add(&mut self, node_id: u64, samples: Samples) -> Result<(), MissingField> {
        let next = samples.next.required("Samples.next")?;

        let now = self.millis_at(Instant::now());
        let node = self.nodes.entry(node_id).or_default();
        node.next = next;
        let usable = samples
            .samples
            .into_iter()
            .filter(|sample| (1..=SAMPLE_DURATION_MAX.as_millis()).contains(&u128::from(sample.duration_ms)));
        node.samples
            .extend(usable.map(|sample| (now - i64::from(sample.age_ms), sample)));
        node.samples.drain(..node.samples.len().saturating_sub(SAMPLES_MAX));

        // Forget nodes that were removed, or have been down for long.
        self.nodes
            .retain(|id, node| *id == node_id || node.samples.back().is_some_and(|(end, _)| now - end < WINDOW_MS));
        Ok(())
    }

    /// Returns the points that end after `since`, oldest first. The nodes were last asked for samples at `asked`, when
    /// the wall clock showed `wall`. Points end at even seconds of that clock.
    pub fn points(&self, asked: Instant, wall: UnixNanos, since: UnixNanos) -> Vec<StatisticsPoint> {
        let wall_ms = wall / NANOS_PER_MS;
        let to_wall = wall_ms - self.millis_at(asked);
        // Point `n` covers the time from `n * POINT_MS`. Stop two points before the current one, because a later point
        // would omit the nodes whose next sample is not due yet.
        let last = wall_ms.div_euclid(POINT_MS) - 2;
        let first = (since / NANOS_PER_MS).max(wall_ms - WINDOW_MS).div_euclid(POINT_MS);
        let mut points: BTreeMap<i64, PointSums> = BTreeMap::new();
        for (node_id, node) in &self.nodes {
            for (end, sample) in &node.samples {
                let end = end + to_wall;
                let start = end - i64::from(sample.duration_ms);
                for point in start.div_euclid(POINT_MS).max(first)..=(end - 1).div_euclid(POINT_MS).min(last) {
                    let overlap_ms = end.min((point + 1) * POINT_MS) - start.max(point * POINT_MS);
                    points.entry(point).or_default().add(*node_id, sample, overlap_ms);
                }
            }
        }
        points
            .into_iter()
            .filter_map(|(point, sums)| sums.finish((point + 1) * POINT_MS * NANOS_PER_MS))
            .collect()
    }

    fn millis_at(&self, at: Instant) -> i64 {
        i64::try_from(at.saturating_duration_since(self.origin).as_millis()).unwrap_or(i64::MAX)
    }
}

impl PointSums {
    fn add(&mut self, node_id: u64, sample: &Sample, overlap_ms: i64) {
        let share = overlap_ms as f64 / f64::from(sample.duration_ms);
        self.request_latency.add(&sample.request_latency, share);
        self.commit_latency.add(&sample.commit_latency, share);
        let node = self.nodes.entry(node_id).or_default();
        node.covered_ms += overlap_ms;
        node.requests += sample.requests as f64 * share;
        node.errors += sample.errors as f64 * share;
        node.workflows_started += sample.workflows_started as f64 * share;
        node.workflows_closed += sample.workflows_closed as f64 * share;
        node.cpu_seconds += sample.cpu_us as f64 / 1e6 * share;
        node.memory_bytes = sample.memory_bytes;
    }

    /// Returns `None` if no node covers enough of the point.
    fn finish(self, end: UnixNanos) -> Option<StatisticsPoint> {
        let mut point = StatisticsPoint {
            time: Some(timestamp(end)),
            request_latency: self.request_latency.percentiles(),
            commit_latency: self.commit_latency.percentiles(),
            ..StatisticsPoint::default()
        };
        for (node_id, sums) in self.nodes.iter().filter(|(_, sums)| sums.covered_ms >= COVERED_MS_MIN) {
            let rate = |count: f64| (count * 1_000.0 / sums.covered_ms as f64) as f32;
            point.requests_per_second += rate(sums.requests);
            point.errors_per_second += rate(sums.errors);
            point.workflows_started_per_second += rate(sums.workflows_started);
            point.workflows_closed_per_second += rate(sums.workflows_closed);
            let node = statistics_point::Node {
                requests_per_second: rate(sums.requests),
                cpu_cores: rate(sums.cpu_seconds),
                memory_bytes: sums.memory_bytes,
            };
            point.nodes.insert(*node_id, node);
        }
        (!point.nodes.is_empty()).then_some(point)
    }
}
