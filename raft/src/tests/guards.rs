//! The flushes and checks around the creation, removal and split of a replica, and the transfer of its leadership.

use std::time::Duration;

use bristlecone_raft_proto::record::LogId;
use tokio::time::timeout;

use super::Cluster;
use super::cluster::{extent, put};
use crate::groups::wait_for;
use crate::{Decision, Error, ProposeError, Split, tombstone};

#[tokio::test(start_paused = true)]
async fn the_creation_and_the_removal_of_an_empty_replica_survive_a_power_loss() {
    let mut cluster = Cluster::new(301, 1).await;
    cluster.groups(1).create_empty(1).await.expect("created");
    cluster.restart(1).await;
    assert!(matches!(
        cluster.groups(1).create_empty(1).await,
        Err(Error::AlreadyExists(1))
    ));
    cluster.groups(1).remove(1).await.expect("removed");
    cluster.restart(1).await;
    assert!(cluster.groups(1).group(1).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_tombstone_is_never_lowered() {
    let cluster = Cluster::new(302, 1).await;
    for index in [9, 5] {
        let last = Some(LogId {
            term: 1,
            node_id: 1,
            index,
        });
        wait_for(|done| tombstone::raise(cluster.log(1), 1, last, done))
            .await
            .expect("saved");
    }
    assert_eq!(tombstone::read(cluster.log(1), 1).map(|id| id.index), Some(9));
}

#[tokio::test(start_paused = true)]
async fn a_leader_does_not_give_way_to_a_replica_that_lacks_entries() {
    let mut cluster = Cluster::of_three(303).await;
    let mut shard = cluster.lead(1).await;
    let lagging = shard.group.status().leader % 3 + 1;
    cluster.crash(lagging);
    shard.put(1, "a", b"1").await.expect("committed");
    shard
        .group
        .transfer_leader(lagging)
        .await
        .expect_err("the replica is missing an entry");
    shard.put(1, "a", b"2").await.expect("the epoch continues");
}

#[tokio::test(start_paused = true)]
async fn a_suspended_replica_neither_campaigns_nor_helps_to_commit() {
    let mut cluster = Cluster::of_three(304).await;
    let mut shard = cluster.lead(1).await;
    let suspended = shard.group.status().leader % 3 + 1;
    cluster.group(suspended, 1).suspend();
    assert!(matches!(
        cluster.group(suspended, 1).elect().await,
        Err(Error::Rejected(_))
    ));
    cluster.crash(suspended % 3 + 1);
    assert!(shard.put(1, "a", b"1").await.is_err());
}

bristlecone_runtime::must_detect!(
    a_suspended_replica_neither_campaigns_nor_helps_to_commit,
    SuspendedReplicaAcknowledges
);

#[tokio::test(start_paused = true)]
async fn no_split_is_proposed_while_the_voters_change() {
    let mut cluster = Cluster::of_three(305).await;
    let shard = cluster.lead(1).await;
    let leader = shard.group.status().leader;
    cluster.crash(leader % 3 + 1);
    // Dropping two voters needs a joint membership, which cannot commit without the one that remains.
    drop(
        timeout(
            Duration::from_millis(50),
            shard.group.change_voters([leader % 3 + 1].into()),
        )
        .await,
    );
    assert!(shard.group.unfinished_voters().is_some());

    let number = shard.number + 1;
    let time = shard.epoch.time + 1_000;
    let last_index = shard.group.status().last_index;
    let decision = Decision {
        number,
        time,
        meta_index: 0,
        feature_level: 1,
        mutations: put(1, "a", b"1"),
    };
    let outcome = shard
        .group
        .split(&shard.epoch, decision, Split { child: 2, cut: 512 })
        .await;
    assert_eq!(
        (outcome.err(), shard.group.status().last_index),
        (Some(ProposeError::Rejected), last_index)
    );
}

#[tokio::test(start_paused = true)]
async fn the_last_voter_is_not_removed_and_does_not_give_way_to_a_learner() {
    let cluster = Cluster::new(306, 2).await;
    cluster.create(1, extent(0, 1024), &[1]).await;
    let group = cluster.lead(1).await.group;
    cluster.groups(2).create_empty(1).await.expect("created");
    group.add_learner(2, String::new()).await.expect("added");
    cluster.converge(1).await;
    for (outcome, reason) in [
        (group.remove_member(1).await, "last voter"),
        (group.transfer_leader(2).await, "not a voter"),
    ] {
        assert!(
            matches!(&outcome, Err(Error::Rejected(message)) if message.contains(reason)),
            "{outcome:?}"
        );
    }
}
