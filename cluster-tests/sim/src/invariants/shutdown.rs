//! A graceful shutdown never leaves an activity started but undelivered.
//!
//! # Contract
//! A crash or a lost message may legitimately leave an attempt started but undelivered, so this check runs last,
//! without faults. Each activity has one attempt and a one-hour timeout, so a retry cannot hide a lost delivery.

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
use crate::world::{CRASH_COUNTER_PREFIX, World};

/// Share of seeds that run this check.
const SEEDS_PER_MILLE: u64 = 400;
/// Number of task queues. There are several, so that the stopping node is the broker for only some of them.
const QUEUES: u64 = 3;
const POLLERS: u64 = 18;
/// Maximum number of activities per queue and round.
const ACTIVITIES_MAX: u64 = 40;
/// Maximum duration of a graceful shutdown, as stated in the operations guide.
const STOP_TIME_MAX: Duration = Duration::from_secs(24);

#[derive(Debug, Default)]
struct Activities {
    acknowledged: BTreeSet<String>,
    /// How many times each activity was delivered to a worker.
    received: BTreeMap<String, u32>,
}

/// Shuts down one node under load, then all nodes, either concurrently or one by one.
pub async fn run(world: &Arc<World>) {
    let mut rng = Rng::of(world.options.seed, "orderly stops");
    if !rng.per_mille(SEEDS_PER_MILLE) || !until(world, || is_formed(world)).await {
        return;
    }
    let nodes = world.nodes();
    let crashes_before = crashes(world);
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.number != from.number) {
            world
                .network
                .set_latency(&from.host, &to.host, Duration::ZERO..=rng.millis(1..=40));
        }
    }
    let activities = Arc::new(Mutex::new(Activities::default()));
    let mut pollers = JoinSet::new();
    for poller in 0..POLLERS {
        pollers.spawn(poll(Arc::clone(world), poller, Arc::clone(&activities)));
    }
    let one: Vec<_> = rng.pick(&nodes).cloned().into_iter().collect();
    for (round, stopped) in [one, nodes].iter().enumerate() {
        let is_done = Arc::new(AtomicBool::new(false));
        let mut starters = JoinSet::new();
        for queue in 0..QUEUES {
            starters.spawn(start(
                Arc::clone(world),
                (round, queue),
                Arc::clone(&activities),
                Arc::clone(&is_done),
            ));
        }
        sleep(rng.millis(200..=500)).await;
        let has_stopped = stop(world, stopped, rng.per_mille(500)).await;
        is_done.store(true, Ordering::Relaxed);
        // A disk fault that was armed earlier may only trigger now.
        if crashes(world) != crashes_before {
            return;
        }
        if !has_stopped {
            return world.report_violation(format!(
                "shutdown: a graceful shutdown took more than {STOP_TIME_MAX:?}"
            ));
        }
        for node in stopped {
            world.crash(node, false);
            world.start(node);
        }
        if !until(world, || is_formed(world)).await {
            let reason = |node: &Arc<SimNode>| Some((node.number, node.up()?.internals.health.unready_reason()?));
            let unready: Vec<_> = world.nodes().iter().filter_map(reason).collect();
            return world.report_violation(format!(
                "shutdown: no recovery from a graceful shutdown; unready: {unready:?}"
            ));
        }
    }
    let stranded = || {
        let activities = activities.lock();
        activities
            .acknowledged
            .iter()
            .find(|id| !activities.received.contains_key(*id))
            .cloned()
    };
    until(world, || stranded().is_none()).await;
    if crashes(world) != crashes_before {
        return;
    }
    if let Some(id) = stranded() {
        world.report_violation(format!(
            "shutdown: no worker received activity {id} after a graceful shutdown"
        ));
    }
    let activities = activities.lock();
    if let Some((id, times)) = activities.received.iter().find(|(_, times)| **times > 1) {
        world.report_violation(format!(
            "shutdown: workers received the only attempt of activity {id} {times} times"
        ));
    }
    world.counters.add(
        "activity received across graceful shutdowns",
        activities.received.len() as u64,
    );
}

/// Returns whether all of the nodes stopped in time.
pub async fn stop(world: &World, nodes: &[Arc<SimNode>], concurrently: bool) -> bool {
    for together in nodes.chunks(if concurrently { nodes.len().max(1) } else { 1 }) {
        for node in together {
            world.trace.line(&format!("node {} shuts down gracefully", node.number));
            node.request_shutdown();
        }
        let requested_at = Instant::now();
        while !together.iter().all(|node| node.has_stopped()) {
            if requested_at.elapsed() > STOP_TIME_MAX {
                return false;
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
    true
}

async fn start(world: Arc<World>, of: (usize, u64), activities: Arc<Mutex<Activities>>, is_done: Arc<AtomicBool>) {
    let (round, queue) = of;
    let mut rng = Rng::of(world.options.seed, &format!("starter {round} {queue}"));
    let mut calls = JoinSet::new();
    for number in (0..ACTIVITIES_MAX).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        let id = format!("stop-{round}-{queue}-{number}");
        let request = StartActivityExecutionRequest {
            namespace: NAMESPACE.to_string(),
            activity_id: id.clone(),
            request_id: id.clone(),
            activity_type: Some(ActivityType { name: "A".to_string() }),
            task_queue: Some(task_queue(queue)),
            start_to_close_timeout: script::millis(3_600_000),
            retry_policy: Some(RetryPolicy {
                maximum_attempts: 1,
                ..RetryPolicy::default()
            }),
            ..StartActivityExecutionRequest::default()
        };
        let mut service = world.service(&mut rng);
        let activities = Arc::clone(&activities);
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
        match world
            .service(&mut rng)
            .poll_activity_task_queue(request)
            .await
            .map(tonic::Response::into_inner)
        {
            Ok(task) if task.task_token.is_empty() => {}
            Ok(task) => *activities.lock().received.entry(task.activity_id).or_default() += 1,
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}

fn task_queue(number: u64) -> TaskQueue {
    TaskQueue {
        name: format!("stops-{number}"),
        ..TaskQueue::default()
    }
}

/// Counts the processes that ended without a graceful shutdown.
pub fn crashes(world: &World) -> u64 {
    world
        .counters
        .all()
        .iter()
        .filter(|(name, _)| name.starts_with(CRASH_COUNTER_PREFIX))
        .map(|(_, times)| *times)
        .sum()
}
