//! Archives and backups in each kind of cloud store, and the errors for a store that is configured wrongly.

use std::process::{Command, Output};

use anyhow::ensure;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, closes, execution};
use bristlecone_cluster_tests::archival::{self, SHORT_RETENTION, close_run, wait_purged};
use bristlecone_cluster_tests::node::{free_port, server_binary};
use bristlecone_cluster_tests::object_store::BUCKET;
use bristlecone_cluster_tests::wait::until;
use bristlecone_cluster_tests::{Cluster, ObjectStore, scrape};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, ListArchivedWorkflowExecutionsRequest,
};
use bristlecone_tier::tier;

use super::{assert_error, assert_success, stderr, wait_output};

#[tier(ci, needs(minio))]
async fn s3_holds_archives_and_backups() {
    let store = ObjectStore::s3().await;
    let wrong = Mistake {
        variable: "AWS_SECRET_ACCESS_KEY",
        value: "d3Jvbmc=",
        error: "SignatureDoesNotMatch",
    };
    exercise(&store, &store.uri("backups"), wrong, None).await;

    let untrusted = offline(&store, &["backup", "list", "--from", &store.uri("backups")])
        .env_remove("AWS_CA_BUNDLE")
        .output();
    assert_error(&untrusted.expect("run the CLI"), "name its CA in AWS_CA_BUNDLE");
}

#[tier(long, needs(azurite))]
async fn azure_holds_archives_and_backups() {
    let store = ObjectStore::azure().await;
    let wrong = Mistake {
        variable: "AZURE_STORAGE_ACCOUNT_KEY",
        value: "d3Jvbmc=",
        error: "check the credentials",
    };
    exercise(&store, &store.uri("backups?env=sas"), wrong, None).await;
}

#[tier(long, needs(seaweedfs))]
async fn gcs_holds_archives_and_backups() {
    let store = ObjectStore::gcs().await;
    let wrong = Mistake {
        variable: "GOOGLE_SKIP_SIGNATURE",
        value: "false",
        error: "found no credentials",
    };
    exercise(&store, &store.uri("backups"), wrong, Some("it overwrote an object")).await;
}

#[tier(long, idle, needs(seaweedfs))]
async fn a_store_that_lets_concurrent_creates_win_is_reported_and_still_holds_backups() {
    let store = ObjectStore::racy_s3().await;
    let uri = store.uri("backups");
    let mut cluster = Cluster::unstarted("racy-store", 1);
    store.configure(cluster.node(1));
    cluster.start_all();
    cluster.wait_healthy().await;

    // The server loses most races, but not all.
    until("the failed test", || async {
        let output = cluster.command(1, "backup", &["schedule", "--to", &uri]);
        let is_reported = output.status.success() && stderr(&output).contains("concurrent writers create the same");
        if is_reported { Ok(()) } else { Err(output) }
    })
    .await;
    wait_output(|| cluster.command(1, "backup", &["run"]), "a backup", "").await;
}

/// A wrong value of a variable, and the error that it causes.
struct Mistake {
    variable: &'static str,
    value: &'static str,
    error: &'static str,
}

