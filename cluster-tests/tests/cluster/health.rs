//! Readiness and health reveal the faults with which a cluster serves until its next restart.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::node::{free_port, server_binary};
use bristlecone_cluster_tests::preload::FakeDns;
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_cluster_tests::{Cluster, scrape};
use bristlecone_tier::tier;

use super::{assert_success, stdout, wait_cli_success};

#[tier(long, idle)]
async fn an_idle_node_is_unready_until_every_peer_resolves_its_new_address() {
    let mut cluster = Cluster::unstarted("stale-names", 3);
    let port = free_port();
    let names = [1, 2, 3].map(|number| FakeDns::install(cluster.node(number)));
    let resolve = |number: usize, ip| names[number - 1].set(&[("n3.test", Duration::ZERO, Some(ip))]);
    (1..=3).for_each(|number| resolve(number, "127.0.0.1"));
    let internal = cluster.node(3).location.internal.clone();
    let advertised = internal.replace("127.0.0.1", "n3.test");
    cluster.node(3).flags = vec![
        format!("--internal-advertise={advertised}"),
        format!("--metrics-port={port}"),
    ];
    cluster.start_all();
    cluster.wait_healthy().await;
    // Node 2 leads nothing, so no replica of node 3 will show that it is stale. Nor will a move of leaders to node 3.
    for name in ["n2", "n3"] {
        wait_cli_success(&cluster, 1, &["drain", name]).await;
    }
    let second = cluster.id_of(2).await;
    let third = cluster.id_of(3).await;

    assert!(cluster.node(3).stop().await.success());
    cluster.node(3).location.internal = internal.replace("127.0.0.1", "127.0.0.2");
    resolve(3, "127.0.0.2");
    let logged = cluster.node(3).log().len();
    cluster.node(3).start().expect("spawn the server");
    let unready_with = async |reason: &str| {
        until(reason, || async {
            let body = scrape::get(port, "/readyz").await.expect_err("unready").to_string();
            if body.contains(reason) { Ok(()) } else { Err(body) }
        })
        .await;
    };
    unready_with("does not reach it at n3.test").await;
    // Node 3 reaches all nodes, so all respond to it.
    wait_unhealthy(&cluster, 3, &format!("(n1) cannot connect to node {third} (n3)")).await;

    resolve(1, "127.0.0.2");
    unready_with(&format!("node {second} does not reach it")).await;
    wait_unhealthy(
        &cluster,
        1,
        &format!("(n3) is not ready: node {second} does not reach it"),
    )
    .await;
    wait_unhealthy(&cluster, 1, &format!("(n2) cannot connect to node {third} (n3)")).await;
    assert!(!cluster.node(3).log().split_off(logged).contains("ready=true"));

    resolve(2, "127.0.0.2");
    wait_cli_success(&cluster, 2, &["health"]).await;
}

#[tier(long, idle)]
async fn a_file_that_would_stop_a_restart_makes_the_cluster_unhealthy() {
    let mut cluster = Cluster::secured("bad-files", 1);
    let certs = cluster.certs().clone();
    let [config, dynamic, key] = ["node.toml", "dynamic.yaml", "backup.key"].map(|name| certs.path(name));
    assert_success(
        &Command::new(server_binary())
            .args(["backup", "generate-key", &key])
            .output()
            .expect("run"),
    );
    fs::write(
        &config,
        format!("replication-factor = 1\ndynamic-config = '{dynamic}'\nbackup-key-file = '{key}'"),
    )
    .expect("written");
    fs::write(&dynamic, "limit.maxIDLenght: [{value: 9}]").expect("written");
    cluster.node(1).flags.push(format!("--config={config}"));
    cluster.start_all();
    wait_cli_success(&cluster, 1, &["health"]).await;

    let own = |cluster: &mut Cluster, name| cluster.node(1).data_dir().join(name).display().to_string();
    let http_issuer = "[[jwt]]\nissuer = 'http://id.test'\naudience = 'a'";
    let rounds = [
        vec![
            (certs.path("auth.toml"), http_issuer),
            (certs.path("admin-key"), "short"),
            (certs.path("server.key"), "no key"),
            (certs.path("client-ca.crt"), ""),
            (certs.path("join-token"), "short"),
            (dynamic, "limit.maxIDLength: 5"),
            (key, "no key"),
            (own(&mut cluster, "peer-keys"), "corrupt"),
        ],
        vec![
            (config, "archival-uri = hush"),
            (own(&mut cluster, "identity"), "corrupt"),
        ],
    ];
    for broken in rounds {
        let originals: Vec<_> = broken
            .iter()
            .map(|(path, _)| (path, fs::read(path).expect("read")))
            .collect();
        for (path, content) in &broken {
            fs::write(path, content).expect("written");
        }
        for (path, _) in &broken {
            let report = wait_unhealthy(&cluster, 1, path).await;
            assert!(
                report.contains("would fail to restart") && !report.contains("hush"),
                "{report}"
            );
            assert!(!report.contains("not ready"), "{report}");
        }
        for (path, content) in originals {
            fs::write(path, content).expect("written");
        }
    }
    for path in ["log.mark", "log/00000001.seg", "state/CURRENT"].map(|name| own(&mut cluster, name)) {
        fs::rename(&path, format!("{path}.moved")).expect("moved");
        wait_unhealthy(&cluster, 1, &path).await;
        fs::rename(format!("{path}.moved"), &path).expect("moved back");
    }
    wait_cli_success(&cluster, 1, &["health"]).await;
    let report = stdout(&cluster.command(1, "doctor", &[]));
    assert!(report.contains("limit.maxIDLenght"), "{report}");
}

/// Waits until `cluster health` fails with a report that contains `problem`, and returns the report.
async fn wait_unhealthy(cluster: &Cluster, number: usize, problem: &str) -> String {
    until_costly(problem, || async {
        let output = cluster.cli(number, &["health"]);
        let report = stdout(&output);
        let mut problems = report.lines().filter(|line| !line.starts_with("warning"));
        ensure!(
            output.status.code() == Some(2) && problems.any(|line| line.contains(problem)),
            "{output:?}"
        );
        Ok(report)
    })
    .await
}
