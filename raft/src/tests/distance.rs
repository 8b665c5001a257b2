//! Groups whose members are in different regions.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Cluster;

const MILLI: Duration = Duration::from_millis(1);
const ROUND_TRIP: Duration = Duration::from_millis(80);

#[tokio::test(start_paused = true)]
async fn jitter_between_regions_causes_no_election_in_ten_minutes() {
    let cluster = across_regions(131, 60).await;
    let mut shard = cluster.lead(1).await;
    let term = shard.group.status().term;
    // The group falls asleep in the longer pauses.
    for pause in (0..120).map(|round| Duration::from_secs(round % 11)) {
        shard.put(1, "a", b"1").await.expect("a decision");
        sleep(pause).await;
        shard.group.read_barrier().await.expect("a barrier");
    }
    assert!(cluster.statuses(1).iter().all(|status| status.term == term));
}

#[tokio::test(start_paused = true)]
async fn a_distant_leader_is_replaced_within_two_seconds() {
    for seed in 0..10_u32 {
        let mut cluster = across_regions(u64::from(140 + seed), 10).await;
        let shard = cluster.lead(1).await;
        // The later rounds find the group asleep.
        sleep(MILLI * (500 + 730 * seed)).await;
        cluster.crash(shard.group.status().leader);
        let began = Instant::now();
        cluster.lead(1).await;
        assert!(
            began.elapsed() < Duration::from_secs(2),
            "seed {seed}: {:?}",
            began.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_near_follower_serves_the_commits() {
    let cluster = Cluster::of_three(132).await;
    let mut shard = cluster.lead(1).await;
    let leader = shard.group.status().leader;
    let near = leader % 3 + 1;
    let far = (leader + 1) % 3 + 1;
    cluster.network.set_distance(leader, near, MILLI * 2);
    cluster.network.set_distance(leader, far, ROUND_TRIP);
    sleep(Duration::from_secs(1)).await;
    for _ in 0..200 {
        let began = Instant::now();
        shard.put(1, "a", b"1").await.expect("a decision");
        assert!(began.elapsed() < ROUND_TRIP / 4, "{:?}", began.elapsed());
    }
    cluster.converge(1).await;
}

/// Returns a group with each member in a region of its own. A message is up to `jitter_ms` late.
async fn across_regions(seed: u64, jitter_ms: u64) -> Cluster {
    let cluster = Cluster::of_three_with_sleep(seed).await;
    // Let the first election end, so that the tests begin with a stable leader.
    cluster.lead(1).await;
    for (one, other) in [(1, 2), (1, 3), (2, 3)] {
        cluster.network.set_distance(one, other, ROUND_TRIP);
    }
    cluster.network.set_loss_and_delay(0, jitter_ms);
    cluster
}
