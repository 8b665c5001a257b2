//! The drill: under load from the Python SDK, all disks are destroyed, and the cluster is restored to a point in time.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::{connect, shard_of};
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::node::{Location, StartMode};
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_cluster_tests::program::Program;
use bristlecone_cluster_tests::wait::until_costly;
use bristlecone_cluster_tests::{Cluster, Node};
use bristlecone_proto::admin::BackupStatusRequest;
use bristlecone_proto::grpc::AdminServiceClient;
use bristlecone_tier::tier;
use prost_types::Timestamp;

use super::{Consent, Operator, Step, scratch, section};
use crate::{assert_success, status_with_leaders};

pub(super) const GENERATE_KEY: &str = "bristlecone backup generate-key $BRISTLECONE_BACKUP_KEY_FILE";
const SCHEDULE: &str = "bristlecone backup schedule --to $BACKUPS --continuous --keep 7d";
const ACCOUNTS_PER_SHARD: usize = 2;

#[tier(long, slow, needs(minio, python_sdk))]
async fn money_is_conserved_across_the_loss_of_all_disks() {
    let mut cluster = Cluster::unstarted("drill", 3);
    let mut operator = Operator::new(&mut cluster);
    let key = scratch(&mut cluster, "backup.key");
    let store = ObjectStore::s3().await;
    operator.set("BACKUPS", store.uri("backups"));
    for (name, value) in store.env() {
        operator.set(&name, value);
    }
    assert_success(&operator.set("BRISTLECONE_BACKUP_KEY_FILE", &key).output(GENERATE_KEY));
    for number in cluster.numbers() {
        store.configure(cluster.node(number));
        cluster.node(number).flags = vec![
            "--backup-key-file".into(),
            key.display().to_string(),
            "--set=bristlecone.backupPointInterval=1s".into(),
        ];
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    let worker = Program::python("bank", &cluster.address(1), &[]);
    let mut bank = start_bank(&cluster, &api).await;
    bank.ask("open").await;
    operator
        .repeat(&Step {
            script: SCHEDULE.into(),
            ..Step::default()
        })
        .await;

    // The point must come from the log, not from the first base alone.
    point_after(&cluster, now()).await;
    bank.ask(if is_full() { "wait 1000" } else { "wait 20" }).await;
    let point = point_after(&cluster, now()).await;
    let seen = now();
    bank.ask("wait 10").await;
    rehearse(&mut cluster, &mut operator).await;
    cluster.kill_all();
    bank.ask("stop").await;
    // The runbook demands a restart, because the worker has cached workflows from after the point.
    drop(worker);
    let recover = operator
        .set("DATA", cluster.node(1).data_dir())
        .output("bristlecone cluster recover --data-dir $DATA");
    let advice = assert_success(&recover);
    assert!(
        advice.contains(&store.uri("backups")) && !advice.contains("backup restore"),
        "the dry run does not mention the backup: {advice}"
    );
    cluster
        .numbers()
        .into_iter()
        .for_each(|number| cluster.node(number).wipe());

    let [list, restore, start] = section("Restore a backup");
    operator.set("TIME", point.to_string()).run(&list);
    for number in cluster.numbers() {
        operator.set("NEW", cluster.node(number).dir.join("new")).run(&restore);
        operator.start(&start, cluster.node(number));
    }
    operator.check_the_result().await;
    assert!(api.count("WorkflowType = 'Transfer'").await.expect("counted") > 0);
    let _worker = Program::python("bank", &cluster.address(1), &[]);
    // With the bucket, the command first waits 30 s for the destroyed cluster.
    let consent = if is_full() {
        Consent::AsAdvised
    } else {
        Consent::WithoutBucket
    };
    operator.resume(consent).await;
    bank.ask(&format!("audit {} {}", nanos(point), nanos(seen))).await;
    assert_eq!(api.list("ExecutionStatus != 'Completed'").await.expect("listed"), []);
    cluster.assert_no_node_exited();
}

/// Restores a clone while the cluster runs, and reads from it.
async fn rehearse(cluster: &mut Cluster, operator: &mut Operator) {
    let [restore, start] = section("Rehearse");
    let mut clone = Node::new(
        scratch(cluster, "clone"),
        "clone".into(),
        Location::local(),
        StartMode::Bootstrap,
    );
    operator.set("NEW", clone.data_dir()).run(&restore);
    operator.start(&start, &mut clone);
    let api = Api::new(std::slice::from_ref(&clone.location.api));
    assert!(api.count("WorkflowType = 'Account'").await.expect("counted") > 0);
}

/// Waits for a restore point that is later than `time`, and returns its time.
pub(super) async fn point_after(cluster: &Cluster, time: Timestamp) -> Timestamp {
    until_costly("a restore point", || async {
        let mut admin = AdminServiceClient::new(connect(&cluster.address(1)).await?);
        let status = admin.backup_status(BackupStatusRequest {}).await?.into_inner();
        let point = status.state.and_then(|state| state.progress?.point?.time);
        let point = point.with_context(|| format!("none yet: {:?}", status.warnings))?;
        ensure!(
            nanos(point) > nanos(time),
            "the newest is from {point}: {:?}",
            status.warnings
        );
        Ok(point)
    })
    .await
}

/// Starts the clients, with accounts on every shard.
async fn start_bank(cluster: &Cluster, api: &Api) -> Program {
    let status = status_with_leaders(cluster).await;
    let namespace = api.namespace_id().await.expect("described");
    let mut accounts = Vec::new();
    for shard in &status.shards {
        let ids = (0..u16::MAX).map(|number| format!("account-{number}"));
        accounts.extend(
            ids.filter(|id| shard_of(&status, &namespace, id) == shard.group_id)
                .take(ACCOUNTS_PER_SHARD),
        );
    }
    Program::python(
        "bank",
        &cluster.address(1),
        &Vec::from_iter(accounts.iter().map(String::as_str)),
    )
}

pub(super) fn now() -> Timestamp {
    SystemTime::now().into()
}

pub(super) fn nanos(time: Timestamp) -> u128 {
    SystemTime::try_from(time)
        .expect("in range")
        .duration_since(UNIX_EPOCH)
        .expect("after 1970")
        .as_nanos()
}
