//! A cluster under load is held and resumed, and is then moved.

use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::archival::terminate;
use bristlecone_cluster_tests::backup::Backups;
use bristlecone_cluster_tests::load::Load;
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_cluster_tests::wait::{sleep_for, within};
use bristlecone_cluster_tests::worker::Worker;
use bristlecone_tier::tier;

use super::{Consent, Operator, section};
use crate::{json, wait_cli_error, wait_cli_success};

#[tier(long, needs(python_sdk))]
async fn neither_a_hold_nor_a_move_loses_an_acknowledged_write() {
    let mut old = Cluster::start("move-from", 3).await;
    let store = ObjectStore::directory();
    let mut new = Cluster::first_members("move-to", 3);
    let mut operator = Operator::new(&mut new);
    operator
        .set("BACKUPS", store.uri("backups"))
        .set("TEMPORAL_ADDRESS", old.address(1));
    operator.set("BRISTLECONE_SET", "bristlecone.backupPointInterval=300ms");
    let worker = Worker::python(&old.address(2), "q").await;
    let load = Load::start("held", &old.addresses(), &["q"; 3]);
    load.wait_for(3).await;
    for step in section::<2>("Stop a mistake") {
        operator.repeat(&step).await;
    }
    load.wait_for(3).await;
    load.finish(&old.addresses()).await;
    worker.stop().await;

    let [first_backup, last_backup, restore, start] = section("Move a cluster");
    let writers = [1, 2, 3].map(|number| tokio::spawn(start_until_held(Api::once(&old.address(number)), number)));
    operator.repeat(&first_backup).await;
    operator.repeat(&last_backup).await;
    for number in new.numbers() {
        operator.set("NEW", new.node(number).dir.join("new")).run(&restore);
        operator.start(&start, new.node(number));
    }
    operator
        .set("TEMPORAL_ADDRESS", new.address(1))
        .check_the_result()
        .await;
    operator.resume(Consent::NotNeeded).await;
    let api = Api::new(&new.addresses());
    for writer in writers {
        for id in within("a rejection", writer).await.expect("it ran") {
            api.signal(&id, "moved", &(), "moved")
                .await
                .expect("it was acknowledged");
        }
    }
    assert!(api.count("TaskQueue = 'unpolled'").await.expect("counted") > 0);
    wait_cli_error(&old, 1, &["resume"], "owns the workflows").await;
    old.assert_no_node_exited();
}

#[tier(ci, idle)]
async fn a_point_from_before_the_final_one_needs_consent() {
    let old = Cluster::start("stale-from", 1).await;
    let store = ObjectStore::directory();
    let backups = Backups::in_store(&store);
    let api = Api::new(&old.addresses());
    let run_id = api.start("late", "W", "q", &(), "late").await.expect("started");
    wait_cli_success(&old, 1, &["hold"]).await;
    backups.run(&old, &[]).await;
    let new = Cluster::restored("stale-to", 1, &["--from", &backups.uri]).await;
    // An ordinary hold accepts the writes of operators.
    terminate(&api, "late", &run_id).await;
    wait_cli_success(&old, 1, &["hold", "--final"]).await;
    let id = old.cluster_id(1).await;
    let loss = json(&new.cli(1, &["take-over", "--from", &id, "-o", "json"]), 2);
    assert!(loss["loss"].to_string().contains("will be lost"), "{loss}");
}

/// Starts workflows until the cluster has stopped, and returns those that were acknowledged.
async fn start_until_held(api: Api, writer: usize) -> Vec<String> {
    let mut started = Vec::new();
    loop {
        let id = format!("{writer}-{}", started.len());
        match api.start(&id, "W", "unpolled", &(), &id).await {
            Ok(_) => started.push(id),
            Err(status) if status.message().contains("stopped for a takeover") => return started,
            Err(_) => {}
        }
        sleep_for(Duration::from_millis(20)).await;
    }
}
