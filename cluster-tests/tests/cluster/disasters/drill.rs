//! The drill: under load from the Python SDK, all disks are destroyed, and the cluster is restored to a point in time.

use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::{RECOVERY_TIMEOUT, connect, shard_of};
use bristlecone_cluster_tests::mode::{is_full, skip};
use bristlecone_cluster_tests::node::{Location, StartMode};
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_cluster_tests::{Cluster, Node, until, within};
use bristlecone_proto::admin::BackupStatusRequest;
use bristlecone_proto::admin::admin_service_client::AdminServiceClient;
use prost_types::Timestamp;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::{Operator, scratch, section};
use crate::{assert_success, status_with_leaders};

const BANK: &str = include_str!("../../../sdk/python/bank.py");
const GENERATE_KEY: &str = "bristlecone backup generate-key $BRISTLECONE_BACKUP_KEY_FILE";
const ACCOUNTS_PER_SHARD: usize = 2;
const BANK_TIMEOUT: Duration = Duration::from_secs(180);

/// The Python process with the clients.
struct Bank {
    process: Child,
    replies: Lines<BufReader<ChildStdout>>,
}

#[tokio::test(flavor = "multi_thread")]
async fn money_is_conserved_across_the_loss_of_all_disks() {
    let mut cluster = Cluster::unstarted("drill", 3);
    let mut worker_command = python(&cluster);
    let (mut operator, key) = (Operator::new(&mut cluster), scratch(&mut cluster, "backup.key"));
    let store = ObjectStore::s3().await;
    operator.set("BACKUPS", store.uri("backups"));
    for (name, value) in store.env() {
        operator.set(&name, value);
    }
    assert_success(&operator.set("BRISTLECONE_BACKUP_KEY_FILE", &key).output(GENERATE_KEY));
    for number in cluster.numbers() {
        store.configure(cluster.node(number));
        cluster.node(number).flags = vec!["--backup-key-file".into(), key.display().to_string()];
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    let mut worker = worker_command.spawn().expect("Python runs");
    let mut bank = Bank::start(&cluster, &api).await;
    bank.ask("open").await;
    let [_, schedule] = section("Resume");
    operator.repeat(&schedule).await;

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
    worker.kill().await.expect("the worker runs");
    let recover =
        operator.set("DATA", cluster.node(1).data_dir()).output("bristlecone cluster recover --data-dir $DATA");
    let advice = assert_success(&recover);
    assert!(
        advice.contains(&store.uri("backups")) && !advice.contains("backup restore"),
        "the dry run does not mention the backup: {advice}"
    );
    cluster.numbers().into_iter().for_each(|number| cluster.node(number).wipe());

    let [list, restore, start] = section("Restore a backup");
    operator.set("TIME", point.to_string()).run(&list);
    for number in cluster.numbers() {
        operator.set("NEW", cluster.node(number).dir.join("new")).run(&restore);
        operator.start(&start, cluster.node(number));
    }
    operator.check_the_result().await;
    assert!(api.count("WorkflowType = 'Transfer'").await.expect("counted") > 0);
    let _worker = worker_command.spawn().expect("Python runs");
    operator.resume().await;
    bank.ask(&format!("audit {} {}", nanos(point), nanos(seen))).await;
    assert_eq!(api.list("ExecutionStatus != 'Completed'").await.expect("listed"), []);
    cluster.assert_no_node_exited();
}

/// Restores a clone while the cluster runs, and reads from it.
async fn rehearse(cluster: &mut Cluster, operator: &mut Operator) {
    let [restore, start] = section("Rehearse");
    let mut clone = Node::new(scratch(cluster, "clone"), "clone".into(), Location::local(), StartMode::Bootstrap);
    operator.set("NEW", clone.data_dir()).run(&restore);
    operator.start(&start, &mut clone);
    let api = Api::new(std::slice::from_ref(&clone.location.api));
    assert!(api.count("WorkflowType = 'Account'").await.expect("counted") > 0);
}

/// Waits for a restore point that is later than `time`, and returns its time.
async fn point_after(cluster: &Cluster, time: Timestamp) -> Timestamp {
    until("a restore point", RECOVERY_TIMEOUT, || async {
        let mut admin = AdminServiceClient::new(connect(&cluster.address(1)).await?);
        let status = admin.backup_status(BackupStatusRequest {}).await?.into_inner();
        let point = status.state.and_then(|state| state.progress?.point?.time);
        let point = point.with_context(|| format!("none yet: {:?}", status.warnings))?;
        ensure!(nanos(point) > nanos(time), "the newest is from {point}: {:?}", status.warnings);
        Ok(point)
    })
    .await
}

impl Bank {
    /// Starts the process, with accounts on every shard.
    async fn start(cluster: &Cluster, api: &Api) -> Self {
        let (status, namespace) = (status_with_leaders(cluster).await, api.namespace_id().await.expect("described"));
        let mut python = python(cluster);
        for shard in &status.shards {
            let ids = (0..u16::MAX).map(|number| format!("account-{number}"));
            python.args(ids.filter(|id| shard_of(&status, &namespace, id) == shard.group_id).take(ACCOUNTS_PER_SHARD));
        }
        let mut process = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("Python runs");
        let replies = BufReader::new(process.stdout.take().expect("piped")).lines();
        Self { process, replies }
    }

    /// Sends a command, and waits until it has succeeded. The process prints its failures on standard error.
    async fn ask(&mut self, command: &str) {
        let input = self.process.stdin.as_mut().expect("piped");
        input.write_all(format!("{command}\n").as_bytes()).await.expect("the bank runs");
        loop {
            let line = within(command, BANK_TIMEOUT, self.replies.next_line()).await.expect("readable");
            // The SDK's own log lines go to standard output too.
            if line.unwrap_or_else(|| panic!("the bank failed during `{command}`")) == "ok" {
                return;
            }
        }
    }
}

/// Returns the command that runs the workload against node 1, or skips the test.
fn python(cluster: &Cluster) -> Command {
    let program = std::env::var_os("BRISTLECONE_PYTHON");
    let program = program.unwrap_or_else(|| skip("BRISTLECONE_PYTHON is not set: run the test with scripts/test"));
    let mut command = Command::new(program);
    command.args(["-c", BANK, &cluster.address(1)]).kill_on_drop(true);
    command
}

fn now() -> Timestamp {
    SystemTime::now().into()
}

fn nanos(time: Timestamp) -> u128 {
    SystemTime::try_from(time).expect("in range").duration_since(UNIX_EPOCH).expect("after 1970").as_nanos()
}
