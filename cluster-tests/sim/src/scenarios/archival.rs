//! Scenarios in which the writes to an archive are slow, fail, hang or land late.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
use bristlecone_archive::Archive;
use bristlecone_objects::{Fault, Operation, Stores};
use bristlecone_proto::temporal::api::enums::v1::ArchivalState;
use bristlecone_proto::temporal::api::namespace::v1::NamespaceConfig;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteWorkflowExecutionRequest, TerminateWorkflowExecutionRequest, UpdateNamespaceRequest,
};
use bristlecone_runtime::Tasks;
use bristlecone_storage::state::keys::{self, SLOTS};
use bristlecone_storage::state::{Direction, Limit, Read};
use tokio::time::{Instant, sleep};

use super::metadata::{register, set_retention};
use super::{TestCluster, internals, until};
use crate::invariants::archival::{self, ClosedRun};
use crate::node::SimNode;
use crate::rng::Rng;
use crate::run::is_formed;
use crate::tenants::{Tenant, execution};

const URI: &str = "file:///archive";
/// Longer than the interval between retention sweeps.
const SWEEP: Duration = Duration::from_secs(65);
/// Runs that are closed in each phase.
const RUNS: usize = 4;

/// Checks the `archival` invariant through three kinds of outage and a failover, and that all runs are archived and
/// purged in the end.
pub(super) async fn under_faults(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (_, [leader, _, node]) = cluster.roles().await?;
    let tenant = register(cluster, &node).await?;
    let mut runs = close_runs(cluster, &node, &tenant, "before enabling", RUNS).await?;
    enable(cluster, &node, &tenant).await?;

    fail_puts(cluster, ".history", Fault::Fail);
    runs.extend(close_runs(cluster, &node, &tenant, "histories fail", RUNS).await?);
    close_runs(cluster, &node, &tenant, "deleted", RUNS).await?;
    for number in 0..RUNS {
        let namespace = tenant.name.clone();
        let workflow_execution = execution(&format!("deleted {number}"), "");
        let delete = DeleteWorkflowExecutionRequest {
            namespace,
            workflow_execution,
        };
        cluster.api(&node).delete_workflow_execution(delete).await?;
    }
    set_retention(&node, 1_000).await?;
    sleep(SWEEP).await;
    archival::check(world, URI, &tenant.id, &runs).await?;

    // The leader fails between its uploads. Its records land after those of its successor.
    fail_puts(cluster, ".records", Fault::LandLate(2 * SWEEP));
    sleep(Duration::from_secs(10)).await;
    world.crash(&leader, true);
    sleep(Duration::from_secs(5)).await;
    world.start(&leader);
    until("the restarted node", async || is_formed(world)).await?;
    archival::check(world, URI, &tenant.id, &runs).await?;

    let mut rng = Rng::of(world.options.seed, "archive");
    let faults = [
        Fault::Fail,
        Fault::Deny,
        Fault::Hang,
        Fault::LandLate(Duration::from_secs(20)),
    ];
    world.blobs.set_faults(move |_| {
        if rng.per_mille(400) {
            rng.pick(&faults).copied()
        } else {
            None
        }
    });
    sleep(SWEEP).await;
    archival::check(world, URI, &tenant.id, &runs).await?;

    world.blobs.set_fault(None);
    for _ in 0..4 {
        if archival::check(world, URI, &tenant.id, &runs).await? == 0 {
            ensure!(!has_due_rows(&node)?, "violated: archival: due rows are left");
            return Ok(());
        }
        sleep(SWEEP).await;
    }
    anyhow::bail!("violated: archival: runs are not archived and purged although the store works")
}

/// Checks the `archival` invariant for runs whose objects are lost or truncated between their archival and the end of
/// their retention.
pub(super) async fn lost_objects(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (_, [node, ..]) = cluster.roles().await?;
    let tenant = register(cluster, &node).await?;
    enable(cluster, &node, &tenant).await?;
    let mut runs = Vec::new();
    for (suffix, is_truncated) in [
        (".history", false),
        (".history", true),
        (".records", false),
        (".records", true),
    ] {
        let earlier = world.blobs.objects();
        runs.extend(close_runs(cluster, &node, &tenant, &format!("{suffix} {is_truncated}"), 2).await?);
        until("an empty backlog", async || matches!(has_due_rows(&node), Ok(false))).await?;
        for (name, body) in world
            .blobs
            .objects()
            .iter()
            .filter(|(name, _)| name.ends_with(suffix) && !earlier.contains_key(*name))
        {
            if is_truncated {
                world.blobs.insert(name, body.slice(..body.len() - 1));
            } else {
                world.blobs.remove(name);
            }
        }
    }
    set_retention(&node, 1_000).await?;
    sleep(SWEEP).await;
    // A search fails until the corrupt records object is removed.
    let store = Stores::model(world.blobs.clone()).open(&URI.parse()?)?;
    let archive = Archive::new(store.clone(), Tasks::single_threaded(), &tenant.id);
    for object in archive.objects(None, usize::MAX).await? {
        if archive.verify(&object, None).await.is_err() {
            store.delete(&object.key).await?;
        }
    }
    ensure!(
        archival::check(world, URI, &tenant.id, &runs).await? == 0,
        "the runs were not purged"
    );
    Ok(())
}

