//! A run that checks the list of problems on a cluster of one or three nodes. An operator first performs sound
//! operations in a random order, and then one node gets lasting faults. The checks are in `invariants/health.rs`.
//!
//! # Contract
//! A violation has the label `health`. There are no random faults and no workers, so that transfers which take minutes
//! cost little CPU time.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_runtime::timings::ABSENCE_MAX;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::clients::NAMESPACE;
use crate::invariants::health::{self, Symptom};
use crate::invariants::{lasting, moves};
use crate::lasting::LastingFault;
use crate::node::SimNode;
use crate::rng::Rng;
use crate::run::{retry_until_ok, until};
use crate::tenants::{self, Client, Tenant, timed};
use crate::world::World;
use crate::{nemesis, resize, splits};

/// The faults that a node can report by itself, and therefore also in a cluster of one.
pub const DISK_FAULTS: [LastingFault; 4] = [
    LastingFault::HungDisk,
    LastingFault::SlowDisk,
    LastingFault::UnevenDisk,
    LastingFault::FullDisk,
];
/// The faults that need peers.
pub const NODE_FAULTS: [LastingFault; 11] = [
    LastingFault::Dead,
    LastingFault::Paused,
    LastingFault::CutOff,
    LastingFault::BrokenLink,
    LastingFault::OneWayLink,
    LastingFault::SingleLink,
    LastingFault::NoInbound,
    LastingFault::NoOutbound,
    LastingFault::SkewedClock,
    LastingFault::Stopped,
    LastingFault::Starved,
];

/// How long each fault lasts.
const FAULT_TIME: Duration = Duration::from_secs(35);
/// A leave must end within this time, however slow its snapshots are.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(900);
/// How many workflows the shards hold. Each adds about a KiB to a snapshot.
const WORKFLOWS: u64 = 50;
/// How many workflows are started during a node's absence, and in a namespace that is then purged.
const FEW_WORKFLOWS: u64 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    /// A single node gets two peers, and a larger cluster one more.
    Join,
    Leave,
    Split,
    /// A namespace is deleted with its workflows.
    Purge,
    RollingRestart,
}

/// Performs the whole run. Reports a failure as a violation.
pub async fn run(world: &Arc<World>) {
    if let Err(error) = phases(world).await {
        world.report_violation(format!("health: {error:#}"));
    }
}

async fn phases(world: &Arc<World>) -> anyhow::Result<()> {
    let rng = &mut Rng::of(world.options.seed, "plan of the health checks");
    form(world).await?;
    let is_resized = world.options.nodes > 1 || rng.per_mille(600);
    perform_all(world, is_resized).await?;

    let mut possible = DISK_FAULTS.to_vec();
    if is_resized {
        possible.extend(NODE_FAULTS);
    }
    let faults = Vec::from_iter((0..2).filter_map(|_| rng.pick(&possible).copied()));
    check_faults(world, &faults).await?;
    if is_resized && rng.per_mille(250) {
        check_lost_quorum(world).await?;
    }
    Ok(())
}

/// Starts the cluster, and waits until it has settled.
pub async fn form(world: &Arc<World>) -> anyhow::Result<()> {
    world.call_faults.heal();
    for _ in 0..world.options.nodes {
        world.add_node();
    }
    let is_ready = until(world, || world.nodes().iter().all(|node| node.is_ready())).await;
    ensure!(is_ready, "the cluster did not form");
    moves::settle(world).await?;
    health::wait_until_healthy(world).await
}

/// Performs each operation in a random order. With `is_resized`, the cluster grows to four nodes and ends with three.
pub async fn perform_all(world: &Arc<World>, is_resized: bool) -> anyhow::Result<()> {
    let rng = &mut Rng::of(world.options.seed, "operations");
    start_workflows(world, rng, NAMESPACE, WORKFLOWS).await?;
    wait_for_log_purge(world).await;
    health::wait_until_healthy(world).await?;

    let mut pending = vec![Operation::Split, Operation::Purge, Operation::RollingRestart];
    if is_resized {
        pending.extend([Operation::Join, Operation::Leave]);
    }
    if is_resized && world.nodes().len() == 1 {
        // A single node is restarted twice: alone, and as a member of the larger cluster.
        perform(world, rng, Operation::RollingRestart).await?;
        pending.push(Operation::Join);
    }

    loop {
        let nodes = world.nodes().len();
        let is_possible = |operation: &Operation| match operation {
            Operation::Leave => nodes > 3,
            Operation::RollingRestart => nodes > 1 || !is_resized,
            Operation::Join | Operation::Split | Operation::Purge => true,
        };
        let possible = Vec::from_iter((0..pending.len()).filter(|index| is_possible(&pending[*index])));
        let Some(index) = rng.pick(&possible) else {
            return Ok(());
        };
        perform(world, rng, pending.swap_remove(*index)).await?;
    }
}

/// Gives one node each of `faults` in turn, and checks that each is reported for as long as it lasts.
pub async fn check_faults(world: &Arc<World>, faults: &[LastingFault]) -> anyhow::Result<()> {
    let nodes = world.nodes();
    let victim = Rng::of(world.options.seed, "faulty node")
        .pick(&nodes)
        .context("no node")?;
    for fault in faults {
        let checked = check_fault(world, *fault, victim).await;
        checked.with_context(|| format!("with {fault:?}"))?;
    }
    Ok(())
}

