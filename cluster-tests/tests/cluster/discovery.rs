//! Nodes with the same command line form one cluster, find it again after losing a disk or moving, and say what they
//! are waiting for.

use std::fs;
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::connect;
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::needs;
use bristlecone_cluster_tests::node::{Location, StartMode, free_port};
use bristlecone_cluster_tests::preload::FakeDns;
use bristlecone_cluster_tests::scrape::{get, metric};
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::record::member::State;
use bristlecone_tier::tier;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::data_directory::start_dev;
use super::{stdout, wait_cli_done, wait_cli_error, wait_cli_success};

/// Restarts a node with these flags and a metrics port, and returns that port.
fn restart(cluster: &mut Cluster, number: usize, flags: &str) -> u16 {
    let node = cluster.node(number);
    let port = free_port();
    node.kill();
    node.flags = format!("{flags} --metrics-port={port}")
        .split_whitespace()
        .map(String::from)
        .collect();
    node.start().expect("spawn the server");
    port
}

/// Creates a cluster of nodes that get their role from flags alone.
fn without_roles(name: &str, count: usize) -> Cluster {
    let mut cluster = Cluster::empty(name);
    for _ in 0..count {
        cluster.create(Location::local(), StartMode::Unjoined);
    }
    cluster
}

/// Waits until a node is live but not ready, for a reason that contains all of `parts`.
async fn wait_unready(port: u16, parts: &[&str]) {
    until(&format!("a reason with {parts:?}"), || async {
        get(port, "/healthz").await?;
        let response = get(port, "/readyz").await.unwrap_or_else(|error| error.to_string());
        ensure!(
            response.contains(" 503 ") && parts.iter().all(|part| response.contains(part)),
            "{response}"
        );
        Ok(())
    })
    .await;
}

async fn wait_rejects_clients(cluster: &Cluster, number: usize, reason: &str) {
    let api = Api::once(&cluster.address(number));
    until("a rejected call", || async {
        match api.start("rejected", "W", "q", &(), "rejected").await {
            Err(status) if status.code() == Code::Unavailable && status.message().contains(reason) => Ok(()),
            other => Err(other),
        }
    })
    .await;
}

/// Waits until each of three nodes is ready and votes in every group. Leaders need not be balanced yet.
async fn wait_replicated(cluster: &Cluster) {
    until("three voters in every group", || async {
        let status = cluster.status().await?;
        ensure!(status.nodes.len() == 3, "{} nodes respond", status.nodes.len());
        for (id, reply) in &status.nodes {
            let votes = reply
                .groups
                .iter()
                .filter(|group| group.voters.len() == 3 && group.voters.contains(id));
            let is_ready = reply.node.as_ref().is_some_and(|node| node.ready);
            ensure!(is_ready && votes.count() == status.shards.len() + 1, "{reply:?}");
        }
        Ok(())
    })
    .await;
}

async fn assert_kept(cluster: &Cluster, id: &str) {
    for number in cluster.numbers() {
        assert_eq!(cluster.cluster_id(number).await, id);
        Api::new(&[cluster.address(number)])
            .describe("kept")
            .await
            .expect("the workflow exists");
    }
}

