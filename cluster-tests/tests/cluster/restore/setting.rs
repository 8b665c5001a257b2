//! `--backup-to` alone backs a cluster up, and keeps a node that has lost its disk from starting an empty cluster.

use std::fs;
use std::process::Command;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::backup::{self, Backups};
use bristlecone_cluster_tests::node::server_binary;
use bristlecone_cluster_tests::wait::until;
use bristlecone_cluster_tests::{Cluster, Node};
use bristlecone_tier::tier;
use serde_json::Value;

use super::{WORKFLOWS, backup_uri, start_workflows, wait_for_reason};
use crate::{assert_error, assert_success, json};

const DAY: u64 = 86_400;

#[tier(long, idle)]
async fn a_node_that_loses_its_disk_waits_for_a_restore_and_continues_its_backups() {
    let mut cluster = Cluster::unstarted("backup-setting", 1);
    let backups = Backups {
        uri: backup_uri(&mut cluster),
        key_file: None,
        environment: Vec::new(),
    };
    let backups = backups.encrypted(cluster.node(1).dir.join("key"));
    let place = cluster.node(1).dir.join("backups");
    fs::remove_dir(&place).expect("empty");
    backups.prepare(&mut cluster);
    back_up_to(cluster.node(1), &backups.uri);
    cluster.start_all();
    cluster.wait_healthy().await;
    wait_for_schedule(&cluster, &backups.uri, 7 * DAY).await;

    // Commands adjust the schedule, but cannot contradict the setting.
    backup::wait_success(&cluster, &["schedule", "--keep", "30d"]).await;
    wait_for_schedule(&cluster, &backups.uri, 30 * DAY).await;
    let elsewhere = format!("{}-elsewhere", backups.uri);
    let contradictions: [&[&str]; 3] = [
        &["schedule", "--off"],
        &["schedule", "--to", &elsewhere],
        &["run", "--to", &elsewhere],
    ];
    for arguments in contradictions {
        assert_error(&backup::command(&cluster, arguments), "--backup-to");
    }
    start_workflows(&Api::new(&cluster.addresses())).await;
    backup::wait_current(&cluster).await;
    let old_id = cluster.cluster_id(1).await;

    // Nodes that would create a cluster together wait too, and notice that the earlier one runs.
    let found = format!("has backups of cluster {old_id}");
    let mut three = Cluster::first_members("backup-setting-three", 3);
    for number in three.numbers() {
        back_up_to(three.node(number), &backups.uri);
    }
    three.start_all();
    for number in three.numbers() {
        wait_for_reason(&three, number, &found).await;
    }
    wait_for_reason(&three, 1, "stop all waiting nodes").await;
    wait_for_reason(&three, 1, "is still running").await;
    three.kill_all();

    // The marker of an interrupted first start does not get round the check.
    cluster.kill_all();
    cluster.node(1).wipe();
    fs::create_dir_all(cluster.node(1).data_dir()).expect("writable");
    fs::write(cluster.node(1).data_dir().join("founding"), "").expect("writable");
    cluster.start_all();
    wait_for_reason(&cluster, 1, &found).await;
    cluster.node(1).wait_for_log(&found).await;

    // The command in the message works as it is, beside the waiting node.
    let refusal = Api::once(&cluster.address(1)).count("").await.expect_err("waiting");
    let mut parts = refusal.message().split('`');
    let command = parts.find_map(|part| part.strip_prefix("bristlecone backup restore "));
    let restored = Command::new(server_binary())
        .args(["backup", "restore"])
        .args(command.expect("a command").split(' '))
        .output();
    assert_success(&restored.expect("run the CLI"));
    cluster.wait_healthy().await;
    assert_eq!(backup::status(&cluster).expect("a status")["destination"], Value::Null);

    let take_over = ["take-over", "--from", old_id.as_str(), "-o", "json"];
    let loss = json(&cluster.cli(1, &take_over), 2);
    let consent = ["--accept-loss", loss["accept_loss"].as_str().expect("a code")];
    assert_success(&cluster.cli(1, &[&take_over[..], &consent[..]].concat()));
    let api = Api::new(&cluster.addresses());
    assert_eq!(api.count("").await.expect("counted"), WORKFLOWS);
    api.start("later", "W", "backlog", &(), "later").await.expect("started");
    wait_for_schedule(&cluster, &backups.uri, 30 * DAY).await;
    backup::wait_current(&cluster).await;
    assert_success(&backups.offline(&["verify"]));
    let new_id = cluster.cluster_id(1).await;

    // The node starts afresh once the backups are gone.
    cluster.kill_all();
    cluster.node(1).wipe();
    cluster.start_all();
    wait_for_reason(&cluster, 1, &format!("has backups of cluster {new_id}")).await;
    let moved = place.with_file_name("moved");
    fs::rename(&place, &moved).expect("movable");
    cluster.wait_healthy().await;
    assert_eq!(Api::new(&cluster.addresses()).count("").await.expect("counted"), 0);
    wait_for_schedule(&cluster, &backups.uri, 7 * DAY).await;

    // A node with data serves although its setting names another cluster's destination, and reports that.
    cluster.kill_all();
    back_up_to(cluster.node(1), &format!("file://{}", moved.display()));
    cluster.start_all();
    backup::wait_status(&cluster, "a warning about the setting", |status| {
        let warnings = status["warnings"].to_string();
        warnings.contains("cannot apply --backup-to") && warnings.contains(&format!("belongs to cluster {new_id}"))
    })
    .await;
    wait_for_schedule(&cluster, &backups.uri, 7 * DAY).await;
}

