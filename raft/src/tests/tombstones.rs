//! A replica that no longer holds the entries it acknowledged still votes as if it held them.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Cluster;
use crate::NodeId;
use crate::log_store::decode_vote;
use crate::types::Vote;

/// Long enough for dozens of elections.
const ELECTIONS: Duration = Duration::from_secs(30);

fn followers(leader: NodeId) -> (NodeId, NodeId) {
    (leader % 3 + 1, (leader + 1) % 3 + 1)
}

fn vote(cluster: &Cluster, node: NodeId) -> Option<Vote> {
    cluster
        .log(node)
        .state(1)
        .vote
        .map(|bytes| decode_vote(bytes).expect("a vote"))
}

/// Asserts that the running nodes elect no leader, then starts `intact`, which has all entries.
async fn assert_no_leader_until(cluster: &mut Cluster, intact: NodeId) {
    let since = Instant::now();
    while since.elapsed() < ELECTIONS {
        let leads = cluster
            .replicas(1)
            .iter()
            .any(|replica| replica.leadership().borrow().is_local);
        assert!(!leads, "a leader was elected without the committed entries");
        sleep(Duration::from_millis(100)).await;
    }
    cluster.start(intact).await;
}

#[tokio::test(start_paused = true)]
async fn a_re_added_replica_elects_no_leader_that_lacks_what_it_acknowledged() {
    for restarts in [false, true] {
        let mut cluster = Cluster::of_three(41).await;
        let mut shard = cluster.lead(1).await;
        cluster.converge(1).await;
        let leader = shard.group.status().leader;
        let (lagging, moved) = followers(leader);
        cluster.crash(lagging);
        shard
            .put(1, "a", b"1")
            .await
            .expect("committed by the leader and the replica that moves");
        cluster.add_node(4).await;
        cluster.groups(4).create_empty(1).await.expect("created");
        shard
            .group
            .add_learner(4, "node-4:7234".to_string())
            .await
            .expect("a learner");
        shard
            .group
            .wait_caught_up(4, 0, Duration::from_secs(10))
            .await
            .expect("caught up");
        shard.group.change_voters((1..=4).collect()).await.expect("four voters");
        shard.group.remove_member(moved).await.expect("removed");
        let promised = vote(&cluster, moved).expect("it followed the leader").leader_id;
        cluster.groups(moved).remove(1).await.expect("removed");
        if restarts {
            cluster.restart(moved).await;
        }
        cluster.groups(moved).create_empty(1).await.expect("created");
        assert_eq!(vote(&cluster, moved).map(|vote| vote.leader_id), Some(promised));

        // The lagging node still has the initial membership. In that membership, the lagging node and the empty replica
        // together form a quorum.
        drop(shard);
        cluster.crash(leader);
        cluster.crash(4);
        cluster.start(lagging).await;
        assert_no_leader_until(&mut cluster, leader).await;

        cluster.start(4).await;
        let shard = cluster.lead(1).await;
        shard
            .group
            .add_learner(moved, format!("node-{moved}:7234"))
            .await
            .expect("a learner");
        cluster.converge(1).await;
        for node in 1..=4 {
            assert_eq!(cluster.value(node, 1, "a"), Some(b"1".to_vec()), "node {node}");
        }
        cluster.assert_healthy();
    }
}

bristlecone_runtime::must_detect!(
    a_re_added_replica_elects_no_leader_that_lacks_what_it_acknowledged,
    TombstoneNotWritten,
    TombstoneIgnored
);

#[tokio::test(start_paused = true)]
async fn a_replica_that_lost_entries_neither_votes_nor_campaigns_without_them_after_a_restart() {
    let mut cluster = Cluster::of_three(42).await;
    let mut shard = cluster.lead(1).await;
    cluster.converge(1).await;
    let leader = shard.group.status().leader;
    let (lagging, victim) = followers(leader);
    cluster.crash(lagging);
    let older = cluster.node(victim).vfs.fork(1);
    older.crash();
    shard
        .put(1, "a", b"1")
        .await
        .expect("committed by the leader and the victim");
    cluster.crash(victim);
    cluster.nodes.get_mut(&victim).expect("a node").vfs = older;
    cluster.start(victim).await;
    cluster
        .until("a suspension", |cluster| cluster.group(victim, 1).is_suspended())
        .await;
    sleep(Duration::from_secs(1)).await;

    drop(shard);
    cluster.crash(leader);
    cluster.restart(victim).await;
    cluster.start(lagging).await;
    assert_no_leader_until(&mut cluster, leader).await;

    cluster.lead(1).await;
    cluster.converge(1).await;
    for node in 1..=3 {
        assert_eq!(cluster.value(node, 1, "a"), Some(b"1".to_vec()), "node {node}");
    }
    cluster.assert_healthy();
}
