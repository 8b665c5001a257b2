//! A cluster with one node in each of three regions, which are 80 ms apart, with jitter.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::locality;
use bristlecone_proto::node::ConfigurePlacement;
use tokio::time::{Instant, sleep};

use super::backup_upkeep::check_no_failure;
use super::{TestCluster, internals, leads, one_activity, until};
use crate::backups;
use crate::bank::{Bank, Transfer};
use crate::invariants::replicas::statuses;
use crate::invariants::restore::{check_points, check_transfers};
use crate::node::SimNode;
use crate::options::{Options, Topology};
use crate::zones::ROUND_TRIP;

/// How long the cluster is watched under load, and then while it is idle.
const WATCH_TIME: Duration = Duration::from_secs(30);
const ROUND_TRIPS_MAX: f64 = 6.0;
const FAILOVER_MAX: Duration = Duration::from_secs(2);
const CALL_INTERVAL: Duration = Duration::from_millis(50);

/// Without a fault there is no election, and no restore point fails. Then a region is lost, and nothing else.
pub(super) async fn lose_one(seed: u64) -> anyhow::Result<()> {
    let cluster = cluster(seed, 3).await?;
    let world = &cluster.world;
    let bank = Bank::new(&cluster.world);
    bank.open_accounts().await?;
    let _workers = bank.spawn_workers();
    let repository = backups::schedule(world).await?;
    let before = terms(&cluster);
    let clients = bank.spawn_clients();
    watch_backups(&cluster).await?;
    drop(clients);
    watch_backups(&cluster).await?;
    ensure!(
        terms(&cluster) == before,
        "violated: regions: the terms went from {before:?} to {:?}",
        terms(&cluster)
    );
    ensure!(
        repository.all_points().await?.len() >= 4,
        "violated: regions: there are too few restore points"
    );

    let clients = bank.spawn_clients();
    let lost = cluster.roles().await?.1[0].clone();
    sleep(Duration::from_secs(3)).await;
    lose(&cluster, &lost);
    world.drop_node(lost.number);
    sleep(Duration::from_secs(10)).await;
    drop(clients);
    // Requests that are under way still arrive.
    sleep(Duration::from_secs(6)).await;
    let books = bank.close().await.context("violated: regions")?;
    check_transfers(&books).context("violated: regions")?;
    let kept: BTreeSet<String> = books
        .values()
        .flat_map(|books| &books.requested)
        .map(Transfer::to_string)
        .collect();
    let missing = bank
        .writes()
        .into_iter()
        .find(|write| write.acknowledged.is_some() && !kept.contains(&write.message));
    ensure!(missing.is_none(), "violated: regions: {missing:?} was lost");
    check_points(&repository, &bank.writes()).await.map(drop)
}

/// With the client, the worker and the leaders in one region, a workflow with one activity takes few round trips.
pub(super) async fn round_trips(seed: u64) -> anyhow::Result<()> {
    let cluster = cluster(seed, 3).await?;
    let home = cluster.world.nodes().pop().context("there is no node")?;
    let view = internals(&home)?.meta.view();
    let region = locality::region(
        home.id()
            .and_then(|id| view.member(id))
            .context("the node is no member")?,
    );
    cluster
        .configure(ConfigurePlacement {
            preferred_region: Some(region.into()),
            ..Default::default()
        })
        .await?;
    let leads_all = async || cluster.world.shards().iter().all(|shard| leads(&home, shard.group_id));
    until("leaders in the preferred region", leads_all)
        .await
        .context("violated: regions")?;
    cluster.settle().await?;

    let worker = tokio::spawn(one_activity::work(cluster.api(&home)));
    let mut times = Vec::new();
    for number in 0..21 {
        times.push(one_activity::run(cluster.api(&home), &format!("w{number}")).await?);
    }
    ensure!(
        !worker.is_finished(),
        "violated: regions: the worker failed: {:?}",
        worker.await
    );
    times.sort();
    let round_trips = times[times.len() / 2].div_duration_f64(ROUND_TRIP);
    println!("a workflow with one activity takes {round_trips:.1} round trips");
    ensure!(
        round_trips <= ROUND_TRIPS_MAX,
        "violated: regions: {round_trips:.1} round trips: {times:?}"
    );
    Ok(())
}

/// A shard accepts writes again soon after its leader's region goes silent, whether it was busy or asleep.
pub(super) async fn failover(seed: u64) -> anyhow::Result<()> {
    let cluster = cluster(seed, 1).await?;
    for (state, idle_time) in [("busy", Duration::ZERO), ("sleeping", WATCH_TIME)] {
        let (_, [leader, survivor, _]) = cluster.roles().await?;
        cluster.start_workflows(10).await?;
        sleep(idle_time).await;
        lose(&cluster, &leader);
        let began = Instant::now();
        // The survivor forwards this call to the lost leader, and must not wait for the link to time out.
        cluster
            .start_workflow_at(&survivor)
            .await
            .context("violated: regions")?;
        let took = began.elapsed();
        println!("the failover of a {state} shard takes {took:?}");
        ensure!(
            took < FAILOVER_MAX,
            "violated: regions: the failover of a {state} shard took {took:?}"
        );
        for other in cluster.world.nodes() {
            cluster.world.network.heal_both(&leader.host, &other.host);
        }
        cluster.world.start(&leader);
        cluster.settle().await?;
    }
    cluster.check_lists().await
}

async fn cluster(seed: u64, shards: u32) -> anyhow::Result<TestCluster> {
    let options = Options {
        topology: Topology::Regions,
        mixed: false,
        small_caches: false,
        ..Options::draw(seed)
    };
    let cluster = TestCluster::with_options(Options { shards, ..options }).await?;
    cluster.settle().await?;
    Ok(cluster)
}

/// Stops a node so that its peers notice nothing but its silence.
fn lose(cluster: &TestCluster, node: &SimNode) {
    for other in cluster.world.nodes().iter().filter(|other| other.number != node.number) {
        cluster.world.network.cut_both(&node.host, &other.host);
    }
    cluster.world.crash(node, true);
}

async fn watch_backups(cluster: &TestCluster) -> anyhow::Result<()> {
    let began = Instant::now();
    while began.elapsed() < WATCH_TIME {
        check_no_failure(cluster).await.context("violated: regions")?;
        sleep(CALL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the term of each replica, by machine and group.
fn terms(cluster: &TestCluster) -> BTreeMap<(u64, u64), u64> {
    let mut terms = BTreeMap::new();
    for node in cluster.world.nodes() {
        let replicas = node.up().map_or_default(|up| statuses(&up));
        terms.extend(
            replicas
                .iter()
                .map(|status| ((node.number, status.group_id), status.term)),
        );
    }
    terms
}
