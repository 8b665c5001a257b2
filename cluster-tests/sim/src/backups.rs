//! Schedules backups, and restores one into a new cluster after a disaster, as an operator would.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone::backup::{PointRef, Progress, Repository};
use bristlecone::blob::Stores;
use bristlecone::node::{Role, restore};
use bristlecone_proto::admin::{ResumeClusterRequest, ScheduleBackupRequest};
use bristlecone_storage::runtime::Tasks;
use bristlecone_storage::state::StateStore;
use bristlecone_storage::vfs::Vfs;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::nemesis::admin;
use crate::node::{DATA, Seeded};
use crate::rng::Rng;
use crate::run::{is_formed, until};
use crate::world::World;

pub const URI: &str = "s3://backups";

/// Turns on continuous backup in a healthy cluster, and returns the repository that it writes to.
pub async fn schedule(world: &World) -> anyhow::Result<Repository> {
    let node = world.nodes().into_iter().next().context("there is no node")?;
    let request = ScheduleBackupRequest { destination: URI.into(), continuous: true, ..Default::default() };
    admin(world, &node).schedule_backup(request).await?;
    let view = node.up().context("the node is down")?.internals.meta.view();
    repository(world, &view.cluster.cluster_id)
}

/// Opens the backups of a cluster.
pub fn repository(world: &World, cluster_id: &str) -> anyhow::Result<Repository> {
    let root = Stores::model(world.blobs.clone()).open(&URI.parse()?)?;
    let entropy = Arc::new(Seeded(Mutex::new(Rng::of(world.options.seed, "repository"))));
    Ok(Repository::new(&root, cluster_id, None, Tasks::single_threaded(), entropy))
}

/// Destroys every machine and its disk.
pub async fn destroy_cluster(world: &World) {
    for node in world.nodes() {
        world.drop_node(node.number);
    }
    // Let the tasks of the nodes end.
    sleep(Duration::from_millis(10)).await;
}

/// Restores `point` on three new machines, and waits until they have formed a cluster, which is held.
pub async fn restore_cluster(world: &World, repository: &Repository, point: &PointRef) -> anyhow::Result<()> {
    let plan = repository.open_point(point).await?;
    let machines = [(); 3].map(|()| world.add_machine());
    for machine in &machines {
        let (vfs, store): (Arc<dyn Vfs>, Arc<dyn StateStore>) = (Arc::new(machine.disk.clone()), machine.store());
        let target = restore::Target { vfs: &vfs, dir: Path::new(DATA), tasks: &Tasks::single_threaded() };
        restore::restore(target, |_| Ok(store), repository, &plan, restore::Options::default(), no_progress()).await?;
        let seeds = machines.iter().map(|seed| format!("{}:7234", seed.host)).collect();
        let shards = world.options.shards;
        *machine.role.lock() = Some(Role::JoinOrBootstrap { seeds, expect: 3, shards, replication_factor: 3 });
    }
    for machine in &machines {
        // The restored files must survive a loss of power.
        machine.crash(true);
        world.start(machine);
    }
    ensure!(
        until(world, || is_formed(world)).await,
        "the restored cluster did not form: {:?}",
        world.ledger.violations()
    );
    Ok(())
}

/// Ends the hold of a restored cluster, and waits until every node knows.
pub async fn resume(world: &World) -> anyhow::Result<()> {
    for node in world.nodes() {
        admin(world, &node).resume_cluster(ResumeClusterRequest {}).await?;
    }
    Ok(())
}

pub fn no_progress() -> Progress {
    Arc::new(|_| ())
}
