//! `bristlecone visibility` detects and repairs an inconsistent visibility index, and a job builds new indexes.

use std::ops::ControlFlow;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::{Message, record};
use bristlecone_storage::state::keys::{Attribute, Key, META_SLOT};
use bristlecone_storage::state::{BatchBuilder, Direction, KeyRange, Read, RocksOptions, RocksStore, StateStore};
use bristlecone_tier::tier;

use super::{assert_error, assert_success, json};

#[tier(long, idle)]
async fn index_is_verified_and_rebuilt() {
    const RUNS: i64 = 30;
    let mut cluster = Cluster::start("listings", 1).await;
    let api = Api::new(&cluster.addresses());
    for number in 0..RUNS {
        api.start(&format!("w-{number}"), "Listed", "unpolled", &number, "once")
            .await
            .expect("started");
    }
    let verified = json(&cluster.command(1, "visibility", &["verify", "-o", "json"]), 0);
    assert!(verified["checked"].as_i64() >= Some(RUNS), "{verified}");
    assert_eq!(verified["found"]["missing"], 0);
    assert_error(
        &cluster.command(1, "visibility", &["verify", "--namespace", "no-such-namespace"]),
        "no namespace",
    );

    assert!(cluster.node(1).stop().await.success());
    let lost = delete_visibility_rows(&cluster.node(1).dir.join("data").join("state"));
    assert!(lost.records > 0 && lost.index_rows > 0);
    cluster.node(1).start().expect("spawn the server");
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    let listed = api.list("WorkflowType = 'Listed'").await.expect("listed").len();
    assert!(
        i64::try_from(listed).expect("the count fits") < RUNS,
        "{listed} are listed"
    );

    let verified = json(&cluster.command(1, "visibility", &["verify", "-o", "json"]), 2);
    assert_eq!(verified["found"]["missing"], lost.records);
    let rebuilt = json(
        &cluster.command(1, "visibility", &["rebuild", "--namespace", "default", "-o", "json"]),
        0,
    );
    assert_eq!(
        (&rebuilt["found"]["missing"], &rebuilt["left"]["missing"]),
        (&lost.records.into(), &0.into())
    );
    let table = assert_success(&cluster.command(1, "visibility", &["verify"]));
    assert!(
        table.lines().any(|line| line.split_whitespace().eq(["missing", "0"])),
        "{table}"
    );
    assert_eq!(
        api.list("WorkflowType = 'Listed'").await.expect("listed").len(),
        usize::try_from(RUNS).expect("the count fits")
    );
    assert_eq!(api.count("WorkflowType = 'Listed'").await.expect("counted"), RUNS);
}

#[tier(long, idle)]
async fn new_indexes_are_built_in_the_background_and_used_only_when_complete() {
    const RUNS: usize = 60;
    let mut cluster = Cluster::start("new-indexes", 1).await;
    let api = Api::new(&cluster.addresses());
    for number in 0..RUNS {
        let queue = if number % 3 == 0 { "reports" } else { "main" };
        api.start(&format!("w-{number}"), "Listed", queue, &number, "once")
            .await
            .expect("started");
    }
    // The hold keeps the job from finishing before the searches.
    assert_success(&cluster.cli(1, &["hold"]));
    assert!(cluster.node(1).stop().await.success());
    assert_eq!(remove_task_queue_index(&cluster.node(1).data_dir().join("state")), RUNS);
    cluster.node(1).start().expect("spawn the server");
    let assert_searches = async |cluster: &Cluster| {
        let api = Api::new(&cluster.addresses());
        assert_eq!(
            api.count("TaskQueue = 'reports'").await.ok(),
            i64::try_from(RUNS / 3).ok()
        );
        assert_eq!(api.list("TaskQueue = 'reports'").await.expect("listed").len(), RUNS / 3);
        assert_eq!(api.list("ORDER BY TaskQueue DESC").await.expect("listed").len(), RUNS);
        assert_success(&cluster.command(1, "visibility", &["verify"]));
    };
    let wait_for_version = async |cluster: &Cluster, version: u32| {
        until("the version of the indexes", || async {
            let status = cluster.status().await?;
            ensure!(
                status
                    .nodes
                    .values()
                    .all(|reply| reply.node.as_ref().is_some_and(|node| node.ready))
            );
            ensure!(status.cluster.is_some_and(|cluster| cluster.index_version == version));
            Ok(())
        })
        .await;
    };
    wait_for_version(&cluster, 0).await;
    let api = Api::new(&cluster.addresses());
    let refused = api.count("TaskQueue = 'reports'").await.expect_err("no usable index");
    assert!(refused.message().contains("index has version 0"), "{refused}");

    assert_success(&cluster.cli(1, &["resume"]));
    cluster.split(2).await;
    wait_for_version(&cluster, 1).await;
    assert_searches(&cluster).await;
}

/// Deletes a stopped node's index of task queues, and marks its indexes as outdated. Returns the number of rows.
fn remove_task_queue_index(state: &std::path::Path) -> usize {
    let store = RocksStore::open(state, RocksOptions::small()).expect("the node is stopped");
    let mut batch = BatchBuilder::new();
    let mut rows = 0;
    let scanned = store.scan(&KeyRange::all(), Direction::Forward, &mut |key, value| {
        match Key::parse(key) {
            Ok((
                _,
                Key::Index {
                    attribute: Attribute::TaskQueue,
                    ..
                },
            )) => {
                batch.single_delete(key);
                rows += 1;
            }
            Ok((META_SLOT, Key::Cluster)) => {
                let cluster = record::Cluster::decode(value).expect("a cluster record");
                batch.put(
                    key,
                    &record::Cluster {
                        index_version: 0,
                        ..cluster
                    }
                    .encode_to_vec(),
                );
            }
            _ => {}
        }
        ControlFlow::Continue(())
    });
    scanned.expect("scan the store");
    store
        .write(&[batch.finish().expect("small")])
        .and_then(|()| store.flush())
        .expect("written");
    rows
}

struct Lost {
    records: u64,
    index_rows: u64,
}

/// Deletes every third visibility record and every fifth workflow type index row from a stopped node's store.
fn delete_visibility_rows(state: &std::path::Path) -> Lost {
    let store = RocksStore::open(state, RocksOptions::small()).expect("the node is stopped");
    let mut records = Vec::new();
    let mut index_rows = Vec::new();
    let everything = KeyRange::new(Vec::new(), vec![0xFF; 3]);
    let scanned = store.scan(&everything, Direction::Forward, &mut |key, _| {
        match Key::parse(key) {
            Ok((_, Key::Visibility { .. })) => records.push(key.to_vec()),
            Ok((
                _,
                Key::Index {
                    attribute: Attribute::WorkflowType,
                    ..
                },
            )) => index_rows.push(key.to_vec()),
            _ => {}
        }
        ControlFlow::Continue(())
    });
    scanned.expect("scan the store");
    let records: Vec<_> = records.into_iter().step_by(3).collect();
    let index_rows: Vec<_> = index_rows.into_iter().step_by(5).collect();
    let mut batch = BatchBuilder::new();
    records.iter().chain(&index_rows).for_each(|key| batch.delete(key));
    store
        .write(&[batch.finish().expect("a small batch")])
        .expect("delete the rows");
    store.flush().expect("flush the store");
    Lost {
        records: records.len() as u64,
        index_rows: index_rows.len() as u64,
    }
}
