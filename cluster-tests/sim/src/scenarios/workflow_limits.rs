//! A limit on running workflows holds, keeps the order of starts, and blocks no child, while the cluster changes.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::EntityKind;
use bristlecone_proto::admin::{ReleaseWorkflowRequest, SetConcurrencyLimitRequest};
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollWorkflowTaskQueueRequest, RespondWorkflowTaskCompletedRequest, SignalWorkflowExecutionRequest,
    StartWorkflowExecutionRequest,
};
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::concurrency::namespace_id;
use super::quarantine::quarantine;
use super::restore::{FAULTS, first_point};
use super::splits::{split, widest};
use super::{TestCluster, internals, until};
use crate::clients::NAMESPACE;
use crate::invariants::concurrency::admin;
use crate::invariants::workflow_limits as invariant;
use crate::options::Options;
use crate::rng::Rng;
use crate::run::is_formed;
use crate::tenants::{self, Client, execution, timed};
use crate::wire::Service;
use crate::world::World;
use crate::{backups, nemesis, script};

const MAX: usize = 2;
/// Longer than any retry of a claim or a count, and than the interval of offers and reports.
const QUIET_TIME: Duration = Duration::from_secs(12);
/// More than the clocks of two nodes differ.
pub(super) const CLOCK_OFFSET_MAX: Duration = Duration::from_millis(500);
const FAULT_PHASE: Duration = Duration::from_secs(30);

/// The ids of the top-level workflows that have had a task and have not completed.
type Running = Arc<Mutex<Vec<String>>>;

/// Sets a limit that is already used up, and then kills its broker, splits shards and restores the cluster.
pub(super) async fn across_changes(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let running = Running::default();
    let workers = spawn_workers(cluster, &running);
    start(cluster, 0..MAX, "S C").await?;
    expect(&running, 0, "the first starts").await?;
    let watch = tokio::spawn(invariant::watch(Arc::clone(world), MAX));
    invariant::set(world, u32::try_from(MAX)?).await;
    start(cluster, MAX..10 * MAX, "S C").await?;
    expect(&running, 0, "setting the limit").await?;
    advance(cluster, &running, 1, "the end of the earlier runs").await?;

    let id = invariant::status(world, &cluster.other(&[])?).await?.broker;
    let broker = world
        .nodes()
        .into_iter()
        .find(|node| node.id() == Some(id))
        .context("the broker is unknown")?;
    world.crash(&broker, true);
    expect(&running, 1, "the loss of the broker").await?;
    advance(cluster, &running, 2, "the loss of the broker").await?;
    world.start(&broker);
    cluster.recovered().await?;
    expect(&running, 2, "the return of the broker").await?;
    for round in 3..6 {
        split(cluster, &widest(cluster)?).await?;
        expect(&running, round - 1, "a split").await?;
        advance(cluster, &running, round, "a split").await?;
    }

    let repository = backups::schedule(world).await?;
    let point = first_point(&repository).await?;
    drop(workers);
    backups::destroy_cluster(world).await;
    backups::restore_cluster(world, &repository, &point).await?;
    backups::resume(world).await?;
    let _workers = spawn_workers(cluster, &running);
    expect(&running, 5, "a restore").await?;
    advance(cluster, &running, 6, "a restore").await?;
    watch.abort();
    quarantine_and_release(cluster, &running).await?;
    invariant::finish(world).await;
    until("the runs that the limit held back", async || {
        running.lock().len() == 4 * MAX
    })
    .await?;
    cluster.check()
}

/// Quarantines a running workflow, which lets another begin, and then releases it.
async fn quarantine_and_release(cluster: &TestCluster, running: &Running) -> anyhow::Result<()> {
    let node = cluster.other(&[])?;
    let workflow_id = running.lock().first().context("nothing runs")?.clone();
    let entity = EntityId::new(&namespace_id(&node)?, NAMESPACE, EntityKind::Workflow, &workflow_id);
    quarantine(cluster, entity).await?;
    until("another workflow", async || running.lock().len() > MAX)
        .await
        .context("violated: workflow-limits")?;
    let release = ReleaseWorkflowRequest {
        namespace: NAMESPACE.into(),
        workflow_id,
    };
    Ok(admin(&cluster.world, &node).release_workflow(release).await.map(drop)?)
}

/// New limits do not wait for each other's counts.
pub(super) async fn many_at_once(cluster: &TestCluster) -> anyhow::Result<()> {
    const LIMITS: u32 = 60;
    const LATENCY: Duration = Duration::from_millis(100);
    let world = &cluster.world;
    let node = cluster.leader(META_GROUP)?;
    let mut client = Client {
        world: Arc::clone(world),
        rng: Rng::of(world.options.seed, "tenants"),
    };
    for number in 0..LIMITS {
        tenants::register(&mut client, format!("tenant-{number}"))
            .await
            .context("no namespace")?;
    }
    // Every node leads a shard. The metadata commits through the third.
    world
        .network
        .set_latency(&node.host, &cluster.other(&[&node])?.host, LATENCY..=LATENCY);
    let sets = (0..LIMITS).map(async |number| {
        let namespace = format!("tenant-{number}");
        let workflow_type = Some(invariant::TYPE.to_owned());
        let set = SetConcurrencyLimitRequest {
            namespace,
            workflow_type,
            queue_max: Some(1),
            ..Default::default()
        };
        admin(world, &node).set_concurrency_limit(set).await
    });
    try_join_all(sets).await?;
    let began = Instant::now();
    let meta = internals(&node)?.meta;
    let is_counted = async || {
        meta.view()
            .concurrency_limits()
            .iter()
            .all(|(_, _, limits)| limits.workflow_types.values().all(|limit| !limit.is_counting))
    };
    until("the counts", is_counted).await?;
    let took = began.elapsed();
    // Each count calls the distant shard.
    ensure!(
        took < LATENCY * LIMITS / 2,
        "violated: workflow-limits: counted one at a time, in {took:?}"
    );
    Ok(())
}

