//! Makes runs close, get archived and expire within seconds.
//!
//! A test calls [`configure`] before it starts its nodes, then [`enable`], [`close_run`] and [`wait_purged`]. All of
//! them act on [`NAMESPACE`].

use std::process::Output;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::enums::v1::ArchivalState;
use bristlecone_proto::temporal::api::namespace::v1::NamespaceConfig;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, TerminateWorkflowExecutionRequest, UpdateNamespaceRequest,
};
use serde::Serialize;
use serde_json::Value;
use tonic::{Code, Status};

use crate::api::{Api, NAMESPACE, execution};
use crate::wait::until;
use crate::{Cluster, needs};

/// Dynamic settings with which a closed run is archived and, with a retention of one second, purged within seconds.
pub const FAST_SETTINGS: [&str; 5] = [
    "system.namespaceMinRetentionLocal=1s",
    "bristlecone.retentionGracePeriod=0s",
    "bristlecone.resumeGracePeriod=1s",
    "history.retentionTimerJitterDuration=250ms",
    "history.archivalProcessorArchiveDelay=100ms",
];
/// The shortest retention that [`FAST_SETTINGS`] allows.
pub const SHORT_RETENTION: Duration = Duration::from_secs(1);

/// Gives every node of an unstarted cluster [`FAST_SETTINGS`], and `default_uri` unless that is empty.
pub fn configure(cluster: &mut Cluster, default_uri: &str) {
    for number in cluster.numbers() {
        let flags = &mut cluster.node(number).flags;
        flags.extend(["--set".to_owned(), FAST_SETTINGS.join(",")]);
        if !default_uri.is_empty() {
            flags.extend(["--archival-uri".to_owned(), default_uri.to_owned()]);
        }
    }
}

/// Returns the `file://` URI of a directory that all nodes share, and that is deleted with the cluster.
pub fn shared_directory(cluster: &mut Cluster) -> String {
    format!("file://{}", cluster.node(1).dir.with_file_name("archive").display())
}

/// Enables history and visibility archival to `uri`, or to the default URI if that is empty, and sets the retention.
///
/// # Panics
/// Panics if the cluster does not accept that within [`TIMEOUT`](crate::wait::TIMEOUT).
pub async fn enable(api: &Api, uri: &str, retention: Duration) {
    // A stall can make the check of the URI time out.
    until("archival to be enabled", || update(api, enabled(uri, retention))).await;
}

/// Returns the settings that [`enable`] applies.
pub fn enabled(uri: &str, retention: Duration) -> NamespaceConfig {
    NamespaceConfig {
        history_archival_state: ArchivalState::Enabled.into(),
        history_archival_uri: uri.to_owned(),
        visibility_archival_state: ArchivalState::Enabled.into(),
        visibility_archival_uri: uri.to_owned(),
        workflow_execution_retention_ttl: retention.try_into().ok(),
        ..NamespaceConfig::default()
    }
}

/// Sets the retention.
///
/// # Panics
/// Panics if the cluster rejects it.
pub async fn set_retention(api: &Api, retention: Duration) {
    let config = NamespaceConfig {
        workflow_execution_retention_ttl: retention.try_into().ok(),
        ..Default::default()
    };
    update(api, config).await.expect("set the retention");
}

/// Updates the fields that `config` sets.
///
/// # Errors
/// See [`Api::call`].
pub async fn update(api: &Api, config: NamespaceConfig) -> Result<(), Status> {
    let request = UpdateNamespaceRequest {
        namespace: NAMESPACE.into(),
        config: Some(config),
        ..Default::default()
    };
    api.call(request, |mut client, request| async move {
        client.update_namespace(request).await
    })
    .await
    .map(drop)
}

/// Starts a workflow of type `W` with `input`, terminates it, and returns its run id. The workflow id must be new.
///
/// # Panics
/// Panics if the cluster rejects either call.
pub async fn close_run(api: &Api, workflow_id: &str, input: &impl Serialize) -> String {
    let run_id = api
        .start(workflow_id, "W", "unpolled", input, workflow_id)
        .await
        .expect("start a workflow");
    terminate(api, workflow_id, &run_id).await;
    run_id
}

/// Terminates a run, unless it is closed.
///
/// # Panics
/// Panics if the cluster rejects the call.
pub async fn terminate(api: &Api, workflow_id: &str, run_id: &str) {
    let request = TerminateWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(execution(workflow_id, run_id)),
        ..Default::default()
    };
    let outcome = api.call(request, |mut client, request| async move {
        client.terminate_workflow_execution(request).await
    });
    // A retry finds the run closed.
    if let Err(status) = outcome.await {
        assert_eq!(status.code(), Code::NotFound, "{status}");
    }
}

/// Returns whether the cluster itself still stores a run.
///
/// # Panics
/// Panics if the cluster does not say.
pub async fn is_stored(api: &Api, workflow_id: &str, run_id: &str) -> bool {
    let execution = Some(execution(workflow_id, run_id));
    let request = DescribeWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        execution,
    };
    match api
        .call(request, |mut client, request| async move {
            client.describe_workflow_execution(request).await
        })
        .await
    {
        Ok(_) => true,
        Err(status) if status.code() == Code::NotFound => false,
        Err(status) => panic!("cannot describe {workflow_id}: {status}"),
    }
}

/// Waits until retention has purged a run.
///
/// # Panics
/// Panics if that takes longer than [`TIMEOUT`](crate::wait::TIMEOUT).
pub async fn wait_purged(api: &Api, workflow_id: &str, run_id: &str) {
    until("retention to purge a run", || async {
        if is_stored(api, workflow_id, run_id).await {
            Err(workflow_id)
        } else {
            Ok(())
        }
    })
    .await;
}

/// Waits until `bristlecone archive status` on a node covers all shards and its entry for [`NAMESPACE`] satisfies
/// `holds`, and returns that entry.
///
/// # Panics
/// Panics if that takes longer than [`TIMEOUT`](crate::wait::TIMEOUT).
pub async fn wait_status(cluster: &Cluster, number: usize, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    until(what, || async {
        let output = cluster.command(number, "archive", &["status", "--namespace", NAMESPACE, "-o", "json"]);
        let status: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
        let namespace = &status["namespaces"][0];
        ensure!(
            status["missing_shards"].as_array().is_some_and(Vec::is_empty) && holds(namespace),
            "{status}"
        );
        Ok(namespace.clone())
    })
    .await
}

/// Waits until no run is due for archival.
///
/// # Panics
/// Panics if that takes longer than [`TIMEOUT`](crate::wait::TIMEOUT).
pub async fn wait_archived(cluster: &Cluster, number: usize) {
    wait_status(cluster, number, "an empty archival backlog", |status| {
        status["backlog"] == 0
    })
    .await;
}

/// Runs the `temporal` CLI against a node. `arguments` are separated by spaces.
pub fn temporal(address: &str, arguments: &str) -> Output {
    let mut command = needs::program("temporal_cli", "temporal");
    command
        .args(arguments.split_whitespace())
        .args(["--address", address])
        .output()
        .expect("run the temporal CLI")
}
