//! The list of problems is true in both directions. It is sampled about once a second, from a random node, with the
//! call that `cluster health` makes.
//!
//! # Contract
//! - A lasting fault is in every list that arrives more than [`REPORTED_WITHIN`] after its start, and leaves the list
//!   within [`END_TIME_MAX`] of its end. Unless the run has random faults, it also never leaves the list in between.
//! - Without a fault, the list has only the kinds that are true for the current operation.
//! - Without a fault, the cluster is healthy only if every group can do without any one node.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bristlecone_base::node_health::quorum::{Redundancy, voter_sets};
use bristlecone_diagnostics::cluster_status::CRASH_REPORTED_FOR;
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::admin::problem::Severity;
use bristlecone_proto::admin::{ClusterStatusRequest, Problem};
use bristlecone_proto::record::member::State;
use bristlecone_runtime::timings::REPORTED_WITHIN;
use tokio::time::{Instant, sleep};

use super::shutdown::crashes;
use crate::nemesis::admin;
use crate::node::SimNode;
use crate::rng::Rng;
use crate::tenants::timed;
use crate::world::World;

/// How long a problem may outlast its fault. A link that has failed repeatedly is relayed for another 24 seconds.
const END_TIME_MAX: Duration = Duration::from_secs(40);
/// How long a cluster may take to become healthy. It is longer than all snapshots of one node.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(600);
const REPLICATION_FACTOR: usize = 3;
/// The error that is true for a cluster with several nodes, but fewer than [`REPLICATION_FACTOR`].
const TOO_FEW_NODES: &str = "too-few-nodes";
/// The warning that is true for every cluster here.
const NO_BACKUP: &str = "backup-not-scheduled";
/// The warning for a node in a crash loop.
pub const CRASHED: &str = "node-crashed";
/// The kinds that describe a node whose process is not serving.
const ABSENCES: [&str; 3] = ["node-unreachable", "node-starting", "node-stopping"];

/// How a lasting fault must appear in the list of problems.
#[derive(Debug)]
pub struct Symptom {
    pub kind: &'static str,
    /// A kind that may take its place at times.
    pub alternative: Option<&'static str>,
    /// The machines that the problem must name. They are asked for the list only in a cluster of one.
    pub victims: Vec<Arc<SimNode>>,
    /// The other end of a broken link, which is not asked either.
    pub peer: Option<Arc<SimNode>>,
    /// Whether the victims were ready before the fault. If not, it may keep them from starting.
    pub were_ready: bool,
}

impl Symptom {
    /// Expects a problem of this `kind` that names the `victims`.
    pub fn new(kind: &'static str, victims: Vec<Arc<SimNode>>) -> Self {
        Self {
            kind,
            alternative: None,
            were_ready: victims.iter().all(|node| node.is_ready()),
            victims,
            peer: None,
        }
    }

