//! A rebuilt store has each slot once, although its sources are on different sides of a split. A rebuild gives up on a
//! source that delivers nothing.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_storage::state::{ModelOptions, ModelStore, StateStore};
use tokio::time::{Instant, sleep, timeout};

use super::Cluster;
use super::cluster::{extent, key, put};
use super::snapshots::staged;
use crate::snapshot::HUNG_SOURCE_TIMEOUT;
use crate::{Decision, Env, Error, Rebuild, Split};

/// Returns a rebuild that uses the log of node 1, and the store that it fills.
fn rebuild(cluster: &Cluster, staging_dir: &str) -> (Rebuild, Arc<dyn StateStore>) {
    let vfs = Arc::new(cluster.node(1).vfs.clone());
    let store: Arc<dyn StateStore> = Arc::new(ModelStore::new(vfs, ModelOptions::default()));
    (rebuild_in(cluster, staging_dir, &store), store)
}

fn rebuild_in(cluster: &Cluster, staging_dir: &str, store: &Arc<dyn StateStore>) -> Rebuild {
    let mut env = Env {
        state: store.clone(),
        ..cluster.groups(1).node.env.clone()
    };
    env.config.staging_dir = staging_dir.into();
    Rebuild::new(env).expect("a staging directory")
}

#[tokio::test(start_paused = true)]
async fn a_parent_from_before_a_split_gives_way_to_its_child() {
    let cluster = Cluster::of_three(230).await;
    let current: Arc<dyn StateStore> = cluster.node(1).store.clone();
    let mut shard = cluster.lead(1).await;
    shard.put(1, "lower", b"1").await.expect("applied");
    shard.put(600, "upper", b"1").await.expect("applied");
    cluster.converge(1).await;
    let (early, stale) = rebuild(&cluster, "/data/early");
    early.copy(1, &current).await.expect("copied");

    let number = shard.number + 1;
    let time = shard.epoch.time + 1_000;
    let mutations = put(600, "upper", b"2");
    let decision = Decision {
        number,
        time,
        meta_index: 0,
        feature_level: 1,
        mutations,
    };
    shard
        .group
        .split(&shard.epoch, decision, Split { child: 2, cut: 512 })
        .await
        .expect("split");
    cluster
        .until("the child", |cluster| cluster.groups(1).group(2).is_some())
        .await;

    let (late, store) = rebuild(&cluster, "/data/late");
    late.copy(1, &stale).await.expect("copied");
    // A rebuild that starts again keeps the parent, and still knows its slots.
    let late = rebuild_in(&cluster, "/data/restarted", &store);
    assert_eq!(late.missing(), [2]);
    late.copy(2, &current).await.expect("copied");
    assert_eq!(
        (late.missing(), store.get(&key(1, "lower")).expect("readable")),
        (vec![1], None)
    );
    assert!(matches!(late.copy(1, &stale).await, Err(Error::Rejected(_))));
    late.copy(1, &current).await.expect("copied");
    assert!(late.missing().is_empty());
    for (slot, name, value) in [(1, "lower", b"1"), (600, "upper", b"2")] {
        assert_eq!(
            store.get(&key(slot, name)).expect("readable").as_deref(),
            Some(&value[..])
        );
    }
}

#[tokio::test(start_paused = true)]
async fn fetch_gives_up_on_a_source_that_only_renews_but_not_on_a_queued_and_slow_one() {
    const HUNG: u64 = 1;
    const SLOW: u64 = 2;
    const REBUILT: u64 = 3;
    let value = [1; 2048];
    let mut cluster = Cluster::with_sleep(231, 0).await;
    cluster.config.snapshot_chunk_bytes = 1024;
    // To the receiver, a source that pauses for a day looks like one whose disk hangs in an export.
    for (node, pause) in [
        (HUNG, Duration::from_secs(24 * 3_600)),
        (SLOW, HUNG_SOURCE_TIMEOUT * 3 / 4),
        (REBUILT, Duration::ZERO),
    ] {
        cluster.config.snapshot_pause_per_kib = pause;
        cluster.add_node(node).await;
    }
    cluster.create(1, extent(0, 1024), &[HUNG, SLOW]).await;
    cluster.lead(1).await.put(1, "row", &value).await.expect("applied");
    cluster.converge(1).await;
    let rebuild = Rebuild::new(cluster.groups(REBUILT).node.env.clone()).expect("a staging directory");
    cluster.network.connect_rebuild(REBUILT, rebuild.clone());
    assert_eq!(rebuild.order_sources([HUNG, SLOW].into()), [HUNG, SLOW]);

    let fetched = timeout(HUNG_SOURCE_TIMEOUT * 3 / 2, rebuild.fetch(1, HUNG)).await;
    let error = fetched.expect("a bounded wait").expect_err("no rows");
    assert!(
        matches!(&error, Error::Busy(reason) if reason.contains("has sent no rows")),
        "{error}"
    );
    assert_eq!(rebuild.order_sources([HUNG, SLOW].into()), [SLOW, HUNG]);
    assert_eq!(staged(&cluster, REBUILT), Vec::<String>::new());
    cluster
        .until("the end of the export", |cluster| staged(cluster, HUNG).is_empty())
        .await;

    // Both the wait for a permit and the transfer take longer than the timeout.
    let sends = &cluster.groups(SLOW).node.snapshots.sends;
    let permits = sends.acquire_many(2).await.expect("all permits");
    let other_transfers = async move {
        sleep(HUNG_SOURCE_TIMEOUT * 5 / 4).await;
        drop(permits);
        Instant::now()
    };
    let (released_at, fetched) = tokio::join!(other_transfers, rebuild.fetch(1, SLOW));
    fetched.expect("fetched");
    assert!(released_at.elapsed() > HUNG_SOURCE_TIMEOUT);
    assert_eq!(cluster.value(REBUILT, 1, "row"), Some(value.to_vec()));
}
