//! A namespace moves here from Temporal. Whatever was acknowledged to a client or a worker happens exactly once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bristlecone_engine::metadata::{META_GROUP, MetaView};
use bristlecone_migrate::temporal::Dialer;
use bristlecone_node::Role;
use bristlecone_proto::migration::{
    AbortMigrationRequest, CutOverMigrationRequest, LockMigrationRequest, Migration, Phase, StartMigrationRequest,
};
use bristlecone_proto::record::TemporalEndpoint;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CountWorkflowExecutionsRequest, GetWorkflowExecutionHistoryRequest, PollActivityTaskQueueRequest,
    PollWorkflowTaskQueueRequest, RespondActivityTaskCompletedRequest, RespondWorkflowTaskCompletedRequest,
    SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest,
};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::splits::{split, widest};
use super::{FROZEN_KEEP_LOG_KIB, TestCluster, WAIT_TIMEOUT, complete_task, internals, poll, until};
use crate::clients::NAMESPACE;
use crate::invariants::{histories, rows, staging};
use crate::nemesis::admin;
use crate::node::SimNode;
use crate::options::Options;
use crate::rng::Rng;
use crate::script::{self, SIGNAL_RECEIVER};
use crate::temporal::SimTemporal;
use crate::tenants::{Client, Tenant, call, execution, timed};
use crate::wire::{Service, Wire};
use crate::world::World;

const INVARIANT: &str = "migration";
/// Never closes, and gets all signals. Its workflow tasks are slow, so that it usually has buffered ones.
const RECEIVER: &str = SIGNAL_RECEIVER.0;
/// Each signals the receiver once.
const SCRIPTS: [&str; 4] = ["A C X1", "X1 F T700", "C T300 X1 A", "T1500 X1 C"];
const CUTOVER: [Phase; 4] = [Phase::Preparing, Phase::Draining, Phase::Paused, Phase::Sealed];

/// Something that a call was acknowledged for, in one of a workflow's histories.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Signal(String),
    /// By the id of its started event.
    WorkflowTask(i64),
    /// By its result.
    Activity(String),
}

/// Clients and workers that call this cluster.
#[derive(Debug)]
struct Application {
    world: Arc<World>,
    workflows: Mutex<Vec<String>>,
    /// With their workflow ids.
    acknowledged: Mutex<Vec<(String, Effect)>>,
}

/// Tasks that Temporal started are completed here, with a signal buffered behind them. A proxy that cannot learn of
/// the cutover still forwards calls, but must not acknowledge them.
pub(super) async fn with_stale_proxy(seed: u64) -> anyhow::Result<()> {
    let (temporal, cluster) = clusters(seed).await?;
    let long = StartWorkflowExecutionRequest {
        workflow_task_timeout: script::millis(120_000),
        ..start(RECEIVER, "")
    };
    temporal
        .api(&temporal.other(&[])?)
        .start_workflow_execution(long)
        .await?;
    begin(&cluster).await?;
    let (_, [leader, meta_leader, stale]) = cluster.roles().await?;
    let mut api = cluster.api(&leader);
    complete_task(&api, NAMESPACE, vec![script::activity_within("a", "", 120_000)]).await?;
    let activity = api.poll_activity_task_queue(timed(activity_poll())).await?.into_inner();
    api.signal_workflow_execution(signal("first")).await?;
    let task = poll(&api, NAMESPACE).await?;
    api.signal_workflow_execution(signal("buffered")).await?;

    cluster.world.network.cut_both(&stale.host, &meta_leader.host);
    reach(&cluster, Phase::Watching, 0).await?;
    until("the commit on the shard's leader", async || {
        phase_at(&leader) >= Phase::Watching
    })
    .await?;
    ensure!(phase_at(&stale) == Phase::Copying, "the proxy is not stale");
    let is_acknowledged = cluster
        .api(&stale)
        .signal_workflow_execution(timed(signal("late")))
        .await
        .is_ok();
    cluster.world.network.heal_both(&stale.host, &meta_leader.host);
    for name in ["first", "late"].into_iter().take(if is_acknowledged { 1 } else { 2 }) {
        api.signal_workflow_execution(signal(name)).await?;
    }
    let result = Some(script::payload("done"));
    let report = RespondActivityTaskCompletedRequest {
        task_token: activity.task_token,
        result,
        ..Default::default()
    };
    api.respond_activity_task_completed(report)
        .await
        .context("violated: migration: an activity was lost")?;
    let report = RespondWorkflowTaskCompletedRequest {
        task_token: task.task_token,
        ..Default::default()
    };
    api.respond_workflow_task_completed(report)
        .await
        .context("violated: migration: a workflow task was lost")?;

    let application = Application::new(&cluster);
    let signals = ["first", "buffered", "late"].map(|name| Effect::Signal(name.into()));
    let tasks = [
        Effect::Activity("done".into()),
        Effect::WorkflowTask(task.started_event_id),
    ];
    application
        .acknowledged
        .lock()
        .extend(signals.into_iter().chain(tasks).map(|effect| (RECEIVER.into(), effect)));
    application.check().await?;
    cluster.check()
}

