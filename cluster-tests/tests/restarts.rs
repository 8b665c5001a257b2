//! Rolling restarts by SIGTERM behind HAProxy, under load from the Go and Python SDKs, are invisible to users.
//!
//! The two load programs check their own workflows and every gRPC attempt, and exit with an error if one failed.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::mode::{is_full, skip};
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::scrape::get;
use bristlecone_cluster_tests::{Cluster, until, within};
use tokio::process::{Child, Command};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The task queues of the load programs.
const QUEUES: [&str; 2] = ["restarts-go", "restarts-python"];

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restarts_behind_haproxy() {
    let tool =
        |name| std::env::var_os(name).unwrap_or_else(|| skip(format!("{name} is not set: run scripts/test restarts")));
    let (go_load, python) = (tool("BRISTLECONE_GO_LOAD"), tool("BRISTLECONE_PYTHON"));
    if std::process::Command::new("haproxy").arg("-v").output().is_err() {
        skip("haproxy is missing");
    }

    let mut cluster = Cluster::unstarted("restarts", 3);
    let nodes: Vec<(usize, u16)> = cluster.numbers().into_iter().map(|number| (number, free_port())).collect();
    for &(number, probe_port) in &nodes {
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
    let _haproxy = start_haproxy(&mut cluster, &nodes, &balancer);
    Api::new(std::slice::from_ref(&balancer)).namespace_id().await.expect("HAProxy forwards calls");

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/sdk/python/restarts_load.py");
    let loads = [spawn(Command::new(go_load).arg(&balancer)), spawn(Command::new(python).args([script, &balancer]))];
    let api = Api::new(&cluster.addresses());
    let mut completed = [0; QUEUES.len()];
    wait_progress(&api, &mut completed).await;
    let rounds = if is_full() { 20 } else { 3 };
    for _ in 0..rounds {
        for &(number, probe_port) in &nodes {
            let status = cluster.node(number).stop().await;
            assert!(status.success(), "node {number} exited with {status}");
            cluster.node(number).start().expect("spawn the server");
            until("readiness", TIMEOUT, || get(probe_port, "/readyz")).await;
        }
        wait_progress(&api, &mut completed).await;
    }

    // Wait until clients poll every node again. They return to the most recently restarted node only when their
    // existing connections reach the maximum connection age.
    until("polls on every node", TIMEOUT, || async {
        let status = cluster.status().await?;
        let polls: Vec<u64> = status.nodes.values().filter_map(|reply| Some(reply.node.as_ref()?.polls)).collect();
        ensure!(polls.len() == nodes.len() && !polls.contains(&0), "the nodes hold {polls:?} polls");
        Ok(())
    })
    .await;
    // `wait` closes a load program's standard input, which tells the program to finish.
    let finishing = loads.map(|mut load| async move { load.wait().await.expect("wait for the process") });
    let ended = within("the load", TIMEOUT, futures::future::join_all(finishing)).await;
    assert!(ended.iter().all(std::process::ExitStatus::success), "a load program saw failures: {ended:?}");
    let unfinished = api.count("WorkflowType = 'Steps' AND ExecutionStatus != 'Completed'").await;
    assert_eq!(unfinished.expect("counted"), 0);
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

/// Waits until each SDK has completed more workflows than before.
async fn wait_progress(api: &Api, completed: &mut [i64; QUEUES.len()]) {
    for (queue, before) in QUEUES.iter().zip(completed) {
        let query = format!("TaskQueue = '{queue}' AND ExecutionStatus = 'Completed'");
        *before = until(&format!("progress on {queue}"), TIMEOUT, || async {
            let now = api.count(&query).await?;
            ensure!(now > *before, "{now} workflows have completed");
            Ok(now)
        })
        .await;
    }
}