    /// Awaits `work`, and meanwhile checks that the fault, which begins now, is reported.
    pub async fn must_show_during(
        &self,
        world: &World,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            outcome = Box::pin(work) => outcome,
            Err(error) = Box::pin(self.watch(world)) => Err(error),
        }
    }

    /// Waits until the fault, which has just ended, is no longer reported.
    pub async fn must_end(&self, world: &World) -> anyhow::Result<()> {
        let is_gone = |problems: &[Problem]| !self.is_named_as(self.kind, problems);
        let lingers = if self.kind == CRASHED {
            CRASH_REPORTED_FOR
        } else {
            Duration::ZERO
        };
        let ended = wait_for(world, END_TIME_MAX + lingers, is_gone).await;
        ended.with_context(|| format!("{} outlasts its fault", self.kind))
    }

    /// Runs until the list is wrong, or a node that the fault concerns has been removed.
    async fn watch(&self, world: &World) -> anyhow::Result<()> {
        let rng = &mut Rng::of(world.options.seed, &format!("samples of {}", self.kind));
        let mut since = Instant::now();
        // Let the fault begin, because it may be a crash itself.
        sleep(Duration::from_millis(1)).await;
        let crashes_before = crashes(world);
        let mut was_reported = false;

        loop {
            pause(rng).await;
            // A single node may be restarting. Its start then restarts the time.
            let Some(observer) = rng.pick(&self.observers(world)).cloned() else {
                continue;
            };
            let problems = ask(world, &observer).await;
            if self.concerned().any(|node| is_removed(world, node)) {
                return Ok(());
            }
            if observer.up().is_none() {
                continue;
            }
            let disturbed_at = self.disturbed_at(world);
            if disturbed_at > since {
                since = disturbed_at;
                was_reported = false;
            }

            let has = |kind: &str| problems.as_ref().is_ok_and(|list| self.is_named_as(kind, list));
            let may_be_absent = !self.were_ready || crashes(world) != crashes_before;
            let is_shown_otherwise =
                self.alternative.is_some_and(has) || (may_be_absent && ABSENCES.into_iter().any(has));
            if has(self.kind) {
                // After random faults, an early report may be left over from one of them.
                was_reported = world.options.faults.is_empty();
                world.counters.count("status with a lasting fault");
            } else if !is_shown_otherwise && (was_reported || since.elapsed() > REPORTED_WITHIN) {
                let ids = Vec::from_iter(self.victims.iter().filter_map(|node| node.id()));
                bail!(
                    "{} of the nodes {ids:?} is {} reported after {:?}: {:?}",
                    self.kind,
                    if was_reported { "no longer" } else { "not" },
                    since.elapsed(),
                    problems.map(|list| summaries(&list))
                );
            }
        }
    }

    fn concerned(&self) -> impl Iterator<Item = &Arc<SimNode>> {
        self.victims.iter().chain(&self.peer)
    }

    fn observers(&self, world: &World) -> Vec<Arc<SimNode>> {
        let mut nodes = members(world);
        if world.nodes().len() > 1 {
            nodes.retain(|node| self.concerned().all(|faulty| faulty.number != node.number));
        }
        nodes
    }

    /// Returns when a process last started, or the present if a node other than the victims is down. Either changes
    /// what the right list is, so the time for the report starts over.
    fn disturbed_at(&self, world: &World) -> Instant {
        let is_victim = |node: &SimNode| self.victims.iter().any(|victim| victim.number == node.number);
        let times = world.nodes().into_iter().map(|node| match node.up() {
            // These starts are part of the fault.
            Some(_) if self.kind == CRASHED && is_victim(&node) => world.started_at,
            Some(up) => up.internals.control.node().started,
            None if is_victim(&node) => world.started_at,
            None => Instant::now(),
        });
        times.max().unwrap_or(world.started_at)
    }

    fn is_named_as(&self, kind: &str, problems: &[Problem]) -> bool {
        self.victims.iter().filter_map(|node| node.id()).all(|id| {
            problems
                .iter()
                .any(|problem| problem.kind == kind && problem.node_ids.contains(&id))
        })
    }
}

/// Awaits an `operation` on a cluster without faults, and then the end of its warnings. Meanwhile checks that the list
/// has no error, and no warnings but `true_warnings`.
pub async fn must_be_calm_during(
    world: &World,
    true_warnings: &[&str],
    operation: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let is_small = world.nodes().len() < REPLICATION_FACTOR;
    let completed = async {
        operation.await?;
        let is_clear = |problems: &[Problem]| {
            problems
                .iter()
                .all(|problem| problem.kind == NO_BACKUP || is_due_to_size(world, problem))
        };
        let cleared = wait_for(world, RECOVERY_TIME_MAX, is_clear).await;
        cleared.context("a warning outlasts its operation")
    };
    tokio::select! {
        biased;
        outcome = Box::pin(completed) => outcome,
        outcome = Box::pin(watch_operation(world, true_warnings, is_small)) => outcome,
    }
}

/// Waits until a node says that the cluster is healthy, apart from being too small.
pub async fn wait_until_healthy(world: &World) -> anyhow::Result<()> {
    let is_healthy = |problems: &[Problem]| {
        problems
            .iter()
            .all(|problem| !problem.makes_unhealthy || is_due_to_size(world, problem))
    };
    let recovered = wait_for(world, RECOVERY_TIME_MAX, is_healthy).await;
    recovered.context("the cluster did not become healthy")
}

/// Runs until the list is wrong. `is_small` says that the cluster had too few nodes before the operation.
async fn watch_operation(world: &World, true_warnings: &[&str], is_small: bool) -> anyhow::Result<()> {
    let rng = &mut Rng::of(
        world.options.seed,
        &format!("samples from {:?}", world.started_at.elapsed()),
    );
    // Some operations take only a moment.
    sleep(rng.millis(0..=100)).await;
    loop {
        if let Some(observer) = rng.pick(&members(world)) {
            let checked = check_sample(world, observer, true_warnings, is_small).await;
            checked.with_context(|| format!("the status of node {}", observer.number))?;
        }
        pause(rng).await;
    }
}

