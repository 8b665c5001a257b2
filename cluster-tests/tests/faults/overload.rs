//! An overloaded cluster keeps up its goodput, sheds the excess early, and holds no elections.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::wait::sleep_for;
use bristlecone_tier::tier;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, interval};
use tonic::{Code, Status};

use super::{Harness, percentile, rounds, three_nodes};

/// The number of concurrent starts used to measure peak throughput.
const CONCURRENCY: usize = 96;
/// The offered load, as a multiple of peak throughput.
const OVERLOAD_FACTOR: f64 = 10.0;
/// The duration of the peak measurement, and of one round of overload.
const WINDOW: Duration = Duration::from_secs(8);
/// The deadline of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The most requests in flight that a load generator on the same machine can sustain.
const IN_FLIGHT_MAX: usize = 8_000;
/// Connections to each node.
const CONNECTIONS: usize = 4;
/// The interval at which requests are sent.
const TICK: Duration = Duration::from_millis(10);
const MEMORY_LIMIT_MIB: u64 = 512;

/// The outcomes of start requests.
#[derive(Debug, Default)]
struct Outcomes {
    number: AtomicU64,
    done: AtomicU64,
    shed: AtomicU64,
    /// The messages of the UNAVAILABLE responses.
    unavailable: Mutex<Vec<String>>,
    unanswered: AtomicU64,
    /// Errors that overload does not explain.
    wrong: Mutex<Vec<Status>>,
    /// The workflow ids of all acknowledged starts.
    acknowledged: Mutex<Vec<String>>,
    /// The latency of each shed request.
    shed_after: Mutex<Vec<Duration>>,
}

impl Outcomes {
    async fn start(&self, api: &Api, prefix: &str) {
        let id = format!("{prefix}-{}", self.number.fetch_add(1, Ordering::Relaxed));
        let begun = Instant::now();
        let answer = api.start(&id, "W", "unpolled", &(), &id).await;
        match answer.as_ref().map_err(Status::code) {
            Ok(_) => {
                self.done.fetch_add(1, Ordering::Relaxed);
                self.acknowledged.lock().push(id);
            }
            Err(Code::ResourceExhausted) => {
                self.shed.fetch_add(1, Ordering::Relaxed);
                self.shed_after.lock().push(begun.elapsed());
            }
            Err(Code::Unavailable) => {
                self.unavailable
                    .lock()
                    .extend(answer.err().map(|status| status.message().into()));
            }
            Err(Code::DeadlineExceeded | Code::Cancelled) => drop(self.unanswered.fetch_add(1, Ordering::Relaxed)),
            Err(_) => self.wrong.lock().extend(answer.err()),
        }
    }

    fn done(&self) -> f64 {
        self.done.load(Ordering::Relaxed) as f64
    }
}

fn connections(addresses: &[String]) -> Vec<Api> {
    let connect = |address: &String| Api::once(address).with_timeouts(REQUEST_TIMEOUT, Duration::ZERO);
    (0..CONNECTIONS).flat_map(|_| addresses.iter().map(connect)).collect()
}

/// Runs a closed-loop load and returns the successful starts per second.
async fn closed_loop(apis: &[Api], outcomes: &Arc<Outcomes>) -> f64 {
    let stop = Arc::new(AtomicBool::new(false));
    let starters: Vec<_> = apis
        .iter()
        .cycle()
        .take(CONCURRENCY)
        .map(|api| {
            let api = api.clone();
            let outcomes = Arc::clone(outcomes);
            let stop = Arc::clone(&stop);
            tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    outcomes.start(&api, "most").await;
                }
            })
        })
        .collect();
    let begun = Instant::now();
    sleep_for(WINDOW).await;
    let peak_rate = outcomes.done() / begun.elapsed().as_secs_f64();
    stop.store(true, Ordering::Relaxed);
    for starter in starters {
        starter.await.expect("the task does not panic");
    }
    peak_rate
}

/// Runs an open-loop load at `rate`. Returns the number of unsent requests and the successful starts per second.
async fn open_loop(apis: &[Api], outcomes: &Arc<Outcomes>, rate: f64, time: Duration) -> (u64, f64) {
    let permits = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    let mut apis = apis.iter().cycle();
    let mut ticks = interval(TICK);
    let begun = Instant::now();
    let mut due = 0u64;
    let mut unsent = 0u64;
    while begun.elapsed() < time {
        ticks.tick().await;
        while due < (begun.elapsed().as_secs_f64() * rate) as u64 {
            due += 1;
            let (Ok(permit), Some(api)) = (Arc::clone(&permits).try_acquire_owned(), apis.next()) else {
                unsent += 1;
                continue;
            };
            let api = api.clone();
            let outcomes = Arc::clone(outcomes);
            tokio::spawn(async move {
                outcomes.start(&api, "storm").await;
                drop(permit);
            });
        }
    }
    let done = outcomes.done() / begun.elapsed().as_secs_f64();
    // Wait for the requests in flight, whose deadline is short.
    drop(permits.acquire_many(IN_FLIGHT_MAX as u32).await);
    (unsent, done)
}

