//! Continuous backup, restores, recovery and repair work across two splits, which one node has missed.

use std::fs;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::backup::{Backups, wait_current, wait_status};
use bristlecone_cluster_tests::node::server_binary;
use bristlecone_cluster_tests::{Cluster, backup};
use bristlecone_tier::tier;
use futures::future::try_join_all;

use super::{WORKFLOWS, backup_uri};
use crate::repair::{flip_manifest, wait_repaired};
use crate::{assert_success, status_with_leaders};

#[tier(long, slow)]
async fn nothing_is_lost_on_either_side_of_two_splits() {
    let mut source = Cluster::first_members("restore-splits", 3);
    let uri = backup_uri(&mut source);
    let backups = Backups {
        uri: uri.clone(),
        key_file: None,
        environment: Vec::new(),
    };
    backups.prepare(&mut source);
    source.start_all();
    source.wait_healthy().await;
    let api = Api::new(&source.addresses());
    let first = status_with_leaders(&source).await.shards[0].group_id;
    backups.schedule(&source, &["--continuous"]).await;
    wait_status(&source, "the base", |status| status["last_run"].is_object()).await;

    let mut times = vec![write(&source, &api, "before").await];
    source.node(3).kill();
    let (_, child) = source.split(first).await;
    times.push(write(&source, &api, "between").await);
    let (_, grandchild) = source.split(child.group_id).await;
    times.push(write(&source, &api, "after").await);
    let status = backup::status(&source).expect("a response");
    assert!(status["last_gap"].is_null(), "{status:#}");
    source.kill_all();
    let dir = source.node(1).dir.clone();
    let base_dirs = fs::read_dir(dir.join("backups"))
        .expect("readable")
        .flatten()
        .map(|entry| entry.path().join("bases"));
    let bases: usize = base_dirs
        .filter_map(|bases| fs::read_dir(bases).ok())
        .map(Iterator::count)
        .sum();
    assert_eq!(bases, 1, "a split caused a new base");
    backups.verify_all();

    for (batches, time) in (1..).zip(&times) {
        let groups = restore(&["--from", &uri, "--at", time], batches).await;
        assert_eq!(
            [child.group_id, grandchild.group_id].map(|id| groups.contains(&id)),
            [batches > 1, batches > 2]
        );
    }

    // The disk of node 3 has only the parent. The children come from another disk, and then from the backup.
    let [newer, stale] = [1, 3].map(|number| source.node(number).data_dir().display().to_string());
    for (name, flag, place) in [("from-disks", "--data-dir", &newer), ("from-backup", "--from", &uri)] {
        let to = format!("file://{}", dir.join(name).display());
        fs::create_dir(dir.join(name)).expect("writable");
        let mut recover = std::process::Command::new(server_binary());
        recover.args([
            "cluster",
            "recover",
            "--confirm",
            "--data-dir",
            &stale,
            flag,
            place,
            "--to",
            &to,
        ]);
        assert_success(&recover.output().expect("run the CLI"));
        assert!(restore(&["--from", &to], 3).await.contains(&grandchild.group_id));
    }

    // The sources of this repair are at different generations until node 3 has caught up.
    flip_manifest(source.node(1));
    source.start_all();
    wait_repaired(&mut source, 1, 1).await;
    assert_eq!(api.count("").await.expect("counted"), 3 * WORKFLOWS);
    source.assert_equal_replicas().await;
}

/// Starts a batch of workflows, and returns a time at which the backup has them.
async fn write(cluster: &Cluster, api: &Api, prefix: &str) -> String {
    let ids: Vec<String> = (0..WORKFLOWS).map(|number| format!("{prefix}-{number}")).collect();
    try_join_all(ids.iter().map(|id| api.start(id, "W", "unpolled", &(), id)))
        .await
        .expect("started");
    wait_current(cluster).await
}

/// Restores to one node, checks that it has this many `batches` of workflows, and returns the ids of its shards.
async fn restore(arguments: &[&str], batches: i64) -> Vec<u64> {
    let cluster = Cluster::restored("restored-splits", 1, arguments).await;
    let api = Api::new(&cluster.addresses());
    assert_eq!(
        api.count("").await.expect("counted"),
        batches * WORKFLOWS,
        "{arguments:?}"
    );
    assert_eq!(
        api.list("").await.expect("listed").len() as i64,
        batches * WORKFLOWS,
        "{arguments:?}"
    );
    status_with_leaders(&cluster)
        .await
        .shards
        .iter()
        .map(|shard| shard.group_id)
        .collect()
}
