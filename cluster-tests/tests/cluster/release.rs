//! `bristlecone quarantine release` lets a quarantined workflow continue.

use std::path::Path;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_proto::{Message, record};
use bristlecone_storage::state::keys::{EntityRow, Id, Key, slot_of};
use bristlecone_storage::state::{BatchBuilder, Read, RocksOptions, RocksStore, StateStore};
use bristlecone_tier::tier;
use tonic::Code;

use super::{assert_error, assert_success};

#[tier(ci, idle)]
async fn releases_quarantined_workflow() {
    let mut cluster = Cluster::start("release", 1).await;
    let api = Api::new(&cluster.addresses());
    api.start("w", "W", "unpolled", &(), "once").await.expect("started");
    let namespace_id = api.namespace_id().await.expect("look up the namespace id");
    assert!(cluster.node(1).stop().await.success());
    quarantine(
        &cluster.node(1).data_dir().join("state"),
        &namespace_id,
        "w",
        "a step failed",
    );
    cluster.start_all();
    cluster.wait_healthy().await;

    let rejection = api
        .signal("w", "s", &1, "first")
        .await
        .expect_err("the workflow is quarantined");
    assert_eq!(rejection.code(), Code::FailedPrecondition);
    assert!(rejection.message().contains("a step failed"), "{rejection}");
    assert_error(
        &cluster.command(1, "quarantine", &["release", "-w", "another"]),
        "no such workflow",
    );
    assert_success(&cluster.command(1, "quarantine", &["release", "-w", "w"]));
    api.signal("w", "s", &1, "second")
        .await
        .expect("the workflow is released");
}

/// Marks an entity as quarantined, as a shard does after its steps have failed.
fn quarantine(state: &Path, namespace_id: &str, workflow_id: &str, reason: &str) {
    let store = RocksStore::open(state, RocksOptions::small()).expect("the node has stopped");
    let key = Key::Entity {
        namespace: Id::new(namespace_id),
        workflow: workflow_id.into(),
        row: EntityRow::Record,
    };
    let key = key.encode(slot_of(namespace_id, workflow_id));
    let entity = record::Entity::decode(store.get(&key).expect("readable").expect("the path exists"))
        .expect("decode the entity");
    let mut batch = BatchBuilder::new();
    batch.put(
        &key,
        &record::Entity {
            quarantined: reason.into(),
            ..entity
        }
        .encode_to_vec(),
    );
    store
        .write(&[batch.finish().expect("small")])
        .and_then(|()| store.flush())
        .expect("writable");
}
