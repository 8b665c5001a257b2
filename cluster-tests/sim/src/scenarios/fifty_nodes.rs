//! A cluster grows from three nodes to fifty with no command, and settles. Then the messages between its nodes are
//! counted, while it is idle and while it runs workflows with one activity on one task queue.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::node::{QueueKey, TaskKind};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::{TestCluster, internals, leads, one_activity};
use crate::clients::NAMESPACE;
use crate::counters::Counters;
use crate::node::SimNode;
use crate::options::{Options, Topology};
use crate::script::QUEUE;
use crate::wiretap::Wiretap;

const NODES: u64 = 50;
const WORKFLOWS_PER_NODE: u64 = 20;
const IDLE_TIME: Duration = Duration::from_secs(10);

pub(super) async fn run(seed: u64) -> anyhow::Result<()> {
    let options = Options {
        topology: Topology::Zones,
        mixed: false,
        small_caches: false,
        ..Options::draw(seed)
    };
    // No node starts yet, because each needs its wiretap first.
    let mut cluster = TestCluster::unstarted(Options { shards: 3, ..options })?;
    cluster.supervise();
    let world = &cluster.world;
    let frames = Arc::new(Counters::default());
    for count in [3, NODES] {
        while world.machines() < count {
            let node = world.add_machine();
            let frames = Arc::clone(&frames);
            let host = node.host.clone();
            node.wiretap
                .get_or_init(|| Wiretap::new(move |_, _| frames.count(&host)));
            world.start(&node);
        }
        cluster.settle().await?;
    }
    let nodes = world.nodes();
    let shards = world.shards().len();
    println!(
        "{NODES} nodes settled with {shards} shards after {:.0?}",
        world.started_at.elapsed()
    );
    ensure!(shards >= nodes.len(), "violated: moves: some nodes lead no shard");

    sleep(IDLE_TIME).await;
    let idle = count(&frames, async {
        sleep(IDLE_TIME).await;
        Ok(())
    });
    let idle_rate = idle.await?.values().sum::<u64>() as f64 / 2.0 / IDLE_TIME.as_secs_f64();
    println!("idle: {:.0} messages per node and second", idle_rate / NODES as f64);

    let began = Instant::now();
    let workers: Vec<_> = nodes
        .iter()
        .map(|node| tokio::spawn(one_activity::work(cluster.api(node))))
        .collect();
    let clients = try_join_all(nodes.iter().map(|node| run_workflows(&cluster, node)));
    let busy = count(&frames, async { clients.await.map(drop) }).await?;
    ensure!(
        workers.iter().all(|worker| !worker.is_finished()),
        "violated: a worker failed"
    );
    let total = busy.values().sum::<u64>() as f64 / 2.0;
    let each = (total - idle_rate * began.elapsed().as_secs_f64()) / (NODES * WORKFLOWS_PER_NODE) as f64;
    println!("{each:.1} messages per workflow with one activity, beyond those of an idle cluster");
    let frames_of = |node: &SimNode| busy.get(&node.host).copied().unwrap_or(0);
    let mut busiest = nodes.clone();
    busiest.sort_by_key(|node| Reverse(frames_of(node)));
    for node in busiest.iter().take(3).chain(busiest.get(busiest.len() / 2)) {
        let share = 100.0 * frames_of(node) as f64 / total;
        println!(
            "node {} sends or receives {share:.1} % of them: {}",
            node.number,
            roles(&cluster, node)?
        );
    }
    cluster.check()
}

async fn run_workflows(cluster: &TestCluster, node: &Arc<SimNode>) -> anyhow::Result<()> {
    for number in 0..WORKFLOWS_PER_NODE {
        one_activity::run(cluster.api(node), &format!("w{}-{number}", node.number)).await?;
    }
    Ok(())
}

/// Returns how many frames each host sent or received during `work`. So each frame is counted twice.
async fn count(
    frames: &Counters,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<BTreeMap<String, u64>> {
    let before = frames.all();
    work.await?;
    let mut after = frames.all();
    for (host, count) in &mut after {
        *count -= before.get(host).copied().unwrap_or(0);
    }
    Ok(after)
}

fn roles(cluster: &TestCluster, node: &SimNode) -> anyhow::Result<String> {
    let internals = internals(node)?;
    let namespace_id = internals
        .meta
        .view()
        .namespace(NAMESPACE)
        .context("there is no namespace")?
        .record
        .id
        .clone();
    let led = cluster
        .world
        .shards()
        .iter()
        .filter(|shard| leads(node, shard.group_id))
        .count();
    let mut roles = vec![format!("leader of {led} shards")];
    roles.extend(leads(node, META_GROUP).then(|| "leader of the meta group".to_string()));
    for kind in [TaskKind::Workflow, TaskKind::Activity] {
        let queue = QueueKey {
            namespace_id: namespace_id.clone(),
            name: QUEUE.into(),
            kind: kind.into(),
        };
        let is_broker = Some(internals.queues.broker_of(&queue)) == node.id();
        roles.extend(is_broker.then(|| format!("broker of the {kind:?} queue")));
    }
    Ok(roles.join(", "))
}
