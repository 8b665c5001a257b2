//! Crashes that lose unsynced log entries and unflushed rows.

use std::time::Duration;

use tokio::time::sleep;

use super::Cluster;
use crate::ProposeError;

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_a_crash_of_all_nodes() {
    let mut cluster = Cluster::of_three(21).await;
    let mut shard = cluster.lead(1).await;
    for number in 0..40u32 {
        shard
            .put(1, &format!("row-{number}"), &number.to_le_bytes())
            .await
            .expect("a decision");
        if number == 20 {
            cluster.node(2).store.flush_some(usize::MAX).expect("flushed");
        }
    }
    let hash = shard.group.cursor().hash_chain;
    for node in 1..=3 {
        cluster.crash(node);
    }
    for node in 1..=3 {
        cluster.start(node).await;
    }
    let shard = cluster.lead(1).await;
    cluster.converge(1).await;
    for node in 1..=3 {
        for number in 0..40u32 {
            assert_eq!(
                cluster.value(node, 1, &format!("row-{number}")),
                Some(number.to_le_bytes().to_vec())
            );
        }
    }
    assert_ne!(
        shard.group.cursor().hash_chain,
        hash,
        "the new epoch's begin entry changes the hash"
    );
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn replay_restores_the_same_state() {
    let mut cluster = Cluster::of_three(22).await;
    let mut shard = cluster.lead(1).await;
    for number in 0..30u32 {
        shard
            .put(1, &format!("row-{}", number % 7), &number.to_le_bytes())
            .await
            .expect("a decision");
    }
    cluster.converge(1).await;
    let follower = (1..=3)
        .find(|node| *node != shard.group.status().leader)
        .expect("a follower");
    let before = cluster.group(follower, 1).status();
    cluster.crash(follower);
    // Isolate the follower, so that its state comes only from its own disk.
    let others: Vec<u64> = (1..=3).filter(|node| *node != follower).collect();
    cluster.network.isolate(follower, &others);
    cluster.start(follower).await;
    let replayed = cluster.group(follower, 1).status();
    assert!(replayed.applied_index > 1, "the commit marker was lost: {replayed:?}");
    if replayed.applied_index == before.applied_index {
        assert_eq!(replayed.state_hash, before.state_hash);
    }
    cluster.network.heal();
    cluster.converge(1).await;
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_resume_its_term_after_losing_unsynced_entries() {
    for seed in 0..40 {
        let mut cluster = Cluster::of_three(2300 + seed).await;
        let mut shard = cluster.lead(1).await;
        shard.put(1, "a", b"1").await.expect("a decision");
        let leader = shard.group.status().leader;
        let term = shard.epoch.id().term;
        cluster.node(leader).vfs.set_sync_delay(Duration::from_secs(10));
        // The followers may have committed this entry or may still be receiving it. The leader has not synced it.
        let outcome = tokio::time::timeout(Duration::from_millis(1 + seed % 5), shard.put(1, "b", b"first")).await;
        drop(shard);
        cluster.crash(leader);
        cluster.node(leader).vfs.set_sync_delay(Duration::ZERO);
        cluster.start(leader).await;
        let mut shard = cluster.lead(1).await;
        assert!(shard.epoch.id().term > term, "seed {seed}: term {term} was resumed");
        shard.put(1, "c", b"second").await.expect("a decision");
        cluster.converge(1).await;
        if let Ok(Ok(_)) = outcome {
            assert_eq!(cluster.value(leader, 1, "b"), Some(b"first".to_vec()), "seed {seed}");
        }
        cluster.assert_healthy();
    }
}

#[tokio::test(start_paused = true)]
async fn resets_a_log_that_is_behind_the_rows() {
    let mut cluster = Cluster::of_three(24).await;
    let mut shard = cluster.lead(1).await;
    shard.put(1, "a", b"1").await.expect("a decision");
    cluster.converge(1).await;
    let follower = (1..=3)
        .find(|node| *node != shard.group.status().leader)
        .expect("a follower");
    // From now on, the follower's rows can reach the disk but its log cannot.
    cluster.node(follower).vfs.set_sync_delay(Duration::from_secs(1000));
    for number in 0..10u32 {
        shard.put(1, "b", &number.to_le_bytes()).await.expect("a decision");
    }
    cluster
        .until("the follower to apply", |cluster| {
            cluster.group(follower, 1).applied() == shard.group.applied()
        })
        .await;
    cluster.node(follower).store.flush_some(usize::MAX).expect("flushed");
    let applied = cluster.group(follower, 1).applied();
    cluster.crash(follower);
    cluster.node(follower).vfs.set_sync_delay(Duration::ZERO);
    cluster.start(follower).await;
    let status = cluster.group(follower, 1).status();
    assert!(status.applied_index >= applied, "{status:?}");
    shard.put(1, "c", b"3").await.expect("a decision");
    cluster.converge(1).await;
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn suspends_a_replica_that_lost_acknowledged_entries() {
    let mut cluster = Cluster::of_three(25).await;
    let mut shard = cluster.lead(1).await;
    for number in 0..5u32 {
        shard.put(1, "a", &number.to_le_bytes()).await.expect("a decision");
    }
    cluster.converge(1).await;
    let leader = shard.group.status().leader;
    let victim = (1..=3).find(|node| *node != leader).expect("a follower");
    // Simulate a disk that loses synced writes, by restoring this copy later.
    let old = cluster.node(victim).vfs.fork(1);
    old.crash();
    for number in 5..10u32 {
        shard.put(1, "a", &number.to_le_bytes()).await.expect("a decision");
    }
    cluster.converge(1).await;
    cluster.crash(victim);
    cluster.nodes.get_mut(&victim).expect("a node").vfs = old;
    cluster.start(victim).await;
    cluster
        .until("a suspension", |cluster| {
            cluster.group(leader, 1).status().suspended == [victim]
        })
        .await;
    cluster
        .until("the suspension notice", |cluster| {
            cluster.group(victim, 1).is_suspended()
        })
        .await;
    for number in 10..20u32 {
        shard
            .put(1, "a", &number.to_le_bytes())
            .await
            .expect("the leader still commits");
    }
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.group(leader, 1).status().role, "leader");
    assert_eq!(cluster.group(victim, 1).status().role, "suspended");
    // Replacing the replica under a new node id restores the group.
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
    let voters = (1..=4).filter(|node| *node != victim).collect();
    shard.group.change_voters(voters).await.expect("voters");
    shard.group.remove_member(victim).await.expect("removed");
    cluster.crash(victim);
    cluster.nodes.remove(&victim);
    shard.put(1, "b", b"2").await.expect("a decision");
    cluster.converge(1).await;
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_failed_sync_is_fatal_and_acknowledges_nothing() {
    let cluster = Cluster::new(26, 1).await;
    cluster.create(1, super::cluster::extent(0, 1024), &[1]).await;
    let mut shard = cluster.lead(1).await;
    shard.put(1, "a", b"1").await.expect("a decision");
    cluster.node(1).vfs.fail_next_sync();
    assert_eq!(shard.put(1, "b", b"2").await, Err(ProposeError::Unknown));
    cluster
        .until("a fatal error", |cluster| !cluster.fatal().is_empty())
        .await;
    assert!(!cluster.fatal()[0].is_disk_full);
}

#[tokio::test(start_paused = true)]
async fn a_full_state_store_is_reported_as_a_full_disk() {
    let cluster = Cluster::new(26, 1).await;
    cluster.create(1, super::cluster::extent(0, 1024), &[1]).await;
    let mut shard = cluster.lead(1).await;
    cluster.node(1).store.set_full(true);
    assert!(shard.put(1, "a", b"1").await.is_err());
    cluster
        .until("a fatal error", |cluster| !cluster.fatal().is_empty())
        .await;
    assert!(
        cluster.fatal().iter().all(|error| error.is_disk_full),
        "{:?}",
        cluster.fatal()
    );
}

#[tokio::test(start_paused = true)]
async fn stalled_write_completes_before_it_is_acknowledged() {
    let cluster = Cluster::of_three(26).await;
    let mut shard = cluster.lead(1).await;
    let leader = shard.group.status().leader;
    cluster.node(leader).store.set_stalled(true);
    shard.put(1, "a", b"1").await.expect("a decision");
    assert_eq!(cluster.value(leader, 1, "a"), Some(b"1".to_vec()));
    cluster.converge(1).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_a_log_but_no_rows_fails_to_start() {
    let mut cluster = Cluster::of_three(26).await;
    let mut shard = cluster.lead(1).await;
    shard.put(1, "a", b"1").await.expect("a decision");
    cluster.converge(1).await;
    let victim = (1..=3)
        .find(|node| *node != shard.group.status().leader)
        .expect("a follower");
    cluster.crash(victim);
    cluster.lose_rows(victim);
    let error = cluster
        .try_start(victim)
        .await
        .expect_err("the rows are missing")
        .to_string();
    assert!(
        error.contains("entries of groups [1], but their rows are missing"),
        "{error}"
    );
}

bristlecone_runtime::must_detect!(node_with_a_log_but_no_rows_fails_to_start, LostRowsIgnored);

#[tokio::test(start_paused = true)]
async fn replica_removal_is_crash_safe() {
    for changes in 0..12 {
        let mut cluster = Cluster::of_three(27).await;
        let mut shard = cluster.lead(1).await;
        shard.put(1, "a", b"1").await.expect("a decision");
        cluster.converge(1).await;
        let victim = (1..=3)
            .find(|node| *node != shard.group.status().leader)
            .expect("a follower");
        cluster.node(victim).vfs.cut_power_after(changes);
        let removed = cluster.groups(victim).remove(1).await.is_ok();
        cluster.crash(victim);
        cluster.start(victim).await;
        assert!(
            !(removed && cluster.groups(victim).group(1).is_some()),
            "the replica reappeared ({changes} changes)"
        );
    }
}
