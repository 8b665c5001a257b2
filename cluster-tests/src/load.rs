//! Background workflow load for fault tests, verified when the test ends.
//!
//! # Contract
//! A writer starts a workflow, signals it a few times, and waits for its result. It retries each call with the same
//! request id until the call succeeds. At the end, every workflow must have completed exactly once with the result
//! that its acknowledged signals imply, and all nodes must return the same history.
//!
//! Writers are closed-loop: each waits for one workflow before starting the next. [`Load::offer`] adds open-loop load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bristlecone_proto::Message;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::api::{Api, check_history, result};
use crate::wait::{TIMEOUT, sleep_for, until};

/// Signals per workflow.
const SIGNALS: u32 = 3;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Approximate duration of a workflow on a healthy cluster.
const WORKFLOW_TIME: Duration = Duration::from_millis(150);

/// Returns the factor by which load is reduced (`BRISTLECONE_THIN`). The full load uses a whole core.
pub(crate) fn load_divisor() -> u32 {
    std::env::var("BRISTLECONE_THIN")
        .ok()
        .and_then(|times| times.parse().ok())
        .unwrap_or(1)
        .max(1)
}

/// A set of running writers.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU32>,
    writers: Vec<JoinHandle<Vec<Run>>>,
    offers: Vec<JoinHandle<Vec<Run>>>,
    name: String,
    queue: String,
    /// One client per node, each preferring its own node.
    apis: Vec<Api>,
}

/// Open-loop load: workflows started at a fixed rate.
#[derive(Debug)]
pub struct OfferedLoad {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU32>,
    begun: Instant,
}

impl OfferedLoad {
    /// Stops starting workflows and returns the completion rate so far, per second. [`Load::finish`] awaits the rest.
    pub fn end(self) -> f64 {
        self.stop.store(true, Ordering::Relaxed);
        f64::from(self.done.load(Ordering::Relaxed)) / self.begun.elapsed().as_secs_f64()
    }
}

#[derive(Debug)]
struct Run {
    workflow_id: String,
    run_id: String,
}

impl Load {
    /// Starts one writer per entry of `queues`, which workers must poll. Open-loop load uses the first queue.
    pub fn start(name: &str, addresses: &[String], queues: &[&str]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let done = Arc::new(AtomicU32::new(0));
        let with_timeouts = |api: Api| api.with_timeouts(ATTEMPT_TIMEOUT, TIMEOUT);
        let apis: Vec<Api> = Api::per_node(addresses).into_iter().map(with_timeouts).collect();
        let writer = |(number, (queue, api)): (usize, (&str, &Api))| {
            let prefix = format!("load-{name}-{number}");
            tokio::spawn(write(
                api.clone(),
                prefix,
                queue.to_string(),
                Arc::clone(&stop),
                Arc::clone(&done),
            ))
        };
        let writers = queues
            .iter()
            .copied()
            .zip(apis.iter().cycle())
            .enumerate()
            .map(writer)
            .collect();
        Self {
            stop,
            done,
            writers,
            offers: Vec::new(),
            name: name.to_string(),
            queue: queues[0].to_string(),
            apis,
        }
    }

    /// Starts an additional `per_second` workflows per second until [`OfferedLoad::end`] is called.
    pub fn offer(&mut self, per_second: u32) -> OfferedLoad {
        let stop = Arc::new(AtomicBool::new(false));
        let done = Arc::new(AtomicU32::new(0));
        let prefix = format!("load-{}-offer-{}", self.name, self.offers.len());
        let task = run_at_rate(
            self.apis.clone(),
            prefix,
            self.queue.clone(),
            per_second,
            stop.clone(),
            done.clone(),
        );
        self.offers.push(tokio::spawn(task));
        OfferedLoad {
            stop,
            done,
            begun: Instant::now(),
        }
    }

    /// Returns the number of workflows that the writers have completed so far.
    pub fn done(&self) -> u32 {
        self.done.load(Ordering::Relaxed)
    }

    /// Waits until another `more` workflows have completed.
    pub async fn wait_for(&self, more: u32) {
        let goal = self.done() + more;
        until("load progress", || async {
            if self.done() >= goal { Ok(()) } else { Err(self.done()) }
        })
        .await;
        assert!(
            self.writers.iter().all(|writer| !writer.is_finished()),
            "a writer has failed"
        );
    }

