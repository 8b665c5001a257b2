//! A replica stops on data that it does not understand, and a group's feature level never decreases.

use bristlecone_storage::state::StateStore;
use bytes::Bytes;

use super::cluster::put;
use super::{Cluster, Driver};
use crate::entry::{Envelope, Kind, Proposal};
use crate::{Applied, Decision, Error, ProposeError};

async fn propose_at(shard: &Driver, number: u64, feature_level: u32) -> Result<Applied, ProposeError> {
    let mutations = put(1, "level", &feature_level.to_be_bytes());
    let decision = Decision {
        number,
        time: shard.epoch.time,
        meta_index: 0,
        feature_level,
        mutations,
    };
    shard.group.propose(&shard.epoch, decision).await
}

async fn wait_fatal(cluster: &Cluster, expected: &str) {
    cluster
        .until(expected, |cluster| {
            cluster.fatal().iter().any(|error| error.message.contains(expected))
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn rejects_a_decision_below_the_applied_level_even_in_a_later_epoch() {
    let cluster = Cluster::of_three(71).await;
    propose_at(&cluster.lead(1).await, 1, 2).await.expect("a decision");
    let next = cluster.lead(1).await;
    assert_eq!(propose_at(&next, 1, 1).await, Err(ProposeError::Rejected));
    propose_at(&next, 1, 2).await.expect("the same level");
    cluster.converge(1).await;
    assert!(cluster.statuses(1).iter().all(|status| status.feature_level == 2));
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn stops_at_an_entry_above_its_level_and_resumes_after_an_upgrade() {
    let mut cluster = Cluster::of_three(72).await;
    let shard = cluster.lead(1).await;
    let old = (1..=3)
        .find(|node| *node != shard.group.status().leader)
        .expect("a follower");
    cluster.config.feature_level_max = 1;
    cluster.restart(old).await;
    let applied = propose_at(&shard, 1, 2).await.expect("the other two apply it");
    wait_fatal(&cluster, "written at feature level 2").await;
    assert!(cluster.group(old, 1).applied() < applied.index);
    assert_eq!(cluster.value(old, 1, "level"), None);

    cluster.config.feature_level_max = 2;
    cluster.restart(old).await;
    cluster.converge(1).await;
    assert!(cluster.value(old, 1, "level").is_some());
}

#[tokio::test(start_paused = true)]
async fn refuses_a_cursor_or_snapshot_above_its_level() {
    let mut cluster = Cluster::of_three(73).await;
    propose_at(&cluster.lead(1).await, 1, 2).await.expect("a decision");
    cluster.converge(1).await;
    cluster.node(3).store.flush().expect("flushed");
    cluster.crash(3);
    cluster.config.feature_level_max = 1;
    assert!(matches!(cluster.try_start(3).await, Err(Error::Unsupported(1, _))));

    cluster.add_node(4).await;
    cluster.groups(4).create_empty(1).await.expect("created");
    cluster
        .lead(1)
        .await
        .group
        .add_learner(4, "node-4:7234".into())
        .await
        .expect("added");
    wait_fatal(&cluster, "snapshot of group 1: it was written at feature level 2").await;
    assert_eq!(cluster.value(4, 1, "level"), None);
}

#[tokio::test(start_paused = true)]
async fn stops_at_an_unknown_operation_instead_of_skipping_it() {
    let cluster = Cluster::of_three(74).await;
    let shard = cluster.lead(1).await;
    let envelope = Envelope {
        kind: Kind::Decision,
        feature_level: 0,
        epoch: shard.epoch.id(),
        number: 1,
        time: shard.epoch.time,
        meta_index: 0,
        mutations: Bytes::from_static(b"\x7f\x01k"),
    };
    shard
        .group
        .inner
        .core
        .write(Proposal::new(&envelope))
        .await
        .expect("submitted");
    wait_fatal(&cluster, "has an unknown kind").await;
    assert!(
        cluster
            .replicas(1)
            .iter()
            .all(|replica| replica.applied() <= shard.epoch.index)
    );
}
