//! Rolling restarts and upgrades behind HAProxy, under load from the Go and Python SDKs, are invisible to users.
//!
//! The two load programs check their own workflows and every gRPC attempt, and exit with an error if one failed.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::mode::{is_full, skip};
use bristlecone_cluster_tests::node::{free_port, server_binary};
use bristlecone_cluster_tests::scrape::get;
use bristlecone_cluster_tests::{Cluster, until, within};
use bristlecone_proto::FEATURE_LEVEL_MAX;
use tokio::process::{Child, Command};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The task queues of the load programs.
const QUEUES: [&str; 2] = ["restarts-go", "restarts-python"];

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restarts_behind_haproxy() {
    let binary = server_binary();
    let mut deployment = Deployment::start("restarts", &binary).await;
    let rounds = if is_full() { 20 } else { 3 };
    for _ in 0..rounds {
        for number in deployment.cluster.numbers() {
            deployment.restart(number, &binary).await;
        }
        deployment.wait_progress().await;
    }
    deployment.finish().await;
}

/// Upgrades from the previous version, rolls back, upgrades again and finalizes. Only the long form runs it.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_behind_haproxy() {
    let (old, new) = (PathBuf::from(tool("BRISTLECONE_PREVIOUS_BIN")), server_binary());
    let mut deployment = Deployment::start("upgrade", &old).await;
    for binary in [&new, &old, &new] {
        for number in deployment.cluster.numbers() {
            deployment.restart(number, binary).await;
            deployment.wait_progress().await;
            // Node 2 runs the new version in both cases. In the second, node 1 has reported that version before.
            if binary == &new && number == 2 {
                wait_finalize(&deployment.cluster, "(n3) supports only feature level").await;
                wait_output(&deployment.cluster, "doctor", &[], "the node's version has no diagnostics").await;
            } else if binary == &old && number == 1 {
                wait_finalize(&deployment.cluster, "(n1) supports only feature level").await;
            }
        }
    }
    // A metadata leader of the old version drops the levels from the members' records, so they report them again.
    until("the members' records", TIMEOUT, || async {
        let members = deployment.cluster.status().await?.members;
        ensure!(members.iter().all(|member| member.feature_level_max == FEATURE_LEVEL_MAX), "{members:?}");
        Ok(())
    })
    .await;
    wait_finalize(&deployment.cluster, &format!("already at feature level {FEATURE_LEVEL_MAX}")).await;
    deployment.wait_progress().await;

    assert!(deployment.cluster.node(3).stop().await.success());
    assert_refused(&mut deployment.cluster, 3, &old, "use a newer version").await;
    deployment.restart(3, &new).await;
    deployment.wait_progress().await;
    let mut cluster = deployment.finish().await;
    cluster.assert_equal_replicas().await;

    cluster.start_all();
    cluster.replace(3);
    assert_refused(&mut cluster, 3, &old, "the joining node supports only feature level").await;
}

/// Three nodes behind HAProxy, under load.
struct Deployment {
    cluster: Cluster,
    /// The number and probe port of each node.
    nodes: Vec<(usize, u16)>,
    api: Api,
    loads: [Child; 2],
    /// The number of completed workflows on each queue, when it was last checked.
    completed: [i64; QUEUES.len()],
    _haproxy: Child,
}

impl Deployment {
    async fn start(name: &str, binary: &Path) -> Self {
        let (go_load, python) = (tool("BRISTLECONE_GO_LOAD"), tool("BRISTLECONE_PYTHON"));
        if std::process::Command::new("haproxy").arg("-v").output().is_err() {
            skip("haproxy is missing");
        }
        let mut cluster = Cluster::unstarted(name, 3);
        let nodes: Vec<(usize, u16)> = cluster.numbers().into_iter().map(|number| (number, free_port())).collect();
        for &(number, probe_port) in &nodes {
            cluster.node(number).binary = Some(binary.to_path_buf());
            cluster.node(number).flags.extend([
                format!("--metrics-port={probe_port}"),
                "--shutdown-delay=1s".to_owned(),
                "--set=frontend.keepAliveMaxConnectionAge=4s".to_owned(),
            ]);
        }
        cluster.start_all();
        cluster.wait_healthy().await;
        for &(_, probe_port) in &nodes {
            until("readiness", TIMEOUT, || get(probe_port, "/readyz")).await;
        }
        let balancer = format!("127.0.0.1:{}", free_port());
        let haproxy = start_haproxy(&mut cluster, &nodes, &balancer);
        Api::new(std::slice::from_ref(&balancer)).namespace_id().await.expect("HAProxy forwards calls");

        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/sdk/python/restarts_load.py");
        let loads =
            [spawn(Command::new(go_load).arg(&balancer)), spawn(Command::new(python).args([script, &balancer]))];
        let api = Api::new(&cluster.addresses());
        let mut deployment = Self { cluster, nodes, api, loads, completed: [0; QUEUES.len()], _haproxy: haproxy };
        deployment.wait_progress().await;
        deployment
    }

