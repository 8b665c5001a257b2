//! Clusters of five nodes and of one lose a part of their data, and a backup supplies only that part.

use std::collections::BTreeSet;
use std::fs;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::backup::Backups;
use bristlecone_cluster_tests::cluster::shard_of;
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_tier::tier;
use futures::future::try_join_all;

use super::{Operator, scratch, section};
use crate::{assert_error, assert_success, json, status_with_leaders};

#[tier(long)]
async fn surviving_shards_keep_the_writes_that_no_backup_has() {
    let mut cluster = Cluster::first_members("partial-loss", 5);
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store).encrypted(scratch(&mut cluster, "key"));
    backups.prepare(&mut cluster);
    for number in cluster.numbers() {
        cluster.node(number).flags.push("--test-shards=5".into());
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let status = status_with_leaders(&cluster).await;
    let (doomed, survivors): (Vec<usize>, Vec<usize>) = (1..=5).partition(|number| {
        status.shards[0]
            .replicas
            .contains(&cluster.id_in_status(&status, *number))
    });
    let api = Api::new(&[cluster.address(survivors[0])]);
    cluster.node(doomed[0]).kill();
    let mut expected = start_workflows(&api, "backed-up").await;
    backups.run(&cluster, &[]).await;
    let mut later = start_workflows(&api, "later").await;
    let namespace = api.namespace_id().await.expect("described");
    later.retain(|id| {
        let shard = status
            .shards
            .iter()
            .find(|shard| shard.group_id == shard_of(&status, &namespace, id))
            .expect("a shard");
        survivors
            .iter()
            .all(|number| shard.replicas.contains(&cluster.id_in_status(&status, *number)))
    });
    assert!(!later.is_empty());
    expected.extend(later);
    cluster.kill_all();

    let mut operator = operator(&mut cluster, &backups, survivors[0]);
    operator
        .set("OTHER", cluster.node(survivors[1]).data_dir())
        .set("STALE", cluster.node(doomed[0]).data_dir());
    let advice = assert_success(&operator.output("bristlecone cluster recover --data-dir $DATA --data-dir $OTHER"));
    let advised = advice
        .lines()
        .skip_while(|line| !line.starts_with("Recommended:"))
        .nth(1)
        .expect("a command");
    let without_backup = "bristlecone cluster recover --data-dir $DATA --data-dir $OTHER --to $RECOVERED --confirm";
    assert_error(&operator.output(without_backup), "--accept-lost-slots");
    // The first shard is on no disk, and then on one that is older than the backup.
    for more in ["", "--data-dir $STALE"] {
        let plan = json(&operator.output(&format!("{advised} {more} -o json")), 0);
        let groups = plan["report"]["groups"].as_array().expect("a list");
        let shard = groups
            .iter()
            .find(|group| group["group_id"] == status.shards[0].group_id)
            .expect("listed");
        assert!(
            shard["sources"][0]["data_dir"].is_null() && shard["lost_slots"][0].is_null(),
            "{plan:#}"
        );
    }
    let found = recover(&mut cluster, &operator, "--data-dir $OTHER --data-dir $STALE").await;
    assert!(expected.is_subset(&found), "lost: {:?}", &expected - &found);
}

#[tier(ci)]
async fn the_only_node_names_a_remedy_for_its_corrupt_log_that_works() {
    let mut cluster = Cluster::start("only-node", 1).await;
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store);
    let expected = start_workflows(&Api::new(&cluster.addresses()), "w").await;
    backups.run(&cluster, &[]).await;
    let node = cluster.node(1);
    node.kill();
    for file in fs::read_dir(node.data_dir().join("log")).expect("readable") {
        fs::write(file.expect("readable").path(), [0xA5; 8_192]).expect("writable");
    }
    node.start().expect("start the node");
    node.wait_for_exit().await;
    assert!(node.log().contains("`bristlecone cluster recover`"), "{}", node.log());
    let operator = operator(&mut cluster, &backups, 1);
    assert_eq!(recover(&mut cluster, &operator, "").await, expected);
}

fn operator(cluster: &mut Cluster, backups: &Backups, survivor: usize) -> Operator {
    let mut operator = Operator::new(cluster);
    operator
        .set("BACKUPS", &backups.uri)
        .set("DATA", cluster.node(survivor).data_dir());
    for name in ["RECOVERED", "NEW", "TMPDIR"] {
        fs::create_dir(scratch(cluster, name)).expect("writable");
        operator.set(name, scratch(cluster, name));
    }
    if let Some(key) = &backups.key_file {
        operator.set("BRISTLECONE_BACKUP_KEY_FILE", key);
    }
    operator
}

/// Follows the runbook with more `disks`, and returns the ids of the new cluster's workflows.
async fn recover(cluster: &mut Cluster, operator: &Operator, disks: &str) -> BTreeSet<String> {
    let [_, recover, restore, start, _] = section("The quorum is lost");
    assert_success(&operator.output(&format!("{} {disks}", recover.script)));
    assert_eq!(
        fs::read_dir(scratch(cluster, "TMPDIR")).expect("readable").count(),
        0,
        "the download was kept"
    );
    operator.run(&restore);
    operator.start(&start, cluster.node(1));
    let runs = Api::new(&[cluster.address(1)]).list("").await.expect("listed");
    runs.into_iter()
        .filter_map(|run| Some(run.execution?.workflow_id))
        .collect()
}

async fn start_workflows(api: &Api, prefix: &str) -> BTreeSet<String> {
    let ids: BTreeSet<String> = (0..60).map(|number| format!("{prefix}-{number}")).collect();
    try_join_all(ids.iter().map(|id| api.start(id, "W", "unpolled", &(), id)))
        .await
        .expect("started");
    ids
}