/// Works off a queue of parents that continue as new, under random faults and splits.
pub(super) async fn under_faults(seed: u64) -> anyhow::Result<()> {
    let options = Options {
        nodes: 3,
        shards: 3,
        splits: 2,
        call_ms_max: 3,
        fault_pause_ms: 5_000,
        ..Options::draw(seed)
    };
    let options = Options {
        faults: FAULTS.into(),
        targeted_power_cuts: false,
        copies_after: None,
        ..options
    };
    let (world, node_events) = World::new(options, None)?;
    let mut cluster = TestCluster {
        world: Arc::clone(&world),
        node_events,
    };
    world.call_faults.heal();
    cluster.supervise();
    for _ in 0..world.options.nodes {
        world.add_node();
    }
    until("a formed cluster", async || is_formed(&world)).await?;
    invariant::set(&world, u32::try_from(MAX)?).await;
    tokio::spawn(invariant::watch(Arc::clone(&world), MAX));
    start(&cluster, 0..15 * MAX, "T300 C R1").await?;
    let _workers = spawn_workers(&cluster, &Running::default());
    let faults = tokio::spawn(nemesis::run(Arc::clone(&world)));
    sleep(FAULT_PHASE).await;
    faults.abort();
    nemesis::heal(&world);
    until("a formed cluster", async || is_formed(&world)).await?;
    until("the end of all workflows", async || {
        invariant::open_runs(&world).is_empty()
    })
    .await
    .context("violated: workflow-limits")?;
    invariant::finish(&world).await;
    cluster.check()
}

/// Lets the running workflows finish, for which each needs a child of the same type, and expects those of `round`.
async fn advance(cluster: &TestCluster, running: &Running, round: usize, after: &str) -> anyhow::Result<()> {
    let node = cluster
        .world
        .nodes()
        .into_iter()
        .find(|node| node.up().is_some())
        .context("no node is up")?;
    let ids = running.lock().clone();
    for id in ids {
        let request = SignalWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_execution: execution(&id, ""),
            signal_name: "go".into(),
            ..Default::default()
        };
        cluster.api(&node).signal_workflow_execution(timed(request)).await?;
    }
    expect(running, round, after).await
}

/// Checks that exactly the workflows of a round are running once the cluster has settled.
async fn expect(running: &Running, round: usize, after: &str) -> anyhow::Result<()> {
    let wanted: Vec<String> = (round * MAX..(round + 1) * MAX).map(id_of).collect();
    let found = || {
        let mut ids = running.lock().clone();
        ids.sort();
        ids
    };
    // A failure shows below.
    drop(until("the round's workflows", async || found() == wanted).await);
    sleep(QUIET_TIME).await;
    ensure!(
        found() == wanted,
        "violated: workflow-limits: {:?} run instead of {wanted:?} after {after}",
        found()
    );
    Ok(())
}

async fn start(cluster: &TestCluster, numbers: Range<usize>, program: &str) -> anyhow::Result<()> {
    for id in numbers.map(id_of) {
        let request = StartWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            request_id: id.clone(),
            workflow_id: id,
            workflow_type: Some(WorkflowType {
                name: invariant::TYPE.into(),
            }),
            task_queue: Some(script::queue()),
            workflow_task_timeout: script::millis(3_000),
            input: Some(script::payload(program)),
            ..Default::default()
        };
        cluster
            .api(&cluster.other(&[])?)
            .start_workflow_execution(timed(request))
            .await?;
        // The order of starts in different shards is that of their clocks.
        sleep(CLOCK_OFFSET_MAX).await;
    }
    Ok(())
}

fn id_of(number: usize) -> String {
    format!("w{number:02}")
}

fn spawn_workers(cluster: &TestCluster, running: &Running) -> JoinSet<()> {
    cluster
        .world
        .nodes()
        .iter()
        .map(|node| work(cluster.api(node), Arc::clone(running)))
        .collect()
}

/// Runs the scripts of top-level workflows, and completes children at once.
async fn work(mut api: Service, running: Running) {
    let task_queue = Some(script::queue());
    let request = PollWorkflowTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue,
        ..Default::default()
    };
    loop {
        let polled = api
            .poll_workflow_task_queue(timed(request.clone()))
            .await
            .map(tonic::Response::into_inner);
        let Some(task) = polled.ok().filter(|task| !task.task_token.is_empty()) else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        let id = task.workflow_execution.unwrap_or_default().workflow_id;
        let events = task.history.unwrap_or_default().events;
        let is_child = matches!(
            events.first().and_then(|event| event.attributes.as_ref()),
            Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) if started.parent_workflow_execution.is_some()
        );
        let commands = if is_child {
            vec![script::complete("")]
        } else {
            script::decide(&id, &events)
        };
        running.lock().retain(|known| *known != id);
        if !script::closes(&commands) {
            running.lock().push(id);
        }
        let done = RespondWorkflowTaskCompletedRequest {
            task_token: task.task_token,
            commands,
            ..Default::default()
        };
        // If this fails, the task is retried.
        drop(api.respond_workflow_task_completed(timed(done)).await);
    }
}
