//! Nodes advertised by host name keep working when DNS is slow, unresponsive or failing.

use std::process::Command;
use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::node::{StartMode, server_binary};
use bristlecone_cluster_tests::preload::FakeDns;
use bristlecone_cluster_tests::wait::until;
use bristlecone_tier::tier;

use super::{assert_error, assert_success};

/// The latency of a slow lookup. It is longer than every connect timeout.
const SLOW: Duration = Duration::from_millis(2_200);
const NEVER: Duration = Duration::from_secs(3_600);
const LOCALHOST: Option<&str> = Some("127.0.0.1");

/// Returns `address` with its host replaced.
fn with_host(host: &str, address: &str) -> String {
    address.replace("127.0.0.1", host)
}

#[tier(long, idle)]
async fn nodes_connect_despite_dns_failures() {
    let mut cluster = Cluster::unstarted("names", 2);
    let [first, second] = [1, 2].map(|number| {
        let node = cluster.node(number);
        node.flags = vec![
            "--internal-advertise".into(),
            with_host(&format!("n{number}.test"), &node.location.internal),
        ];
        let names = FakeDns::install(node);
        names.set(&[("n1.test", SLOW, LOCALHOST), ("n2.test", SLOW, LOCALHOST)]);
        names
    });
    let seeds = vec![with_host("n1.test", &cluster.node(1).location.internal)];
    cluster.node(1).flags.push("--replication-factor=2".into());
    cluster.node(2).set_start_mode(StartMode::Join { seeds });
    cluster.start_all();
    cluster.wait_healthy().await;
    assert!(
        cluster.node(1).log().contains("name lookup was slow"),
        "{}",
        cluster.node(1).log()
    );

    let environment = cluster.node(2).environment.clone();
    let run = |arguments: &[&str]| {
        Command::new(server_binary())
            .args(arguments)
            .envs(environment.clone())
            .output()
            .expect("run the command")
    };
    assert_success(&run(&[
        "cluster",
        "members",
        "--address",
        &with_host("n1.test", &cluster.address(1)),
    ]));
    second.set(&[
        ("n1.test", Duration::ZERO, LOCALHOST),
        ("failing.test", Duration::ZERO, None),
    ]);
    assert_error(&run(&["cluster", "members", "--address", "failing.test:1"]), "lookup");
    let unused = cluster.node(2).dir.join("unused").display().to_string();
    assert_error(
        &run(&["start", "--data-dir", &unused, "--listen", "failing.test:1"]),
        "the name lookup failed",
    );

    // Node 2 moves and its DNS record is updated. Later node 1's lookups fail, and it keeps using the last result.
    cluster.node(2).kill();
    cluster.node(2).location.internal = with_host("127.0.0.2", &cluster.node(2).location.internal);
    first.set(&[("n2.test", Duration::ZERO, Some("127.0.0.2"))]);
    for round in ["moved", "failing", "silent"] {
        cluster.node(2).start().expect("spawn the server");
        // A quorum needs both nodes, so calls through each of them require connections in both directions.
        for number in [1, 2] {
            let api = Api::once(&cluster.address(number));
            let id = format!("{round}-{number}");
            until(&id, || api.start(&id, "W", "q", &(), &id)).await;
        }
        until("a status of both nodes", || async {
            anyhow::ensure!(cluster.status_of(1).await?.nodes.len() == 2);
            Ok(())
        })
        .await;
        first.set(&[("n2.test", if round == "moved" { Duration::ZERO } else { NEVER }, None)]);
        cluster.node(2).kill();
    }
    assert!(
        cluster.node(1).stop().await.success(),
        "a lookup that hangs does not keep the process alive"
    );
}

#[tier(ci, idle)]
async fn a_single_node_does_not_wait_for_its_advertised_name() {
    let mut cluster = Cluster::unstarted("unknown-name", 1);
    let node = cluster.node(1);
    let address = with_host("failing.test", &node.location.internal);
    node.flags.push(format!("--internal-advertise={address}"));
    let names = FakeDns::install(node);
    names.set(&[("failing.test", Duration::ZERO, None)]);
    cluster.start_all();
    cluster.wait_healthy().await;

    let log = cluster.node(1).log();
    assert!(log.contains("the advertised name does not resolve here"), "{log}");
    assert!(!log.contains("cannot reach its own advertised address"), "{log}");
}
