//! Scenarios in which a cluster takes restore points, and is then destroyed and restored.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_backup::{PointRef, PointSelector, Repository};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_objects::{Fault as StoreFault, Operation};
use bristlecone_proto::temporal::api::workflowservice::v1::RespondWorkflowTaskCompletedRequest;
use tokio::time::{Instant, sleep};

use super::redelivery::ids_led_by;
use super::splits::{split, widest};
use super::{TestCluster, WAIT_TIMEOUT, complete_task, deployments, internals, poll, until};
use crate::bank::Bank;
use crate::clients::NAMESPACE;
use crate::invariants::restore::{check_books, check_points};
use crate::options::{Fault, Options};
use crate::rng::Rng;
use crate::run::is_formed;
use crate::tenants::Tenant;
use crate::world::World;
use crate::{backups, nemesis, script};

/// Clocks are left alone, so that the time of a point can be compared with the times of requests.
pub(super) const FAULTS: [Fault; 8] = [
    Fault::PowerCut,
    Fault::Kill,
    Fault::CutOff,
    Fault::OneWayCut,
    Fault::Clog,
    Fault::Pause,
    Fault::Transfer,
    Fault::Restart,
];
const FAULT_PHASE: Duration = Duration::from_secs(25);
/// The longest that a write to the store lands late.
const LATE_MS_MAX: u64 = 8_000;
/// The longest timeout that a workflow task can have.
const TASK_TIMEOUT_MAX: Duration = Duration::from_secs(120);

/// Moves money under faults of the nodes and the store, destroys all disks, restores a random point, and lets the
/// transfers finish. Some of the faults are aimed at the `splits`.
pub(super) async fn under_faults(seed: u64, splits: u64) -> anyhow::Result<()> {
    let options = Options {
        nodes: 3,
        shards: 3,
        call_ms_max: 3,
        fault_pause_ms: 9_000,
        ..Options::draw(seed)
    };
    let options = Options {
        faults: FAULTS.into(),
        targeted_power_cuts: false,
        copies_after: None,
        ..options
    };
    let (world, node_events) = World::new(
        Options {
            external_signals: false,
            splits,
            ..options
        },
        None,
    )?;
    world.call_faults.heal();
    tokio::spawn(nemesis::supervise(Arc::clone(&world), node_events));
    for _ in 0..world.options.nodes {
        world.add_node();
    }
    until("a formed cluster", async || is_formed(&world)).await?;
    let bank = Bank::new(&world);
    bank.open_accounts().await?;
    let repository = back_up_under_faults(&world, &bank).await?;
    backups::destroy_cluster(&world).await;
    sleep(Duration::from_millis(LATE_MS_MAX)).await;
    world.blobs.set_fault(None);

    let points = check_points(&repository, &bank.writes()).await?;
    let point = Rng::of(seed, "point")
        .pick(&points)
        .context("there is no restore point")?;
    backups::restore_cluster(&world, &repository, point).await?;
    backups::resume(&world).await?;
    let accepted = bank.replay_completions().await;
    ensure!(
        accepted == 0,
        "violated: restore: {accepted} workflow tasks of the lost cluster were accepted"
    );
    let _workers = bank.spawn_workers();
    check_books(&bank.close().await.context("violated: restore")?, point, &bank.writes())?;
    let violations = [world.ledger.violations(), crate::panics()].concat();
    ensure!(violations.is_empty(), "violated: {violations:?}");
    Ok(())
}

/// A shard and then its child split during a continuous backup, which needs no new base for that. Points from before
/// and after are restored.
pub(super) async fn across_splits(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let bank = Bank::new(&cluster.world);
    bank.open_accounts().await?;
    let workload = (bank.spawn_workers(), bank.spawn_clients());
    let repository = backups::schedule(world).await?;
    let before = first_point(&repository).await?;
    for _ in 0..2 {
        let newest = world.shards().pop().context("there is no shard")?;
        split(cluster, &newest).await?;
        let wanted = repository.all_points().await?.len() + 2;
        let has_more = async || repository.all_points().await.is_ok_and(|all| all.len() >= wanted);
        until("points after the split", has_more)
            .await
            .context("violated: restore")?;
    }
    drop(workload);
    backups::destroy_cluster(world).await;
    let after = check_points(&repository, &bank.writes())
        .await?
        .pop()
        .context("there is no restore point")?;
    ensure!(
        after.base_id == before.base_id,
        "violated: restore: a split ended the chain of points"
    );
    for (point, shards) in [(&before, 1), (&after, 3)] {
        backups::restore_cluster(world, &repository, point).await?;
        ensure!(
            world.shards().len() == shards,
            "violated: restore: {point:?} has {:?}",
            world.shards()
        );
        backups::resume(world).await?;
        let _workers = bank.spawn_workers();
        check_books(&bank.close().await.context("violated: restore")?, point, &bank.writes())?;
        // A restored cluster must not use the id of one of its groups for a child.
        split(cluster, &widest(cluster)?).await?;
        backups::destroy_cluster(world).await;
    }
    Ok(())
}

