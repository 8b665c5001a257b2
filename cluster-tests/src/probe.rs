//! How long shards do not answer, and how soon they do: one writer per shard, as fast as it is answered.
//!
//! # Contract
//! A probe signals a workflow of its shard again and again; each signal is repeated, with its request id, until it
//! is acknowledged. At the end every signal must stand in the histories once. All the while a reader asks each node,
//! also one that hangs or is cut off, about these workflows: an answer must show all that was acknowledged before.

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
use crate::load::thinning;

/// Signals of one workflow; then the probe takes another.
const SIGNALS_MAX: u32 = 1_000;
/// A shard that answers at least as often as this, for so long, is well.
const STEADY_GAP: Duration = Duration::from_millis(500);
const STEADY_TIME: Duration = Duration::from_millis(600);
const PAUSE: Duration = Duration::from_millis(10);
/// Between two reads through one node.
const READ_PAUSE: Duration = Duration::from_millis(50);
/// Events of a history before its first signal.
const FIRST_EVENTS: i64 = 2;
const ATTEMPT_TIME: Duration = Duration::from_millis(400);
const CALL_TIME: Duration = Duration::from_secs(60);
/// Times of answers that are kept between two looks.
const TIMES_MAX: usize = 200_000;

/// Probes of all shards.
#[derive(Debug)]
pub struct Probes {
    stop: Arc<AtomicBool>,
    gaps: BTreeMap<u64, Arc<Gap>>,
    writers: JoinSet<Vec<Written>>,
    readers: JoinSet<u32>,
}

/// A workflow that nobody works on, and how many signals to it were acknowledged.
#[derive(Debug, Clone)]
pub(crate) struct Written {
    workflow_id: String,
    signals: u32,
}

impl Written {
    pub async fn start(api: &Api, workflow_id: String) -> Self {
        api.start(&workflow_id, "Probe", "nobody-polls-this", &(), &workflow_id).await.expect("it starts");
        Self { workflow_id, signals: 0 }
    }

    pub fn is_full(&self) -> bool {
        self.signals >= SIGNALS_MAX
    }

    pub async fn signal(&mut self, api: &Api) {
        let request_id = format!("{}-{}", self.workflow_id, self.signals);
        api.signal(&self.workflow_id, "beat", &self.signals, &request_id).await.expect("the signal arrives");
        self.signals += 1;
    }

    /// Waits for the writers, and checks that every signal stands in its history, once. How many there were.
    pub async fn check_all(writers: JoinSet<Vec<Self>>, addresses: &[String]) -> u32 {
        let api = Api::new(addresses);
        let mut signals = 0;
        for written in writers.join_all().await.into_iter().flatten() {
            let events = api.history(&written.workflow_id, "").await.expect("it is there");
            let found: Vec<String> = events.iter().filter_map(signal_input).collect();
            let expected: Vec<String> = (0..written.signals).map(|n| n.to_string()).collect();
            assert_eq!(found, expected, "signals of {}", written.workflow_id);
            signals += written.signals;
        }
        assert!(signals > 0, "nothing was written");
        signals
    }
}

#[derive(Debug)]
struct Gap(Mutex<Answers>);

/// How a shard answers.
#[derive(Debug)]
struct Answers {
    last: Instant,
    /// What the last answer acknowledged.
    written: Option<Written>,
    /// The longest time without an answer.
    longest: Duration,
    /// How long each call took.
    times: Vec<Duration>,
}

impl Gap {
    fn new() -> Self {
        Self(Mutex::new(Answers { last: Instant::now(), written: None, longest: Duration::ZERO, times: Vec::new() }))
    }

    fn answered(&self, asked: Instant, written: &Written) {
        let mut gap = self.0.lock().expect("no probe panics here");
        let now = Instant::now();
        gap.longest = gap.longest.max(now - gap.last);
        gap.last = now;
        gap.written = Some(written.clone());
        if gap.times.len() < TIMES_MAX {
            gap.times.push(now - asked);
        }
    }

    fn written(&self) -> Option<Written> {
        self.0.lock().expect("no probe panics here").written.clone()
    }

    fn silent(&self) -> Duration {
        self.0.lock().expect("no probe panics here").last.elapsed()
    }

    fn take(&self) -> Duration {
        let mut gap = self.0.lock().expect("no probe panics here");
        let worst = gap.longest.max(gap.last.elapsed());
        gap.longest = Duration::ZERO;
        worst
    }

    fn take_times(&self) -> Vec<Duration> {
        std::mem::take(&mut self.0.lock().expect("no probe panics here").times)
    }
}

