//! A snapshot is the rows at one log index, however long its transfer takes. The transfer resumes after a
//! partition, and its sender stores one file at a time.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_storage::vfs::Vfs;
use tokio::time::sleep;

use super::metadata::register;
use super::{TestCluster, internals, until};
use crate::invariants::{absence, replicas};
use crate::node::{DATA, SimNode};
use crate::options::Options;
use crate::tenants::Tenant;

/// Enough workflows for a snapshot of many files.
const WORKFLOWS: u32 = 300;
const LATENCY: Duration = Duration::from_millis(40);
/// Longer than the timeout of a chunk.
const PARTITION: Duration = Duration::from_secs(15);

/// A replica receives a snapshot while workflows start, and is cut off in the middle of it.
pub(super) async fn across_partition(seed: u64) -> anyhow::Result<()> {
    let flush_interval = Duration::from_secs(1);
    let options = Options {
        shards: 1,
        mixed: false,
        flush_interval,
        keep_log_kib: 0,
        ..Options::draw(seed)
    };
    let cluster = TestCluster::with_options(options).await?;
    let world = &cluster.world;
    let (shard, [leader, other, receiver]) = cluster.roles().await?;
    let tenant = register(&cluster, &leader).await?;
    world.crash(&receiver, false);
    start_workflows(&cluster, &leader, &tenant, "before", WORKFLOWS).await?;
    let group = internals(&leader)?
        .groups
        .group(shard)
        .context("the leader has no replica")?;
    let missed = group.applied();
    until("the log to be purged", async || group.status().purged_index >= missed).await?;

    world
        .network
        .set_latency(&leader.host, &receiver.host, LATENCY..=LATENCY);
    world.start(&receiver);
    until("two files", async || {
        staged(&receiver, "in", shard).iter().any(|(_, files)| *files >= 2)
    })
    .await?;
    let transfer = staged(&receiver, "in", shard)
        .pop()
        .context("the transfer has ended")?
        .0;
    for node in [&leader, &other] {
        world.network.cut_both(&node.host, &receiver.host);
    }
    start_workflows(&cluster, &leader, &tenant, "during", WORKFLOWS / 10).await?;
    sleep(PARTITION).await;
    for node in [&leader, &other] {
        world.network.heal_both(&node.host, &receiver.host);
    }

    let mut transfers = BTreeSet::from([transfer]);
    let mut sender_files = 0;
    let replica = internals(&receiver)?
        .groups
        .group(shard)
        .context("the receiver has no replica")?;
    let has_caught_up = async || {
        transfers.extend(staged(&receiver, "in", shard).into_iter().map(|(name, _)| name));
        sender_files = staged(&leader, "cut", shard)
            .iter()
            .map(|(_, files)| files)
            .sum::<usize>()
            .max(sender_files);
        replica.applied() == group.applied()
    };
    until("the replica to catch up", has_caught_up)
        .await
        .context("violated: snapshots")?;
    ensure!(
        transfers.len() == 1,
        "violated: snapshots: the transfer started over: {transfers:?}"
    );
    ensure!(
        sender_files == 1,
        "violated: snapshots: the sender stored {sender_files} files at once"
    );
    replicas::rows(world);
    ensure!(
        !world.ledger.has_failed(),
        "violated: snapshots: after the snapshot, {:?}",
        world.ledger.violations()
    );
    Ok(())
}

/// The long absences of a seeded run, without its faults.
pub(super) async fn after_long_absences(seed: u64) -> anyhow::Result<()> {
    let options = Options {
        shards: 1,
        mixed: false,
        ..Options::draw(seed)
    }
    .with_long_absences();
    let mut cluster = TestCluster::with_options(options).await?;
    cluster.supervise();
    absence::run(&cluster.world).await;
    cluster.check()
}

async fn start_workflows(
    cluster: &TestCluster,
    node: &Arc<SimNode>,
    tenant: &Tenant,
    prefix: &str,
    count: u32,
) -> anyhow::Result<()> {
    for number in 0..count {
        cluster
            .api(node)
            .start_workflow_execution(tenant.start(&format!("{prefix}-{number}")))
            .await?;
    }
    Ok(())
}

/// Returns the name and the number of files of each staging directory of one kind.
fn staged(node: &SimNode, kind: &str, group: u64) -> Vec<(String, usize)> {
    let root = Path::new(DATA).join("snapshots");
    let prefix = format!("{kind}-{group}-");
    let list = |dir: &Path| node.disk.list(dir).unwrap_or_default();
    let names = list(&root).into_iter().filter(|name| name.starts_with(&prefix));
    names.map(|name| (name.clone(), list(&root.join(name)).len())).collect()
}