/// The nodes are set up like the pods of a StatefulSet: one port, and one name for all of their addresses.
#[tier(long, idle)]
async fn one_command_line_survives_late_dns_a_lost_disk_and_new_addresses() {
    let mut cluster = without_roles("together", 3);
    let port = free_port();
    let flags = format!("--bootstrap-expect=3 --join=all.test:{port} --replace-after=1s --locality=zone=a,region=west");
    let dns = [1, 2, 3].map(|number| FakeDns::install(cluster.node(number)));
    let move_to = |cluster: &mut Cluster, net: u8| {
        for number in cluster.numbers() {
            cluster.node(number).location = Location {
                internal: format!("127.0.{net}.{number}:{port}"),
                ..Location::local()
            };
        }
    };
    let publish = |net: Option<u8>| {
        let addresses = net.map(|net| format!("127.0.{net}.3,127.0.{net}.1,127.0.{net}.2"));
        for names in &dns {
            names.set(&[("all.test", Duration::ZERO, addresses.as_deref())]);
        }
    };
    move_to(&mut cluster, 1);
    publish(None);
    let [third, _] = [3, 2].map(|number| restart(&mut cluster, number, &flags));
    wait_unready(third, &["all.test", "the name lookup failed"]).await;
    publish(Some(1));
    let silent = format!("all.test:{port} (127.0.1.1:{port}): Connection refused");
    wait_unready(third, &[&silent, "not in a cluster either"]).await;
    wait_cli_error(&cluster, 3, &["status"], &silent).await;
    wait_rejects_clients(&cluster, 2, "belongs to no cluster yet").await;
    let checked = until("a health check", || async {
        let mut health = HealthClient::new(connect(&cluster.address(3)).await?);
        anyhow::Ok(health.check(HealthCheckRequest::default()).await?.into_inner())
    })
    .await;
    assert_eq!(checked.status(), ServingStatus::NotServing);
    assert!(metric(third, "join_retries").await > Some(0.0));
    assert!(
        cluster.node(3).log().contains("cannot join through this seed"),
        "{}",
        cluster.node(3).log()
    );

    restart(&mut cluster, 1, &flags);
    Api::new(&cluster.addresses())
        .start("kept", "W", "q", &(), "kept")
        .await
        .expect("started");
    let id = cluster.cluster_id(1).await;
    assert_kept(&cluster, &id).await;
    assert!(stdout(&wait_cli_success(&cluster, 2, &["members"]).await).contains("zone=a"));
    wait_replicated(&cluster).await;

    // The node that created the cluster loses its disk while another one is down, so it has to wait for that one.
    cluster.node(2).kill();
    cluster.node(1).kill();
    cluster.node(1).wipe();
    let first = restart(&mut cluster, 1, &flags);
    wait_unready(first, &["node 1 (n1)", "cannot be replaced", "quorum"]).await;
    restart(&mut cluster, 2, &flags);
    until("the replacement", || get(first, "/readyz")).await;
    let status = until("a status", || cluster.status_of(1)).await;
    let states: Vec<_> = status
        .members
        .iter()
        .map(|member| (member.name.as_str(), member.state()))
        .collect();
    assert_eq!(
        states,
        [
            ("n1", State::Removed),
            ("n2", State::Active),
            ("n3", State::Active),
            ("n1", State::Active)
        ]
    );

    cluster.kill_all();
    move_to(&mut cluster, 2);
    publish(Some(2));
    cluster.start_all();
    wait_replicated(&cluster).await;
    assert_kept(&cluster, &id).await;
    for node in cluster.running_nodes() {
        assert!(!node.log().contains("both sides are node"), "{}", node.log());
    }
}

#[tier(long, idle)]
async fn inconsistent_command_lines_form_no_cluster() {
    let mut cluster = without_roles("inconsistent", 3);
    let [a, b, c] = [1, 2, 3].map(|number| cluster.node(number).location.internal.clone());
    let first = restart(&mut cluster, 1, &format!("--bootstrap-expect=2 --join={a},{b}"));
    restart(&mut cluster, 2, &format!("--bootstrap-expect=3 --join={a},{b}"));
    wait_unready(
        first,
        &[
            "n2 at",
            "has --bootstrap-expect 3",
            "this node has --bootstrap-expect 2",
        ],
    )
    .await;

    let api_port = cluster.address(1);
    let third = restart(&mut cluster, 3, &format!("--join={api_port}"));
    wait_unready(third, &[&api_port, "is this an API port?"]).await;
    assert!(cluster.node(3).stop().await.success());

    restart(&mut cluster, 2, &format!("--bootstrap-expect=2 --join={a},{b},{c}"));
    restart(&mut cluster, 3, &format!("--bootstrap-expect=2 --join={b},{c}"));
    wait_unready(first, &["the --join list of n2", "leads to other nodes"]).await;

    // The order and the spelling of the seeds do not matter, and a node need not list itself.
    restart(&mut cluster, 1, &format!("--bootstrap-expect=2 --join={c},{b}"));
    restart(
        &mut cluster,
        3,
        &format!("--bootstrap-expect=2 --join={b},{c},{a}").replace("127.0.0.1", "localhost"),
    );
    Api::new(&cluster.addresses())
        .start("kept", "W", "q", &(), "kept")
        .await
        .expect("started");
    assert_kept(&cluster, &cluster.cluster_id(1).await).await;

    // A running member is never replaced, and with `never` neither is a silent one.
    let twin = cluster.create(Location::local(), StartMode::Unjoined);
    cluster.node(twin).name = "n3".into();
    let port = restart(&mut cluster, twin, &format!("--join={a} --replace-after=never"));
    wait_unready(port, &["node 3 (n3)", "is running under this name"]).await;
    cluster.node(3).kill();
    wait_unready(port, &["node 3 (n3)", "does not respond", "bristlecone cluster remove"]).await;
}