/// No cutover completes while a shard leader that has missed it still lets calls to Temporal be acknowledged.
pub(super) async fn with_stale_leader(seed: u64) -> anyhow::Result<()> {
    let (_temporal, cluster) = clusters(seed).await?;
    begin(&cluster).await?;
    let (_, [stale, meta_leader, _]) = cluster.roles().await?;
    cluster
        .api(&stale)
        .start_workflow_execution(start(RECEIVER, ""))
        .await?;
    cluster.freeze_metadata(&stale)?;
    drop(timeout(WAIT_TIMEOUT / 3, reach(&cluster, Phase::Watching, 0)).await);
    let has_moved = phase_at(&meta_leader) >= Phase::Watching;
    let is_acknowledged = cluster
        .api(&stale)
        .signal_workflow_execution(timed(signal("late")))
        .await
        .is_ok();
    if has_moved && is_acknowledged {
        // The node may have caught up through a snapshot, and served the signal here.
        ensure!(
            phase_at(&stale) >= Phase::Watching,
            "violated: migration: Temporal took a signal after the cutover"
        );
        let application = Application::new(&cluster);
        application
            .acknowledged
            .lock()
            .push((RECEIVER.into(), Effect::Signal("late".into())));
        application.check().await?;
    }
    Ok(())
}

/// Temporal does not get a namespace back while a shard leader that has missed the abort still acknowledges writes.
pub(super) async fn return_with_stale_leader(seed: u64) -> anyhow::Result<()> {
    let (_temporal, cluster) = clusters(seed).await?;
    begin(&cluster).await?;
    reach(&cluster, Phase::Completed, 0).await?;
    let (_, [stale, meta_leader, _]) = cluster.roles().await?;
    until("the end of the migration", async || {
        phase_at(&stale) == Phase::Completed
    })
    .await?;
    cluster
        .api(&stale)
        .start_workflow_execution(start(RECEIVER, ""))
        .await?;

    cluster.freeze_metadata(&stale)?;
    admin(&cluster.world, &meta_leader)
        .abort_migration(return_request())
        .await?;
    let has_returned = async || phase_at(&meta_leader).is_remote();
    drop(timeout(WAIT_TIMEOUT / 3, until("the return", has_returned)).await);

    let has_returned = phase_at(&meta_leader).is_remote();
    let is_acknowledged = cluster
        .api(&stale)
        .signal_workflow_execution(timed(signal("late")))
        .await
        .is_ok();
    // Temporal does not have that workflow, so only this cluster can have acknowledged the signal.
    ensure!(
        !(has_returned && is_acknowledged),
        "violated: migration: this cluster took a signal after Temporal had got the namespace back"
    );
    Ok(())
}

