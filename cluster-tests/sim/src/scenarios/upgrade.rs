//! Scenarios of a rolling upgrade.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::META_GROUP;
use futures::future::try_join_all;
use tokio::time::sleep;

use super::early_offers::{activity_on, gets_activity};
use super::metadata::register;
use super::{TestCluster, complete_task, internals, until};
use crate::options::Options;
use crate::run::{self, is_formed};
use crate::upgrade::{NEW, OLD, finalize, install};

/// Number of consecutive seeds that [`under_faults`] runs.
const SEEDS: u64 = 2;
/// Enough that some get another broker.
const QUEUES: usize = 16;
/// Much shorter than the interval at which lost offers and polls are repeated.
const POLL_TIME: Duration = Duration::from_secs(3);

/// Performs complete seeded runs, with their faults, workload and invariants, during which the cluster is upgraded.
pub(super) fn under_faults(first_seed: u64) -> anyhow::Result<()> {
    crate::notice_panics();
    for seed in first_seed..first_seed + SEEDS {
        let fault_phase = Duration::from_secs(60);
        let outcome = run::run(
            Options { upgrade: true, splits: 3, fault_phase, copies_after: None, ..Options::draw(seed) },
            None,
        )?;
        ensure!(outcome.violations.is_empty(), "violated in seed {seed}: {}", outcome.violations.join("; "));
    }
    Ok(())
}

/// A member reports the new level and is then rolled back while it is down. Finalizing must wait for it.
pub(super) async fn absent_member(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    for node in world.nodes() {
        install(world, &node, NEW).await;
    }
    until("a formed cluster", async || is_formed(world)).await?;
    let asked = cluster.leader(META_GROUP)?;
    let (absent, meta) = (cluster.other(&[&asked])?, internals(&asked)?.meta);
    until("the reports", async || meta.view().members().all(|member| member.feature_level_max == NEW)).await?;
    let name = format!("node {}", absent.id().context("the node has no id")?);
    let expect_refusal = async |reason: &str| {
        let outcome = finalize(world, &asked).await;
        let is_refused =
            outcome.as_ref().is_err_and(|status| [&name, reason].iter().all(|part| status.message().contains(part)));
        ensure!(is_refused, "violated: feature-levels: {name} is rolled back, but finalizing returned {outcome:?}");
        Ok(())
    };

    world.crash(&absent, false);
    absent.installed_level.store(OLD, Ordering::Relaxed);
    expect_refusal("does not respond").await?;
    world.start(&absent);
    until("the rolled back node", async || is_formed(world)).await?;
    expect_refusal("supports only feature level 1").await?;

    install(world, &absent, NEW).await;
    until("the end of the upgrade", async || finalize(world, &asked).await.is_ok_and(|level| level == NEW)).await
}

/// Level 3 gives activity queues other brokers. The polls and the tasks that wait at level 2 follow at once.
pub(super) async fn brokers_move(seed: u64) -> anyhow::Result<()> {
    let options = Options { upgrade: true, shards: 1, small_caches: false, ..Options::draw(seed) };
    let cluster = TestCluster::with_options(options).await?;
    let (world, asked) = (&cluster.world, cluster.other(&[])?);
    let raise = async |to: u32| {
        until("a new level", async || finalize(world, &asked).await.is_ok_and(|level| level == to)).await
    };
    let install_everywhere = async |level: u32| {
        for node in world.nodes() {
            install(world, &node, level).await;
        }
        // Let the restarted nodes become brokers again, and shards return to their preferred leaders.
        sleep(Duration::from_secs(15)).await;
        cluster.recovered().await
    };
    install_everywhere(2).await?;
    raise(2).await?;
    install_everywhere(NEW).await?;

    let (api, tenant) = (cluster.api(&asked), register(&cluster, &asked).await?);
    let schedule = async |id: &str, queues: &[String]| {
        api.clone().start_workflow_execution(tenant.start(id)).await?;
        complete_task(&api, &tenant.name, queues.iter().map(|queue| activity_on(queue)).collect()).await
    };
    let poll_all = async |queues: &[String]| {
        try_join_all(queues.iter().map(|queue| gets_activity(&api, &tenant, queue, POLL_TIME))).await
    };
    let [backlogged, polled] =
        ["backlogged", "polled"].map(|name| Vec::from_iter((0..QUEUES).map(|number| format!("{name}-{number}"))));
    schedule("before", &backlogged).await?;
    let upgrade = async {
        sleep(Duration::from_millis(200)).await;
        raise(NEW).await?;
        schedule("after", &polled).await?;
        poll_all(&backlogged).await
    };
    let (polls, tasks) = tokio::try_join!(biased; poll_all(&polled), upgrade)?;
    ensure!(!polls.contains(&false), "violated: feature-levels: a poll stayed with its old broker: {polls:?}");
    ensure!(!tasks.contains(&false), "violated: feature-levels: a task stayed with its old broker: {tasks:?}");
    Ok(())
}
