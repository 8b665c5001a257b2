//! Mutual TLS between nodes: intruders, join tokens, renewal and rotation, and turning it on in an existing cluster.

mod external;
mod intruder;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::ensure;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::load::Load;
use bristlecone_cluster_tests::node::{Location, StartMode, free_port, server_binary};
use bristlecone_cluster_tests::preload::ClockSkew;
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_cluster_tests::worker::Worker;
use bristlecone_cluster_tests::{Cluster, scrape};
use bristlecone_proto::node::{FetchAuthority, Hello, request, response};
use bristlecone_tier::tier;
use serde_json::Value;
use tokio::net::TcpStream;

use super::data_directory::start_dev;
use super::{assert_success, json, stderr, wait_cli_done, wait_cli_error, wait_cli_success};
use intruder::{ANONYMOUS, Certified, Stolen, verdict};

const QUEUE: &str = "node-tls";
const WRONG_TOKEN: &str = "the join token is wrong, expired or revoked";

#[tier(ci, idle)]
async fn intruders_learn_nothing_and_change_nothing() {
    let mut cluster = Cluster::unstarted("node-tls-intruders", 1);
    let token = generate_token();
    let metrics = free_port();
    cluster.node(1).flags = vec![token_flag(&token), format!("--metrics-port={metrics}")];
    cluster.start_all();
    cluster.wait_healthy().await;
    let address = cluster.node(1).location.internal.clone();
    let stolen = Stolen::from(cluster.node(1));
    let keyring = fs::metadata(cluster.node(1).data_dir().join("peer-keys")).expect("a keyring");
    assert_eq!(keyring.permissions().mode() & 0o777, 0o600);

    // Without credentials, a caller learns neither the cluster id nor the node id.
    let answer = until("an answer in plaintext", || async {
        intruder::greet(&mut TcpStream::connect(&address).await?, &stolen.hello(2)).await
    });
    let answer = answer.await;
    assert_eq!(
        answer,
        Hello {
            protocol: 4,
            refused: answer.refused.clone(),
            refusal: answer.refusal,
            ..Hello::default()
        }
    );
    let (stream, given) = until("a verdict", || intruder::dial(&address, ANONYMOUS, None)).await;
    let shown = stream.get_ref().1.peer_certificates().expect("a certificate")[0].to_vec();
    assert_eq!(given, verdict::NO_CREDENTIALS);
    assert!(!String::from_utf8_lossy(&shown).to_lowercase().contains("bristlecone"));

    // Knowing the CA's id or even its key is not enough to pose as another node.
    let name = stolen.server_name();
    assert_verdict(&address, &name, None, verdict::NO_CREDENTIALS).await;
    assert_verdict(
        &address,
        &name,
        Some(&Certified::self_signed(&stolen.params(2))),
        verdict::UNKNOWN_CA,
    )
    .await;
    assert_verdict(&address, &name, Some(&stolen.forge(1, |_| {})), verdict::WRONG_KEY).await;
    let expired = stolen.forge(2, |params| params.not_after = rcgen::date_time_ymd(2020, 1, 1));
    assert_verdict(&address, &name, Some(&expired), verdict::EXPIRED).await;
    let for_node_9 = stolen.forge(9, |_| {});
    for claimed in [0, 2] {
        assert_hello_refused(
            &address,
            &name,
            &for_node_9,
            &stolen.hello(claimed),
            "a certificate for node 9",
        )
        .await;
    }
    let foreign = Hello {
        cluster_id: "another".into(),
        ..stolen.hello(9)
    };
    assert_hello_refused(&address, &name, &for_node_9, &foreign, "is for another cluster").await;

    // Nodes in plaintext, with a wrong token, or behind a man in the middle are told why they cannot join.
    let relay = intruder::man_in_the_middle(address.clone()).await;
    let plaintext = add(&mut cluster, &address, None);
    let guessing = add(&mut cluster, &address, Some(&generate_token()));
    let relayed = add(&mut cluster, &relay, Some(&token));
    cluster
        .node(plaintext)
        .wait_for_log("this node does not use node TLS, but the peer requires it")
        .await;
    for number in [1, guessing, relayed] {
        cluster.node(number).wait_for_log(WRONG_TOKEN).await;
    }
    cluster
        .node(1)
        .wait_for_log("the peer does not use node TLS, but this node requires it")
        .await;
    cluster
        .node(1)
        .wait_for_log("the certificate of the peer has expired")
        .await;
    for reason in [
        "plaintext",
        "no_credentials",
        "token",
        "unknown_ca",
        "expired",
        "wrong_key",
        "wrong_node",
    ] {
        let series = format!("peer_tls_handshake_failures{{reason=\"{reason}\"}}");
        assert!(scrape::metric(metrics, &series).await >= Some(1.0), "{series}");
    }
    assert!(
        scrape::metric(metrics, "peer_certificate_expiry_timestamp_seconds")
            .await
            .is_some()
    );
    let misdirected = cluster.node(plaintext).location.internal.clone();
    let secured = add(&mut cluster, &misdirected, Some(&token));
    cluster
        .node(secured)
        .wait_for_log("the peer does not use node TLS, but this node requires it")
        .await;
    cluster
        .node(plaintext)
        .wait_for_log("the peer requires node TLS, but this node does not use it")
        .await;
    for number in [plaintext, guessing, relayed, secured] {
        cluster.forget(number);
    }
    assert_eq!(until("a status", || cluster.status()).await.members.len(), 1);

    // The real node 2 joins with an expiring token, past connections that never speak.
    let _silent = futures::future::join_all((0..50).map(|_| TcpStream::connect(&address))).await;
    let created = json(&cluster.cli(1, &["token", "create", "--ttl", "1h", "-o", "json"]), 0);
    let expiring = created["token"].as_str().expect("a token");
    let second = add(&mut cluster, &address, Some(expiring));
    wait_members(&cluster, 2, "built-in").await;

    // Revoked tokens are refused by every member, including the ones that were started with them.
    let listed = json(
        &wait_cli_success(&cluster, 1, &["token", "list", "-o", "json"]).await,
        0,
    );
    let ids: Vec<&str> = listed
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(|token| token["id"].as_str())
        .collect();
    assert_eq!((ids.len(), ids[1]), (2, created["id"].as_str().expect("an id")));
    wait_cli_error(
        &cluster,
        1,
        &["token", "revoke", "ini-0"],
        "no valid join token has this id",
    )
    .await;
    for id in ids {
        wait_cli_done(&cluster, 1, &["token", "revoke", id], "no valid join token has this id").await;
    }
    let other_address = cluster.node(second).location.internal.clone();
    for number in [
        add(&mut cluster, &address, Some(&token)),
        add(&mut cluster, &other_address, Some(expiring)),
    ] {
        // A member whose metadata lags accepts the handshake. The leader then refuses the join, with another message.
        cluster.node(number).wait_for_log("revoked").await;
    }
    let output = [cluster.node(1).log(), cluster.node(second).log(), listed.to_string()].concat();
    assert!(!output.contains(&token) && !output.contains(expiring));
}

