//! Archives that are lost or moved, and deleting runs from an archive.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Output};

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::archival::{
    self, SHORT_RETENTION, close_run, is_stored, wait_archived, wait_purged, wait_status,
};
use bristlecone_cluster_tests::backup::Backups;
use bristlecone_cluster_tests::node::server_binary;
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_tier::tier;
use futures::future::join_all;

use super::{DAY, Directory, archived_history, archived_run_ids, count_histories, is_failing, stderr, stdout};

#[tier(ci, idle)]
async fn the_runs_of_a_lost_archive_are_kept_and_archived_again() {
    let (cluster, api, root) = start("archive-lost").await;
    let store = Directory::new(format!("{root}/east/team"));
    let runs = archive_runs(&cluster, &api, &["a", "b", "c"]).await;
    fs::remove_dir_all(&store.path).expect("lose the archive");
    archival::set_retention(&api, SHORT_RETENTION).await;
    let status = wait_status(&cluster, 1, "the failure", |status| {
        status["backlog"] == 3 && is_failing(status)
    })
    .await;
    assert!(is_stored(&api, "a", &runs[0].1).await);

    let remedy = format!("relocate --from {0} --to {0} --allow-empty", store.uri);
    assert!(status["errors"].to_string().contains(&remedy), "{status}");
    wait_output(&cluster, &remedy, "HISTORY URI").await;
    assert_only_archived(&api, &store, &runs).await;
}

#[tier(ci, idle)]
async fn a_relocated_archive_is_read_and_gets_the_runs_that_its_copy_lacks() {
    let (cluster, api, root) = start("archive-relocated").await;
    let [east, west] = ["east", "west"].map(|site| Directory::new(format!("{root}/{site}")));
    let mut runs = archive_runs(&cluster, &api, &["copied"]).await;
    assert_only_archived(&api, &Directory::new(format!("{root}/east/team")), &runs).await;
    archival::set_retention(&api, DAY).await;
    assert!(
        Command::new("cp")
            .arg("-r")
            .args([&east.path, &west.path])
            .status()
            .expect("run cp")
            .success()
    );
    runs.extend(archive_runs(&cluster, &api, &["not copied"]).await);
    east.stop();

    for (from, to, message) in [
        ("eas", west.uri.as_str(), "no namespace archives to"),
        ("east", "file:///elsewhere", "is not allowed"),
        ("east", &format!("{root}/east/inner"), "inside the other"),
        ("east", &format!("{root}/typo"), "has no copy of the archive"),
        ("east", &west.uri, "/west/team"),
    ] {
        wait_output(&cluster, &format!("relocate --from {root}/{from} --to {to}"), message).await;
    }
    runs.extend(archive_runs(&cluster, &api, &["later"]).await);
    assert_only_archived(&api, &Directory::new(format!("{root}/west/team")), &runs).await;
    assert!(!east.path.exists());
}

#[tier(ci, idle)]
async fn a_deleted_run_is_not_listed_and_not_archived_again() {
    let (cluster, api, root) = start("archive-deleted").await;
    let store = Directory::new(format!("{root}/east/team"));
    let mut runs = archive_runs(&cluster, &api, &["a", "b", "c", "d", "e", "f"]).await;
    let kept = runs.split_off(2);
    for (arguments, succeeds, histories) in [
        ("-w a", false, 6),
        ("-w a --run-id=", false, 6),
        ("-w unknown --all-runs", false, 6),
        (&format!("-w a -r {}", runs[1].1), false, 6),
        ("-w a --all-runs --dry-run", true, 6),
        ("-w a --all-runs", false, 6),
        ("-w a --all-runs --yes", true, 5),
        (&format!("-w b -r {}", runs[1].1), true, 4),
    ] {
        let output = offline(&store, &format!("delete {arguments}"));
        assert_eq!(
            (output.status.success(), count_histories(&store.path)),
            (succeeds, histories),
            "{output:?}"
        );
    }
    assert_eq!(archived_run_ids(&api).await.len(), kept.len());
    archival::set_retention(&api, SHORT_RETENTION).await;
    join_all(runs.iter().map(|(id, run_id)| wait_purged(&api, id, run_id))).await;
    assert_only_archived(&api, &store, &kept).await;
}