#[tier(ci, idle)]
async fn bootstrap_flag_does_not_serve_a_second_cluster() {
    let mut cluster = without_roles("second", 2);
    let [a, b] = [1, 2].map(|number| cluster.node(number).location.internal.clone());
    let asking = format!("--bootstrap --replication-factor=2 --join={b}");
    let port = restart(&mut cluster, 1, &asking);
    wait_unready(port, &[&b, "Connection refused"]).await;
    let second = restart(&mut cluster, 2, &format!("--join={a}"));
    until("the second node", || get(second, "/readyz")).await;

    cluster.node(1).kill();
    cluster.node(1).wipe();
    let port = restart(&mut cluster, 1, &asking);
    wait_unready(port, &["node 1 (n1)", "this node replaces it in"]).await;

    // If no seed leads to the cluster, its calls stop the node. They have to arrive in time, which a busy machine may
    // prevent.
    if is_full() {
        let port = restart(&mut cluster, 1, &format!("--bootstrap --join={a}"));
        wait_unready(port, &["is expected at this address", "add a member of that cluster"]).await;
    }

    // Without seeds, the node cannot know of a cluster that does not call it in time.
    cluster.node(2).pause();
    let port = restart(&mut cluster, 1, "--bootstrap");
    until("the second cluster", || get(port, "/readyz")).await;
    cluster.node(2).resume();
    wait_unready(port, &["has created a cluster of its own"]).await;
    wait_rejects_clients(&cluster, 1, "is expected at this address").await;
}

#[tier(long, idle, needs(ipv6))]
async fn development_directory_grows_into_an_ipv6_cluster_and_leaves_it() {
    needs::assert_declared("ipv6");
    TcpListener::bind("[::1]:0").expect("listen on the IPv6 loopback address");
    let mut cluster = without_roles("growing", 3);
    start_dev(cluster.node(1))
        .await
        .start("kept", "W", "q", &(), "kept")
        .await
        .expect("started");
    let id = cluster.cluster_id(1).await;
    assert!(cluster.node(1).stop().await.success());

    let ports = [1, 2, 3].map(|_| (free_port(), free_port()));
    let seeds = ports.map(|(_, internal)| format!("[::1]:{internal}")).join(",");
    for (number, (api, internal)) in (1..).zip(ports) {
        let node = cluster.node(number);
        node.location.api = format!("[::]:{api}");
        node.location.internal = format!("[::]:{internal}");
        restart(
            &mut cluster,
            number,
            &format!("--bootstrap-expect=3 --join={seeds} --advertise=[::1]:{api} --insecure"),
        );
        let node = cluster.node(number);
        node.location.api = format!("[::1]:{api}");
        node.location.internal = format!("[::1]:{internal}");
    }
    wait_replicated(&cluster).await;
    assert_kept(&cluster, &id).await;

    wait_cli_done(&cluster, 2, &["leave", "n1", "--force"], "no node named n1").await;
    assert!(cluster.node(1).wait_for_exit().await.success());
    cluster.node(1).start().expect("spawn the server");
    assert!(!cluster.node(1).wait_for_exit().await.success());
    let log = cluster.node(1).log();
    assert!(
        log.contains("node 1 was removed from the cluster") && log.contains("delete the directory"),
        "{log}"
    );
}

#[tier(long, idle)]
async fn probes_and_signals_work_while_storage_opens() {
    let mut cluster = without_roles("opening", 1);
    start_dev(cluster.node(1)).await;
    assert!(cluster.node(1).stop().await.success());
    // Opening a named pipe blocks, like a disk that hangs.
    let file = cluster.node(1).data_dir().join("state/CURRENT");
    fs::remove_file(&file).expect("removed");
    assert!(
        Command::new("mkfifo")
            .arg(&file)
            .status()
            .expect("run mkfifo")
            .success()
    );
    let port = restart(&mut cluster, 1, "");
    wait_unready(port, &["opening the state store"]).await;
    wait_cli_error(&cluster, 1, &["status"], "opening the state store").await;
    assert!(cluster.node(1).stop().await.success());
}
