//! A closed gate pauses proposals briefly, and yields a position only if it is exact. Backups can keep and read the
//! log.

use std::time::Duration;

use futures::FutureExt;
use tokio::time::{Instant, sleep};

use super::Cluster;
use super::cluster::extent;
use crate::{ProposeError, RaftConfig};

const LIMIT: Duration = Duration::from_millis(100);

#[tokio::test(start_paused = true)]
async fn a_pause_includes_the_proposal_in_flight_and_delays_the_next() {
    let cluster = Cluster::of_three(61).await;
    let mut shard = cluster.lead(1).await;
    let group = shard.group.clone();
    let mut first = Box::pin(shard.put(1, "a", b"1"));
    assert!((&mut first).now_or_never().is_none());
    group.close_gate(7, Duration::from_secs(1)).expect("held");
    let first = first.await.expect("applied");
    let release = async {
        sleep(LIMIT).await;
        assert_eq!(group.applied(), first.index);
        group.open_gate(7).expect("a known pause");
    };
    let (second, ()) = tokio::join!(shard.put(1, "a", b"2"), release);
    assert_eq!(second.expect("applied").index, first.index + 1);
    let position = group.gated_position(7).await.expect("confirmed");
    assert_eq!((position.index, position.cursor.number), (first.index, 1));
}

#[tokio::test(start_paused = true)]
async fn a_pause_expires_and_then_has_no_position() {
    let cluster = Cluster::of_three(62).await;
    let mut shard = cluster.lead(1).await;
    let began = Instant::now();
    shard.group.close_gate(7, LIMIT).expect("held");
    shard.put(1, "a", b"1").await.expect("applied");
    assert!((LIMIT..LIMIT * 2).contains(&began.elapsed()));
    assert_eq!(shard.group.open_gate(7), Some(LIMIT));
    assert!(shard.group.gated_position(7).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_prevents_pauses_until_the_next_epoch() {
    let cluster = Cluster::of_three(63).await;
    let mut shard = cluster.lead(1).await;
    let group = shard.group.clone();
    let mut abandoned = Box::pin(shard.put(1, "a", b"1"));
    assert!((&mut abandoned).now_or_never().is_none());
    group.close_gate(7, LIMIT).expect("held");
    drop(abandoned);
    group.open_gate(7);
    assert!(group.gated_position(7).await.is_err() && group.close_gate(8, LIMIT).is_err());
    group.begin().await.expect("an epoch");
    group.close_gate(9, LIMIT).expect("held");
    assert_eq!(shard.put(1, "a", b"2").await, Err(ProposeError::Rejected));
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_has_no_position() {
    let cluster = Cluster::of_three(64).await;
    let old = cluster.lead(1).await.group;
    let node = old.status().leader;
    let others: Vec<u64> = (1..=3).filter(|other| *other != node).collect();
    old.close_gate(7, Duration::from_secs(60)).expect("held");
    cluster.network.isolate(node, &others);
    let leads = |cluster: &Cluster| {
        others
            .iter()
            .any(|other| cluster.group(*other, 1).leadership().borrow().is_local)
    };
    cluster.until("another leader", leads).await;
    old.open_gate(7);
    assert!(old.gated_position(7).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn entries_are_kept_for_a_backup_until_it_lets_them_go() {
    let flush_interval = Duration::from_secs(1);
    let config = RaftConfig {
        staging_dir: "/data/snapshots".into(),
        keep_log_bytes: 1,
        keep_log_per_stored_byte: 0,
        flush_interval,
        ..RaftConfig::default()
    };
    let cluster = Cluster::with_config(65, 1, config).await;
    cluster.create(1, extent(0, 1024), &[1]).await;
    let mut shard = cluster.lead(1).await;
    let group = shard.group.clone();
    let start = shard.group.applied();
    group.keep_entries_after(Some(start));
    for _ in 0..100 {
        shard.put(1, "a", &[0; 100]).await.expect("applied");
        sleep(Duration::from_millis(100)).await;
    }
    let entries = group
        .applied_entries(start, u64::MAX, usize::MAX)
        .await
        .expect("readable");
    assert_eq!(entries.map(|entries| entries.len()), Some(100));
    assert!(group.entry_bytes_after(start) > 10_000);
    group.keep_entries_after(None);
    cluster.until("a purge", |_| group.status().purged_index > start).await;
    assert_eq!(
        group
            .applied_entries(start, u64::MAX, usize::MAX)
            .await
            .expect("readable"),
        None
    );
}

bristlecone_runtime::must_detect!(
    entries_are_kept_for_a_backup_until_it_lets_them_go,
    EntriesPurgedBeforeBackup
);
