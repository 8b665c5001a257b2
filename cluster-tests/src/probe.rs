//! Measures the unavailability and write latency of each shard, and checks that reads are never stale.
//!
//! # Contract
//! One writer per shard signals a workflow in a loop, retrying each signal with the same request id until it is
//! acknowledged. At the end, every signal must appear in the history exactly once. Meanwhile one reader per node,
//! including paused and partitioned nodes, describes these workflows. Each response must reflect every signal that
//! was acknowledged before the read began.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;

use crate::api::Api;
use crate::cluster::shard_of;
use crate::load::load_divisor;
use crate::wait::TIMEOUT;

/// Number of signals after which a writer switches to a new workflow.
const SIGNALS_MAX: u32 = 1_000;
/// The longest acceptable gap between two responses from a shard. The cluster counts as recovered once every shard has
/// stayed within it for `STEADY_TIME`.
const STEADY_GAP: Duration = Duration::from_millis(500);
const STEADY_TIME: Duration = Duration::from_millis(600);
const PAUSE: Duration = Duration::from_millis(10);
/// Delay between two reads on the same node.
const READ_PAUSE: Duration = Duration::from_millis(50);
/// Number of history events before the first signal.
const FIRST_EVENTS: i64 = 2;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(400);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of latency samples kept per shard between calls to [`Probes::take_latencies`].
const LATENCIES_MAX: usize = 200_000;

/// A writer for each shard and a reader for each node.
#[derive(Debug)]
pub struct Probes {
    stop: Arc<AtomicBool>,
    monitors: BTreeMap<u64, Arc<ShardMonitor>>,
    writers: JoinSet<Vec<SignalTarget>>,
    readers: JoinSet<u32>,
}

/// A workflow on an unpolled task queue, with the number of its acknowledged signals.
#[derive(Debug, Clone)]
pub(crate) struct SignalTarget {
    workflow_id: String,
    signals: u32,
}

impl SignalTarget {
    pub async fn start(api: &Api, workflow_id: String) -> Self {
        api.start(&workflow_id, "Probe", "unpolled", &(), &workflow_id)
            .await
            .expect("start the workflow");
        Self {
            workflow_id,
            signals: 0,
        }
    }

    pub fn is_full(&self) -> bool {
        self.signals >= SIGNALS_MAX
    }

    pub async fn signal(&mut self, api: &Api) {
        let request_id = format!("{}-{}", self.workflow_id, self.signals);
        api.signal(&self.workflow_id, "beat", &self.signals, &request_id)
            .await
            .expect("signal the workflow");
        self.signals += 1;
    }

    /// Joins the writers and checks that each signal was recorded exactly once, in order. Returns the signal count.
    pub async fn check_all(writers: JoinSet<Vec<Self>>, addresses: &[String]) -> u32 {
        let api = Api::new(addresses);
        let mut signals = 0;
        for target in writers.join_all().await.into_iter().flatten() {
            let events = api.history(&target.workflow_id, "").await.expect("read the history");
            let found: Vec<String> = events.iter().filter_map(signal_input).collect();
            let expected: Vec<String> = (0..target.signals).map(|n| n.to_string()).collect();
            assert_eq!(found, expected, "signals of {}", target.workflow_id);
            signals += target.signals;
        }
        assert!(signals > 0, "nothing was written");
        signals
    }
}

#[derive(Debug)]
struct ShardMonitor(Mutex<ResponseStats>);

/// Response statistics of one shard.
#[derive(Debug)]
struct ResponseStats {
    last: Instant,
    /// The workflow and its signal count, as of the latest response.
    target: Option<SignalTarget>,
    /// The longest interval between two responses.
    longest: Duration,
    /// The latency of each call.
    latencies: Vec<Duration>,
}

impl ShardMonitor {
    fn new() -> Self {
        Self(Mutex::new(ResponseStats {
            last: Instant::now(),
            target: None,
            longest: Duration::ZERO,
            latencies: Vec::new(),
        }))
    }

    fn record_response(&self, sent_at: Instant, target: &SignalTarget) {
        let mut monitor = self.0.lock().expect("lock is not poisoned");
        let now = Instant::now();
        monitor.longest = monitor.longest.max(now - monitor.last);
        monitor.last = now;
        monitor.target = Some(target.clone());
        if monitor.latencies.len() < LATENCIES_MAX {
            monitor.latencies.push(now - sent_at);
        }
    }

    fn target(&self) -> Option<SignalTarget> {
        self.0.lock().expect("lock is not poisoned").target.clone()
    }

    fn silent(&self) -> Duration {
        self.0.lock().expect("lock is not poisoned").last.elapsed()
    }

    fn take(&self) -> Duration {
        let mut monitor = self.0.lock().expect("lock is not poisoned");
        let worst = monitor.longest.max(monitor.last.elapsed());
        monitor.longest = Duration::ZERO;
        worst
    }

    fn take_latencies(&self) -> Vec<Duration> {
        std::mem::take(&mut self.0.lock().expect("lock is not poisoned").latencies)
    }
}

