//! A decision that was based on stale in-memory state is never applied.

use std::time::Duration;

use tokio::time::sleep;

use super::Cluster;
use super::cluster::put;
use crate::ProposeError;

#[tokio::test(start_paused = true)]
async fn stale_epoch_decision_only_advances_the_applied_index() {
    let cluster = Cluster::of_three(11).await;
    let mut old = cluster.lead(1).await;
    old.put(1, "a", b"1").await.expect("a decision");
    let mut new = cluster.lead(1).await;
    assert!(new.epoch.id() > old.epoch.id());
    let before = new.group.cursor();
    let applied = new.group.applied();
    assert_eq!(old.put(1, "a", b"stale").await, Err(ProposeError::Rejected));
    assert_eq!(new.group.cursor(), before);
    assert_eq!(new.group.applied(), applied + 1);
    new.put(1, "b", b"2").await.expect("a decision");
    cluster.converge(1).await;
    for node in 1..=3 {
        assert_eq!(cluster.value(node, 1, "a"), Some(b"1".to_vec()));
    }
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn rejects_duplicate_and_skipped_sequence_numbers() {
    let cluster = Cluster::of_three(12).await;
    let shard = cluster.lead(1).await;
    assert_eq!(
        shard.propose(2, put(1, "a", b"early")).await,
        Err(ProposeError::Rejected)
    );
    shard.propose(1, put(1, "a", b"1")).await.expect("the first");
    assert_eq!(
        shard.propose(1, put(1, "a", b"again")).await,
        Err(ProposeError::Rejected)
    );
    shard.propose(2, put(1, "b", b"2")).await.expect("the second");
    cluster.converge(1).await;
    assert_eq!(cluster.value(3, 1, "a"), Some(b"1".to_vec()));
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn rejects_a_decision_after_a_gap_from_an_expired_lease() {
    let cluster = Cluster::of_three(13).await;
    let mut shard = cluster.lead(1).await;
    shard.put(1, "a", b"1").await.expect("a decision");
    let leader = shard.group.status().leader;
    // Starved followers do not campaign for several seconds, so the leader keeps its term while it can't renew its
    // lease.
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    for node in &others {
        cluster.groups(*node).set_starved(true);
    }
    cluster.network.isolate(leader, &others);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(
        shard.put(1, "b", b"lost").await,
        Err(ProposeError::NotLeader { hint: None })
    );
    cluster.network.heal();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(shard.group.status().leader, leader);
    assert_eq!(shard.put(1, "c", b"after a gap").await, Err(ProposeError::Rejected));
    cluster.converge(1).await;
    assert_eq!(cluster.value(leader, 1, "c"), None);
    let mut shard = cluster.lead(1).await;
    shard.put(1, "c", b"3").await.expect("a decision of the new epoch");
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn rejects_keys_outside_the_extent() {
    let cluster = Cluster::new(14, 3).await;
    cluster.create(1, super::cluster::extent(10, 20), &[1, 2, 3]).await;
    let shard = cluster.lead(1).await;
    for slot in [9, 20, 0xFFFE] {
        assert_eq!(
            shard.propose(1, put(slot, "a", b"1")).await,
            Err(ProposeError::Rejected)
        );
    }
    shard.propose(1, put(19, "a", b"1")).await.expect("inside");
    cluster.converge(1).await;
    assert_eq!(cluster.value(2, 9, "a"), None);
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn shard_time_does_not_run_backwards() {
    let cluster = Cluster::of_three(15).await;
    let mut shard = cluster.lead(1).await;
    shard.put(1, "a", b"1").await.expect("a decision");
    let cursor = shard.group.cursor();
    let decision = crate::Decision {
        number: 2,
        time: cursor.time - 1,
        meta_index: 0,
        feature_level: 1,
        mutations: put(1, "b", b"2"),
    };
    assert_eq!(
        shard.group.propose(&shard.epoch, decision).await,
        Err(ProposeError::Rejected)
    );
    let next = cluster.lead(1).await;
    assert_eq!(next.epoch.time, cursor.time);
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_large_proposal_has_more_time() {
    let cluster = Cluster::of_three(19).await;
    let mut shard = cluster.lead(1).await;
    for node in 1..=3 {
        cluster.node(node).vfs.set_sync_delay(Duration::from_secs(30));
    }
    let began = tokio::time::Instant::now();
    assert_eq!(
        shard.put(1, "large", &vec![1; 400_000]).await,
        Err(ProposeError::Unknown)
    );
    let extra = began.elapsed() - cluster.config.lease() * 2;
    assert!((100..=102).contains(&extra.as_millis()), "{extra:?}");
}
