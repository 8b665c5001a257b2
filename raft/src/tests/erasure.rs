//! Purged entries leave the log's files by themselves, and a purge on request spares what a backup needs.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bristlecone_storage::vfs::{ModelVfs, Open, Vfs, read_exact_at};
use tokio::time::sleep;

use super::Cluster;
use super::cluster::{extent, persisted_index};
use crate::{Error, RaftConfig};

const MARKER: &[u8] = b"a deleted payload";

#[tokio::test(start_paused = true)]
async fn an_idle_node_erases_its_log_within_the_documented_time() {
    let config = RaftConfig {
        staging_dir: "/data/snapshots".into(),
        flush_interval: Duration::from_secs(2),
        log_erasure_interval: Duration::from_secs(48),
        ..RaftConfig::default()
    };
    let bound = config.log_erasure_interval + config.flush_interval * 7;
    let cluster = Cluster::with_config(88, 3, config).await;
    cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
    let mut shard = cluster.lead(1).await;
    shard.put(1, "a", &MARKER.repeat(3)).await.expect("a decision");
    cluster.converge(1).await;
    sleep(Duration::from_secs(1)).await;
    assert!((1..=3).all(|node| has_marker(&cluster.node(node).vfs)));

    sleep(bound).await;
    assert!((1..=3).all(|node| !has_marker(&cluster.node(node).vfs)));
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_purge_on_request_flushes_first_and_waits_for_the_backup() {
    let config = RaftConfig {
        staging_dir: "/data/snapshots".into(),
        ..RaftConfig::default()
    };
    let cluster = Cluster::with_config(89, 3, config).await;
    cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
    let mut shard = cluster.lead(1).await;
    shard.put(1, "a", MARKER).await.expect("a decision");
    cluster.converge(1).await;
    let group = cluster.group(1, 1);
    let index = group.applied();
    let goals = BTreeMap::from([(1, index)]);
    let purged = || cluster.log(1).state(1).purged.map_or(0, |id| id.index);

    group.keep_entries_after(Some(index - 1));
    let refused = cluster.groups(1).purge_through(&goals).await;
    assert!(
        matches!(&refused, Err(Error::Busy(reason)) if reason.contains("backup")),
        "{refused:?}"
    );
    assert!(purged() < index);

    group.keep_entries_after(None);
    cluster.groups(1).purge_through(&goals).await.expect("a purge");
    assert_eq!(purged(), index);
    assert!(persisted_index(&*cluster.node(1).store, 1) >= index);
    cluster.assert_healthy();
}

fn has_marker(vfs: &ModelVfs) -> bool {
    let dir = Path::new("/data/log");
    vfs.list(dir).expect("a directory").iter().any(|name| {
        let file = vfs.open(&dir.join(name), Open::ReadOnly).expect("a file");
        let mut bytes = vec![0; usize::try_from(file.len().expect("a length")).expect("a small file")];
        read_exact_at(&*file, &mut bytes, 0).expect("a read");
        bytes.windows(MARKER.len()).any(|window| window == MARKER)
    })
}
