//! Scenarios of a rolling upgrade.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::META_GROUP;

use super::{TestCluster, internals, until};
use crate::options::Options;
use crate::run::{self, is_formed};
use crate::upgrade::{NEW, OLD, finalize, install};

/// Number of consecutive seeds that [`under_faults`] runs.
const SEEDS: u64 = 2;

/// Performs complete seeded runs, with their faults, workload and invariants, during which the cluster is upgraded.
pub(super) fn under_faults(first_seed: u64) -> anyhow::Result<()> {
    crate::notice_panics();
    for seed in first_seed..first_seed + SEEDS {
        let fault_phase = Duration::from_secs(60);
        let outcome = run::run(
            Options {
                upgrade: true,
                splits: 3,
                fault_phase,
                copies_after: None,
                ..Options::draw(seed)
            },
            None,
        )?;
        ensure!(
            outcome.violations.is_empty(),
            "violated in seed {seed}: {}",
            outcome.violations.join("; ")
        );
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
    let absent = cluster.other(&[&asked])?;
    let meta = internals(&asked)?.meta;
    until("the reports", async || {
        meta.view().members().all(|member| member.feature_level_max == NEW)
    })
    .await?;
    let name = format!("node {}", absent.id().context("the node has no id")?);
    let expect_refusal = async |reason: &str| {
        let outcome = finalize(world, &asked).await;
        let is_refused = outcome
            .as_ref()
            .is_err_and(|status| [&name, reason].iter().all(|part| status.message().contains(part)));
        ensure!(
            is_refused,
            "violated: feature-levels: {name} is rolled back, but finalizing returned {outcome:?}"
        );
        Ok(())
    };

    world.crash(&absent, false);
    absent.installed_level.store(OLD, Ordering::Relaxed);
    expect_refusal("does not respond").await?;
    world.start(&absent);
    until("the rolled back node", async || is_formed(world)).await?;
    expect_refusal(&format!("supports only feature level {OLD}")).await?;

    install(world, &absent, NEW).await;
    until("the end of the upgrade", async || {
        finalize(world, &asked).await.is_ok_and(|level| level == NEW)
    })
    .await
}
