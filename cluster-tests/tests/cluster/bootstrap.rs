//! Bootstrap steps run exactly once, even if the first start fails partway.

use std::collections::BTreeMap;
use std::fs;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::connect;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::temporal::api::enums::v1::IndexedValueType;
use bristlecone_proto::temporal::api::operatorservice::v1::{DeleteNamespaceRequest, ListSearchAttributesRequest};
use bristlecone_tier::tier;
use tonic::Code;
use tonic::transport::Channel;

use super::assert_success;
use super::data_directory::start_dev;

async fn operator(cluster: &Cluster) -> OperatorServiceClient<Channel> {
    let address = cluster.address(1);
    OperatorServiceClient::new(until("a connection", || connect(&address)).await)
}

async fn delete(cluster: &Cluster, namespace: &str, delay_seconds: i64) {
    let request = DeleteNamespaceRequest {
        namespace: namespace.to_string(),
        namespace_delete_delay: Some(prost_types::Duration {
            seconds: delay_seconds,
            nanos: 0,
        }),
        ..Default::default()
    };
    operator(cluster)
        .await
        .delete_namespace(request)
        .await
        .expect("deleted");
}

async fn attributes(cluster: &Cluster, namespace: &str) -> BTreeMap<String, i32> {
    let request = ListSearchAttributesRequest {
        namespace: namespace.to_string(),
    };
    let response = operator(cluster)
        .await
        .list_search_attributes(request)
        .await
        .expect(namespace);
    response.into_inner().custom_attributes.into_iter().collect()
}

#[tier(long, idle)]
async fn default_namespace_is_created_once_after_failed_first_start() {
    let mut cluster = Cluster::unstarted("bootstrap-once", 1);
    // The first start creates the cluster's metadata, and then fails to write its identity.
    let obstacle = cluster.node(1).data_dir().join("identity.new");
    fs::create_dir_all(&obstacle).expect("created");
    cluster.start_all();
    assert_eq!(cluster.node(1).wait_for_exit().await.code(), Some(1));
    fs::remove_dir(obstacle).expect("removed");
    cluster.start_all();
    let api = Api::new(&cluster.addresses());
    let run_id = api.start("kept", "W", "q", &(), "first").await.expect("started");

    delete(&cluster, "default", 86_400).await;
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_healthy().await;
    assert_eq!(
        api.namespace_id().await.expect_err("still deleted").code(),
        Code::NotFound
    );
    assert_success(&cluster.command(1, "namespace", &["undelete", "-n", "default"]));
    assert_eq!(
        api.describe("kept")
            .await
            .expect("the namespace is restored")
            .execution
            .expect("the value is set")
            .run_id,
        run_id
    );

    delete(&cluster, "default", 0).await;
    assert!(cluster.node(1).stop().await.success());
    cluster.start_all();
    cluster.wait_healthy().await;
    assert_eq!(
        api.namespace_id().await.expect_err("permanently deleted").code(),
        Code::NotFound
    );
}

#[tier(ci, idle)]
async fn start_dev_creates_requested_namespaces_without_blocking_undelete() {
    let mut cluster = Cluster::unstarted("bootstrap-dev", 1);
    let flags = |text: &str| text.split(' ').map(String::from).collect();
    cluster.node(1).flags = flags("-n kept -n gone --search-attribute Color=Keyword");
    let api = start_dev(cluster.node(1)).await;
    let id = api.namespace_id().await.expect("exists");
    delete(&cluster, "default", 86_400).await;
    delete(&cluster, "gone", 0).await;
    cluster.kill_all();

    cluster.node(1).flags = flags("-n kept -n gone -n new --search-attribute Color=Text --search-attribute Size=Int");
    start_dev(cluster.node(1)).await;
    let with_color = |kind: IndexedValueType| {
        BTreeMap::from([
            ("Color".to_string(), kind.into()),
            ("Size".to_string(), IndexedValueType::Int.into()),
        ])
    };
    assert_eq!(
        attributes(&cluster, "kept").await,
        with_color(IndexedValueType::Keyword)
    );
    assert_eq!(attributes(&cluster, "gone").await, with_color(IndexedValueType::Text));
    assert_eq!(attributes(&cluster, "new").await, with_color(IndexedValueType::Text));
    assert_success(&cluster.command(1, "namespace", &["undelete", "-n", "default"]));
    assert_eq!(api.namespace_id().await.expect("the namespace is restored"), id);
}