#[tier(long, idle)]
async fn a_share_that_is_mounted_after_a_new_cluster_has_begun_is_not_restored_silently() {
    let mut cluster = Cluster::unstarted("backup-late-mount", 1);
    let backups = Backups {
        uri: backup_uri(&mut cluster),
        key_file: None,
        environment: Vec::new(),
    };
    let place = cluster.node(1).dir.join("backups");
    let share = place.with_file_name("share");
    backups.prepare(&mut cluster);
    back_up_to(cluster.node(1), &backups.uri);

    let mut ids = Vec::new();
    for hidden in [&share, &place.with_file_name("covered")] {
        cluster.node(1).wipe();
        cluster.start_all();
        cluster.wait_healthy().await;
        wait_for_schedule(&cluster, &backups.uri, 7 * DAY).await;
        backup::wait_current(&cluster).await;
        until("the owner log's first entry", || async {
            fs::metadata(place.join("owner/1"))
        })
        .await;
        ids.push(cluster.cluster_id(1).await);
        cluster.kill_all();
        fs::rename(&place, hidden).expect("movable");
    }

    fs::rename(&share, &place).expect("movable");
    cluster.start_all();
    let unrelated = format!("belongs to the unrelated cluster {}", ids[0]);
    backup::wait_status(&cluster, "a warning about the owner log", |status| {
        status["warnings"].to_string().contains(&unrelated)
    })
    .await;
    backup::wait_success(&cluster, &["run", "--full"]).await;
    let newest = format!("the newest are from cluster {}", ids[1]);
    assert_error(&backups.offline(&["verify"]), &newest);
    assert_success(&backups.offline(&["verify", "--cluster-id", &ids[1]]));
}

fn back_up_to(node: &mut Node, uri: &str) {
    node.flags.retain(|flag| !flag.starts_with("--backup-to="));
    node.flags.push(format!("--backup-to={uri}"));
}

async fn wait_for_schedule(cluster: &Cluster, uri: &str, keep_seconds: u64) {
    backup::wait_status(cluster, "continuous backup", |status| {
        let destination = status["destination"].as_str().unwrap_or_default();
        destination.trim_end_matches('/') == uri
            && status["continuous"] == true
            && status["keep_seconds"] == keep_seconds
    })
    .await;
}