/// Archives a run and reads it back, and restores a backup from `backups` into a new cluster. `defect` is what
/// the test of the store's conditional writes must find.
async fn exercise(store: &ObjectStore, backups: &str, mistake: Mistake, defect: Option<&str>) {
    let archive = store.uri("an archive");
    let port = free_port();
    let mistaken = store.uri("backups?env=wrong");
    let missing = store.uri("backups").replace(BUCKET, "missing");
    let mut cluster = Cluster::unstarted("object-store", 1);
    archival::configure(&mut cluster, &archive);
    let node = cluster.node(1);
    node.flags.extend([
        format!("--metrics-port={port}"),
        format!("--archival-allow={mistaken},{missing}"),
    ]);
    store.configure(node);
    for (name, value) in store.env() {
        let value = if name == mistake.variable {
            mistake.value.to_string()
        } else {
            value
        };
        node.environment.push((format!("WRONG_{name}"), value.into()));
    }
    // Nothing listens there, and the home directory has no credentials.
    let metadata = format!("127.0.0.1:{}", free_port());
    node.environment
        .extend(["GCE_METADATA_HOST", "GCE_METADATA_IP"].map(|name| (name.into(), (&metadata).into())));
    node.environment.push(("HOME".into(), node.dir.clone()));
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());

    wait_rejected(&cluster, &api, &mistaken, mistake.error).await;
    wait_rejected(&cluster, &api, &missing, "missing does not exist: create it").await;

    archival::enable(&api, "", SHORT_RETENTION).await;
    let run_id = close_run(&api, "closed/ü", &"input").await;
    wait_purged(&api, "closed/ü", &run_id).await;
    assert_archived(&api, &run_id).await;
    assert_success(&run(store, &["archive", "verify", "--from", &archive]));

    // The second backup adds only log segments, which a restore finds by listing.
    for workflow_id in ["in the base", "in the log"] {
        api.start(workflow_id, "W", "unpolled", &"x".repeat(100_000), workflow_id)
            .await
            .expect("start a workflow");
        until("a backup", || async {
            let output = cluster.command(1, "backup", &["run", "--to", backups]);
            if output.status.success() { Ok(()) } else { Err(output) }
        })
        .await;
    }
    assert_success(&run(store, &["backup", "verify", "--from", backups]));
    until("the test of conditional writes", || async {
        let output = cluster.command(1, "backup", &["schedule", "--to", backups]);
        let notes = stderr(&output);
        ensure!(
            output.status.success() && !notes.contains("could not be tested"),
            "{notes}"
        );
        match defect {
            Some(defect) => assert!(notes.contains(defect), "{notes}"),
            None => assert!(!notes.contains("conditional writes"), "{notes}"),
        }
        Ok(())
    })
    .await;
    let scheme = archive.split(':').next().expect("a scheme");
    let written = format!("object_store_bytes{{scheme=\"{scheme}\",operation=\"put\"}}");
    until("the metric", || async {
        scrape::metric(port, &written).await.ok_or(&written)
    })
    .await;

    store.stop();
    let unreachable = run(store, &["backup", "list", "--from", backups, "--retry-for", "1s"]);
    assert_error(&unreachable, "check the endpoint and the network path");
    store.start();
    cluster.kill_all();
    let printed = stderr(&unreachable) + &cluster.node(1).log();
    for (name, value) in store
        .env()
        .into_iter()
        .filter(|(name, _)| name.ends_with("_KEY") || name.ends_with("_TOKEN"))
    {
        assert!(
            !printed.contains(&value) && !printed.contains("sig="),
            "{name} was printed"
        );
    }

    let mut restored = Cluster::unstarted("object-store-restored", 1);
    archival::configure(&mut restored, &archive);
    store.configure(restored.node(1));
    assert_success(&restored.restore(1, &["--from", backups]));
    restored.start_all();
    restored.wait_healthy().await;
    let api = Api::new(&restored.addresses());
    assert_eq!(api.count("").await.expect("count the workflows"), 2);
    assert_archived(&api, &run_id).await;
}

/// Waits until both a backup to `uri` and archival to it are rejected with `error`. A stall can cause other errors.
async fn wait_rejected(cluster: &Cluster, api: &Api, uri: &str, error: &str) {
    until(error, || async {
        let scheduled = cluster.command(1, "backup", &["schedule", "--to", uri]);
        assert!(!scheduled.status.success());
        ensure!(stderr(&scheduled).contains(error), "{scheduled:?}");
        let enabled = archival::update(api, archival::enabled(uri, SHORT_RETENTION)).await;
        let status = enabled.expect_err("the store cannot be used");
        ensure!(status.message().contains(error), "{status}");
        Ok(())
    })
    .await;
}

async fn assert_archived(api: &Api, run_id: &str) {
    let execution = Some(execution("closed/ü", run_id));
    let request = GetWorkflowExecutionHistoryRequest {
        namespace: NAMESPACE.into(),
        execution,
        ..Default::default()
    };
    let read = api.call(request, |mut client, request| async move {
        client.get_workflow_execution_history(request).await
    });
    let events = read
        .await
        .expect("the archived history")
        .history
        .unwrap_or_default()
        .events;
    assert!(events.last().is_some_and(closes), "{events:?}");
    let request = ListArchivedWorkflowExecutionsRequest {
        namespace: NAMESPACE.into(),
        ..Default::default()
    };
    let listed = api.call(request, |mut client, request| async move {
        client.list_archived_workflow_executions(request).await
    });
    assert_eq!(listed.await.expect("list the archive").executions.len(), 1);
}

/// Runs a command that reads the store without a cluster.
fn run(store: &ObjectStore, arguments: &[&str]) -> Output {
    offline(store, arguments).output().expect("run the CLI")
}

fn offline(store: &ObjectStore, arguments: &[&str]) -> Command {
    let mut command = Command::new(server_binary());
    command.args(arguments).envs(store.env());
    command
}
