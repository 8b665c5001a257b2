//! Shards are split while they serve: no call fails, and nothing is lost or doubled, whichever replica is down.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::{leader_of, shard_of};
use bristlecone_cluster_tests::load::Load;
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::wait::{TIMEOUT, until_costly};
use bristlecone_cluster_tests::worker::Worker;
use bristlecone_proto::record::Shard;
use bristlecone_tier::tier;

use super::status_with_leaders;

const QUEUE: &str = "splits";
/// The first shard of a new cluster.
const PARENT: u64 = 2;
const WORKFLOWS: usize = 40;

#[tier(long, slow, needs(go_sdk))]
async fn splits_under_load_fail_no_call_and_survive_a_kill() {
    let mut cluster = Cluster::start("splits", 3).await;
    let addresses = cluster.addresses();
    let _worker = Worker::start(&addresses[0], QUEUE).await;
    let load = Load::start(QUEUE, &addresses, &[QUEUE; 3]);
    load.wait_for(3).await;
    // These clients never retry, and repeating a signal without a request id would record it twice.
    let once = |address: &String| Api::once(address).with_timeouts(TIMEOUT, Duration::ZERO);
    let nodes: Vec<Api> = addresses.iter().map(once).collect();
    let ids = start_workflows(&cluster).await;
    let mut signals = vec![0; ids.len()];
    let is_split = std::cell::Cell::new(false);
    let split = async {
        let (_, child) = cluster.split(PARENT).await;
        tokio::join!(cluster.split(PARENT), cluster.split(child.group_id));
        is_split.set(true);
    };
    let signal = async {
        for (number, node) in (0..ids.len())
            .cycle()
            .zip(nodes.iter().cycle())
            .take_while(|_| !is_split.get())
        {
            node.signal(&ids[number], "beat", &(), "")
                .await
                .expect("signalled during a split");
            signals[number] += 1;
        }
    };
    tokio::join!(split, signal);
    load.wait_for(3).await;

    cluster.split(PARENT).await;
    cluster.kill_all();
    cluster.start_all();
    load.wait_for(3).await;
    let runs = load.finish(&addresses).await;
    let api = Api::new(&addresses);
    for (id, signals) in ids.iter().zip(signals) {
        // A workflow that nobody polls has two events before its signals.
        assert_eq!(api.history(id, "").await.expect("read").len(), 2 + signals, "{id}");
    }
    assert_eq!(api.list("").await.expect("listed").len(), runs + ids.len());
    cluster.assert_equal_replicas().await;
}

#[tier(ci)]
async fn a_replica_that_missed_two_splits_catches_up() {
    catch_up(false).await;
    if is_full() {
        catch_up(true).await;
    }
}

async fn catch_up(by_snapshot: bool) {
    let mut cluster = Cluster::start("missed-splits", 3).await;
    let ids = start_workflows(&cluster).await;
    cluster.node(3).kill();
    let (_, child) = cluster.split(PARENT).await;
    let (_, grandchild) = cluster.split(child.group_id).await;
    let api = Api::new(&cluster.addresses()[..2]);
    for id in &ids {
        api.signal(id, "beat", &(), id).await.expect("signalled");
    }
    if by_snapshot {
        purge_parent(&cluster, &api).await;
    }

    cluster.node(3).start().expect("start the node");
    wait_for_replicas(&cluster, &[child, grandchild]).await;
    // Without node 1, no shard has a quorum unless the returning node has a replica.
    cluster.node(1).kill();
    let api = Api::new(&[cluster.address(3)]);
    for id in &ids {
        assert_eq!(api.history(id, "").await.expect("read").len(), 3, "{id}");
    }
    cluster.node(1).start().expect("start the node");
    wait_for_replicas(&cluster, &[]).await;
    cluster.assert_equal_replicas().await;
}

/// Starts workflows that nobody polls in the parent's slots, and returns their ids.
async fn start_workflows(cluster: &Cluster) -> Vec<String> {
    let api = Api::new(&cluster.addresses());
    let ids: Vec<String> = ids_in_parent(cluster, &api, "idle").await.take(WORKFLOWS).collect();
    for id in &ids {
        api.start(id, "W", "unpolled", &(), id).await.expect("started");
    }
    ids
}

async fn ids_in_parent(cluster: &Cluster, api: &Api, prefix: &'static str) -> impl Iterator<Item = String> + use<> {
    let status = status_with_leaders(cluster).await;
    let namespace = api.namespace_id().await.expect("a namespace");
    (0u64..)
        .map(move |number| format!("{prefix}-{number}"))
        .filter(move |id| shard_of(&status, &namespace, id) == PARENT)
}

/// Writes to the parent until no running replica has the entry of its split.
async fn purge_parent(cluster: &Cluster, api: &Api) {
    let split = leader_of(&status_with_leaders(cluster).await, PARENT)
        .expect("a leader")
        .1
        .applied_index;
    let input = "x".repeat(1 << 20);
    for id in ids_in_parent(cluster, api, "large").await.take(1_000) {
        api.start(&id, "W", "unpolled", &input, &id).await.expect("started");
        let status = status_with_leaders(cluster).await;
        let replicas = status.nodes.values().flat_map(|reply| &reply.groups);
        if replicas
            .filter(|group| group.group_id == PARENT && group.purged_index >= split)
            .count()
            == 2
        {
            return;
        }
    }
    panic!("the parent's log was not purged");
}

/// Waits until all three nodes are ready, and have the rows of each of `shards`.
async fn wait_for_replicas(cluster: &Cluster, shards: &[Shard]) {
    until_costly("three replicas of every shard", || async {
        let status = cluster.status().await?;
        let ready = status
            .nodes
            .values()
            .filter(|reply| reply.node.as_ref().is_some_and(|node| node.ready));
        ensure!(ready.count() == 3, "a node is not ready");
        for shard in shards {
            let replicas = status.nodes.values().flat_map(|reply| &reply.groups);
            let held =
                replicas.filter(|replica| replica.group_id == shard.group_id && replica.first_slot == shard.first_slot);
            ensure!(held.count() == 3, "shard {} lacks a replica", shard.group_id);
        }
        Ok(())
    })
    .await;
}
