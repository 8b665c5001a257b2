//! A rebuilt store has each slot once, although its sources are on different sides of a split.

use std::sync::Arc;

use bristlecone_storage::state::{ModelOptions, ModelStore, StateStore};

use super::Cluster;
use super::cluster::{key, put};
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
