//! A task queue never has more running attempts than its concurrency limit, and no permit leaks.
//!
//! The attempts are counted from the activities' own rows, so the check does not rely on the permit rows.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::Message;
use bristlecone_proto::admin::{
    DescribeConcurrencyLimitRequest, SetConcurrencyLimitRequest, UnsetConcurrencyLimitRequest,
};
use bristlecone_proto::grpc::AdminServiceClient;
use bristlecone_proto::node::{LimitStatus, Throttle};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::record::{Activity, Entity, Head};
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus;
use bristlecone_storage::state::keys::{self, EntityRow, Key, RunRow, Slot};
use bristlecone_storage::state::{Direction, Read};
use tokio::time::{Instant, sleep};

use super::replicas::statuses;
use crate::node::SimNode;
use crate::rng::Rng;
use crate::script::QUEUE;
use crate::wire::Wire;
use crate::world::World;

const NAMESPACE: &str = "default";
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// How long a healthy cluster may take to change a limit, or to correct its counts.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Gives the workload's queue a limit in some runs, and returns it. Call this before any activity starts.
pub async fn begin(world: &World) -> Option<u32> {
    let rng = &mut Rng::of(world.options.seed, "concurrency limit");
    if !rng.per_mille(300) {
        return None;
    }
    let max = u32::try_from(rng.between(2..=4)).ok()?;
    let set = SetConcurrencyLimitRequest {
        queue_max: Some(max),
        ..request()
    };
    retry(world, async |node| {
        Ok(admin(world, node).set_concurrency_limit(set.clone()).await.map(drop)?)
    })
    .await;
    world.counters.count("run with a concurrency limit");
    Some(max)
}