impl Probes {
    /// Starts the writers and readers. `name` goes into workflow ids and must be unique within the cluster.
    pub async fn start(name: &str, addresses: &[String], status: &ClusterStatusResponse) -> Self {
        let api = Api::new(addresses).with_timeouts(ATTEMPT_TIMEOUT, CALL_TIMEOUT);
        let namespace = api.namespace_id().await.expect("the namespace exists");
        let stop = Arc::new(AtomicBool::new(false));
        let mut probes = Self {
            stop: Arc::clone(&stop),
            monitors: BTreeMap::new(),
            writers: JoinSet::new(),
            readers: JoinSet::new(),
        };
        for shard in &status.shards {
            let group = shard.group_id;
            let monitor = Arc::new(ShardMonitor::new());
            probes.monitors.insert(group, Arc::clone(&monitor));
            let name = name.to_string();
            let status = status.clone();
            let namespace = namespace.clone();
            let ids = (0u64..).map(move |n| format!("probe-{name}-{n}"));
            let ids = ids.filter(move |id| shard_of(&status, &namespace, id) == group);
            probes
                .writers
                .spawn(probe(api.clone(), ids, monitor, Arc::clone(&stop)));
        }
        for address in addresses {
            let node = Api::once(address).with_timeouts(ATTEMPT_TIMEOUT, Duration::ZERO);
            probes.readers.spawn(read(
                node,
                probes.monitors.values().cloned().collect(),
                Arc::clone(&stop),
            ));
        }
        probes
    }

    /// Returns each shard's longest interval without a response since the previous call, keyed by group id.
    pub fn take(&self) -> BTreeMap<u64, Duration> {
        self.monitors
            .iter()
            .map(|(group, monitor)| (*group, monitor.take()))
            .collect()
    }

    /// Returns the write latencies recorded since the previous call, in ascending order.
    pub fn take_latencies(&self) -> Vec<Duration> {
        let mut latencies: Vec<Duration> = self
            .monitors
            .values()
            .flat_map(|monitor| monitor.take_latencies())
            .collect();
        latencies.sort();
        latencies
    }

    /// Waits until every shard responds steadily.
    pub async fn wait_until_responsive(&self) {
        let end = Instant::now() + TIMEOUT;
        let mut steady_since = Instant::now();
        loop {
            // Look at the shards before the clock, because a late wake-up alone must not count as a steady period.
            if self.monitors.values().any(|monitor| monitor.silent() > STEADY_GAP) {
                steady_since = Instant::now();
            } else if steady_since.elapsed() >= STEADY_TIME {
                return;
            }
            assert!(Instant::now() < end, "a shard is not responding");
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Stops the probes and checks that each acknowledged signal was recorded exactly once. Returns the number of
    /// signals and the number of successful reads.
    pub async fn finish(self, addresses: &[String]) -> (u32, u32) {
        self.stop.store(true, Ordering::Relaxed);
        let reads = self.readers.join_all().await.into_iter().sum();
        (SignalTarget::check_all(self.writers, addresses).await, reads)
    }
}

async fn probe(
    api: Api,
    ids: impl Iterator<Item = String>,
    monitor: Arc<ShardMonitor>,
    stop: Arc<AtomicBool>,
) -> Vec<SignalTarget> {
    let mut all = Vec::new();
    for workflow_id in ids {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let sent_at = Instant::now();
        let mut target = SignalTarget::start(&api, workflow_id).await;
        monitor.record_response(sent_at, &target);
        while !target.is_full() && !stop.load(Ordering::Relaxed) {
            let sent_at = Instant::now();
            target.signal(&api).await;
            monitor.record_response(sent_at, &target);
            tokio::time::sleep(PAUSE * load_divisor()).await;
        }
        all.push(target);
    }
    all
}

/// Reads each shard's workflow in turn through one node, panicking on a stale read. Returns the number of responses.
async fn read(node: Api, monitors: Vec<Arc<ShardMonitor>>, stop: Arc<AtomicBool>) -> u32 {
    let mut responses = 0;
    for monitor in monitors.iter().cycle() {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        tokio::time::sleep(READ_PAUSE * load_divisor()).await;
        let Some(target) = monitor.target() else { continue };
        match node.describe(&target.workflow_id).await {
            Ok(info) => {
                assert!(
                    info.history_length >= FIRST_EVENTS + i64::from(target.signals),
                    "stale: {target:?}, {info:?}"
                );
                responses += 1;
            }
            Err(status) => assert_ne!(status.code(), Code::NotFound, "stale: {target:?}, {status}"),
        }
    }
    responses
}

fn signal_input(event: &bristlecone_proto::temporal::api::history::v1::HistoryEvent) -> Option<String> {
    let Some(Attributes::WorkflowExecutionSignaledEventAttributes(signaled)) = &event.attributes else {
        return None;
    };
    let payload = signaled.input.as_ref()?.payloads.first()?;
    Some(String::from_utf8_lossy(&payload.data).into_owned())
}
