//! A cluster is restored while its source goes on working.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::backup::{self, Backups};
use bristlecone_cluster_tests::cluster::RECOVERY_TIMEOUT;
use bristlecone_cluster_tests::wait::sleep_for;
use bristlecone_cluster_tests::{Cluster, archival, until};
use bristlecone_proto::admin::ResumeClusterRequest;
use bristlecone_proto::grpc::AdminServiceClient;
use bristlecone_proto::temporal::api::workflowservice::v1::ListArchivedWorkflowExecutionsRequest;
use bristlecone_tier::tier;

use super::backup_uri;
use crate::{stderr, wait_cli_error, wait_cli_success};

#[tier(ci, idle)]
async fn a_running_source_prevents_the_resume_and_its_later_runs_are_marked_in_the_archive() {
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

    // The source stores no points, but responds.
    wait_cli_error(&cluster, 1, &["resume"], "is still running at").await;
    // The server's own check needs no connection to the source.
    backups.schedule(&source, &["--continuous"]).await;
    old.start("busy", "W", "q", &(), "busy").await.expect("started");
    backup::wait_current(&source).await;
    // The check waits up to 15 s for the next point, so this channel has no timeout.
    let mut admin = AdminServiceClient::connect(format!("http://{}", cluster.address(1)))
        .await
        .expect("connected");
    let work = async {
        for number in 0..600 {
            old.signal("busy", "s", &(), &number.to_string())
                .await
                .expect("signalled");
            sleep_for(Duration::from_millis(100)).await;
        }
    };
    let request = ResumeClusterRequest {
        no_take_over: true,
        ..Default::default()
    };
    let refusal = tokio::select! {
        outcome = admin.resume_cluster(request) => outcome.expect_err("the source runs"),
        () = work => panic!("the check does not end"),
    };
    assert!(refusal.message().contains("it stored a restore point"), "{refusal}");
    source.kill_all();
    std::fs::remove_dir_all(source.node(1).dir.join("backups")).expect("writable");
    assert!(stderr(&wait_cli_success(&cluster, 1, &["resume", "--no-take-over"]).await).contains("cannot check"));

    let request = ListArchivedWorkflowExecutionsRequest {
        namespace: NAMESPACE.into(),
        ..Default::default()
    };
    let mut runs = until("four archived runs", RECOVERY_TIMEOUT, || async {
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
