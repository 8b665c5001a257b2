//! B-12: after an orderly stop, no activity is started that no worker received.
//!
//! # Contract
//! A crash or a lost message may strand an attempt, so this runs last, in a cluster without faults. Activities have one
//! attempt and a timeout of an hour: one that is stranded is never received.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bristlecone_proto::temporal::api::common::v1::{ActivityType, RetryPolicy};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollActivityTaskQueueRequest, StartActivityExecutionRequest,
};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::Request;

use crate::clients::NAMESPACE;
use crate::node::SimNode;
use crate::rng::Rng;
use crate::run::{is_formed, until};
use crate::script;
use crate::world::{DIED, World};

/// Of a thousand seeds, how many stop their nodes at the end.
const SEEDS_PER_MILLE: u64 = 400;
/// Several, so that the stopping node brokers some and not others.
const QUEUES: u64 = 3;
const POLLERS: u64 = 18;
/// Each queue gets at most this many activities in a round.
const ACTIVITIES_MAX: u64 = 40;
/// The bound that the operations guide states.
const STOP_TIME_MAX: Duration = Duration::from_secs(24);

#[derive(Debug, Default)]
struct Activities {
    acknowledged: BTreeSet<String>,
    /// How often each was given to a worker.
    received: BTreeMap<String, u32>,
}

/// Stops one node under load, and then all nodes: at once, or one after another.
pub async fn run(world: &Arc<World>) {
    let mut rng = Rng::of(world.options.seed, "orderly stops");
    if !rng.per_mille(SEEDS_PER_MILLE) || !until(world, || is_formed(world)).await {
        return;
    }
    let (nodes, crashes_before) = (world.nodes(), crashes(world));
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.number != from.number) {
            world.network.set_latency(&from.host, &to.host, Duration::ZERO..=rng.millis(1..=40));
        }
    }
    let activities = Arc::new(Mutex::new(Activities::default()));
    let mut pollers = JoinSet::new();
    for poller in 0..POLLERS {
        pollers.spawn(poll(Arc::clone(world), poller, Arc::clone(&activities)));
    }
    let one: Vec<_> = rng.pick(&nodes).cloned().into_iter().collect();
    for (round, stopped) in [one, nodes].iter().enumerate() {
        let is_over = Arc::new(AtomicBool::new(false));
        let mut starters = JoinSet::new();
        for queue in 0..QUEUES {
            starters.spawn(start(Arc::clone(world), (round, queue), Arc::clone(&activities), Arc::clone(&is_over)));
        }
        sleep(rng.millis(200..=500)).await;
        let has_stopped = stop(world, stopped, rng.per_mille(500)).await;
        is_over.store(true, Ordering::Relaxed);
        // A disk fault that was armed earlier may strike only now.
        if crashes(world) != crashes_before {
            return;
        }
        if !has_stopped {
            return world.violated(format!("B-12: an orderly stop took more than {STOP_TIME_MAX:?}"));
        }
        for node in stopped {
            world.crash(node, false);
            world.start(node);
        }
        if !until(world, || is_formed(world)).await {
            return world.violated("B-12: the cluster is not ready again after an orderly stop".to_string());
        }
    }
    let stranded = || {
        let activities = activities.lock();
        activities.acknowledged.iter().find(|id| !activities.received.contains_key(*id)).cloned()
    };
    until(world, || stranded().is_none()).await;
    if crashes(world) != crashes_before {
        return;
    }
    if let Some(id) = stranded() {
        world.violated(format!("B-12: no worker received activity {id} after an orderly stop"));
    }
    let activities = activities.lock();
    if let Some((id, times)) = activities.received.iter().find(|(_, times)| **times > 1) {
        world.violated(format!("B-12: workers received the only attempt of activity {id} {times} times"));
    }
    world.tally.add("activity received across orderly stops", activities.received.len() as u64);
}

/// Returns whether all of the nodes stopped in time.
async fn stop(world: &World, nodes: &[Arc<SimNode>], at_once: bool) -> bool {
    for together in nodes.chunks(if at_once { nodes.len().max(1) } else { 1 }) {
        for node in together {
            world.trace.line(&format!("node {} stops in order", node.number));
            node.ask_to_stop();
        }
        let asked = Instant::now();
        while !together.iter().all(|node| node.has_stopped()) {
            if asked.elapsed() > STOP_TIME_MAX {
                return false;
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
    true
}

async fn start(world: Arc<World>, of: (usize, u64), activities: Arc<Mutex<Activities>>, is_over: Arc<AtomicBool>) {
    let (round, queue) = of;
    let mut rng = Rng::of(world.options.seed, &format!("starter {round} {queue}"));
    let mut calls = JoinSet::new();
    for number in (0..ACTIVITIES_MAX).take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let id = format!("stop-{round}-{queue}-{number}");
        let request = StartActivityExecutionRequest {
            namespace: NAMESPACE.to_string(),
            activity_id: id.clone(),
            request_id: id.clone(),
            activity_type: Some(ActivityType { name: "A".to_string() }),
            task_queue: Some(task_queue(queue)),
            start_to_close_timeout: script::millis(3_600_000),
            retry_policy: Some(RetryPolicy { maximum_attempts: 1, ..RetryPolicy::default() }),
            ..StartActivityExecutionRequest::default()
        };
        let (mut service, activities) = (world.service(&mut rng), Arc::clone(&activities));
        calls.spawn(async move {
            if service.start_activity_execution(request).await.is_ok() {
                activities.lock().acknowledged.insert(id);
            }
        });
        sleep(rng.millis(5..=45)).await;
    }
    calls.join_all().await;
}

async fn poll(world: Arc<World>, poller: u64, activities: Arc<Mutex<Activities>>) {
    let mut rng = Rng::of(world.options.seed, &format!("poller {poller} of orderly stops"));
    loop {
        let mut request = Request::new(PollActivityTaskQueueRequest {
            namespace: NAMESPACE.to_string(),
            task_queue: Some(task_queue(poller % QUEUES)),
            ..PollActivityTaskQueueRequest::default()
        });
        request.set_timeout(Duration::from_secs(70));
        match world.service(&mut rng).poll_activity_task_queue(request).await.map(tonic::Response::into_inner) {
            Ok(task) if task.task_token.is_empty() => {}
            Ok(task) => *activities.lock().received.entry(task.activity_id).or_default() += 1,
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}

fn task_queue(number: u64) -> TaskQueue {
    TaskQueue { name: format!("stops-{number}"), ..TaskQueue::default() }
}

/// Processes that have ended other than by an orderly stop.
fn crashes(world: &World) -> u64 {
    world.tally.all().iter().filter(|(name, _)| name.starts_with(DIED)).map(|(_, times)| *times).sum()
}