/// A namespace returns to Temporal after its cutover, moves again, and is locked. The metadata leader dies right after
/// each of the two requests.
pub(super) async fn return_and_lock_under_crashes(seed: u64) -> anyhow::Result<()> {
    let (_temporal, mut direct, cluster) = clusters_with_receiver(seed).await?;
    let application = Application::new(&cluster);
    let mut rng = Rng::of(seed, "crashes");
    direct.signal_workflow_execution(signal("before")).await?;
    begin(&cluster).await?;
    let (importer, _) = reach(&cluster, Phase::Watching, 0).await?;
    cluster.api(&importer).signal_workflow_execution(signal("lost")).await?;

    admin(&cluster.world, &importer)
        .abort_migration(return_request())
        .await?;
    restart(&cluster, &importer, &mut rng).await?;
    await_migration(&cluster, "the return", |migration| {
        migration.phase() == Phase::Forwarding && !migration.has_paused_schedules
    })
    .await?;
    // If the first signal with this request id had survived, this one would be dropped.
    let repeated = SignalWorkflowExecutionRequest {
        signal_name: "repeated".into(),
        ..signal("lost")
    };
    direct.signal_workflow_execution(repeated).await?;

    begin(&cluster).await?;
    let (importer, _) = reach(&cluster, Phase::Completed, 0).await?;
    let lock = LockMigrationRequest {
        namespace: NAMESPACE.into(),
        source: start_request().source,
        accept_permanence: true,
    };
    direct.start_workflow_execution(start("unlocked", "")).await?;
    admin(&cluster.world, &importer).lock_migration(lock).await?;
    restart(&cluster, &importer, &mut rng).await?;
    await_migration(&cluster, "the lock", |migration| {
        migration.is_final() && !migration.is_locking()
    })
    .await?;
    super::refusals::refused(direct.start_workflow_execution(start("late", "")).await, "Deprecated")?;
    let mut client = admin(&cluster.world, &meta_leader(&cluster).await?);
    super::refusals::refused(client.abort_migration(return_request()).await, "too late")?;

    let signals = ["before", "repeated"].map(|name| (RECEIVER.into(), Effect::Signal(name.into())));
    application.acknowledged.lock().extend(signals);
    application.check().await?;
    cluster.check()
}

/// An empty namespace is not replaced if a shard leader that has missed its deletion starts a workflow in it.
pub(super) async fn over_late_start(seed: u64) -> anyhow::Result<()> {
    let (_temporal, cluster) = clusters(seed).await?;
    let (_, [stale, meta_leader, _]) = cluster.roles().await?;
    let meta = internals(&meta_leader)?.meta;
    let stale_meta = internals(&stale)?.meta;
    until("current metadata", async || stale_meta.catch_up().await.is_ok()).await?;
    cluster.freeze_metadata(&stale)?;
    let start_late = async {
        until("the deletion", async || {
            meta.view()
                .namespace(NAMESPACE)
                .is_some_and(|namespace| namespace.is_deleted())
        })
        .await?;
        cluster.start_workflow_at(&stale).await?;
        internals(&stale)?
            .groups
            .group(META_GROUP)
            .context("the node has no metadata")?
            .refuse_entries(false);
        anyhow::Ok(())
    };
    let mut client = admin(&cluster.world, &meta_leader);
    let (outcome, started) = tokio::join!(biased; client.start_migration(start_request()), start_late);
    started?;
    super::refusals::refused(outcome, "is not empty")?;
    cluster.check_lists().await
}

/// Signals arrive without a break until the pause, so only the copy after the seal can have the last ones.
pub(super) async fn under_signals(seed: u64) -> anyhow::Result<()> {
    let (_temporal, cluster) = clusters(seed).await?;
    begin(&cluster).await?;
    let application = Application::new(&cluster);
    let node = cluster.other(&[])?;
    cluster.api(&node).start_workflow_execution(start(RECEIVER, "")).await?;
    reach(&cluster, Phase::Preparing, 0).await?;
    for name in (0..1_000).map(|number| format!("signal {number}")) {
        if phase_at(&node) >= Phase::Watching {
            break;
        }
        if cluster
            .api(&node)
            .signal_workflow_execution(timed(signal(&name)))
            .await
            .is_ok()
        {
            application
                .acknowledged
                .lock()
                .push((RECEIVER.into(), Effect::Signal(name)));
        }
    }
    reach(&cluster, Phase::Completed, 0).await?;
    application.check().await?;
    cluster.check()
}

