//! The cluster grows from three nodes to nine in three zones, loses a zone, and shrinks again.

use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_cluster_tests::backup;
use bristlecone_cluster_tests::cluster::{META_GROUP, split_through};
use bristlecone_cluster_tests::wait::{sleep_for, until, until_limit};
use bristlecone_proto::record::Shard;
use bristlecone_tier::tier;

use super::watchers::Watchers;
use super::{NODES_MIN, Soak};

const NODES: usize = 9;
const ZONES: usize = 3;
/// About as long as a split takes.
const SPLIT_MS: u64 = 60;

#[tier(long, alone, slow, needs(go_sdk, haproxy, minio, python_sdk))]
async fn applications_see_nothing_of_growth_and_a_lost_zone() {
    let mut soak = Soak::start(Duration::ZERO, NODES, true).await;
    let transfers = soak.applications.pause().await;
    let before_splits = (backup::wait_current(&soak.cluster).await, transfers);
    soak.applications.resume().await;
    let watchers = Watchers::start(&soak.balancer.address, soak.megabytes).await;

    soak.grow_with_kill().await;
    for round in 0..4 {
        soak.wait_for_all(&watchers).await;
        soak.split_with_kill(round % 2 == 1).await;
    }
    soak.wait_for_all(&watchers).await;
    soak.lose_zone(&watchers).await;
    soak.wait_for_all(&watchers).await;
    soak.retire((NODES_MIN + 1..=NODES).collect(), (1..=NODES_MIN).collect())
        .await;
    soak.wait_for_all(&watchers).await;
    watchers.finish().await;
    soak.restore(Some(before_splits)).await;
}

pub fn zone_of(number: usize) -> usize {
    number % ZONES
}

impl Soak {
    /// Adds six nodes, and kills the leader of the first shard that is seen to split.
    async fn grow_with_kill(&mut self) {
        let before = self.cluster.wait_status().await.shards;
        let new: Vec<usize> = (NODES_MIN..NODES).map(|_| self.cluster.add()).collect();
        self.log(format_args!("nodes {new:?} join"));
        let parent = until_limit("an automatic split", self.timeout(), || async {
            let is_split =
                |(old, now): &(&Shard, Shard)| now.current_split.is_some() || now.generation > old.generation;
            let mut shards = before.iter().zip(self.cluster.status().await?.shards);
            shards.find(is_split).map(|(old, _)| old.group_id).context("none yet")
        })
        .await;
        let victim = self.cluster.leader(parent).await;
        self.log(format_args!("node {victim} is killed while shards split"));
        self.crash(victim);
    }

    /// Splits the widest shard, and meanwhile kills its leader or that of the metadata.
    async fn split_with_kill(&mut self, kills_meta_leader: bool) {
        let shards = self.cluster.wait_status().await.shards;
        let parent = shards
            .iter()
            .max_by_key(|shard| shard.end_slot - shard.first_slot)
            .expect("there are shards");
        let victim = self
            .cluster
            .leader(if kills_meta_leader { META_GROUP } else { parent.group_id })
            .await;
        let survivor = [self.cluster.address(victim % NODES + 1)];
        let split = split_through(&survivor, parent, self.timeout());
        self.log(format_args!(
            "shard {} splits, and node {victim} is killed",
            parent.group_id
        ));
        let kill = async {
            sleep_for(self.draw_time(SPLIT_MS)).await;
            self.crash(victim);
        };
        let ((half, _), ()) = tokio::join!(split, kill);
        assert_eq!(half.generation, parent.generation + 1);
    }

    /// Kills all nodes of one zone, and starts them again once everything has made progress without them.
    async fn lose_zone(&mut self, watchers: &Watchers) {
        let zone = zone_of(self.cluster.leader(META_GROUP).await);
        let lost: Vec<usize> = (1..=NODES).filter(|number| zone_of(*number) == zone).collect();
        self.log(format_args!("the zone of nodes {lost:?} is lost"));
        self.check_memory();
        for number in &lost {
            self.cluster.node(*number).kill();
        }
        self.applications.wait_for_progress().await;
        watchers.wait_for_progress().await;
        backup::wait_current(&self.cluster).await;
        for number in lost {
            self.cluster.node(number).start().expect("start the node");
        }
    }

    /// Waits until the cluster has settled and survives the loss of any zone, and until everything makes progress.
    async fn wait_for_all(&mut self, watchers: &Watchers) {
        self.wait_settled().await;
        until("a cluster that survives a zone", || async {
            let survives = self.cluster.status().await?.survives;
            ensure!(survives.contains("any one zone"), "it survives {survives}");
            Ok(())
        })
        .await;
        self.applications.wait_for_progress().await;
        watchers.wait_for_progress().await;
        let shards = self.cluster.wait_status().await.shards.len();
        self.log(format_args!("{shards} shards"));
    }

    fn crash(&mut self, number: usize) {
        self.check_memory();
        self.cluster.node(number).kill();
        self.cluster.node(number).start().expect("start the node");
    }
}
