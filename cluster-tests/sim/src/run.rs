//! The phases of one run: form a cluster, serve under faults, heal, finish the workload, and verify the data after a
//! full power cut.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, interval, sleep};
use tonic::Status;

use super::invariants::replicas::{self, Replicas};
use super::invariants::{
    absence, coalescing, concurrency, durability, exactly_once, feature_levels, lasting, linearizability, lists,
    liveness, ownership, readiness, rows, shutdown, timers, visibility, waiters,
};
use super::ledger;
use super::options::Options;
use super::rng::Rng;
use super::worker::{Kind, Poller};
use super::world::World;
use super::{clients, copies, nemesis, schedules, tenants, updates, upgrade};

/// How long a healthy cluster may take to form, converge or recover.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The counter of completed splits, whether requested or automatic.
pub(crate) const SPLIT_COUNTER: &str = "shard split";

/// The result of a run.
#[derive(Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The seed of the run.
    pub seed: u64,
    /// Hash of the trace. Every run of a seed must produce the same hash.
    pub hash: String,
    /// Number of lines in the trace.
    pub trace_lines: u64,
    /// Simulated time, in milliseconds.
    pub virtual_ms: u64,
    /// Invariant violations, each prefixed with its simulated time.
    pub violations: Vec<String>,
    /// Why the run is inconclusive, if it is.
    #[serde(rename = "void")]
    pub inconclusive: Option<String>,
    /// Event counters, by name.
    pub counts: BTreeMap<String, u64>,
    /// The run's options, formatted for display.
    pub options: String,
}

/// Performs one run. Nothing else may run in the process at the same time.
///
/// # Errors
/// Fails if the trace file or the runtime cannot be created.
pub fn run(options: Options, trace: Option<&Path>) -> anyhow::Result<Outcome> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()?;
    runtime.block_on(async move {
        let (world, node_events) = World::new(options, trace)?;
        let supervisor = tokio::spawn(nemesis::supervise(Arc::clone(&world), node_events));
        let inconclusive = phases(&world).await;
        supervisor.abort();
        let panics = super::panics();
        for panic in panics {
            world.report_violation(format!("panic: {panic}"));
        }
        let inconclusive = if world.ledger.has_failed() {
            None
        } else {
            inconclusive.or_else(|| inconclusive_reason(&world))
        };
        Ok(Outcome {
            seed: world.options.seed,
            hash: format!("{:016x}", world.trace.hash()),
            trace_lines: world.trace.lines(),
            virtual_ms: u64::try_from(world.started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
            violations: world.ledger.violations(),
            inconclusive,
            counts: world.counters.all(),
            options: world.options.to_string(),
        })
    })
}

/// Runs all phases. Returns a reason if a phase finds the run inconclusive.
async fn phases(world: &Arc<World>) -> Option<String> {
    if let Some(gap) = world.options.clock_error {
        super::clock_error::run(world, gap).await;
        return None;
    }
    if world.options.checks_health {
        Box::pin(super::operations::run(world)).await;
        return None;
    }
    if world.options.has_takeovers {
        Box::pin(super::failovers::run(world)).await;
        return None;
    }
    for _ in 0..world.options.nodes {
        world.add_node();
    }
    if !until(world, || is_formed(world)).await {
        // Check whether a replica with missing rows is the cause.
        replicas::rows(world);
        report_timeout(world, "the cluster did not form");
        return None;
    }
    world.trace.line("the cluster has formed");
    let replicas = Arc::new(Replicas::default());
    let limit = concurrency::begin(world).await;
    let limit_watch = limit.map(|max| tokio::spawn(concurrency::watch(Arc::clone(world), max)));
    let watch = tokio::spawn({
        let world = Arc::clone(world);
        let replicas = Arc::clone(&replicas);
        async move {
            let mut every = interval(Duration::from_millis(100));
            for tick in 0..=u64::MAX {
                every.tick().await;
                replicas.sample(&world);
                ownership::sample(&world);
                feature_levels::sample(&world);
                coalescing::check(&world);
                timers::track_readiness(&world);
                if tick % 50 == 0 {
                    rows::check(&world);
                    super::invariants::staging::check(&world);
                }
            }
        }
    });
    let waiters = waiters::begin(world).await;
    let workload = workload(world);
    let tenants = tokio::spawn(tenants::run(Arc::clone(world)));
    let upgrade = world
        .options
        .upgrade
        .then(|| tokio::spawn(upgrade::run(Arc::clone(world))));
    fault_phase(world).await;
    if !world.ledger.has_failed() {
        nemesis::heal(world);
        if let Some(upgrade) = upgrade {
            upgrade::finish(world, upgrade).await;
        }
        if let Some(fault) = world.options.lasting_fault {
            lasting::run(world, fault, liveness::wait(world)).await;
        }
        world.ledger.known.lock().healed_since = Some(Instant::now());
        tokio::join!(liveness::wait(world), super::invariants::moves::wait(world));
    }
    if let Some(limit_watch) = limit_watch {
        limit_watch.abort();
        if !world.ledger.has_failed() {
            concurrency::finish(world).await;
        }
    }
    while !tenants.is_finished() && !world.ledger.has_failed() {
        sleep(Duration::from_millis(250)).await;
    }
    tenants.abort();
    for task in workload {
        task.abort();
    }
    if !world.ledger.has_failed() {
        settle(world).await;
    }
    if !world.ledger.has_failed() {
        copies::finish(world).await;
        readiness::run(world).await;
    }
    waiters.finish(world).await;
    if !world.ledger.has_failed() {
        check_power_cut_durability(world).await;
    }
    watch.abort();
    if world.options.long_absences && !world.ledger.has_failed() {
        absence::run(world).await;
    }
    if !world.ledger.has_failed() {
        shutdown::run(world).await;
    }
    None
}