    /// Stops the writers and verifies every run against the nodes at `addresses`. Returns the number of runs.
    pub async fn finish(self, addresses: &[String]) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        let mut runs = Vec::new();
        for writer in self.writers.into_iter().chain(self.offers) {
            runs.extend(writer.await.expect("writer does not panic"));
        }
        let nodes: Vec<Api> = addresses
            .iter()
            .map(|address| Api::new(std::slice::from_ref(address)))
            .collect();
        for (number, run) in runs.iter().enumerate() {
            // Check every tenth run on all nodes, and the others on one node each.
            let node_count = if number % 10 == 0 { nodes.len() } else { 1 };
            let mut histories: Vec<Vec<u8>> = Vec::new();
            for node in nodes.iter().cycle().skip(number % nodes.len()).take(node_count) {
                histories.push(check_run(node, run).await);
            }
            assert!(
                histories.windows(2).all(|pair| pair[0] == pair[1]),
                "nodes return different histories for {}",
                run.workflow_id
            );
        }
        assert!(!runs.is_empty(), "the load ran no workflows");
        runs.len()
    }
}

async fn write(api: Api, prefix: String, queue: String, stop: Arc<AtomicBool>, done: Arc<AtomicU32>) -> Vec<Run> {
    let mut runs = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        runs.push(run_one(&api, format!("{prefix}-{}", runs.len()), &queue).await);
        done.fetch_add(1, Ordering::Relaxed);
        sleep_for(WORKFLOW_TIME * (load_divisor() - 1)).await;
    }
    runs
}

async fn run_at_rate(
    apis: Vec<Api>,
    prefix: String,
    queue: String,
    per_second: u32,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU32>,
) -> Vec<Run> {
    let mut due = interval(Duration::from_secs(1) / per_second);
    due.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut runs = JoinSet::new();
    for api in apis.iter().cycle() {
        due.tick().await;
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let api = api.clone();
        let workflow_id = format!("{prefix}-{}", runs.len());
        let queue = queue.clone();
        let done = done.clone();
        runs.spawn(async move {
            let run = run_one(&api, workflow_id, &queue).await;
            done.fetch_add(1, Ordering::Relaxed);
            run
        });
    }
    runs.join_all().await
}

/// Runs one workflow to completion and checks its result.
async fn run_one(api: &Api, workflow_id: String, queue: &str) -> Run {
    let run_id = api
        .start(
            &workflow_id,
            "Doubles",
            queue,
            &SIGNALS,
            &format!("{workflow_id}-start"),
        )
        .await;
    let run_id = run_id.unwrap_or_else(|status| panic!("{workflow_id} was not started: {status}"));
    for number in 0..SIGNALS {
        let sent = api
            .signal(&workflow_id, "add", &number, &format!("{workflow_id}-{number}"))
            .await;
        sent.unwrap_or_else(|status| panic!("{workflow_id} was not signalled: {status}"));
    }
    let closing = api.closed(&workflow_id, &run_id).await;
    let closing = closing.unwrap_or_else(|status| panic!("{workflow_id} is stuck: {status}"));
    let doubled: Vec<u32> = result(&closing).unwrap_or_else(|error| panic!("{workflow_id}: {error:#}"));
    assert_eq!(doubled, expected(), "{workflow_id}");
    Run { workflow_id, run_id }
}

/// Checks a run's history on one node and returns it encoded.
async fn check_run(node: &Api, run: &Run) -> Vec<u8> {
    let Run { workflow_id, run_id } = run;
    let events = node.history(workflow_id, run_id).await;
    let events = events.unwrap_or_else(|status| panic!("{workflow_id} is lost: {status}"));
    check_history(&events).unwrap_or_else(|error| panic!("{workflow_id}: {error:#}"));
    let doubled: Vec<u32> =
        result(events.last().expect("history is not empty")).unwrap_or_else(|error| panic!("{workflow_id}: {error:#}"));
    assert_eq!(doubled, expected(), "{workflow_id}");
    let runs = node
        .list(&format!("WorkflowId = '{workflow_id}'"))
        .await
        .expect("list workflows");
    assert_eq!(runs.len(), 1, "{workflow_id} ran more than once");
    events.iter().flat_map(Message::encode_to_vec).collect()
}

/// Returns the expected result. Signals are sent sequentially, so their order is fixed.
fn expected() -> Vec<u32> {
    (0..SIGNALS).map(|number| number * 2).collect()
}