/// The coordinator's calls reach one leader late, while a client writes to that leader and to another in turn.
pub(super) async fn point_across_slow_link(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let bank = Bank::new(&cluster.world);
    let coordinator = cluster.leader(META_GROUP)?;
    let far = cluster.other(&[&coordinator])?;
    let near = cluster.other(&[&coordinator, &far])?;
    let view = internals(&coordinator)?.meta.view();
    let id = view
        .namespace(NAMESPACE)
        .context("there is no namespace")?
        .record
        .id
        .clone();
    let tenant = Tenant {
        name: NAMESPACE.into(),
        id,
    };
    let [near_id] = ids_led_by(&near, &tenant)?;
    let [far_id] = ids_led_by(&far, &tenant)?;
    let targets = [(&near, near_id), (&far, far_id)];
    for (_, workflow_id) in &targets {
        bank.start(workflow_id, TASK_TIMEOUT_MAX).await?;
    }
    let repository = backups::schedule(world).await?;
    first_point(&repository).await?;

    let latency = Duration::from_millis(30);
    world
        .network
        .set_latency(&coordinator.host, &far.host, latency..=latency);
    let wanted = repository.all_points().await?.len() + 1;
    let end = Instant::now() + WAIT_TIMEOUT;
    for (number, (node, workflow_id)) in targets.iter().cycle().enumerate() {
        bank.signal_through(cluster.api(node), workflow_id, &format!("note-{number}"))
            .await?;
        sleep(Duration::from_millis(8)).await;
        if repository.all_points().await?.len() >= wanted {
            break;
        }
        ensure!(
            Instant::now() < end,
            "timed out waiting for a point across the slow link"
        );
    }
    check_points(&repository, &bank.writes()).await.map(drop)
}

/// The store accepts everything except log segments, and then the cluster is lost.
pub(super) async fn point_while_log_fails(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let bank = Bank::new(&cluster.world);
    bank.start("journal", TASK_TIMEOUT_MAX).await?;
    let repository = backups::schedule(world).await?;
    first_point(&repository).await?;
    world
        .blobs
        .set_faults(|call| call.name.ends_with(".log").then_some(StoreFault::Fail));
    bank.signal_through(cluster.api(&cluster.other(&[])?), "journal", "note")
        .await?;
    sleep(Duration::from_secs(12)).await;
    backups::destroy_cluster(world).await;
    world.blobs.set_fault(None);
    check_points(&repository, &bank.writes()).await.map(drop)
}

/// A worker completes a task that it received after the point. The task's counters also fit the restored run.
/// Worker deployments, in contrast to the token, are kept.
pub(super) async fn token_from_lost_timeline(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let bank = Bank::new(&cluster.world);
    bank.start("witness", TASK_TIMEOUT_MAX).await?;
    deployments::set_current(cluster, &cluster.other(&[])?, NAMESPACE, "1").await?;
    let deployment = deployments::describe(cluster, &cluster.other(&[])?, NAMESPACE).await?;
    let repository = backups::schedule(world).await?;
    let point = first_point(&repository).await?;
    let task_token = poll(&cluster.api(&cluster.other(&[])?), NAMESPACE).await?.task_token;
    backups::destroy_cluster(world).await;
    backups::restore_cluster(world, &repository, &point).await?;
    backups::resume(world).await?;

    let commands = vec![script::complete("lost")];
    let request = RespondWorkflowTaskCompletedRequest {
        task_token,
        commands,
        ..Default::default()
    };
    let completed = bank.retry(request, |mut api, call| async move {
        api.respond_workflow_task_completed(call).await
    });
    ensure!(
        completed.await.is_err(),
        "violated: restore: a workflow task of the lost cluster was accepted"
    );
    let restored = deployments::describe(cluster, &cluster.other(&[])?, NAMESPACE).await?;
    ensure!(
        restored == deployment,
        "violated: restore: a deployment was restored as {restored:?}"
    );
    complete_task(
        &cluster.api(&cluster.other(&[])?),
        NAMESPACE,
        vec![script::complete("restored")],
    )
    .await
}

/// Runs the workload and continuous backup. Returns in the middle of both, once there are several points.
async fn back_up_under_faults(world: &Arc<World>, bank: &Arc<Bank>) -> anyhow::Result<Repository> {
    let _workload = (bank.spawn_workers(), bank.spawn_clients());
    world
        .blobs
        .set_faults(|call| call.name.ends_with(".chunk").then_some(StoreFault::Fail));
    let repository = backups::schedule(world).await?;
    let mut rng = Rng::of(world.options.seed, "store faults");
    let chunks_from = Instant::now() + Duration::from_secs(5);
    world.blobs.set_faults(move |call| match rng.below(100) {
        _ if call.operation != Operation::Put => None,
        // The chunks are then read again, so they reflect entries that the log has too.
        _ if call.name.ends_with(".chunk") && Instant::now() < chunks_from => Some(StoreFault::Fail),
        0..5 => Some(StoreFault::Fail),
        5..15 => Some(StoreFault::LandLate(rng.millis(0..=LATE_MS_MAX))),
        _ => Some(StoreFault::Delay(rng.millis(0..=200))),
    });
    let nemesis = tokio::spawn(nemesis::run(Arc::clone(world)));
    sleep(FAULT_PHASE).await;
    let taken = until("several points", async || {
        repository.all_points().await.is_ok_and(|all| all.len() >= 3)
    })
    .await;
    nemesis.abort();
    taken.map(|()| repository)
}

pub(super) async fn first_point(repository: &Repository) -> anyhow::Result<PointRef> {
    until("a restore point", async || {
        repository.find_point(&PointSelector::Latest).await.is_ok()
    })
    .await?;
    Ok(repository.find_point(&PointSelector::Latest).await?)
}
