//! A commit uses only the replicas that it needs, and the others stay close behind.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::cluster::extent;
use super::{Cluster, Driver};
use crate::{Lane, NodeId, RaftConfig, ReadError};

const WRITES: u64 = 200;
const MILLI: Duration = Duration::from_millis(1);

#[tokio::test(start_paused = true)]
async fn the_slower_follower_syncs_many_entries_at_once() {
    let cluster = Cluster::of_three(71).await;
    let (mut shard, [fast, slow]) = lead(&cluster).await;
    let syncs = |node| cluster.log(node).stats().syncs;
    let before = (
        syncs(fast),
        syncs(slow),
        cluster.network.calls(Lane::Append { group: 1 }),
    );
    write(&mut shard, WRITES).await;
    cluster.converge(1).await;
    assert!(syncs(fast) - before.0 >= WRITES);
    assert!(syncs(slow) - before.1 < WRITES / 3, "{}", syncs(slow) - before.1);
    let appends = cluster.network.calls(Lane::Append { group: 1 }) - before.2;
    assert!(appends < WRITES * 3 / 2, "{appends}");
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_follower_applies_many_entries_at_once_and_needs_no_heartbeat_for_the_last() {
    let cluster = Cluster::of_three(72).await;
    let (mut shard, followers) = lead(&cluster).await;
    let mut seen = Vec::new();
    for _ in 0..WRITES {
        write(&mut shard, 1).await;
        seen.push(cluster.group(followers[0], 1).applied());
    }
    seen.dedup();
    assert!((2..WRITES / 4).contains(&(seen.len() as u64)), "{seen:?}");
    sleep(cluster.config.deferral_delay + cluster.config.commit_delay + 10 * MILLI).await;
    for follower in followers {
        assert_eq!(cluster.group(follower, 1).applied(), shard.group.applied());
    }
}

#[tokio::test(start_paused = true)]
async fn the_deferred_follower_takes_over_from_one_that_fails_or_slows_down() {
    for fails in [true, false] {
        let mut cluster = Cluster::of_three(73).await;
        let (mut shard, [fast, _]) = lead(&cluster).await;
        write(&mut shard, 10).await;
        if fails {
            cluster.crash(fast);
        } else {
            cluster.network.delay_responses(fast, 15 * MILLI);
        }
        let began = Instant::now();
        shard.group.read_barrier().await.expect("a barrier");
        write(&mut shard, 1).await;
        assert!(
            began.elapsed() < cluster.config.deferral_delay * 2 + 10 * MILLI,
            "{:?}",
            began.elapsed()
        );
        write(&mut shard, 50).await;
        let began = Instant::now();
        write(&mut shard, 50).await;
        assert!(began.elapsed() < 50 * 5 * MILLI, "{:?}", began.elapsed());
        cluster.assert_healthy();
    }
}

/// As a process with a CPU quota does, the follower alternates between fast responses and stalls.
#[tokio::test(start_paused = true)]
async fn only_the_first_of_repeated_stalls_delays_a_commit() {
    let cluster = Cluster::of_three(77).await;
    let (mut shard, [fast, slow]) = lead(&cluster).await;
    for stall in 0..20 {
        write(&mut shard, 30 + stall).await;
        cluster.network.delay_responses(fast, 90 * MILLI);
        let began = Instant::now();
        write(&mut shard, 1).await;
        shard.group.read_barrier().await.expect("a barrier");
        assert!(
            stall == 0 || began.elapsed() < 15 * MILLI,
            "stall {stall}: {:?}",
            began.elapsed()
        );
        write(&mut shard, 20).await;
        cluster.network.delay_responses(fast, MILLI);
    }

    // Once the stalls have ended, the slower follower is deferred again.
    sleep(Duration::from_secs(3)).await;
    let before = cluster.log(slow).stats().syncs;
    write(&mut shard, WRITES).await;
    let syncs = cluster.log(slow).stats().syncs - before;
    assert!(syncs < WRITES / 3, "{syncs}");
}

#[tokio::test(start_paused = true)]
async fn a_transfer_does_not_wait_for_the_end_of_a_deferral() {
    let cluster = cluster_with(RaftConfig {
        deferral_delay: 150 * MILLI,
        ..RaftConfig::default()
    })
    .await;
    let (mut shard, [_, slow]) = lead(&cluster).await;
    write(&mut shard, 10).await;
    assert!(cluster.group(slow, 1).status().last_index < shard.group.applied());
    let began = Instant::now();
    shard.group.transfer_leader(slow).await.expect("a transfer");
    assert!(began.elapsed() < 75 * MILLI, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_deferred_follower_takes_over_from_one_that_is_removed() {
    let cluster = Cluster::of_three(76).await;
    let (mut shard, [fast, slow]) = lead(&cluster).await;
    write(&mut shard, 10).await;
    let began = Instant::now();
    shard.group.remove_member(fast).await.expect("removed");
    write(&mut shard, 10).await;
    assert!(began.elapsed() < cluster.config.heartbeat, "{:?}", began.elapsed());
    assert_eq!(
        cluster.log(slow).state(1).last.map(|id| id.index),
        Some(shard.group.applied())
    );
}

#[tokio::test(start_paused = true)]
async fn a_write_that_the_deferred_follower_lacks_survives_the_leader() {
    let mut cluster = cluster_with(RaftConfig {
        deferral_delay: 150 * MILLI,
        ..RaftConfig::default()
    })
    .await;
    let (mut shard, [_, slow]) = lead(&cluster).await;
    write(&mut shard, 10).await;
    let last = shard.put(1, "last", b"1").await.expect("a decision");
    assert!(cluster.group(slow, 1).status().last_index < last.index);
    cluster.crash(shard.group.status().leader);
    cluster.lead(1).await;
    cluster.converge(1).await;
    assert_eq!(cluster.value(slow, 1, "last"), Some(b"1".to_vec()));
}

#[tokio::test(start_paused = true)]
async fn every_replica_of_the_prompt_group_follows_closely() {
    let cluster = cluster_with(RaftConfig {
        prompt_group: Some(1),
        ..RaftConfig::default()
    })
    .await;
    let (mut shard, followers) = lead(&cluster).await;
    for _ in 0..50 {
        write(&mut shard, 1).await;
        for follower in followers {
            assert!(cluster.group(follower, 1).applied() + 2 >= shard.group.applied());
        }
    }
}

/// The first response commits the entry, so openraft creates a commit notification for the second follower. The second
/// response must not count as one to that notification, because the follower sent it before the barrier began.
#[tokio::test(start_paused = true)]
async fn responses_from_before_a_read_barrier_do_not_confirm_it() {
    let cluster = Cluster::of_three(75).await;
    let (mut shard, [fast, slow]) = lead(&cluster).await;
    cluster.network.delay_responses(fast, 20 * MILLI);
    cluster.network.delay_responses(slow, 30 * MILLI);
    let group = shard.group.clone();
    let barrier = async {
        sleep(10 * MILLI).await;
        for follower in [fast, slow] {
            cluster.network.cut(group.status().leader, follower);
        }
        group.read_barrier().await
    };
    let ((), barrier) = tokio::join!(write(&mut shard, 1), barrier);
    assert!(
        matches!(barrier, Err(ReadError::NoQuorum | ReadError::NotLeader { .. })),
        "{barrier:?}"
    );
}

async fn cluster_with(config: RaftConfig) -> Cluster {
    let cluster = Cluster::with_config(
        74,
        3,
        RaftConfig {
            staging_dir: "/data/snapshots".into(),
            ..config
        },
    )
    .await;
    cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_follower_catches_up_over_a_link_that_is_too_slow_for_the_first_timeout() {
    let cluster = Cluster::of_three(79).await;
    let (mut shard, [_, slow]) = lead(&cluster).await;
    let began = Instant::now();
    cluster.network.delay_responses(slow, cluster.config.append_timeout * 2);
    shard.put(1, "a", &vec![7; 500 << 10]).await.expect("a decision");
    while shard.group.status().matched[&slow] < shard.group.status().last_index {
        assert!(began.elapsed() < Duration::from_secs(60), "the entry is sent for ever");
        sleep(100 * MILLI).await;
    }
}

/// Returns the leader of an idle group, and its followers. The first follower responds faster than the second.
async fn lead(cluster: &Cluster) -> (Driver, [NodeId; 2]) {
    let shard = cluster.lead(1).await;
    let leader = shard.group.status().leader;
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    cluster.network.delay_responses(followers[0], MILLI);
    cluster.network.delay_responses(followers[1], 3 * MILLI);
    sleep(Duration::from_secs(1)).await;
    (shard, followers)
}

async fn write(shard: &mut Driver, times: u64) {
    for _ in 0..times {
        shard.put(1, "a", b"1").await.expect("a decision");
    }
}
