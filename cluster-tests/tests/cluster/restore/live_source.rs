//! A cluster is restored while its source goes on working.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::backup::Backups;
use bristlecone_cluster_tests::wait::until;
use bristlecone_cluster_tests::{Cluster, archival};
use bristlecone_proto::temporal::api::workflowservice::v1::ListArchivedWorkflowExecutionsRequest;
use bristlecone_tier::tier;

use super::backup_uri;
use crate::{json, wait_cli_error};

#[tier(long, idle)]
async fn later_runs_of_a_running_source_need_consent_and_are_marked_in_the_archive() {
    let mut source = Cluster::unstarted("live-source", 1);
    let archive = archival::shared_directory(&mut source);
    archival::configure(&mut source, &archive);
    let backups = Backups {
        uri: backup_uri(&mut source),
        key_file: None,
        environment: Vec::new(),
    };
    backups.prepare(&mut source);
    source.start_all();
    source.wait_healthy().await;
    let old = Api::new(&source.addresses());
    archival::enable(&old, "", Duration::from_secs(3_600)).await;
    archival::close_run(&old, "before", &()).await;
    for id in ["closed-by-source", "closed-while-held"] {
        old.start(id, "W", "q", &(), id).await.expect("started");
    }
    backups.run(&source, &[]).await;
    let mut cluster = Cluster::unstarted("live-restored", 1);
    archival::configure(&mut cluster, &archive);
    crate::assert_success(&cluster.restore(1, &["--from", &backups.uri]));
    cluster.start_all();
    cluster.wait_healthy().await;
    let new = Api::new(&cluster.addresses());
    archival::terminate(&new, "closed-while-held", "").await;
    archival::terminate(&old, "closed-by-source", "").await;
    archival::close_run(&old, "unknown", &()).await;
    archival::wait_archived(&source, 1).await;

    wait_cli_error(&cluster, 1, &["resume"], "owns the workflows").await;
    let source_id = source.cluster_id(1).await;
    let take_over = |flags: &[&str]| {
        let arguments = [&["take-over", "--from", source_id.as_str(), "-o", "json"][..], flags].concat();
        cluster.cli(1, &arguments)
    };
    // The source keeps running until the operator has seen the loss.
    backups.run(&source, &[]).await;
    let early = json(&take_over(&[]), 2);
    assert!(early["loss"].to_string().contains("not been told to stop"), "{early}");
    // It answers the stop with a final point, whose further writes need consent too.
    let code = early["accept_loss"].as_str().expect("a code");
    let loss = json(&take_over(&["--accept-loss", code]), 2);
    assert!(loss["loss"].to_string().contains("restore that point"), "{loss}");
    json(&take_over(&["--accept-loss", "000000"]), 2);
    let code = loss["accept_loss"].as_str().expect("a code");
    assert_eq!(json(&take_over(&["--accept-loss", code]), 0)["has_every_write"], false);
    wait_cli_error(&source, 1, &["resume"], "owns the workflows").await;
    source.kill_all();

    let request = ListArchivedWorkflowExecutionsRequest {
        namespace: NAMESPACE.into(),
        ..Default::default()
    };
    let mut runs = until("four archived runs", || async {
        let listed = new.call(request.clone(), |mut client, request| async move {
            client.list_archived_workflow_executions(request).await
        });
        let runs = listed.await?.executions;
        ensure!(runs.len() == 4, "{runs:?}");
        Ok(runs)
    })
    .await;
    runs.retain(|run| {
        run.memo
            .as_ref()
            .is_some_and(|memo| memo.fields.contains_key("BristleconeDiscardedByRestoreTo"))
    });
    let marked: Vec<String> = runs
        .into_iter()
        .filter_map(|run| Some(run.execution?.workflow_id))
        .collect();
    assert_eq!(marked, ["unknown", "closed-by-source"]);
}