/// Runs the workload under faults. Ends early on a violation.
async fn fault_phase(world: &Arc<World>) {
    // Let the workload make progress before the first fault.
    sleep(Duration::from_secs(2)).await;
    world
        .counters
        .add("work before faults", world.counters.get("workflow task done"));
    let nemesis = tokio::spawn(nemesis::run(Arc::clone(world)));
    let until = Instant::now() + world.options.fault_phase;
    while Instant::now() < until && !world.ledger.has_failed() {
        sleep(Duration::from_millis(250)).await;
    }
    nemesis.abort();
    world
        .counters
        .add("work under faults", world.counters.get("workflow task done"));
}

/// Spawns the clients and workers.
fn workload(world: &Arc<World>) -> Vec<tokio::task::JoinHandle<()>> {
    let seed = world.options.seed;
    let mut tasks = Vec::new();
    for plan in clients::plans(world) {
        let rng = Rng::of(seed, &format!("client {}", plan.request_id));
        tasks.push(tokio::spawn(clients::start(Arc::clone(world), plan, rng)));
    }
    for reader in 0..5 {
        tasks.push(tokio::spawn(clients::read(
            Arc::clone(world),
            Rng::of(seed, &format!("reader {reader}")),
        )));
    }
    tasks.push(tokio::spawn(lists::watch(Arc::clone(world), Rng::of(seed, "lists"))));
    tasks.push(tokio::spawn(updates::reset(Arc::clone(world), Rng::of(seed, "resets"))));
    for number in 0..world.options.schedules {
        let rng = Rng::of(seed, &format!("schedule {number}"));
        tasks.push(tokio::spawn(schedules::run(Arc::clone(world), number, rng)));
    }
    for reader in 0..2 {
        tasks.push(tokio::spawn(clients::compare(
            Arc::clone(world),
            Rng::of(seed, &format!("comparer {reader}")),
        )));
    }
    for worker in 0..world.options.workers {
        let cache = Arc::default();
        let kinds = [
            Kind::Workflow,
            Kind::Workflow,
            Kind::Activity,
            Kind::Activity,
            Kind::Activity,
            Kind::Sticky,
        ];
        for (poller, kind) in kinds.into_iter().enumerate() {
            if kind == Kind::Sticky && !world.options.sticky {
                continue;
            }
            let rng = Rng::of(seed, &format!("worker {worker} poller {poller}"));
            let poller = Poller {
                world: Arc::clone(world),
                worker,
                rng,
                cache: Arc::clone(&cache),
            };
            tasks.push(tokio::spawn(poller.run(kind)));
        }
    }
    tasks
}

/// Waits for all replicas to reach the same index, then compares their rows.
async fn settle(world: &Arc<World>) {
    let is_settled = || {
        nemesis::restore_power(world);
        nemesis::is_fully_replicated(world) && replicas_converged(world)
    };
    if !until(world, is_settled).await {
        report_timeout(world, "consistency: the replicas did not converge");
        return;
    }
    replicas::rows(world);
    visibility::check(world);
    if let splits @ 1.. = world.shards().len().saturating_sub(world.options.shards as usize) {
        world.counters.add(SPLIT_COUNTER, splits as u64);
    }
}

/// Cuts the power to all machines, and checks that everything acknowledged survives.
async fn check_power_cut_durability(world: &Arc<World>) {
    let before = histories(world).await;
    for node in world.nodes() {
        world.crash(&node, true);
    }
    // Let the tasks of the crashed nodes finish.
    sleep(Duration::from_millis(10)).await;
    for node in world.nodes() {
        world.start(&node);
    }
    if !until(world, || {
        world.nodes().iter().all(|node| node.up().is_some()) && nemesis::is_fully_replicated(world)
    })
    .await
    {
        report_timeout(world, "durability: the cluster did not recover from a power cut");
        return;
    }
    let after = histories(world).await;
    for (run_id, events) in &before {
        let kept = after.get(run_id).is_some_and(|now| now.starts_with(events));
        if !kept {
            world.report_violation(format!(
                "durability: the history of {run_id} changed across the power cut"
            ));
        }
    }
    durability::check(world, &after);
    exactly_once::one_open_run(world, &after);
    super::invariants::schedules::check(world, &after);
    linearizability::check(world, &after);
    world.counters.add("run checked at the end", after.len() as u64);
}

