//! Tests of sampling and merging, on a paused clock.

use bristlecone_proto::admin::StatisticsPoint;
use tokio::time::advance;

use super::*;

const SECOND: i64 = 1_000_000_000;
const WALL: i64 = 1_800_000_000 * SECOND;

/// The history on a node that serves charts.
#[derive(Default)]
struct Watched {
    history: History,
}

impl Watched {
    fn fetch(&mut self, node_id: u64, node: &Statistics) {
        self.history
            .add(node_id, node.samples_from(self.history.cursor(node_id)))
            .expect("the samples have a cursor");
    }

    fn points(&self) -> Vec<StatisticsPoint> {
        self.history.points(Instant::now(), WALL, 0)
    }
}

fn node(process: u64) -> Arc<Statistics> {
    Arc::new(Statistics::new(process))
}

/// Ends an interval in which the node served `requests` calls that each took `latency_ms`.
fn sample(node: &Statistics, requests: u64, latency_ms: u64) {
    node.requests.fetch_add(requests, Relaxed);
    for _ in 0..requests {
        node.request_latency.record(Duration::from_millis(latency_ms));
    }
    node.take_sample(INTERVAL, INTERVAL / 4, 1 << 20);
}

fn rates(points: &[StatisticsPoint]) -> Vec<f32> {
    points.iter().map(|point| point.requests_per_second.round()).collect()
}

#[tokio::test(start_paused = true)]
async fn counts_server_errors_and_abandoned_calls_but_not_the_latency_of_long_polls() {
    let node = node(1);
    let [poll, abandoned] = [true, false].map(|is_long_poll| node.begin_call(Instant::now(), is_long_poll));
    for failure in [
        None,
        Some(code::NOT_FOUND),
        Some(code::UNAVAILABLE),
        Some(code::DEADLINE_EXCEEDED),
    ] {
        node.begin_call(Instant::now(), false).finish(failure);
    }
    advance(Duration::from_secs(1)).await;
    poll.finish(Some(code::DEADLINE_EXCEEDED));
    drop(abandoned);
    sample(&node, 0, 0);
    let taken = node.samples_from(SampleCursor::default()).samples.remove(0);
    assert_eq!((taken.requests, taken.errors), (6, 2));
    assert_eq!(
        (taken.request_latency.iter().sum::<u32>(), taken.request_latency.last()),
        (5, Some(&1))
    );
}

#[tokio::test(start_paused = true)]
async fn the_ring_is_bounded_and_returns_only_new_samples() {
    let node = node(1);
    (0..1_000).for_each(|_| sample(&node, 1, 1));
    let all = node.samples_from(SampleCursor::default());
    assert_eq!(all.samples.len(), SAMPLES_MAX);
    sample(&node, 7, 1);
    let new = node.samples_from(all.next.expect("a position")).samples;
    assert_eq!(new.iter().map(|sample| sample.requests).collect::<Vec<_>>(), [7]);
    assert!(
        node.samples_from(SampleCursor {
            process: 1,
            sequence: u64::MAX
        })
        .samples
        .is_empty()
    );
}

#[tokio::test(start_paused = true)]
async fn percentiles_are_merged_from_buckets() {
    let mut watched = Watched::default();
    let fast = node(1);
    let slow = node(2);
    sample(&fast, 980, 1);
    sample(&slow, 20, 1_000);
    advance(INTERVAL).await;
    watched.fetch(1, &fast);
    watched.fetch(2, &slow);
    let point = watched.points().remove(0);
    // The mean of the two nodes' percentiles would be 500 ms for both.
    let latency = point.request_latency.expect("there were calls");
    assert!(
        (0.75..1.25).contains(&latency.p50_ms) && (750.0..1_250.0).contains(&latency.p99_ms),
        "{latency:?}"
    );
    assert_eq!(
        (
            point.requests_per_second,
            point.commit_latency,
            point.nodes[&1].cpu_cores
        ),
        (500.0, None, 0.25)
    );
}

#[tokio::test(start_paused = true)]
async fn a_steady_load_is_flat_although_nodes_sample_at_different_moments() {
    let mut watched = Watched::default();
    let early = node(1);
    let late = node(2);
    for _ in 0..10 {
        advance(Duration::from_millis(700)).await;
        sample(&early, 200, 1);
        watched.fetch(1, &early);
        advance(Duration::from_millis(1_300)).await;
        sample(&late, 100, 1);
        watched.fetch(2, &late);
    }
    assert_eq!(rates(&watched.points())[1..], [150.0; 9]);
}

#[tokio::test(start_paused = true)]
async fn a_restart_leaves_a_gap_and_no_spike() {
    let mut watched = Watched::default();
    let steady = node(1);
    let mut restarted = node(2);
    for round in 0..10 {
        advance(INTERVAL).await;
        sample(&steady, 20, 1);
        watched.fetch(1, &steady);
        if (3..6).contains(&round) {
            restarted = node(3);
        } else {
            sample(&restarted, 200, 1);
            watched.fetch(2, &restarted);
        }
    }
    let points = watched.points();
    assert_eq!(
        rates(&points),
        [110.0, 110.0, 110.0, 10.0, 10.0, 10.0, 110.0, 110.0, 110.0]
    );
    assert_eq!(points.iter().filter(|point| !point.nodes.contains_key(&2)).count(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_suspended_node_has_no_points() {
    let mut watched = Watched::default();
    let node = node(1);
    sample(&node, 20, 1);
    advance(10 * INTERVAL).await;
    node.take_sample(10 * INTERVAL, Duration::ZERO, 0);
    advance(INTERVAL).await;
    watched.fetch(1, &node);
    assert_eq!(rates(&watched.points()), [10.0]);
}

#[tokio::test(start_paused = true)]
async fn the_wall_clock_only_labels_the_points() {
    let mut watched = Watched::default();
    let node = node(1);
    for _ in 0..5 {
        sample(&node, 20, 1);
        advance(INTERVAL).await;
    }
    watched.fetch(1, &node);
    let points = |wall, since| watched.history.points(Instant::now(), wall, since);
    for wall in [WALL, WALL - 3_600 * SECOND, WALL + 86_400 * SECOND] {
        assert_eq!(rates(&points(wall, i64::MIN)), [10.0; 5]);
    }
    let ends: Vec<i64> = points(WALL, WALL - 6 * SECOND)
        .iter()
        .filter_map(|point| Some(point.time?.seconds))
        .collect();
    assert_eq!(ends, [WALL / SECOND - 4, WALL / SECOND - 2]);
    assert!(points(WALL, i64::MAX).is_empty());
}

#[tokio::test(start_paused = true)]
async fn old_samples_and_their_nodes_are_forgotten() {
    let mut watched = Watched::default();
    let gone = node(1);
    let idle = node(2);
    sample(&gone, 20, 1);
    watched.fetch(1, &gone);
    advance(Duration::from_secs(16 * 60)).await;
    assert!(watched.points().is_empty());
    watched.fetch(2, &idle);
    assert_eq!(watched.history.cursor(1), SampleCursor::default());
}

#[test]
fn samples_without_a_cursor_are_rejected() {
    let error = History::default().add(1, Samples::default()).expect_err("no cursor");
    assert_eq!(error.0, "Samples.next");
}
