//! Nodes are replaced, drained and stopped under load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::wait::until;
use bristlecone_tier::tier;
use tokio::time::Instant;

use super::{Harness, rounds};

#[tier(ci, needs(go_sdk, python_sdk))]
async fn a_node_is_replaced_with_an_empty_disk() {
    let rounds = rounds(1);
    let mut harness = Harness::start("replaced").await;
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let lost = harness.cluster.id_of(victim).await;
        let led = harness.led_by(victim).await;
        harness.begin_outage();
        harness.cluster.node(victim).kill();
        harness.probes.wait_until_responsive().await;
        harness.record_outage(&led);
        harness.load.wait_for(1).await;
        let begun = Instant::now();
        harness.begin_replace(victim, lost);
        harness.cluster.wait_healthy().await;
        harness.times.add("time to restore three replicas", begun.elapsed());
        harness.recover().await;
        assert!(harness.cluster.id_of(victim).await > lost, "node ids are never reused");
    }
    harness.finish("an empty disk", rounds).await;
}

#[tier(long, alone, needs(go_sdk, python_sdk))]
async fn drain_and_stop_fail_no_request() {
    let rounds = rounds(1);
    let mut harness = Harness::start("drained").await;
    let shards = harness.shards().await;
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let name = format!("n{victim}");
        let others = [victim % 3 + 1, (victim + 1) % 3 + 1];
        harness.begin_outage();
        let clients = Clients::start(&harness.cluster, &[1, 2, 3]);
        clients.wait_for_more().await;
        let drained = harness.cluster.cli(1, &["drain", &name]);
        assert!(drained.status.success(), "{drained:?}");
        assert!(harness.led_by(victim).await.is_empty());
        clients.wait_for_more().await;
        let back = harness.cluster.cli(1, &["undrain", &name]);
        assert!(back.status.success(), "{back:?}");
        harness.cluster.wait_healthy().await;
        clients.wait_for_more().await;
        clients.finish().await;

        // A stopping node transfers its leadership, so clients of the other nodes see no errors.
        let clients = Clients::start(&harness.cluster, &others);
        clients.wait_for_more().await;
        assert!(harness.cluster.node(victim).stop().await.success());
        clients.wait_for_more().await;
        harness.cluster.node(victim).start().expect("spawn the server");
        harness.recover().await;
        clients.finish().await;
        harness.record_outage(&shards);
    }
    harness.finish("drained and stopped", rounds).await;
}

/// Clients that never retry.
struct Clients {
    stop: Arc<AtomicBool>,
    answered: Arc<AtomicU32>,
    tasks: Vec<tokio::task::JoinHandle<Vec<String>>>,
}

impl Clients {
    fn start(cluster: &Cluster, nodes: &[usize]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let answered = Arc::new(AtomicU32::new(0));
        let client = |node: &usize| {
            let api = Api::once(&cluster.address(*node));
            tokio::spawn(call(api, Arc::clone(&stop), Arc::clone(&answered)))
        };
        // Run two clients per node.
        let tasks = nodes.iter().chain(nodes).map(client).collect();
        Self { stop, answered, tasks }
    }

    async fn wait_for_more(&self) {
        let goal = self.answered.load(Ordering::Relaxed) + 200;
        until("more responses", || async {
            let answered = self.answered.load(Ordering::Relaxed);
            if answered >= goal { Ok(()) } else { Err(answered) }
        })
        .await;
    }

    async fn finish(self) {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            let failures = task.await.expect("the client does not panic");
            assert!(failures.is_empty(), "{failures:?}");
        }
    }
}

async fn call(api: Api, stop: Arc<AtomicBool>, answered: Arc<AtomicU32>) -> Vec<String> {
    let mut failures = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let id = uuid::Uuid::from_u128(rand::random()).to_string();
        let outcome = async {
            api.start(&id, "W", "unpolled", &(), &id).await?;
            api.signal(&id, "s", &1, &id).await?;
            api.describe(&id).await
        };
        match outcome.await {
            Ok(_) => drop(answered.fetch_add(3, Ordering::Relaxed)),
            Err(status) => failures.push(status.to_string()),
        }
    }
    failures
}
