//! Purging never removes entries that are not flushed yet or that a live replica still needs.

use std::time::Duration;

use tokio::time::sleep;

use super::Cluster;
use super::cluster::{extent, persisted_index};
use crate::RaftConfig;

fn config() -> RaftConfig {
    RaftConfig {
        staging_dir: "/data/snapshots".into(),
        keep_log_bytes: 1,
        keep_log_per_stored_byte: 0,
        flush_interval: Duration::from_secs(2),
        ..RaftConfig::default()
    }
}

#[tokio::test(start_paused = true)]
async fn never_purges_beyond_the_flushed_index() {
    let cluster = Cluster::with_config(51, 3, config()).await;
    cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
    let mut shard = cluster.lead(1).await;
    for number in 0..200u32 {
        shard.put(1, "a", &number.to_le_bytes()).await.expect("a decision");
        sleep(Duration::from_millis(50)).await;
        for node in 1..=3 {
            let purged = cluster.log(node).state(1).purged.map_or(0, |id| id.index);
            let durable = persisted_index(&*cluster.node(node).store, 1);
            assert!(purged <= durable, "node {node}: purged {purged}, durable {durable}");
        }
    }
    let purged = cluster.log(1).state(1).purged.map_or(0, |id| id.index);
    assert!(purged > 100, "purged {purged}");
    cluster.converge(1).await;
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn retains_the_log_for_a_slow_replica_but_not_a_dead_one() {
    let mut cluster = Cluster::with_config(52, 3, config()).await;
    cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
    let mut shard = cluster.lead(1).await;
    let leader = shard.group.status().leader;
    let slow = (1..=3).find(|node| *node != leader).expect("a follower");
    // The follower still responds to heartbeats, but its disk is stalled.
    cluster.node(slow).vfs.set_sync_delay(Duration::from_secs(30));
    let had = cluster.group(leader, 1).status().matched[&slow];
    for number in 0..100u32 {
        shard.put(1, "a", &number.to_le_bytes()).await.expect("a decision");
        sleep(Duration::from_millis(100)).await;
    }
    let status = cluster.group(leader, 1).status();
    assert!(status.matched[&slow] < 100, "{status:?}");
    assert!(status.purged_index <= status.matched[&slow].max(had), "{status:?}");
    cluster.crash(slow);
    for number in 0..400u32 {
        shard.put(1, "a", &number.to_le_bytes()).await.expect("a decision");
        sleep(Duration::from_millis(100)).await;
    }
    let status = cluster.group(leader, 1).status();
    assert!(status.purged_index > 300, "{status:?}");
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_short_absence_needs_no_snapshot() {
    let config = RaftConfig {
        keep_log_bytes: 64 << 20,
        ..config()
    };
    let mut cluster = Cluster::with_config(53, 3, config).await;
    cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
    let mut shard = cluster.lead(1).await;
    let away = (1..=3)
        .find(|node| *node != shard.group.status().leader)
        .expect("a follower");
    cluster.converge(1).await;
    cluster.crash(away);
    for number in 0..60u32 {
        shard.put(1, "a", &number.to_le_bytes()).await.expect("a decision");
        sleep(Duration::from_millis(100)).await;
    }
    cluster.start(away).await;
    cluster.converge(1).await;
    assert_eq!(cluster.installs(), Vec::new());
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_long_absence_needs_a_snapshot_only_if_the_log_is_larger_than_the_rows_or_the_limit() {
    let cases = [(100, 1 << 30, false), (50_000, 1 << 30, true), (100, 1 << 10, true)];
    for (missed_bytes, keep_log_total_bytes, needs_snapshot) in cases {
        let config = RaftConfig {
            keep_log_per_stored_byte: 2,
            keep_log_total_bytes,
            ..config()
        };
        let mut cluster = Cluster::with_config(55, 3, config).await;
        cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
        let mut shard = cluster.lead(1).await;
        shard.put(1, "large", &[0; 100_000]).await.expect("a decision");
        let leader = shard.group.status().leader;
        let away = (1..=3).find(|node| *node != leader).expect("a follower");
        cluster.converge(1).await;
        cluster.crash(away);
        for _ in 0..2 {
            for _ in 0..20 {
                shard.put(1, "a", &vec![1; missed_bytes]).await.expect("a decision");
                sleep(Duration::from_secs(1)).await;
            }
            // The next leader has never heard from the absent replica, and may have restarted.
            let leader = shard.group.status().leader;
            cluster.crash(leader);
            cluster.start(leader).await;
            shard = cluster.lead(1).await;
        }
        cluster.start(away).await;
        let last = cluster.converge(1).await;
        assert_eq!(
            !cluster.installs().is_empty(),
            needs_snapshot,
            "{missed_bytes}, {keep_log_total_bytes}"
        );
        sleep(Duration::from_secs(30)).await;
        for node in 1..=3 {
            let purged = cluster.log(node).state(1).purged.map_or(0, |id| id.index);
            assert_eq!(purged, last, "node {node} keeps entries that nobody needs");
        }
        cluster.assert_healthy();
    }
}

#[tokio::test(start_paused = true)]
async fn retains_more_of_the_log_after_a_snapshot() {
    for (allowance, is_purged) in [(0, true), (1 << 20, false)] {
        let cluster = Cluster::with_config(
            54,
            3,
            RaftConfig {
                keep_log_for_slow_bytes: 1,
                ..config()
            },
        )
        .await;
        cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
        let mut shard = cluster.lead(1).await;
        let had = cluster.converge(1).await;
        let slow = (1..=3)
            .find(|node| *node != shard.group.status().leader)
            .expect("a follower");
        cluster.node(slow).vfs.set_sync_delay(Duration::from_secs(30));
        shard
            .group
            .inner
            .shared
            .allow_catch_up(allowance, tokio::time::Instant::now() + Duration::from_secs(60));
        for number in 0..80u32 {
            shard.put(1, "a", &number.to_le_bytes()).await.expect("a decision");
            sleep(Duration::from_millis(100)).await;
        }
        let status = shard.group.status();
        // Do not compare with the match index: a snapshot advances it once the log is purged.
        assert_eq!(status.purged_index > had, is_purged, "{status:?}");
    }
}