/// Cuts the power of all nodes but one, which must report the loss of the quorum.
pub async fn check_lost_quorum(world: &Arc<World>) -> anyhow::Result<()> {
    let victims = world.nodes().split_off(1);
    let symptom = Symptom::new("quorum-lost", victims);
    for node in &symptom.victims {
        world.crash(node, true);
    }
    world.counters.count("lasting loss of the quorum");
    must_show_for(world, &symptom, FAULT_TIME).await?;

    nemesis::heal(world);
    symptom.must_end(world).await?;
    health::wait_until_healthy(world).await
}

async fn check_fault(world: &Arc<World>, fault: LastingFault, victim: &Arc<SimNode>) -> anyhow::Result<()> {
    let injection = fault.at(world, Arc::clone(victim));
    let Some(mut symptom) = injection.symptom() else {
        return Ok(());
    };
    let mut applied = JoinSet::new();
    applied.spawn(injection.apply(Arc::clone(world)));
    if fault == LastingFault::Stopped {
        // The warning of a planned stop must become an error if the node stays away.
        must_show_for(world, &symptom, ABSENCE_MAX).await?;
        symptom.kind = "node-unreachable";
    }
    must_show_for(world, &symptom, FAULT_TIME).await?;

    applied.shutdown().await;
    nemesis::heal(world);
    symptom.must_end(world).await?;
    health::wait_until_healthy(world).await
}

async fn must_show_for(world: &World, symptom: &Symptom, time: Duration) -> anyhow::Result<()> {
    let wait = async {
        sleep(time).await;
        Ok(())
    };
    symptom.must_show_during(world, wait).await
}

async fn perform(world: &Arc<World>, rng: &mut Rng, operation: Operation) -> anyhow::Result<()> {
    let nodes = world.nodes().len();
    world.trace.line(&format!("operation {operation:?}"));
    world.counters.count(&format!("sound {operation:?}"));
    let work = async {
        match operation {
            Operation::Join => join(world, rng).await,
            Operation::Leave => leave(world, rng).await?,
            Operation::Split => split(world, rng).await?,
            Operation::Purge => purge(world, rng).await?,
            Operation::RollingRestart => restart_all(world, rng).await?,
        }
        moves::settle(world).await
    };
    let performed = health::must_be_calm_during(world, operation.true_warnings(), work).await;
    performed.with_context(|| format!("{operation:?} with {nodes} nodes"))
}

impl Operation {
    /// Returns the warnings that the operation may cause. All have `election`, because placement may hand over the
    /// leadership of a group at any time.
    fn true_warnings(self) -> &'static [&'static str] {
        match self {
            Self::Join => &["election", "node-starting", "adding-replicas", "replica-lag"],
            Self::Leave => &["election", "node-leaving", "node-stopping", "replica-lag"],
            Self::Split | Self::Purge => &["election"],
            Self::RollingRestart => &["election", "node-stopping", "node-starting", "replica-lag"],
        }
    }
}

async fn join(world: &World, rng: &mut Rng) {
    world.add_node();
    if world.nodes().len() == 2 {
        sleep(rng.millis(0..=20_000)).await;
        world.add_node();
    }
}

async fn leave(world: &Arc<World>, rng: &mut Rng) -> anyhow::Result<()> {
    let node = rng.pick(&world.nodes()).cloned().context("no node")?;
    let left = timeout(LEAVE_TIME_MAX, resize::leave(Arc::clone(world), node)).await;
    left.context("the node did not leave")
}

async fn split(world: &Arc<World>, rng: &mut Rng) -> anyhow::Result<()> {
    let shard = rng.pick(&world.shards()).cloned().context("no shard")?;
    ensure!(splits::request(Arc::clone(world), shard).await, "the split failed");
    Ok(())
}

async fn purge(world: &Arc<World>, rng: &mut Rng) -> anyhow::Result<()> {
    let mut client = Client {
        world: Arc::clone(world),
        rng: Rng::of(world.options.seed, "purged tenant"),
    };
    let tenant = tenants::register(&mut client, "purged".into())
        .await
        .context("no namespace")?;
    start_workflows(world, rng, &tenant.name, FEW_WORKFLOWS).await?;
    lasting::delete(world, rng, &tenant).await
}

/// Restarts each node as soon as the cluster is said to be healthy. One misses writes, and so needs snapshots.
async fn restart_all(world: &World, rng: &mut Rng) -> anyhow::Result<()> {
    let nodes = world.nodes();
    let late = rng.pick(&nodes).context("no node")?;
    for node in &nodes {
        node.request_shutdown();
        let has_stopped = until(world, || node.has_stopped()).await;
        ensure!(has_stopped, "node {} did not stop", node.number);
        world.crash(node, false);

        if nodes.len() > 1 && node.number == late.number {
            start_workflows(world, rng, NAMESPACE, FEW_WORKFLOWS).await?;
            wait_for_log_purge(world).await;
        }
        sleep(rng.millis(0..=12_000)).await;
        world.start(node);
        health::wait_until_healthy(world).await?;
    }
    Ok(())
}

/// Starts workflows that no worker runs.
async fn start_workflows(world: &World, rng: &mut Rng, namespace: &str, count: u64) -> anyhow::Result<()> {
    let tenant = Tenant {
        name: namespace.into(),
        id: String::new(),
    };
    for _ in 0..count {
        let request = tenant.start(&format!("idle-{:x}", rng.next()));
        let start = async || {
            let mut service = world.service(rng);
            service.start_workflow_execution(timed(request.clone())).await
        };
        retry_until_ok(start).await.context("a start failed")?;
    }
    Ok(())
}

/// Waits until the latest writes have been flushed, and have left the log.
async fn wait_for_log_purge(world: &World) {
    sleep(4 * world.options.flush_interval).await;
}
