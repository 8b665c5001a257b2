//! The archival settings of namespaces and of nodes.

use std::process::Stdio;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::archival;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::temporal::api::enums::v1::ArchivalState::{self, Disabled, Enabled};
use bristlecone_proto::temporal::api::workflowservice::v1::{DescribeNamespaceRequest, RegisterNamespaceRequest};
use bristlecone_tier::tier;

use super::{DAY, Directory, call, wait_for_warning, wait_temporal_done, wait_temporal_error, wait_temporal_success};
use crate::assert_error;

#[tier(ci, idle, needs(temporal_cli))]
async fn a_uri_is_checked_before_it_is_set_and_never_changes() {
    let mut cluster = Cluster::unstarted("archival-settings", 1);
    let root = Directory::new(archival::shared_directory(&mut cluster));
    let default = format!("{}/default", root.uri);
    let node_dir = format!("file://{}", cluster.node(1).dir.display());
    let in_data_dir = format!("file://{}/archive", cluster.node(1).data_dir().display());
    for (uri, message) in [
        ("ftp://host/path", "--archival-uri: invalid"),
        (&in_data_dir, "inside the data directory"),
    ] {
        let output = cluster
            .node(1)
            .command()
            .args(["--archival-uri", uri])
            .stdin(Stdio::null())
            .output();
        assert_error(&output.expect("run the server"), message);
    }

    // The node starts although its default URI is unusable, because a file is in the way.
    std::fs::write(&root.path, "").expect("write a file");
    archival::configure(&mut cluster, &default);
    let flags = ["--archival-allow", &node_dir, "--archival-default", "history"];
    cluster.node(1).flags.extend(flags.map(String::from));
    cluster.start_all();
    cluster.wait_healthy().await;
    wait_for_warning(&cluster, "cannot use its --archival-uri").await;
    let api = Api::new(&cluster.addresses());
    let address = cluster.address(1);
    let update = |arguments: &str| format!("operator namespace update -n default {arguments}");
    wait_temporal_success(&address, &update("--history-archival-state disabled")).await;
    wait_temporal_error(
        &address,
        &update("--history-archival-state enabled"),
        "cannot use the archival URI",
    )
    .await;
    std::fs::remove_file(&root.path).expect("remove the file");
    let in_other_archive = format!("{default}/{}", api.namespace_id().await.expect("the namespace"));
    for (uri, message) in [
        ("file:///etc", "--archival-allow"),
        (&format!("{default}-2"), "--archival-allow"),
        (&format!("{default}/../up"), "invalid object store URI"),
        ("s3://key:hunter2@bucket", "must not contain credentials"),
        (&in_other_archive, "another namespace's archive"),
        (&in_data_dir, "inside the data directory"),
    ] {
        let error = wait_temporal_error(&address, &update(&format!("--history-uri {uri}")), message).await;
        assert!(!error.contains("hunter2"));
    }
    assert_eq!(
        settings(&api, "default").await,
        [(Disabled, String::new()), (Disabled, String::new())]
    );

    let own = format!("{node_dir}/own");
    wait_temporal_success(
        &address,
        &update(&format!("--history-archival-state enabled --visibility-uri {own}")),
    )
    .await;
    assert_eq!(
        settings(&api, "default").await,
        [(Enabled, default.clone()), (Disabled, own.clone())]
    );
    wait_temporal_error(
        &address,
        &update(&format!("--history-uri {own}")),
        "Cannot update existing archival URI",
    )
    .await;
    let switch = update("--history-archival-state disabled --visibility-archival-state enabled");
    wait_temporal_success(&address, &switch).await;
    assert_eq!(
        settings(&api, "default").await,
        [(Disabled, default.clone()), (Enabled, own)]
    );

    // The CLI always sets a state, so only other clients get the cluster's default.
    wait_temporal_done(&address, "operator namespace create -n by-cli", "already exists").await;
    assert_eq!(
        settings(&api, "by-cli").await,
        [(Disabled, String::new()), (Disabled, String::new())]
    );
    let register = RegisterNamespaceRequest {
        namespace: "by-api".into(),
        workflow_execution_retention_period: DAY.try_into().ok(),
        ..Default::default()
    };
    // A retry finds the namespace registered.
    drop(call!(api, register_namespace, register));
    assert_eq!(
        settings(&api, "by-api").await,
        [(Enabled, default), (Disabled, String::new())]
    );
}

#[tier(ci, idle)]
async fn a_development_server_allows_any_directory() {
    let mut cluster = Cluster::unstarted("archival-dev", 1);
    let uri = archival::shared_directory(&mut cluster);
    let command = cluster.node(1).dev_command();
    cluster
        .node(1)
        .start_command(command, |_| {})
        .expect("start the server");
    until("the server", || cluster.status()).await;
    let api = Api::new(&cluster.addresses());
    archival::enable(&api, &uri, DAY).await;
    assert_eq!(
        settings(&api, "default").await,
        [(Enabled, uri.clone()), (Enabled, uri)]
    );
}

/// Returns the state and URI of a namespace's history archival and of its visibility archival.
async fn settings(api: &Api, namespace: &str) -> [(ArchivalState, String); 2] {
    let request = DescribeNamespaceRequest {
        namespace: namespace.into(),
        ..Default::default()
    };
    let config = call!(api, describe_namespace, request)
        .expect("describe the namespace")
        .config
        .unwrap_or_default();
    [
        (config.history_archival_state(), config.history_archival_uri.clone()),
        (
            config.visibility_archival_state(),
            config.visibility_archival_uri.clone(),
        ),
    ]
}