#[tier(long, slow, needs(go_sdk))]
async fn renewal_and_rotation_fail_no_workflow_and_lock_out_a_removed_node() {
    let mut cluster = Cluster::first_members("node-tls-rotation", 3);
    let token = generate_token();
    let token_file = cluster.node(1).dir.with_file_name("join-token");
    fs::write(&token_file, format!("{token}\n")).expect("written");
    let clocks = [1, 2, 3].map(|number| {
        let node = cluster.node(number);
        node.flags.push(format!("--join-token-file={}", token_file.display()));
        ClockSkew::install(node)
    });
    cluster.start_all();
    wait_members(&cluster, 3, "built-in").await;
    let (_worker, load) = start_load(&cluster).await;

    let nodes = wait_nodes(&cluster, "certificates", |node| node["certificate_expires"].is_string()).await;
    let latest = nodes
        .iter()
        .filter_map(|node| node["certificate_expires"].as_str())
        .max();
    for clock in &clocks {
        clock.set(2 * 3_600);
    }
    wait_nodes(&cluster, "renewal", |node| {
        node["certificate_expires"].as_str() > latest
    })
    .await;
    let first_ca = Stolen::from(cluster.node(1)).server_name();
    start_rotation(&cluster, &["--keep-tokens"]).await;
    wait_rotated(&cluster, &first_ca).await;
    load.wait_for(3).await;
    load.finish(&cluster.addresses()).await;

    // Node 3 is compromised. A rotation waits for it, and from the start accepts only the members' own keys.
    let stolen = Stolen::from(cluster.node(3));
    let victim = cluster.id_of(2).await;
    cluster.node(3).kill();
    let address = cluster.node(1).location.internal.clone();
    let name = stolen.server_name();
    start_rotation(&cluster, &[]).await;
    let is_pinned = |node: &Value| node["name"] == "n3" || node["rotation_stage"] == "pinned";
    wait_nodes(&cluster, "pinned keys", is_pinned).await;
    for node_id in [victim, 9] {
        assert_verdict(
            &address,
            &name,
            Some(&stolen.forge(node_id, |_| {})),
            verdict::WRONG_KEY,
        )
        .await;
    }
    wait_cli_done(&cluster, 1, &["remove", "n3", "--force"], "no node named n3").await;
    wait_rotated(&cluster, &name).await;
    assert_verdict(
        &address,
        &name,
        Some(&stolen.forge(victim, |_| {})),
        verdict::NO_CREDENTIALS,
    )
    .await;
    cluster.node(3).wipe();
    cluster.node(3).start().expect("spawned");
    cluster.node(3).wait_for_log(WRONG_TOKEN).await;

    // A new token in the file lets nodes join again, without a restart.
    fs::write(&token_file, generate_token()).expect("written");
    wait_members(&cluster, 3, "built-in").await;

    // After being down for a month, the nodes start without a token. They stay on TLS.
    cluster.kill_all();
    for clock in &clocks {
        clock.set(30 * 86_400);
    }
    for number in [1, 2] {
        cluster.node(number).flags.pop();
    }
    cluster.start_all();
    wait_members(&cluster, 3, "built-in").await;
}