/// While an application runs, the migration is aborted and begun again, and a shard splits. Then the importer dies in
/// every phase, and so does a proxy.
pub(super) async fn under_crashes(seed: u64) -> anyhow::Result<()> {
    let (_temporal, mut direct, cluster) = clusters_with_receiver(seed).await?;
    let application = Application::new(&cluster);
    let mut rng = Rng::of(seed, "crashes");
    for (number, script) in SCRIPTS.iter().enumerate() {
        let id = format!("earlier-{number}");
        direct.start_workflow_execution(start(&id, script)).await?;
        application.workflows.lock().push(id);
    }
    begin(&cluster).await?;
    let mut workers = JoinSet::new();
    for number in 0..3 {
        workers.spawn(Arc::clone(&application).run_workflow_tasks(number));
        workers.spawn(Arc::clone(&application).run_activities(number));
    }
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let client = tokio::spawn(Arc::clone(&application).run_client(stopped));

    sleep(rng.millis(0..=1_000)).await;
    let abort = AbortMigrationRequest {
        namespace: NAMESPACE.into(),
        ..Default::default()
    };
    admin(&cluster.world, &cluster.other(&[])?)
        .abort_migration(abort)
        .await?;
    until("the abort", async || {
        cluster
            .world
            .nodes()
            .iter()
            .all(|node| phase_at(node) == Phase::Forwarding)
    })
    .await?;
    begin(&cluster).await?;
    split(&cluster, &widest(&cluster)?).await?;
    for is_importer in [true, false] {
        sleep(rng.millis(1_000..=2_000)).await;
        let importer = meta_leader(&cluster).await?;
        restart(
            &cluster,
            &if is_importer {
                importer
            } else {
                cluster.other(&[&importer])?
            },
            &mut rng,
        )
        .await?;
    }
    let mut attempt = 0;
    for phase in CUTOVER {
        let (importer, migration) = reach(&cluster, phase, attempt + 1).await?;
        attempt = migration.attempt;
        restart(&cluster, &importer, &mut rng).await?;
    }
    // The death of a proxy does not end an attempt.
    for phase in CUTOVER {
        let (importer, _) = reach(&cluster, phase, attempt + 1).await?;
        let proxy = cluster.other(&[&importer])?;
        cluster.world.crash(&proxy, false);
        cluster.world.start(&proxy);
    }
    let (importer, _) = reach(&cluster, Phase::Watching, 0).await?;
    restart(&cluster, &importer, &mut rng).await?;
    reach(&cluster, Phase::Completed, 0).await?;

    stop.send_replace(true);
    client.await?;
    let is_done = async || application.count_open().await == Some(1);
    until("the workflows to close", is_done)
        .await
        .context("violated: migration")?;
    // Signals are buffered until the receiver's last task ends, which may take a timeout.
    let is_at_rest = async || {
        let events = application.history(RECEIVER).await.unwrap_or_default();
        events
            .last()
            .is_some_and(|last| last.event_type() == EventType::WorkflowTaskCompleted)
    };
    until("the receiver's last task", is_at_rest)
        .await
        .context("violated: migration")?;
    workers.shutdown().await;
    application.check().await?;
    cluster.recovered().await?;
    rows::check(&cluster.world);
    staging::check(&cluster.world);
    cluster.check()
}

/// Like [`clusters`], with the workflow [`RECEIVER`] running in Temporal. Also returns a client of Temporal.
async fn clusters_with_receiver(seed: u64) -> anyhow::Result<(TestCluster, Service, TestCluster)> {
    let (temporal, cluster) = clusters(seed).await?;
    let mut direct = temporal.api(&temporal.other(&[])?);
    direct.start_workflow_execution(start(RECEIVER, "")).await?;
    Ok((temporal, direct, cluster))
}

/// Returns Temporal, and a cluster that can reach it.
async fn clusters(seed: u64) -> anyhow::Result<(TestCluster, TestCluster)> {
    let plain = |seed| Options {
        small_caches: false,
        mixed: false,
        ..Options::draw(seed)
    };
    // With the same seed, both would generate the same ids.
    let temporal = TestCluster::unstarted(Options {
        nodes: 1,
        durable_starts: true,
        ..plain(!seed)
    })?;
    let node = temporal.world.add_machine();
    *node.role.lock() = Some(Role::Bootstrap {
        shards: 1,
        replication_factor: 1,
    });
    temporal.world.start(&node);
    let wire = Wire {
        node,
        call_faults: Arc::clone(&temporal.world.call_faults),
    };
    let cluster = TestCluster::unstarted(Options {
        nodes: 3,
        shards: 1,
        keep_log_kib: FROZEN_KEEP_LOG_KIB,
        ..plain(seed)
    })?;
    cluster
        .world
        .temporal
        .get_or_init(|| Arc::new(SimTemporal::new(wire)) as Arc<dyn Dialer>);
    Ok((temporal, cluster.form().await?))
}

