//! Commands that would overwrite data, mix two clusters or give a namespace two owners are refused.

use std::path::Path;
use std::process::{Command, Output};

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::backup::Backups;
use bristlecone_cluster_tests::node::server_binary;
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_tier::tier;

use crate::{assert_error, assert_success, wait_error};

#[tier(ci, idle)]
async fn a_recovery_refuses_wrong_disks_and_destinations() {
    let (mut cluster, mut other) = tokio::join!(Cluster::start("recovered", 1), Cluster::start("unrelated", 1));
    let dir = cluster.node(1).dir.clone();
    let recover = |flags: &[&str]| run_in(&dir, &[&["cluster", "recover", "--data-dir=data"], flags].concat());
    assert_error(&recover(&[]), "stop the node first");
    cluster.kill_all();
    other.kill_all();

    assert_error(
        &recover(&[&format!("--data-dir={}", other.node(1).data_dir().display())]),
        "of one cluster",
    );
    assert_error(&recover(&["--data-dir=data/."]), "both belong to node 1");
    assert_error(&recover(&["--to=data/out", "--confirm"]), "--to is inside");
    assert_success(&recover(&["--to=out"]));
    assert!(!dir.join("out").exists(), "written without --confirm");
    assert_success(&recover(&["--to=out", "--confirm"]));
    assert_error(&recover(&["--to=out", "--confirm"]), "already has restore point");
    assert_error(
        &recover(&[&format!("--from=file://{}/out", dir.display())]),
        "is itself recovered",
    );
}

#[tier(ci, idle)]
async fn a_clone_moves_no_namespace() {
    let original = Cluster::start("cloned", 1).await;
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store);
    backups.run(&original, &[]).await;
    let clone = Cluster::restored("clone", 1, &["--from", &backups.uri, "--clone"]).await;
    clone.resume().await;
    for command in ["start", "export"] {
        let arguments = [command, "--namespace=default", "--temporal-address=127.0.0.1:1"];
        wait_error(|| clone.command(1, "migrate", &arguments), "a clone takes no part").await;
    }
}

fn run_in(dir: &Path, arguments: &[&str]) -> Output {
    Command::new(server_binary())
        .current_dir(dir)
        .args(arguments)
        .output()
        .expect("run the CLI")
}