/// Runs until more than `max` attempts are running, and then reports a violation.
pub async fn watch(world: Arc<World>, max: u32) {
    loop {
        let running = running(&world);
        world
            .counters
            .add("sample at the concurrency limit", u64::from(running == u64::from(max)));
        if running > u64::from(max) {
            return world.report_violation(format!(
                "concurrency: {running} attempts are running under a limit of {max}"
            ));
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Checks that the broker of a healed cluster counts exactly the running attempts, and then removes the limit.
pub async fn finish(world: &World) {
    retry(world, async |node| {
        let status = status(world, node).await?;
        let running = running(world);
        let is_counted = status.throttle() != Throttle::Counting && status.uncounted_shards.is_empty();
        ensure!(
            is_counted && status.running == running,
            "{running} attempts are running, but the broker has {status:?}"
        );
        Ok(())
    })
    .await;
    let namespace = NAMESPACE.to_owned();
    let task_queue = QUEUE.to_owned();
    let unset = UnsetConcurrencyLimitRequest {
        namespace,
        task_queue,
        all: true,
        ..Default::default()
    };
    retry(world, async |node| {
        Ok(admin(world, node)
            .unset_concurrency_limit(unset.clone())
            .await
            .map(drop)?)
    })
    .await;
}

/// Returns a request for the workload's queue that sets no limit yet.
pub fn request() -> SetConcurrencyLimitRequest {
    SetConcurrencyLimitRequest {
        namespace: NAMESPACE.into(),
        task_queue: QUEUE.into(),
        ..Default::default()
    }
}

pub fn admin(world: &World, node: &Arc<SimNode>) -> AdminServiceClient<Wire> {
    AdminServiceClient::new(Wire {
        node: Arc::clone(node),
        call_faults: Arc::clone(&world.call_faults),
    })
}

/// Describes the workload's queue through `node`.
pub async fn status(world: &World, node: &Arc<SimNode>) -> anyhow::Result<LimitStatus> {
    let request = DescribeConcurrencyLimitRequest {
        namespace: NAMESPACE.into(),
        task_queue: QUEUE.into(),
        ..Default::default()
    };
    let described = admin(world, node)
        .describe_concurrency_limit(request)
        .await?
        .into_inner();
    described
        .queue
        .context("the queue has no limit")?
        .status
        .context("the broker did not respond")
}

/// Repeats `attempt` on one node after another until it succeeds, and reports a violation if it never does.
pub async fn retry(world: &World, attempt: impl AsyncFn(&Arc<SimNode>) -> anyhow::Result<()>) {
    let end = Instant::now() + TIMEOUT;
    for node in world.nodes().iter().cycle() {
        match attempt(node).await {
            Ok(()) => return,
            Err(error) if Instant::now() > end => return world.report_violation(format!("concurrency: {error:#}")),
            Err(_) => sleep(Duration::from_millis(200)).await,
        }
    }
}

fn running(world: &World) -> u64 {
    of_certain_shards(world, running_on).into_iter().sum()
}

/// Calls `read`, with the namespace's id, for the shards whose committed state is certain. Any other replica may still
/// show an attempt or a run that has ended.
pub fn of_certain_shards<T>(world: &World, read: fn(&SimNode, &GroupStatus, &str) -> Option<T>) -> Vec<T> {
    let mut replicas: BTreeMap<u64, Vec<(Arc<SimNode>, GroupStatus)>> = BTreeMap::new();
    let mut namespace_id = String::new();
    for node in world.nodes() {
        let Some(up) = node.up() else { continue };
        let view = up.internals.meta.view();
        if let Some(namespace) = view.namespace(NAMESPACE) {
            namespace_id.clone_from(&namespace.record.id);
        }
        // A child runs attempts before the map has it.
        for status in statuses(&up).into_iter().filter(|status| status.group_id != META_GROUP) {
            replicas
                .entry(status.group_id)
                .or_default()
                .push((Arc::clone(&node), status));
        }
    }
    let current = replicas.values().filter_map(|replicas| {
        replicas.iter().find(|(_, leader)| {
            let is_voter = |node: &SimNode| node.id().is_some_and(|id| leader.voters.contains(&id));
            let followers = replicas
                .iter()
                .filter(|(node, other)| other.term == leader.term && is_voter(node))
                .count();
            leader.role == "leader" && leader.applied_index == leader.last_index && 2 * followers > leader.voters.len()
        })
    });
    current
        .filter_map(|(node, status)| read(node, status, &namespace_id))
        .collect()
}

/// Returns `None` if the disk has failed.
fn running_on(node: &SimNode, shard: &GroupStatus, namespace_id: &str) -> Option<u64> {
    let range = keys::slot_range(
        Slot::try_from(shard.first_slot).ok()?,
        Slot::try_from(shard.end_slot).ok()?,
    );
    let mut running = 0;
    let mut is_open = false;
    let mut quarantined = Vec::new();
    // An entity's record precedes its runs, and a run's head precedes its activities.
    let scanned = node.store().scan(&range, Direction::Forward, &mut |key, value| {
        match Key::parse(key) {
            Ok((
                _,
                Key::Entity {
                    row: EntityRow::Record, ..
                },
            )) => {
                let record = Entity::decode(value)
                    .ok()
                    .filter(|record| !record.quarantined.is_empty());
                quarantined.extend(record.map(|record| record.current_run_id));
            }
            Ok((_, Key::Run { row: RunRow::Head, .. })) => {
                is_open = Head::decode(value).is_ok_and(|head| {
                    head.status() == WorkflowExecutionStatus::Running && head.namespace_id == namespace_id
                });
            }
            Ok((
                _,
                Key::Run {
                    run,
                    row: RunRow::Activity { .. },
                },
            )) if is_open && !quarantined.contains(&run.to_string()) => {
                let is_running = |activity: Activity| activity.started_time.is_some() && activity.task_queue == QUEUE;
                running += u64::from(Activity::decode(value).is_ok_and(is_running));
            }
            _ => {}
        }
        ControlFlow::Continue(())
    });
    scanned.ok().map(|()| running)
}