impl Probes {
    /// Starts a probe of each shard. `name` must be new to the cluster.
    pub async fn start(name: &str, addresses: &[String], status: &ClusterStatusResponse) -> Self {
        let api = Api::new(addresses).with_times(ATTEMPT_TIME, CALL_TIME);
        let namespace = api.namespace_id().await.expect("the namespace exists");
        let stop = Arc::new(AtomicBool::new(false));
        let mut probes =
            Self { stop: Arc::clone(&stop), gaps: BTreeMap::new(), writers: JoinSet::new(), readers: JoinSet::new() };
        for shard in &status.shards {
            let group = shard.group_id;
            let gap = Arc::new(Gap::new());
            probes.gaps.insert(group, Arc::clone(&gap));
            let (name, status, namespace) = (name.to_string(), status.clone(), namespace.clone());
            let ids = (0u64..).map(move |n| format!("probe-{name}-{n}"));
            let ids = ids.filter(move |id| shard_of(&status, &namespace, id) == group);
            probes.writers.spawn(probe(api.clone(), ids, gap, Arc::clone(&stop)));
        }
        for address in addresses {
            let node = Api::once(address).with_times(ATTEMPT_TIME, Duration::ZERO);
            probes.readers.spawn(read(node, probes.gaps.values().cloned().collect(), Arc::clone(&stop)));
        }
        probes
    }

    /// The longest time without an answer since this was last asked, by shard.
    pub fn take(&self) -> BTreeMap<u64, Duration> {
        self.gaps.iter().map(|(group, gap)| (*group, gap.take())).collect()
    }

    /// How long the calls took that were answered since this was last asked, the shortest first.
    pub fn take_times(&self) -> Vec<Duration> {
        let mut times: Vec<Duration> = self.gaps.values().flat_map(|gap| gap.take_times()).collect();
        times.sort();
        times
    }

    /// Waits until every shard has answered steadily for a while: the cluster is well again.
    pub async fn wait_answering(&self, time: Duration) {
        let end = Instant::now() + time;
        let mut steady_since = Instant::now();
        while steady_since.elapsed() < STEADY_TIME {
            if self.gaps.values().any(|gap| gap.silent() > STEADY_GAP) {
                steady_since = Instant::now();
            }
            assert!(Instant::now() < end, "some shard does not answer");
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Stops, and checks that every signal that was acknowledged stands in its history, once. How many there were, and how
    /// many reads.
    pub async fn finish(self, addresses: &[String]) -> (u32, u32) {
        self.stop.store(true, Ordering::Relaxed);
        let reads = self.readers.join_all().await.into_iter().sum();
        (Written::check_all(self.writers, addresses).await, reads)
    }
}

async fn probe(api: Api, ids: impl Iterator<Item = String>, gap: Arc<Gap>, stop: Arc<AtomicBool>) -> Vec<Written> {
    let mut all = Vec::new();
    for workflow_id in ids {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let asked = Instant::now();
        let mut written = Written::start(&api, workflow_id).await;
        gap.answered(asked, &written);
        while !written.is_full() && !stop.load(Ordering::Relaxed) {
            let asked = Instant::now();
            written.signal(&api).await;
            gap.answered(asked, &written);
            tokio::time::sleep(PAUSE * thinning()).await;
        }
        all.push(written);
    }
    all
}

/// Asks one node about each shard in turn; how often it answered.
async fn read(node: Api, gaps: Vec<Arc<Gap>>, stop: Arc<AtomicBool>) -> u32 {
    let mut answered = 0;
    for gap in gaps.iter().cycle() {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        tokio::time::sleep(READ_PAUSE * thinning()).await;
        let Some(written) = gap.written() else { continue };
        match node.describe(&written.workflow_id).await {
            Ok(told) => {
                assert!(
                    told.history_length >= FIRST_EVENTS + i64::from(written.signals),
                    "stale: {written:?}, {told:?}"
                );
                answered += 1;
            }
            Err(status) => assert_ne!(status.code(), Code::NotFound, "stale: {written:?}, {status}"),
        }
    }
    answered
}

fn signal_input(event: &bristlecone_proto::temporal::api::history::v1::HistoryEvent) -> Option<String> {
    let Some(Attributes::WorkflowExecutionSignaledEventAttributes(signaled)) = &event.attributes else { return None };
    let payload = signaled.input.as_ref()?.payloads.first()?;
    Some(String::from_utf8_lossy(&payload.data).into_owned())
}