/// Checks that a run is kept if its retention is extended while the archiver looks for it, and its leader cannot know.
pub(super) async fn extended_retention(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (_, [leader, meta_leader, _]) = cluster.roles().await?;
    let tenant = register(cluster, &leader).await?;
    enable(cluster, &leader, &tenant).await?;
    let runs = close_runs(cluster, &leader, &tenant, "w", 1).await?;
    until("an empty backlog", async || matches!(has_due_rows(&leader), Ok(false))).await?;
    set_retention(&meta_leader, 1_000).await?;
    until("the run to expire", async || matches!(has_due_rows(&leader), Ok(true))).await?;
    // The archiver reads the metadata before its first request, so the change must come after that.
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    world.blobs.set_faults(move |_| {
        (counter.fetch_add(1, Ordering::Relaxed) == 0).then_some(Fault::Delay(Duration::from_secs(3)))
    });
    until("the archiver's first request", async || {
        requests.load(Ordering::Relaxed) > 0
    })
    .await?;
    world.network.cut_both(&leader.host, &meta_leader.host);
    set_retention(&meta_leader, 3_600_000).await?;
    sleep(Duration::from_secs(20)).await;
    // A replica that was cut off would still have a purged run.
    world.network.heal_both(&leader.host, &meta_leader.host);
    cluster.recovered().await?;
    sleep(Duration::from_secs(5)).await;
    let stored = archival::check(world, URI, &tenant.id, &runs).await?;
    ensure!(stored == 1, "violated: a run was purged within its retention");
    Ok(())
}

/// Checks that one shard archives 300 runs per simulated second if every request to the store takes 50 ms, and that an
/// outage costs few requests.
pub(super) async fn rate(cluster: &TestCluster) -> anyhow::Result<()> {
    const BACKLOG: usize = 300;
    let blobs = &cluster.world.blobs;
    let (_, [leader, ..]) = cluster.roles().await?;
    let tenant = register(cluster, &leader).await?;
    enable(cluster, &leader, &tenant).await?;
    fail_puts(cluster, "", Fault::Fail);
    close_runs(cluster, &leader, &tenant, "w", BACKLOG).await?;
    sleep(Duration::from_secs(30)).await;

    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    blobs.set_faults(move |call| {
        counter.fetch_add(1, Ordering::Relaxed);
        (call.operation == Operation::Put).then_some(Fault::Fail)
    });
    sleep(Duration::from_secs(20)).await;
    let wasted = requests.load(Ordering::Relaxed);
    ensure!(wasted < 60, "violated: {wasted} requests in 20 s of an outage");

    blobs.set_fault(Some(Fault::Delay(Duration::from_millis(50))));
    let control = internals(&leader)?.control;
    let backlogs = || {
        control
            .local_status()
            .shards
            .into_iter()
            .flat_map(|shard| shard.archive_backlogs)
    };
    until("the end of the outage", async || {
        backlogs().all(|backlog| backlog.error.is_empty())
    })
    .await?;
    let began = Instant::now();
    until("an empty backlog", async || backlogs().next().is_none()).await?;
    let histories = blobs.objects().keys().filter(|name| name.ends_with(".history")).count();
    let took = began.elapsed();
    ensure!(
        histories == BACKLOG && took <= Duration::from_secs(1),
        "violated: {histories} runs took {took:?}"
    );
    Ok(())
}

/// Starts and terminates `count` workflows, and returns them as `node` stores them.
async fn close_runs(
    cluster: &TestCluster,
    node: &Arc<SimNode>,
    tenant: &Tenant,
    prefix: &str,
    count: usize,
) -> anyhow::Result<Vec<ClosedRun>> {
    let mut runs = Vec::new();
    for workflow_id in (0..count).map(|number| format!("{prefix} {number}")) {
        let run_id = cluster
            .api(node)
            .start_workflow_execution(tenant.start(&workflow_id))
            .await?
            .into_inner()
            .run_id;
        let terminate = TerminateWorkflowExecutionRequest {
            namespace: tenant.name.clone(),
            workflow_execution: execution(&workflow_id, ""),
            ..Default::default()
        };
        cluster.api(node).terminate_workflow_execution(terminate).await?;
        let read = || ClosedRun::read(node, &tenant.id, &workflow_id, &run_id);
        until("the closed run", async || matches!(read(), Ok(Some(_)))).await?;
        runs.extend(read()?);
    }
    Ok(runs)
}

async fn enable(cluster: &TestCluster, node: &Arc<SimNode>, tenant: &Tenant) -> anyhow::Result<()> {
    let config = NamespaceConfig {
        history_archival_state: ArchivalState::Enabled.into(),
        history_archival_uri: URI.into(),
        visibility_archival_state: ArchivalState::Enabled.into(),
        visibility_archival_uri: URI.into(),
        ..Default::default()
    };
    let request = UpdateNamespaceRequest {
        namespace: tenant.name.clone(),
        config: Some(config),
        ..Default::default()
    };
    cluster.api(node).update_namespace(request).await?;
    Ok(())
}

/// Gives `fault` to the writes of objects whose name ends with `suffix`, and to no other request.
fn fail_puts(cluster: &TestCluster, suffix: &'static str, fault: Fault) {
    let blobs = &cluster.world.blobs;
    blobs.set_faults(move |call| (call.operation == Operation::Put && call.name.ends_with(suffix)).then_some(fault));
}

fn has_due_rows(node: &SimNode) -> anyhow::Result<bool> {
    let store = node.store();
    for slot in 0..SLOTS {
        if !store
            .page(
                &keys::archive_due(slot),
                Direction::Forward,
                Limit { rows: 1, bytes: 1 },
            )?
            .rows
            .is_empty()
        {
            return Ok(true);
        }
    }
    Ok(false)
}
