//! A cluster without backups loses one disk and later two.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::record::member::State;
use bristlecone_tier::tier;
use futures::future::try_join_all;

use super::{Consent, Operator, scratch, section};
use crate::{assert_error, assert_success, json};

const WORKFLOWS: usize = 60;
const RECOVER: &str = "bristlecone cluster recover";

#[tier(long)]
async fn one_surviving_disk_becomes_a_new_cluster() {
    let mut cluster = Cluster::start("lost-quorum", 3).await;
    let mut operator = Operator::new(&mut cluster);
    let api = Api::new(&[cluster.address(1)]);
    start_workflows(&api, "early").await;
    replace_a_disk(&mut cluster, &mut operator).await;
    operator.set("DATA", cluster.node(1).data_dir());
    operator
        .set("OTHER", cluster.node(2).data_dir())
        .set("STALE", cluster.node(3).data_dir());
    assert_error(
        &operator.output(&format!("{RECOVER} --data-dir $DATA")),
        "stop the node first",
    );

    // From here on every write needs node 1, so its disk has them all. It is killed, so they are only in its log.
    cluster.node(3).kill();
    start_workflows(&api, "late").await;
    api.signal("early-0", "last", &(), "last").await.expect("signaled");
    cluster.node(1).kill();
    cluster.node(2).stop().await;
    let before = listing(&cluster.node(1).data_dir());
    check_choices(&operator);
    check_corrupt_disks(&mut cluster, &mut operator);

    let [dry_run, recover, restore, start, join] = section("The quorum is lost");
    let recovered = scratch(&mut cluster, "recovered");
    operator
        .set("RECOVERED", &recovered)
        .set("NEW", cluster.node(1).dir.join("new"));
    let advice = operator.run(&dry_run);
    assert!(
        advice.contains("wait for it instead") && advice.contains("--to recovered --confirm"),
        "{advice}"
    );
    let next_steps = operator.run(&recover);
    assert!(
        next_steps.contains(&format!("backup restore --from file://{}", recovered.display())),
        "{next_steps}"
    );
    assert_error(&operator.output(&recover.script), "choose an empty one");
    assert_eq!(
        listing(&cluster.node(1).data_dir()),
        before,
        "the surviving disk has changed"
    );
    operator.run(&restore);
    operator.start(&start, cluster.node(1));
    for number in [2, 3] {
        operator
            .set("NEW", cluster.node(number).dir.join("joined"))
            .start(&join, cluster.node(number));
    }
    operator.check_the_result().await;
    assert_eq!(api.count("").await.expect("counted"), 2 * WORKFLOWS as i64);
    assert_eq!(
        api.history("early-0", "").await.expect("read").len(),
        3,
        "started, scheduled and signaled"
    );
    operator
        .set(
            "BACKUPS",
            format!("file://{}", scratch(&mut cluster, "backups").display()),
        )
        .resume(Consent::AsAdvised)
        .await;
    api.signal("late-0", "after", &(), "after").await.expect("signaled");

    cluster.kill_all();
    assert_error(
        &operator.output(&format!("{RECOVER} --data-dir $DATA --data-dir $NEW")),
        "of one cluster",
    );
}

async fn start_workflows(api: &Api, prefix: &str) {
    let ids: Vec<String> = (0..WORKFLOWS).map(|number| format!("{prefix}-{number}")).collect();
    try_join_all(ids.iter().map(|id| api.start(id, "W", "unpolled", &(), id)))
        .await
        .expect("started");
}

async fn replace_a_disk(cluster: &mut Cluster, operator: &mut Operator) {
    let [remove, start] = section("One disk is lost");
    cluster.node(3).kill();
    cluster.node(3).wipe();
    until("the removal", || async {
        // An attempt that fails during an election may still take effect.
        let output = operator.output(&remove.script);
        ensure!(
            cluster
                .status()
                .await?
                .members
                .iter()
                .any(|member| member.state() == State::Removed),
            "{output:?}"
        );
        Ok(())
    })
    .await;
    operator
        .set("NEW", cluster.node(3).dir.join("new"))
        .start(&start, cluster.node(3));
    operator.check_the_result().await;
}

/// Checks which disks are chosen and which are refused.
fn check_choices(operator: &Operator) {
    let output = operator.output(&format!("{RECOVER} --data-dir $STALE --data-dir $DATA"));
    let text = assert_success(&output);
    assert!(
        text.contains("hold every acknowledged write") && text.contains("Recommended: do not recover"),
        "{text}"
    );
    let plan = json(
        &operator.output(&format!("{RECOVER} --data-dir $STALE --data-dir $DATA -o json")),
        0,
    );
    for shard in &plan["report"]["groups"].as_array().expect("a list")[1..] {
        assert_eq!(shard["sources"][0]["node_id"], 1, "{plan:#}");
    }
    for (flags, error) in [
        ("--data-dir $DATA --data-dir $DATA/.", "both belong to node 1"),
        ("--data-dir $DATA/log", "has no identity file"),
        ("--data-dir $DATA --to $DATA/out --confirm", "--to is inside"),
    ] {
        assert_error(&operator.output(&format!("{RECOVER} {flags}")), error);
    }
}

/// Corrupts the disk of node 2, which has flushed its rows.
fn check_corrupt_disks(cluster: &mut Cluster, operator: &mut Operator) {
    let data = cluster.node(2).data_dir();
    fs::remove_dir_all(data.join("log")).expect("removable");
    let text = assert_success(&operator.output(&format!("{RECOVER} --data-dir $OTHER")));
    assert!(
        text.contains("only the rows that it had flushed") && !text.contains("No disk has"),
        "{text}"
    );

    // The first block of a large table holds rows of workflows. The metadata sorts last.
    let tables = listing(&data.join("state"))
        .into_iter()
        .filter(|(path, _)| path.extension() == Some("sst".as_ref()));
    let (table, _) = tables.max_by_key(|(_, (bytes, _))| *bytes).expect("a table");
    fs::File::options()
        .write(true)
        .open(table)
        .and_then(|file| file.write_all_at(&[0xA5; 16], 16))
        .expect("writable");
    let text = assert_success(&operator.output(&format!("{RECOVER} --data-dir $OTHER --data-dir $STALE")));
    assert!(
        text.contains("some rows cannot be read") && !text.contains("No disk has"),
        "{text}"
    );

    let partial = scratch(cluster, "partial");
    operator.set("PARTIAL", &partial).set("KEY", scratch(cluster, "key"));
    assert_success(&operator.output("bristlecone backup generate-key $KEY"));
    let confirm = format!("{RECOVER} --data-dir $OTHER --to $PARTIAL --key-file $KEY --confirm");
    assert_error(&operator.output(&confirm), "--accept-lost-slots");
    assert!(!partial.exists());
    let text = assert_success(&operator.output(&format!("{confirm} --accept-lost-slots")));
    assert!(text.contains("No disk has slots"), "{text}");
    let verify = "bristlecone backup verify --from file://$PARTIAL";
    assert_error(&operator.output(verify), "key");
    assert_success(&operator.output(&format!("{verify} --key-file $KEY")));
}

/// Returns the size and modification time of everything below `dir`.
fn listing(dir: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("readable") {
        let path = entry.expect("readable").path();
        let metadata = path.metadata().expect("readable");
        if metadata.is_dir() {
            found.extend(listing(&path));
        }
        found.insert(path, (metadata.len(), metadata.modified().expect("supported")));
    }
    found
}