/// Starts the migration, and waits until every node forwards calls.
async fn begin(cluster: &TestCluster) -> anyhow::Result<()> {
    admin(&cluster.world, &cluster.other(&[])?)
        .start_migration(start_request())
        .await?;
    until("the migration", async || {
        cluster
            .world
            .nodes()
            .iter()
            .all(|node| phase_at(node) == Phase::Copying)
    })
    .await
}

fn start_request() -> StartMigrationRequest {
    let source = Some(TemporalEndpoint {
        address: "temporal.test:7233".into(),
        ..Default::default()
    });
    StartMigrationRequest {
        namespace: NAMESPACE.into(),
        source,
        ..Default::default()
    }
}

fn return_request() -> AbortMigrationRequest {
    AbortMigrationRequest {
        namespace: NAMESPACE.into(),
        source: start_request().source,
        accept_loss: true,
        stop_forwarding: false,
    }
}

/// Waits until `holds` is true of the migration on every node.
async fn await_migration(cluster: &TestCluster, what: &str, holds: fn(&Migration) -> bool) -> anyhow::Result<()> {
    let holds_at = |node: &Arc<SimNode>| internals(node).is_ok_and(|node| holds(&migration_of(&node.meta.view())));
    until(what, async || cluster.world.nodes().iter().all(holds_at))
        .await
        .context("violated: migration")
}

/// Requests cutovers until the importer has just entered `phase` or a later one, in that attempt or a later one.
async fn reach(cluster: &TestCluster, phase: Phase, attempt: u64) -> anyhow::Result<(Arc<SimNode>, Migration)> {
    let has_reached = |view: &Arc<MetaView>| {
        let migration = migration_of(view);
        migration.phase() >= phase && (migration.attempt >= attempt || migration.phase() >= Phase::Watching)
    };
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        let importer = meta_leader(cluster).await?;
        let mut views = internals(&importer)?.meta.watch();
        let has_arrived = timeout(Duration::from_millis(200), views.wait_for(has_reached))
            .await
            .is_ok();
        let migration = migration_of(&views.borrow());
        if has_arrived {
            return Ok((importer, migration));
        }
        ensure!(
            Instant::now() < end,
            "violated: migration: it does not reach {phase:?}: {migration:?}"
        );
        if migration.phase() == Phase::Copying && migration.cutover.is_none_or(|cutover| cutover.finished.is_some()) {
            let pause_max = script::millis(20_000);
            let watch = script::millis(4_000);
            let quiet = script::millis(0);
            let request = CutOverMigrationRequest {
                namespace: NAMESPACE.into(),
                pause_max,
                watch,
                quiet,
                ignore_direct_workers: true,
                ..Default::default()
            };
            // It is requested again if this fails.
            drop(
                admin(&cluster.world, &importer)
                    .cut_over_migration(timed(request))
                    .await,
            );
        }
    }
}

async fn meta_leader(cluster: &TestCluster) -> anyhow::Result<Arc<SimNode>> {
    until("a metadata leader", async || cluster.world.leader(META_GROUP).is_some()).await?;
    cluster.world.leader(META_GROUP).context("the meta group has no leader")
}

/// Kills a node or cuts its power, and waits until it is up again.
async fn restart(cluster: &TestCluster, node: &Arc<SimNode>, rng: &mut Rng) -> anyhow::Result<()> {
    cluster.world.crash(node, rng.per_mille(500));
    sleep(rng.millis(0..=500)).await;
    cluster.world.start(node);
    until("the restarted node", async || node.up().is_some()).await
}

