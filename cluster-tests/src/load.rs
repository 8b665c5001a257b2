//! Work under way while things break, and the record of what was acknowledged.
//!
//! # Contract
//! A writer starts a workflow, signals it a few times, and waits for its result; each call is repeated, with its
//! request id, until it is answered. In the end every workflow must have completed once with the result that follows
//! from what was acknowledged, and every node must tell the same history. Writers wait for one workflow before they
//! start the next; an offer starts them at a rate, however long those before take.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use prost::Message;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::api::{Api, check_history, result};
use crate::wait::{pass, until};

/// Signals of one workflow.
const SIGNALS: u32 = 3;
/// How long one workflow may take while everything breaks.
const STUCK_AFTER: Duration = Duration::from_secs(90);

const ATTEMPT_TIME: Duration = Duration::from_secs(3);
/// About as long as a workflow takes when nothing breaks.
const WORKFLOW_TIME: Duration = Duration::from_millis(150);

/// By how many times the load is thinner than usual (`BRISTLECONE_THIN`): the usual one takes a whole core.
pub(crate) fn thinning() -> u32 {
    std::env::var("BRISTLECONE_THIN").ok().and_then(|times| times.parse().ok()).unwrap_or(1).max(1)
}

/// Writers at work.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU32>,
    writers: Vec<JoinHandle<Vec<Run>>>,
    offers: Vec<JoinHandle<Vec<Run>>>,
    name: String,
    queue: String,
    /// With another node first in each.
    apis: Vec<Api>,
}

/// Workflows that are started at a rate.
#[derive(Debug)]
pub struct Offer {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU32>,
    begun: Instant,
}

impl Offer {
    /// Starts no more. How many a second were completed so far; the others are waited for by [`Load::finish`].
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
    /// Starts writers that call any of `addresses`; one for each of `queues`, which workers must poll. Offers go to the
    /// first.
    pub fn start(name: &str, addresses: &[String], queues: &[&str]) -> Self {
        let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU32::new(0)));
        let patient = |api: Api| api.with_times(ATTEMPT_TIME, STUCK_AFTER);
        let apis: Vec<Api> = Api::each_first(addresses).into_iter().map(patient).collect();
        let writer = |(number, (queue, api)): (usize, (&str, &Api))| {
            let prefix = format!("load-{name}-{number}");
            tokio::spawn(write(api.clone(), prefix, queue.to_string(), Arc::clone(&stop), Arc::clone(&done)))
        };
        let writers = queues.iter().copied().zip(apis.iter().cycle()).enumerate().map(writer).collect();
        Self { stop, done, writers, offers: Vec::new(), name: name.to_string(), queue: queues[0].to_string(), apis }
    }

    /// Starts so many workflows a second more, until the offer is ended.
    pub fn offer(&mut self, per_second: u32) -> Offer {
        let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU32::new(0)));
        let prefix = format!("load-{}-offer-{}", self.name, self.offers.len());
        let offered = offered(self.apis.clone(), prefix, self.queue.clone(), per_second, stop.clone(), done.clone());
        self.offers.push(tokio::spawn(offered));
        Offer { stop, done, begun: Instant::now() }
    }

    /// Workflows that have completed so far.
    pub fn done(&self) -> u32 {
        self.done.load(Ordering::Relaxed)
    }

    /// Waits until `more` further workflows have completed.
    pub async fn wait_for(&self, more: u32) {
        let goal = self.done() + more;
        until("progress of the load", STUCK_AFTER, || async {
            if self.done() >= goal { Ok(()) } else { Err(self.done()) }
        })
        .await;
        assert!(self.writers.iter().all(|writer| !writer.is_finished()), "a writer has given up");
    }

    /// Stops the writers, and checks everything that they were told against every node. How many workflows there were.
    pub async fn finish(self, addresses: &[String]) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        let mut runs = Vec::new();
        for writer in self.writers.into_iter().chain(self.offers) {
            runs.extend(writer.await.expect("a writer ends well"));
        }
        let nodes: Vec<Api> = addresses.iter().map(|address| Api::new(std::slice::from_ref(address))).collect();
        for (number, run) in runs.iter().enumerate() {
            // One node is asked about each, all nodes about some.
            let asked = if number % 10 == 0 { nodes.len() } else { 1 };
            let mut told: Vec<Vec<u8>> = Vec::new();
            for node in nodes.iter().cycle().skip(number % nodes.len()).take(asked) {
                told.push(check_run(node, run).await);
            }
            assert!(told.windows(2).all(|pair| pair[0] == pair[1]), "nodes differ about {}", run.workflow_id);
        }
        assert!(!runs.is_empty(), "no load was under way");
        runs.len()
    }
}

async fn write(api: Api, prefix: String, queue: String, stop: Arc<AtomicBool>, done: Arc<AtomicU32>) -> Vec<Run> {
    let mut runs = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        runs.push(run_one(&api, format!("{prefix}-{}", runs.len()), &queue).await);
        done.fetch_add(1, Ordering::Relaxed);
        pass(WORKFLOW_TIME * (thinning() - 1)).await;
    }
    runs
}

async fn offered(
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
        let (api, workflow_id, queue, done) =
            (api.clone(), format!("{prefix}-{}", runs.len()), queue.clone(), done.clone());
        runs.spawn(async move {
            let run = run_one(&api, workflow_id, &queue).await;
            done.fetch_add(1, Ordering::Relaxed);
            run
        });
    }
    runs.join_all().await
}

/// One workflow from its start to its end.
async fn run_one(api: &Api, workflow_id: String, queue: &str) -> Run {
    let run_id = api.start(&workflow_id, "Doubles", queue, &SIGNALS, &format!("{workflow_id}-start")).await;
    let run_id = run_id.unwrap_or_else(|status| panic!("{workflow_id} was not started: {status}"));
    for number in 0..SIGNALS {
        let sent = api.signal(&workflow_id, "add", &number, &format!("{workflow_id}-{number}")).await;
        sent.unwrap_or_else(|status| panic!("{workflow_id} was not signalled: {status}"));
    }
    let closing = api.closed(&workflow_id, &run_id).await;
    let closing = closing.unwrap_or_else(|status| panic!("{workflow_id} is stuck: {status}"));
    let doubled: Vec<u32> = result(&closing).unwrap_or_else(|error| panic!("{workflow_id}: {error:#}"));
    assert_eq!(doubled, expected(), "{workflow_id}");
    Run { workflow_id, run_id }
}

/// What one node tells of a run, encoded, after checking it.
async fn check_run(node: &Api, run: &Run) -> Vec<u8> {
    let Run { workflow_id, run_id } = run;
    let events = node.history(workflow_id, run_id).await;
    let events = events.unwrap_or_else(|status| panic!("{workflow_id} is lost: {status}"));
    check_history(&events).unwrap_or_else(|error| panic!("{workflow_id}: {error:#}"));
    let doubled: Vec<u32> =
        result(events.last().expect("events")).unwrap_or_else(|error| panic!("{workflow_id}: {error:#}"));
    assert_eq!(doubled, expected(), "{workflow_id}");
    let runs = node.list(&format!("WorkflowId = '{workflow_id}'")).await.expect("listed");
    assert_eq!(runs.len(), 1, "{workflow_id} ran more than once");
    events.iter().flat_map(Message::encode_to_vec).collect()
}

/// Signals are acknowledged one after another: their order is known.
fn expected() -> Vec<u32> {
    (0..SIGNALS).map(|number| number * 2).collect()
}