    /// Stops a node if it is running, starts it with `binary`, and waits until it is ready.
    async fn restart(&mut self, number: usize, binary: &Path) {
        let node = self.cluster.node(number);
        if node.pid().is_some() {
            let status = node.stop().await;
            assert!(status.success(), "node {number} exited with {status}");
        }
        node.binary = Some(binary.to_path_buf());
        node.start().expect("spawn the server");
        let (_, probe_port) = self.nodes.iter().find(|(known, _)| *known == number).expect("a node");
        until("readiness", TIMEOUT, || get(*probe_port, "/readyz")).await;
    }

    /// Waits until each SDK has completed more workflows than before.
    async fn wait_progress(&mut self) {
        let api = &self.api;
        for (queue, before) in QUEUES.iter().zip(&mut self.completed) {
            let query = format!("TaskQueue = '{queue}' AND ExecutionStatus = 'Completed'");
            *before = until(&format!("progress on {queue}"), TIMEOUT, || async {
                let now = api.count(&query).await?;
                ensure!(now > *before, "{now} workflows have completed");
                Ok(now)
            })
            .await;
        }
    }

    /// Ends the load, and checks that no call failed and that every workflow completed.
    async fn finish(self) -> Cluster {
        // Wait until clients poll every node again. They return to the most recently restarted node only when their
        // existing connections reach the maximum connection age.
        until("polls on every node", TIMEOUT, || async {
            let status = self.cluster.status().await?;
            let polls: Vec<u64> = status.nodes.values().filter_map(|reply| Some(reply.node.as_ref()?.polls)).collect();
            ensure!(polls.len() == self.nodes.len() && !polls.contains(&0), "the nodes hold {polls:?} polls");
            Ok(())
        })
        .await;
        // `wait` closes a load program's standard input, which tells the program to finish.
        let finishing = self.loads.map(|mut load| async move { load.wait().await.expect("wait for the process") });
        let ended = within("the load", TIMEOUT, futures::future::join_all(finishing)).await;
        assert!(ended.iter().all(std::process::ExitStatus::success), "a load program saw failures: {ended:?}");
        let unfinished = self.api.count("WorkflowType = 'Steps' AND ExecutionStatus != 'Completed'").await;
        assert_eq!(unfinished.expect("counted"), 0);
        self.cluster
    }
}

fn tool(variable: &str) -> OsString {
    std::env::var_os(variable).unwrap_or_else(|| skip(format!("{variable} is not set: run the test with scripts/test")))
}

/// Repeats `cluster upgrade finalize` on node 2 until it prints `expected`.
async fn wait_finalize(cluster: &Cluster, expected: &str) {
    wait_output(cluster, "cluster", &["upgrade", "finalize"], expected).await;
}

/// Repeats a command on node 2 until it prints `expected`.
async fn wait_output(cluster: &Cluster, command: &str, arguments: &[&str], expected: &str) {
    until(expected, TIMEOUT, || async {
        let output = cluster.command(2, command, arguments);
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(text.contains(expected), "{text}");
        Ok(())
    })
    .await;
}

/// Starts a stopped node with `binary`, which must exit with `message`.
async fn assert_refused(cluster: &mut Cluster, number: usize, binary: &Path, message: &str) {
    let node = cluster.node(number);
    node.binary = Some(binary.to_path_buf());
    node.start().expect("spawn the server");
    let status = node.wait_for_exit(TIMEOUT).await;
    let log = node.log();
    assert!(!status.success() && log.lines().last().is_some_and(|line| line.contains(message)), "{status}: {log}");
}

/// Starts HAProxy with the configuration from the operations guide, using this cluster's addresses.
fn start_haproxy(cluster: &mut Cluster, nodes: &[(usize, u16)], address: &str) -> Child {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/examples/haproxy.cfg");
    let mut config = std::fs::read_to_string(example).expect("it is in the repository");
    config = config.replace("bind :7233", &format!("bind {address}"));
    for (number, probe_port) in nodes {
        let server = format!("{} port {probe_port}", cluster.address(*number));
        config = config.replace(&format!("10.0.0.{number}:7233 port 9090"), &server);
    }
    assert!(!config.contains("10.0.0.") && !config.contains("bind :"), "an address was not replaced: {config}");
    let path = cluster.node(1).dir.with_file_name("haproxy.cfg");
    std::fs::write(&path, config).expect("temporary files can be written");
    spawn(Command::new("haproxy").args(["-q", "-db", "-f"]).arg(path))
}

fn spawn(command: &mut Command) -> Child {
    command.stdin(Stdio::piped()).kill_on_drop(true).spawn().expect("spawn the server")
}