fn migration_of(view: &MetaView) -> Migration {
    view.namespace(NAMESPACE)
        .and_then(|entry| entry.record.migration.as_deref().cloned())
        .unwrap_or_default()
}

fn phase_at(node: &SimNode) -> Phase {
    internals(node).map_or(Phase::Unspecified, |node| migration_of(&node.meta.view()).phase())
}

fn start(workflow_id: &str, script: &str) -> StartWorkflowExecutionRequest {
    let request = Tenant {
        name: NAMESPACE.into(),
        id: String::new(),
    }
    .start(workflow_id);
    let input = Some(script::payload(script));
    let workflow_task_timeout = script::millis(3_000);
    StartWorkflowExecutionRequest {
        input,
        workflow_task_timeout,
        ..request
    }
}

fn signal(name: &str) -> SignalWorkflowExecutionRequest {
    SignalWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: execution(RECEIVER, ""),
        signal_name: name.into(),
        request_id: name.into(),
        ..Default::default()
    }
}

fn activity_poll() -> PollActivityTaskQueueRequest {
    PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: Some(script::queue()),
        ..Default::default()
    }
}

impl Application {
    fn new(cluster: &TestCluster) -> Arc<Self> {
        let world = Arc::clone(&cluster.world);
        Arc::new(Self {
            world,
            workflows: Mutex::default(),
            acknowledged: Mutex::default(),
        })
    }

    fn client(&self, name: &str) -> Client {
        Client {
            world: Arc::clone(&self.world),
            rng: Rng::of(self.world.options.seed, name),
        }
    }

    /// Starts workflows and signals the receiver, in turns. Ends early on a violation.
    async fn run_client(self: Arc<Self>, stopped: tokio::sync::watch::Receiver<bool>) -> Option<()> {
        let mut client = self.client("client");
        for (number, script) in SCRIPTS.iter().cycle().enumerate().take_while(|_| !*stopped.borrow()) {
            let id = format!("later-{number}");
            let outcome = call!(client, INVARIANT, start_workflow_execution, start(&id, script));
            client.succeeded(INVARIANT, "a start", outcome)?;
            self.workflows.lock().push(id.clone());
            for name in [format!("{id} a"), format!("{id} b")] {
                sleep(client.rng.millis(0..=1_000)).await;
                let outcome = call!(client, INVARIANT, signal_workflow_execution, signal(&name));
                client.succeeded(INVARIANT, "a signal", outcome)?;
                self.acknowledged.lock().push((RECEIVER.into(), Effect::Signal(name)));
            }
        }
        Some(())
    }

    async fn run_workflow_tasks(self: Arc<Self>, number: u64) {
        let mut client = self.client(&format!("workflow worker {number}"));
        let namespace = NAMESPACE.to_string();
        let task_queue = Some(script::queue());
        let request = PollWorkflowTaskQueueRequest {
            namespace,
            task_queue,
            ..Default::default()
        };
        while let Some(polled) = call!(client, INVARIANT, poll_workflow_task_queue, request.clone()) {
            let Some(task) = client.succeeded(INVARIANT, "a poll", Some(polled)) else {
                return;
            };
            let Some(workflow_id) = task.workflow_execution.map(|execution| execution.workflow_id) else {
                continue;
            };
            let (commands, millis) = match workflow_id.as_str() {
                RECEIVER => (Vec::new(), 1_500),
                _ => (
                    script::decide(&workflow_id, &task.history.unwrap_or_default().events),
                    100,
                ),
            };
            sleep(client.rng.millis(0..=millis)).await;
            let report = RespondWorkflowTaskCompletedRequest {
                task_token: task.task_token,
                commands,
                ..Default::default()
            };
            if matches!(
                call!(client, INVARIANT, respond_workflow_task_completed, report),
                Some(Ok(_))
            ) {
                self.acknowledged
                    .lock()
                    .push((workflow_id, Effect::WorkflowTask(task.started_event_id)));
            }
        }
    }

