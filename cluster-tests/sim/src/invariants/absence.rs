//! A node that was absent for long catches up from the log if it has missed little, and otherwise needs one snapshot of
//! each group. The log that the others keep for it never fills their disks.
//!
//! # Contract
//! A fault may legitimately cause a snapshot, so this check runs without other faults. A cluster with spare nodes
//! replaces the absent one. That needs snapshots and disk space, so only the number of snapshots is checked there.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::node_health::free_min;
use bristlecone_storage::vfs::{Space, Vfs};
use tokio::time::{Instant, sleep};

use crate::node::{DATA, SimNode};
use crate::rng::Rng;
use crate::run::{is_formed, report_timeout, until};
use crate::tenants::{self, Client, Tenant, call};
use crate::world::World;
use crate::{nemesis, script};

const INPUT_BYTES: u64 = 24 << 10;
/// The bytes that are stored before the first absence, and those that it misses.
const STORED_BYTES: u64 = 2 << 20;
const FEW_BYTES: u64 = 360 << 10;
/// The pause between starts while the node catches up, and the time that it has for that.
const START_INTERVAL: Duration = Duration::from_secs(1);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);

struct Load {
    client: Client,
    tenant: Tenant,
    started: u64,
}

/// Runs an absence that misses little, and one that misses more than the disks can hold. Ends early on a violation.
pub async fn run(world: &Arc<World>) -> Option<()> {
    let mut rng = Rng::of(world.options.seed, "absences");
    wait_formed(world).await?;
    let mut client = Client {
        world: Arc::clone(world),
        rng: Rng::of(world.options.seed, "absence load"),
    };
    let tenant = tenants::register(&mut client, "absence".into()).await?;
    let mut load = Load {
        client,
        tenant,
        started: 0,
    };
    load.write(STORED_BYTES, Duration::ZERO).await?;

    let has_spare_nodes = world.nodes().len() > 3;
    let length = rng.millis(80_000..=200_000) * if rng.per_mille(100) { 6 } else { 1 };
    let absent = rng.pick(&world.nodes())?.clone();
    be_absent(&mut load, &absent, (FEW_BYTES, length), has_spare_nodes.into()).await?;

    let absent = rng.pick(&world.nodes())?.clone();
    let free = rng.between(8..=11) << 20;
    for node in world
        .nodes()
        .iter()
        .filter(|node| node.number != absent.number && !has_spare_nodes)
    {
        node.disk.set_capacity(space(node)?.total - space(node)?.free + free);
    }
    be_absent(&mut load, &absent, (free / 4 * 5, rng.millis(60_000..=90_000)), 1).await?;
    for node in world.nodes() {
        node.disk.set_capacity(node.capacity);
    }
    Some(())
}

/// Stops `absent` while `bytes` are written over `length`, and lets it catch up under load.
async fn be_absent(
    load: &mut Load,
    absent: &Arc<SimNode>,
    (bytes, length): (u64, Duration),
    snapshots_max: u64,
) -> Option<()> {
    let world = &Arc::clone(&load.client.world);
    wait_formed(world).await?;
    world.crash(absent, false);
    let before = installed_snapshots(world);
    load.write(bytes, length).await?;
    world.start(absent);
    let returned = Instant::now();
    loop {
        load.write(INPUT_BYTES, START_INTERVAL).await?;
        for (replica @ (node, group), count) in installed_snapshots(world) {
            let count = count.saturating_sub(before.get(&replica).copied().unwrap_or(0));
            if count > snapshots_max {
                world.report_violation(format!(
                    "absence: node {node} needed {count} snapshots of group {group} after {bytes} bytes were missed"
                ));
                return None;
            }
        }
        match nemesis::replication_gap(world) {
            None => break,
            Some(_) if returned.elapsed() < CATCH_UP_TIMEOUT => {}
            Some(gap) => {
                world.report_violation(format!("absence: node {} did not catch up: {gap}", absent.number));
                return None;
            }
        }
    }
    world.counters.count("long absence");
    Some(())
}

async fn wait_formed(world: &World) -> Option<()> {
    let is_formed = until(world, || is_formed(world)).await;
    if !is_formed {
        report_timeout(world, "absence: the cluster did not become healthy");
    }
    is_formed.then_some(())
}

impl Load {
    /// Starts workflows with inputs of `bytes` in all, spread over `length`, and checks the disks after each.
    async fn write(&mut self, bytes: u64, length: Duration) -> Option<()> {
        let world = Arc::clone(&self.client.world);
        let starts = bytes / INPUT_BYTES;
        for _ in 0..starts {
            self.started += 1;
            let mut start = self.tenant.start(&format!("large-{}", self.started));
            start.input = Some(script::payload(&"x".repeat(INPUT_BYTES as usize)));
            let outcome = call!(self.client, "absence", start_workflow_execution, start);
            self.client.succeeded("absence", "a start", outcome)?;
            sleep(length.div_f64(starts as f64)).await;
            let is_full = |node: &Arc<SimNode>| space(node).is_some_and(|space| space.free < free_min(space));
            if let Some(node) = world.nodes().into_iter().find(is_full) {
                world.report_violation(format!("absence: the disk of node {} is full", node.number));
            }
            (!world.ledger.has_failed()).then_some(())?;
        }
        Some(())
    }
}

fn space(node: &SimNode) -> Option<Space> {
    node.disk.space(Path::new(DATA)).ok()
}

/// Returns the number of snapshots that each open replica has installed, by machine and group.
fn installed_snapshots(world: &World) -> BTreeMap<(u64, u64), u64> {
    let mut counts = BTreeMap::new();
    for node in world.nodes() {
        let groups = node.up().map_or_default(|up| up.internals.groups.list());
        counts.extend(
            groups
                .iter()
                .map(|group| ((node.number, group.id()), group.snapshots_installed())),
        );
    }
    counts
}