#[tier(long, idle)]
async fn a_plaintext_cluster_turns_tls_on_and_off() {
    let mut cluster = Cluster::first_members("node-tls-convert", 3);
    cluster.start_all();
    wait_members(&cluster, 3, "off").await;
    wait_cli_error(&cluster, 1, &["token", "create"], "does not use node TLS").await;
    let api = Api::new(&cluster.addresses());
    api.start("before", "W", QUEUE, &(), "first").await.expect("started");

    cluster.kill_all();
    set_flags(&mut cluster, &token_flag(&generate_token()));
    cluster.start_all();
    wait_members(&cluster, 3, "built-in").await;
    // A node reports this kind of TLS before it has created or fetched the CA.
    wait_status(&cluster, "the same CA on every node", |nodes| {
        nodes
            .iter()
            .all(|node| node["cas"][0].is_string() && node["cas"] == nodes[0]["cas"])
    })
    .await;
    api.describe("before").await.expect("the workflow is still there");

    // Once all members have a key, the CA is no longer given out for an unused node id.
    let address = cluster.node(1).location.internal.clone();
    let stolen = Stolen::from(cluster.node(1));
    let forged = stolen.forge(9, |_| {});
    let cluster_id = stolen.0.cluster_id.clone();
    let fetch = FetchAuthority {
        cluster_id,
        node_id: 9,
        authority_id: String::new(),
    };
    until("a refusal", || async {
        let (mut stream, _) = intruder::dial(&address, &stolen.server_name(), Some(&forged)).await?;
        intruder::greet(&mut stream, &stolen.hello(9)).await?;
        let response = intruder::ask(&mut stream, request::Kind::FetchAuthority(fetch.clone())).await?;
        ensure!(
            matches!(&response, response::Kind::Failed(why) if why.message.contains("not a member")),
            "{response:?}"
        );
        Ok(())
    })
    .await;

    cluster.kill_all();
    for number in 1..=3 {
        fs::remove_file(cluster.node(number).data_dir().join("peer-keys")).expect("removed");
        cluster.node(number).flags.pop();
    }
    cluster.start_all();
    wait_members(&cluster, 3, "off").await;
}

#[tier(long, idle)]
async fn a_development_directory_grows_into_a_cluster_with_tls() {
    let mut cluster = Cluster::unstarted("node-tls-dev", 2);
    let token = generate_token();
    start_dev(cluster.node(1))
        .await
        .start("before", "W", QUEUE, &(), "first")
        .await
        .expect("started");
    cluster.node(1).stop().await;
    set_flags(&mut cluster, &token_flag(&token));
    cluster.start_all();
    wait_members(&cluster, 2, "built-in").await;
    Api::new(&[cluster.address(2)])
        .describe("before")
        .await
        .expect("the workflow is still there");
    let first_ca = Stolen::from(cluster.node(1)).server_name();
    start_rotation(&cluster, &["--keep-tokens"]).await;
    wait_rotated(&cluster, &first_ca).await;

    // A copy of a data directory holds all of its keys, and is still recognized as a copy.
    let original = cluster.node(2).data_dir();
    let copy = cluster.node(2).dir.join("copy");
    cluster.node(2).kill();
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&original, &copy])
            .status()
            .expect("run cp")
            .success()
    );
    cluster.node(2).start().expect("spawned");
    wait_members(&cluster, 2, "built-in").await;
    let third = cluster.create(Location::local(), StartMode::Unjoined);
    cluster.node(third).set_data_dir(copy);
    cluster.node(third).start().expect("spawned");
    cluster.node(third).wait_for_log("cannot run as node 2").await;

    // A member can tell a node with an empty disk that it is expected, which keeps it from serving a second cluster.
    let first = cluster.node(1);
    first.kill();
    first.wipe();
    first.start().expect("spawned");
    first.wait_for_log("is expected at this address").await;

    // A node that has lost its token too cannot authenticate the member, and still creates no cluster.
    first.kill();
    first.wipe();
    first.flags.retain(|flag| !flag.starts_with("--join-token"));
    first.flags.push(token_flag(&generate_token()));
    first.start().expect("spawned");
    first
        .wait_for_log("a cluster with other secrets calls this address")
        .await;
}