#[tier(long, idle)]
async fn a_restored_cluster_does_not_upload_a_deleted_run_again() {
    let (mut cluster, api, root) = start("archive-restored").await;
    let store = Directory::new(format!("{root}/east/team"));
    let mut runs = archive_runs(&cluster, &api, &["first"]).await;
    store.stop();
    runs.extend([
        ("deleted", close_run(&api, "deleted", &()).await),
        ("kept", close_run(&api, "kept", &()).await),
    ]);
    wait_status(&cluster, 1, "the backlog", |status| {
        status["backlog"] == 2 && is_failing(status)
    })
    .await;
    let backups = Backups {
        uri: format!("{root}-backups"),
        key_file: None,
        environment: Vec::new(),
    };
    backups.run(&cluster, &[]).await;
    store.start();
    wait_archived(&cluster, 1).await;
    cluster.kill_all();
    let unmounted = offline(
        &store,
        &format!("delete -w deleted --all-runs -y --visibility-from {root}/unmounted"),
    );
    crate::assert_error(&unmounted, "there is no archive at");
    crate::assert_success(&offline(&store, "delete -w deleted --all-runs --yes"));

    let mut restored = Cluster::unstarted("archive-restored-2", 1);
    archival::configure(&mut restored, &root);
    crate::assert_success(&restored.restore(1, &["--from", &backups.uri]));
    restored.start_all();
    restored.resume().await;
    wait_archived(&restored, 1).await;
    runs.remove(1);
    assert_only_archived(&Api::new(&restored.addresses()), &store, &runs).await;
}

/// Starts a node whose namespace archives to `east/team` below the returned URI.
async fn start(name: &str) -> (Cluster, Api, String) {
    let mut cluster = Cluster::unstarted(name, 1);
    let root = archival::shared_directory(&mut cluster);
    archival::configure(&mut cluster, &root);
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    archival::enable(&api, &format!("{root}/east/team"), DAY).await;
    (cluster, api, root)
}

/// Returns the workflow id and the run id of each new run.
async fn archive_runs(cluster: &Cluster, api: &Api, ids: &[&'static str]) -> Vec<(&'static str, String)> {
    let runs = join_all(ids.iter().map(async |id| (*id, close_run(api, id, &()).await))).await;
    until_costly("the records", || async {
        let listed = archived_run_ids(api).await;
        if runs.iter().all(|(_, run_id)| listed.contains(run_id)) {
            Ok(())
        } else {
            Err(listed)
        }
    })
    .await;
    wait_archived(cluster, 1).await;
    runs
}

/// Lets `runs` expire, and checks that the archive is intact and has exactly them.
async fn assert_only_archived(api: &Api, store: &Directory, runs: &[(&str, String)]) {
    archival::set_retention(api, SHORT_RETENTION).await;
    for (id, run_id) in runs {
        wait_purged(api, id, run_id).await;
        assert_eq!(archived_history(api, id, run_id).await.len(), 3);
    }
    assert_eq!(
        archived_run_ids(api).await,
        runs.iter().map(|(_, run_id)| run_id.clone()).collect::<BTreeSet<_>>()
    );
    assert_eq!(count_histories(&store.path), runs.len());
    let verified = offline(store, "verify");
    assert!(
        verified.status.success() && !stdout(&verified).contains("ignored"),
        "{verified:?}"
    );
}

/// Repeats an `archive` command until it prints `message`. A stall can make it fail in other ways.
async fn wait_output(cluster: &Cluster, arguments: &str, message: &str) {
    until(message, || async {
        let output = cluster.command(1, "archive", &Vec::from_iter(arguments.split(' ')));
        if (stdout(&output) + &stderr(&output)).contains(message) {
            Ok(())
        } else {
            Err(output)
        }
    })
    .await;
}

/// Runs an `archive` command that needs no cluster.
fn offline(store: &Directory, arguments: &str) -> Output {
    let mut command = Command::new(server_binary());
    command
        .arg("archive")
        .args(arguments.split(' '))
        .args(["--from", &store.uri, "-n", "default"]);
    command.output().expect("run the command")
}