async fn check_sample(
    world: &World,
    observer: &Arc<SimNode>,
    true_warnings: &[&str],
    is_small: bool,
) -> anyhow::Result<()> {
    let was_ready = observer.is_ready();
    // A single node is healthy, although nothing can replace it.
    let was_alone = observer
        .up()
        .is_some_and(|up| up.internals.meta.view().members().count() == 1);
    let risk_before = group_at_risk(world);
    let problems = ask(world, observer).await;
    let risk_after = group_at_risk(world);
    // A node that has begun to stop meanwhile may have closed its connections. A new node may have no metadata yet.
    if observer.up().is_none() || (problems.is_err() && !was_ready) {
        return Ok(());
    }
    let problems = problems?;

    let is_lagging = risk_before.is_some() || risk_after.is_some();
    for problem in &problems {
        let is_true = match problem.kind.as_str() {
            TOO_FEW_NODES => is_small,
            NO_BACKUP => true,
            // No log is kept, so any write can leave a replica in need of a snapshot.
            "replica-lag" if is_lagging => true,
            kind => problem.severity() == Severity::Warning && true_warnings.contains(&kind),
        };
        ensure!(is_true, "{} is a false alarm: {:?}", problem.kind, summaries(&problems));
    }
    if let Some(group) = risk_before
        && risk_after == risk_before
        && !was_alone
    {
        let is_unhealthy = problems.iter().any(|problem| problem.makes_unhealthy);
        ensure!(
            is_unhealthy,
            "healthy, although group {group} cannot do without another node"
        );
    }
    world.counters.count("status during a sound operation");
    Ok(())
}

/// Returns a group that could not commit if the wrong node were stopped now. It reads the replicas themselves, and not
/// the nodes' opinions of each other.
fn group_at_risk(world: &World) -> Option<u64> {
    let running = Vec::from_iter(world.nodes().iter().filter_map(|node| node.up()));
    let is_at_risk = |group_id: u64| {
        let led = world.leader(group_id)?.up()?.internals.groups.group(group_id)?.status();
        let takes_entries = |voter: u64| {
            let Some(up) = running.iter().find(|up| up.internals.control.node().node_id == voter) else {
                return false;
            };
            // A node that has yet to open the child of a split has its rows in the parent.
            let own = up.internals.groups.group(group_id).map(|group| group.status());
            own.is_none_or(|own| own.last_index.max(own.applied_index) >= led.purged_index)
        };
        let tolerated = Redundancy::of_voters(&voter_sets(&led), takes_entries).failures_tolerated;
        Some(tolerated.is_none_or(|failures| failures == 0))
    };
    let shards = world.shards();
    let mut groups = shards.iter().map(|shard| shard.group_id).chain([META_GROUP]);
    groups.find(|group_id| is_at_risk(*group_id) == Some(true))
}

fn is_due_to_size(world: &World, problem: &Problem) -> bool {
    problem.kind == TOO_FEW_NODES && (2..REPLICATION_FACTOR).contains(&world.nodes().len())
}

/// Samples the list until it `holds`.
async fn wait_for(world: &World, time: Duration, holds: impl Fn(&[Problem]) -> bool) -> anyhow::Result<()> {
    let rng = &mut Rng::of(
        world.options.seed,
        &format!("waiting from {:?}", world.started_at.elapsed()),
    );
    let began = Instant::now();
    let mut latest = None;
    while began.elapsed() < time && !world.ledger.has_failed() {
        if let Some(observer) = rng.pick(&members(world)) {
            let problems = ask(world, observer).await;
            if problems.as_deref().is_ok_and(&holds) {
                return Ok(());
            }
            latest = Some(problems.map(|list| summaries(&list)));
        }
        pause(rng).await;
    }
    bail!("after {:?}, the status is {latest:?}", began.elapsed())
}

async fn ask(world: &World, node: &Arc<SimNode>) -> anyhow::Result<Vec<Problem>> {
    let request = timed(ClusterStatusRequest::default());
    Ok(admin(world, node).cluster_status(request).await?.into_inner().problems)
}

/// Waits for the next sample. The pause varies, so that the samples do not keep step with the server's timers.
async fn pause(rng: &mut Rng) {
    sleep(rng.millis(500..=1_500)).await;
}

/// Returns the nodes that are up and have not been removed.
fn members(world: &World) -> Vec<Arc<SimNode>> {
    let mut nodes = world.nodes();
    nodes.retain(|node| node.up().is_some() && !is_removed(world, node));
    nodes
}

fn is_removed(world: &World, node: &SimNode) -> bool {
    let Some(id) = node.id() else { return false };
    world.nodes().iter().filter_map(|other| other.up()).any(|up| {
        let view = up.internals.meta.view();
        view.member(id).is_some_and(|member| member.state() == State::Removed)
    })
}

fn summaries(problems: &[Problem]) -> Vec<String> {
    problems
        .iter()
        .map(|problem| format!("{}: {}", problem.kind, problem.summary))
        .collect()
}