fn generate_token() -> String {
    let output = Command::new(server_binary())
        .args(["cluster", "token", "generate"])
        .output()
        .expect("run the CLI");
    assert_success(&output).trim().to_string()
}

fn token_flag(token: &str) -> String {
    format!("--join-token={token}")
}

/// Adds a flag to every node.
fn set_flags(cluster: &mut Cluster, flag: &str) {
    for number in cluster.numbers() {
        cluster.node(number).flags.push(flag.to_string());
    }
}

/// Starts a node that tries to join through `seed`, and returns its number.
fn add(cluster: &mut Cluster, seed: &str, token: Option<&str>) -> usize {
    let number = cluster.create(
        Location::local(),
        StartMode::Join {
            seeds: vec![seed.to_string()],
        },
    );
    cluster.node(number).flags.extend(token.map(token_flag));
    cluster.node(number).start().expect("spawned");
    number
}

async fn start_load(cluster: &Cluster) -> (Worker, Load) {
    let worker = Worker::start(&cluster.address(1), QUEUE).await;
    let load = Load::start(QUEUE, &cluster.addresses(), &[QUEUE; 3]);
    load.wait_for(3).await;
    (worker, load)
}

/// Starts a rotation without waiting for it. A repeated attempt may find that an earlier one has taken effect.
async fn start_rotation(cluster: &Cluster, flags: &[&str]) {
    until("a rotation to start", || async {
        let output = cluster.cli(1, &[&["ca", "rotate", "--timeout=0s"], flags].concat());
        let has_started = output.status.code() != Some(1) || stderr(&output).contains("rotation is in progress");
        if has_started { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Waits until the rotation is complete, and no member trusts the CA that `old_server_name` stands for.
async fn wait_rotated(cluster: &Cluster, old_server_name: &str) {
    let is_new = |ca: &Value| ca.as_str().is_some_and(|id| !old_server_name.contains(id));
    let is_done =
        |node: &Value| node["rotation_stage"].is_null() && is_new(&node["cas"][0]) && node["cas"][1].is_null();
    wait_nodes(cluster, "the end of the rotation", is_done).await;
}

/// Waits until `count` members respond to node 1, all with this kind of `tls`.
async fn wait_members(cluster: &Cluster, count: usize, tls: &str) {
    wait_status(cluster, tls, |nodes| {
        nodes.len() == count && nodes.iter().all(|node| node["tls"] == tls)
    })
    .await;
}

/// Waits until every member satisfies `condition`, and returns their status.
async fn wait_nodes(cluster: &Cluster, what: &str, condition: impl Fn(&Value) -> bool) -> Vec<Value> {
    wait_status(cluster, what, |nodes| nodes.iter().all(&condition)).await
}

async fn wait_status(cluster: &Cluster, what: &str, condition: impl Fn(&[Value]) -> bool) -> Vec<Value> {
    until_costly(what, || async {
        let status: Value = serde_json::from_slice(&cluster.cli(1, &["ca", "status", "-o", "json"]).stdout)?;
        let nodes = status["nodes"].as_array().expect("a list").clone();
        ensure!(condition(&nodes), "{status}");
        Ok(nodes)
    })
    .await
}

async fn assert_verdict(address: &str, server_name: &str, own: Option<&Certified>, expected: u8) {
    let (_, given) = until("a verdict", || intruder::dial(address, server_name, own)).await;
    assert_eq!(given, expected);
}

/// Asserts that a node accepts the certificate, but refuses the Hello and reveals nothing about itself.
async fn assert_hello_refused(address: &str, server_name: &str, own: &Certified, hello: &Hello, message: &str) {
    let answer = until("an answer", || async {
        let (mut stream, given) = intruder::dial(address, server_name, Some(own)).await?;
        assert_eq!(given, verdict::ACCEPTED);
        intruder::greet(&mut stream, hello).await
    })
    .await;
    assert!(
        answer.refused.contains(message) && answer.cluster_id.is_empty(),
        "{answer:?}"
    );
}