#[tier(long, alone, slow, needs(go_sdk, python_sdk))]
async fn tenfold_overload() {
    let rounds = rounds(1);
    let mut cluster = three_nodes("overload");
    for number in cluster.numbers() {
        cluster
            .node(number)
            .flags
            .push(format!("--memory-limit={MEMORY_LIMIT_MIB}MiB"));
    }
    let mut harness = Harness::start_with("overload", cluster).await;
    let apis = connections(&harness.cluster.addresses());
    let calm = Arc::new(Outcomes::default());
    let peak_rate = closed_loop(&apis, &calm).await;
    let memory = harness.memory();
    let terms = harness.terms().await;
    let storm = Arc::new(Outcomes::default());
    harness.begin_outage();
    let (unsent, done) = open_loop(&apis, &storm, peak_rate * OVERLOAD_FACTOR, WINDOW * rounds as u32).await;
    let memory_after = harness.memory();
    let begun = Instant::now();
    harness.probes.wait_until_responsive().await;
    let back = begun.elapsed();
    let shards = harness.shards().await;
    harness.record_outage(&shards);
    let elections = harness.terms().await - terms;
    harness.recover().await;
    let mut shed_after = storm.shed_after.lock().clone();
    shed_after.sort();
    let unavailable = std::mem::take(&mut *storm.unavailable.lock());
    let count = |value: &AtomicU64| value.load(Ordering::Relaxed);
    harness.remarks.push(format!(
        "peak {peak_rate:.0} starts/s; at tenfold load: {done:.0}/s succeeded ({:.0} %), {} RESOURCE_EXHAUSTED \
         (p99 {:.0?}), {} UNAVAILABLE, {} timed out after {REQUEST_TIMEOUT:?}, {unsent} not sent \
         (limit of {IN_FLIGHT_MAX} in flight)",
        done / peak_rate * 100.0,
        count(&storm.shed),
        percentile(&shed_after, 99),
        unavailable.len(),
        count(&storm.unanswered),
    ));
    harness.remarks.push(format!(
        "{elections} elections; node memory {memory} MiB before, {memory_after} MiB after; recovered in {back:.1?}"
    ));
    let wrong = std::mem::take(&mut *storm.wrong.lock());
    assert!(
        wrong.is_empty(),
        "{} unexpected errors, such as {:?}",
        wrong.len(),
        wrong.first()
    );
    harness.target("goodput of at least 80 % of the peak", done >= peak_rate * 0.8);
    harness.target("recovery within 10 s", back < Duration::from_secs(10));
    let api = &Api::new(&harness.cluster.addresses());
    let acknowledged = [&calm, &storm]
        .map(|outcomes| std::mem::take(&mut *outcomes.acknowledged.lock()))
        .concat();
    let verify = |id| async move {
        api.describe(id)
            .await
            .unwrap_or_else(|status| panic!("{id} was acknowledged and is lost: {status}"));
    };
    stream::iter(acknowledged.iter().map(String::as_str))
        .for_each_concurrent(CONCURRENCY, verify)
        .await;
    let peaks: Vec<u64> = harness
        .cluster
        .running_nodes()
        .filter_map(|node| node.peak_memory())
        .collect();
    assert!(
        peaks.len() == 3 && peaks.iter().all(|peak| *peak < MEMORY_LIMIT_MIB),
        "peaks of {peaks:?} MiB"
    );
    harness.remarks.push(format!(
        "all {} acknowledged starts were found; peaks of {peaks:?} MiB",
        acknowledged.len()
    ));
    harness.finish("tenfold overload", rounds).await;
    // Assert these last, so that a failure still prints the measurements.
    assert_eq!(
        unavailable.first(),
        None,
        "load is shed with RESOURCE_EXHAUSTED, not UNAVAILABLE"
    );
    assert_eq!(elections, 0, "overload causes no election");
    assert!(
        done >= peak_rate / 10.0,
        "goodput has collapsed from {peak_rate:.0}/s to {done:.0}/s"
    );
}