/// Reports a timeout as a violation, unless an earlier violation cut the wait short.
pub(crate) fn report_timeout(world: &World, what: &str) {
    if !world.ledger.has_failed() {
        let why = nemesis::replication_gap(world).unwrap_or_else(|| "some replicas are behind".to_string());
        world.report_violation(format!("{what}: {why}"));
    }
}

/// Reads the final history of every run that was observed or that a visibility query returns. The query is needed
/// because a reset can end a run before its first workflow task. No worker observes such a run, but it may have
/// accepted signals.
async fn histories(world: &Arc<World>) -> BTreeMap<String, Vec<HistoryEvent>> {
    let rng = &mut Rng::of(world.options.seed, "final reads");
    let mut runs: BTreeMap<String, String> = {
        let known = world.ledger.known.lock();
        known
            .runs
            .iter()
            .map(|(run, of)| (run.clone(), of.workflow_id.clone()))
            .collect()
    };
    match retry_until_ok(async || clients::list(world, rng).await).await {
        Ok(listed) => runs.extend(listed),
        Err(status) => world.report_violation(format!("durability: the runs cannot be listed: {status}")),
    }
    let mut histories = BTreeMap::new();
    for (run_id, workflow_id) in runs {
        match retry_until_ok(async || clients::history(world, rng, &workflow_id, &run_id).await).await {
            Ok(events) => {
                histories.insert(run_id, ledger::settled(&events).to_vec());
            }
            Err(status) => {
                world.report_violation(format!("durability: the history of {run_id} cannot be read: {status}"));
            }
        }
    }
    histories
}

/// Retries a call until it succeeds or the timeout expires.
pub(crate) async fn retry_until_ok<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) -> Result<T, Status> {
    let since = Instant::now();
    loop {
        match call().await {
            Err(_) if since.elapsed() <= RECOVERY_TIMEOUT => sleep(Duration::from_millis(200)).await,
            response => return response,
        }
    }
}

/// Returns whether every node is ready and knows the default namespace, and every group is fully replicated.
pub(crate) fn is_formed(world: &World) -> bool {
    let ready = |node: &Arc<super::node::SimNode>| node.up().is_some_and(|up| up.internals.health.is_ready());
    let named = world.nodes().iter().all(|node| {
        node.up()
            .is_some_and(|up| up.internals.meta.view().namespace("default").is_some())
    });
    world.nodes().iter().all(ready) && named && nemesis::is_fully_replicated(world)
}

fn replicas_converged(world: &World) -> bool {
    let mut applied: BTreeMap<u64, u64> = BTreeMap::new();
    world.nodes().iter().filter_map(|node| node.up()).all(|up| {
        up.internals.groups.list().iter().all(|group| {
            let index = group.applied();
            *applied.entry(group.id()).or_insert(index) == index
        })
    })
}

/// Waits for a condition. Returns `false` on timeout or after a violation. The timeout is extended by the time for
/// which this run delays the largest snapshot that is sent meanwhile.
pub(crate) async fn until(world: &World, holds: impl Fn() -> bool) -> bool {
    let since = Instant::now();
    let mut sent_kib = 0;
    let pause = world.options.snapshot_pause_per_kib;
    while !holds() {
        if since.elapsed() > RECOVERY_TIMEOUT + pause * sent_kib || world.ledger.has_failed() {
            return false;
        }
        if !pause.is_zero() {
            let groups = world
                .nodes()
                .into_iter()
                .filter_map(|node| node.up())
                .flat_map(|up| up.internals.groups.list());
            let snapshots = groups.flat_map(|group| group.status().snapshots.into_values());
            sent_kib = snapshots
                .map(|snapshot| (snapshot.sent_bytes >> 10) as u32)
                .fold(sent_kib, u32::max);
        }
        sleep(Duration::from_millis(50)).await;
    }
    true
}

/// Returns why the run is inconclusive, if it injected no faults or made no progress.
fn inconclusive_reason(world: &World) -> Option<String> {
    // These runs have no workers, and fail if they cannot perform one of their steps.
    if world.options.checks_health || world.options.has_takeovers {
        return None;
    }
    let counters = &world.counters;
    let faults = counters
        .all()
        .iter()
        .filter(|(name, _)| name.starts_with("fault "))
        .map(|(_, times)| *times)
        .sum::<u64>();
    if faults == 0 {
        return Some("no fault was injected".to_string());
    }
    if counters.get("work under faults") <= counters.get("work before faults") {
        return Some("no work was done under faults".to_string());
    }
    if counters.get("workflow task done") <= counters.get("work under faults")
        && counters.get("run checked at the end") == 0
    {
        return Some("no work was done after the faults".to_string());
    }
    None
}
