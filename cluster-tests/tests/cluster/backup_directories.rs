//! Backups to a directory: one that cannot last, and one that only the first node of a growing cluster has.

use std::fs;
use std::path::PathBuf;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::backup::{self, Backups, FAST_FLAGS, wait_current, wait_status, wait_success};
use bristlecone_cluster_tests::cluster::META_GROUP;
use bristlecone_cluster_tests::node::StartMode;
use bristlecone_cluster_tests::wait::until;
use bristlecone_tier::tier;

use super::data_directory::{assert_wrapper_works, wrapped};
use super::{assert_error, stderr, stdout, wait_cli_success};

/// This path names a different directory in each process.
const LOCAL: &str = "/proc/self/cwd/local 100%";

#[tier(ci, idle, needs(root))]
async fn a_destination_that_cannot_last_is_refused() {
    let mut cluster = Cluster::unstarted("backup-storage", 1);
    let node = cluster.node(1);
    let dir = node.dir.display().to_string();
    let data = node.data_dir();
    fs::create_dir_all(&data).expect("created");
    // The data gets a tmpfs of its own, so that the verdicts do not depend on where the test's directory is.
    let script = r#"cd "$0" && mkdir -p systemd-private-1/tmp private && mount --bind systemd-private-1/tmp private &&
        mount -t tmpfs tmpfs "$1" && shift && exec "$@""#;
    let data = data.to_str().expect("UTF-8");
    let wrapper = ["unshare", "--mount", "sh", "-c", script, dir.as_str(), data];
    assert_wrapper_works("root", &wrapper);
    node.start_command(wrapped(&wrapper, &node.command()), |_| {})
        .expect("started");
    cluster.wait_healthy().await;
    cluster.node(1).wait_for_log("the data directory is in memory").await;

    for (destination, reason) in [
        (format!("{data}/backups"), "inside the data directory"),
        (format!("{dir}/private/backups"), "private temporary directory"),
    ] {
        assert_error(&backup::command(&cluster, &["run", "--to", &destination]), reason);
    }
    let private = fs::read_dir(format!("{dir}/systemd-private-1/tmp")).expect("listed");
    assert_eq!(private.count(), 0);
    let relative = backup::command(&cluster, &["run", "--to", "backups"]);
    assert!(stderr(&relative).contains("absolute path"), "{relative:?}");
}

#[tier(long)]
async fn backups_to_the_first_nodes_directory_continue_after_two_nodes_join() {
    let mut cluster = Cluster::unstarted("backup-growth", 3);
    for number in cluster.numbers() {
        cluster.node(number).flags.extend(FAST_FLAGS.map(String::from));
    }
    let [first, empty, absent] = [1, 2, 3].map(|number| cluster.node(number).dir.join("local 100%"));
    start_in_own_directory(&mut cluster, 1);
    let api = Api::new(&[cluster.address(1)]);
    wait_success(&cluster, &["schedule", "--to", LOCAL, "--continuous"]).await;
    start_workflows(&api, "before").await;
    wait_current(&cluster).await;

    fs::create_dir_all(&empty).expect("created");
    start_in_own_directory(&mut cluster, 2);
    start_in_own_directory(&mut cluster, 3);
    cluster.wait_healthy().await;
    start_workflows(&api, "grown").await;
    wait_status(&cluster, "the warning", |status| {
        status["warnings"].to_string().contains("backup not shared")
    })
    .await;
    let health = stdout(&cluster.cli(2, &["health"]));
    assert!(health.contains("warning: backup not shared"), "{health}");

    // Another node coordinates while the first is down, and must leave its own directory alone.
    cluster.node(1).kill();
    wait_status(&cluster, "a failure", |status| {
        status["warnings"].to_string().contains("backup failing")
    })
    .await;
    start_in_own_directory(&mut cluster, 1);
    cluster.wait_healthy().await;
    start_workflows(&api, "restarted").await;
    wait_current(&cluster).await;
    until("the first node to coordinate", || async {
        ensure!(cluster.leader(META_GROUP).await == 1);
        Ok(())
    })
    .await;
    wait_success(&cluster, &["run", "--full"]).await;

    // The first node loses its data, but not the directory. No other node begins new backups while it is no member.
    cluster.node(1).kill();
    cluster.node(1).wipe();
    wait_cli_success(&cluster, 2, &["remove", "n1", "--force"]).await;
    wait_status(&cluster, "the lost directory", |status| {
        status["warnings"].to_string().contains("no member has them now")
    })
    .await;
    let seeds = vec![cluster.node(2).location.internal.clone()];
    cluster.node(1).set_start_mode(StartMode::Join { seeds });
    start_in_own_directory(&mut cluster, 1);
    cluster.wait_healthy().await;
    start_workflows(&api, "replaced").await;
    wait_current(&cluster).await;
    cluster.kill_all();

    assert_eq!(fs::read_dir(&empty).expect("listed").count(), 0);
    assert!(!absent.exists());
    assert_eq!(restored_workflows(first).await, 40);
}

fn start_in_own_directory(cluster: &mut Cluster, number: usize) {
    let node = cluster.node(number);
    let mut command = node.command();
    command.current_dir(&node.dir);
    node.start_command(command, |_| {}).expect("started");
}

async fn start_workflows(api: &Api, prefix: &str) {
    for number in 0..10 {
        let id = format!("{prefix}-{number}");
        api.start(&id, "W", "unpolled", &(), &id).await.expect("started");
    }
}

/// Verifies every point in a directory, restores the newest, and counts its workflows.
async fn restored_workflows(directory: PathBuf) -> i64 {
    let backups = Backups {
        uri: directory.display().to_string(),
        key_file: None,
        environment: Vec::new(),
    };
    assert!(backups.verify_all() >= 2);
    let restored = Cluster::restored("backup-grown", 1, &["--from", &backups.uri]).await;
    Api::new(&restored.addresses()).count("").await.expect("counted")
}