    async fn run_activities(self: Arc<Self>, number: u64) {
        let mut client = self.client(&format!("activity worker {number}"));
        while let Some(polled) = call!(client, INVARIANT, poll_activity_task_queue, activity_poll()) {
            let Some(task) = client.succeeded(INVARIANT, "a poll", Some(polled)) else {
                return;
            };
            let Some(workflow_id) = task.workflow_execution.map(|execution| execution.workflow_id) else {
                continue;
            };
            sleep(client.rng.millis(0..=700)).await;
            let text = format!("{} {:x}", task.activity_id, client.rng.next());
            let task_token = task.task_token;
            let result = Some(script::payload(&text));
            let report = RespondActivityTaskCompletedRequest {
                task_token,
                result,
                ..Default::default()
            };
            if matches!(
                call!(client, INVARIANT, respond_activity_task_completed, report),
                Some(Ok(_))
            ) {
                self.acknowledged.lock().push((workflow_id, Effect::Activity(text)));
            }
        }
    }

    async fn count_open(&self) -> Option<i64> {
        let request = CountWorkflowExecutionsRequest {
            namespace: NAMESPACE.into(),
            query: "CloseTime IS NULL".into(),
        };
        Some(
            call!(self.client("count"), INVARIANT, count_workflow_executions, request)?
                .ok()?
                .count,
        )
    }

    /// Checks that each acknowledged effect is in its history, that no effect is there twice, and that each started
    /// workflow has completed after signaling the receiver.
    async fn check(&self) -> anyhow::Result<()> {
        let workflows = self.workflows.lock().clone();
        let acknowledged = std::mem::take(&mut *self.acknowledged.lock());
        let ids: BTreeSet<&String> = workflows.iter().chain(acknowledged.iter().map(|(id, _)| id)).collect();
        let mut recorded = BTreeSet::new();
        for id in ids {
            let events = self
                .history(id)
                .await
                .with_context(|| format!("violated: migration: {id} is lost"))?;
            histories::contiguous(&self.world, id, "", &events);
            let last = events.last().map(HistoryEvent::event_type);
            let is_completed = last == Some(EventType::WorkflowExecutionCompleted);
            ensure!(
                is_completed || id == RECEIVER,
                "violated: migration: {id} ends with {last:?}"
            );
            for effect in events.into_iter().filter_map(Effect::of) {
                if let Some(twice) = recorded.replace((id.clone(), effect)) {
                    bail!("violated: migration: {twice:?} has happened twice");
                }
            }
        }
        let lost: Vec<_> = acknowledged
            .iter()
            .filter(|effect| !recorded.contains(*effect))
            .collect();
        ensure!(
            lost.is_empty(),
            "violated: migration: {lost:?} were acknowledged, and are lost"
        );
        let is_sent = |name: &str| name.starts_with(script::EXTERNAL_SIGNAL_PREFIX);
        let sent = recorded
            .iter()
            .filter(|(_, effect)| matches!(effect, Effect::Signal(name) if is_sent(name)))
            .count();
        ensure!(
            sent == workflows.len(),
            "violated: migration: {sent} signals came from {} workflows",
            workflows.len()
        );
        Ok(())
    }

    async fn history(&self, workflow_id: &str) -> anyhow::Result<Vec<HistoryEvent>> {
        let mut client = self.client("history");
        let mut events = Vec::new();
        let namespace = NAMESPACE.to_string();
        let execution = execution(workflow_id, "");
        let mut request = GetWorkflowExecutionHistoryRequest {
            namespace,
            execution,
            ..Default::default()
        };
        loop {
            let page =
                call!(client, INVARIANT, get_workflow_execution_history, request.clone()).context("no reply")??;
            events.extend(page.history.unwrap_or_default().events);
            if page.next_page_token.is_empty() {
                return Ok(events);
            }
            request.next_page_token = page.next_page_token;
        }
    }
}

impl Effect {
    fn of(event: HistoryEvent) -> Option<Self> {
        match event.attributes? {
            Attributes::WorkflowExecutionSignaledEventAttributes(attributes) => {
                Some(Self::Signal(attributes.signal_name))
            }
            Attributes::WorkflowTaskCompletedEventAttributes(attributes) => {
                Some(Self::WorkflowTask(attributes.started_event_id))
            }
            Attributes::ActivityTaskCompletedEventAttributes(attributes) => {
                Some(Self::Activity(script::text(attributes.result.as_ref())))
            }
            _ => None,
        }
    }
}
