//! Loading, validating and reloading `--auth-config` and `--admin-key-file`.

use std::path::Path;

use bristlecone_cluster_tests::jwt::TokenIssuer;
use bristlecone_cluster_tests::node::StartMode;
use bristlecone_tier::tier;
use tonic::Code;

use super::{Client, Server, random_key, write};
use crate::configuration::validate;
use crate::{assert_error, assert_success, stdout};

#[tier(ci, idle)]
async fn files_are_reloaded_and_a_failed_reload_keeps_the_last_good_state() {
    let mut server = Server::new("auth-reload");
    let issuer = TokenIssuer::new(Path::new(&server.path("auth")));
    let config = server.path("auth/auth.toml");
    let keys = server.path("admin.key");
    let [old, new] = [random_key(), random_key()];
    write(&keys, &format!("# the operators\r\n{old}\r\n"));
    let node = server.cluster.node(1);
    node.flags = ["--auth-config", &config, "--admin-key-file", &keys]
        .map(String::from)
        .into();
    node.start_command(node.dev_command(), |_| {}).expect("started");
    let client = Client::new(&server.cluster.address(1));
    let token = issuer.token("me", &["default:read"]);
    assert_eq!(client.accepts(&old).await, ["temporal-system:admin"]);
    assert_eq!(client.accepts(&token).await, ["default:read"]);

    write(&keys, "too-short-to-be-safe");
    write(&config, &format!("{}algorithms = ['HS256']", issuer.config()));
    server
        .cluster
        .node(1)
        .wait_for_log("admin.key: line 1: a key must have at least 32")
        .await;
    server
        .cluster
        .node(1)
        .wait_for_log("auth.toml: line 1: [[jwt]]: algorithms")
        .await;
    client.accepts(&old).await;
    client.accepts(&issuer.token("another", &[])).await;

    write(&keys, &new);
    write(&config, &issuer.config().replace("audience = '", "audience = 'not-"));
    client.until_accepted(&new).await;
    client.denies(&old, "one of this node's admin keys").await;
    client.until_rejected(&token, Code::PermissionDenied, "`aud`").await;
    let log = server.cluster.node(1).log();
    assert!(
        [&old, &new, &token, "too-short"]
            .iter()
            .all(|secret| !log.contains(secret)),
        "{log}"
    );
}

#[tier(ci, idle)]
async fn invalid_files_are_reported_and_valid_ones_apply_before_the_node_joins() {
    let mut server = Server::new("auth-files");
    let keys = server.path("admin.key");
    let node_config = server.path("node.toml");
    let key = random_key();
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/auth.toml");
    write(&keys, &key);
    assert_success(&validate(&["--auth-config", example, "--admin-key-file", &keys]));
    write(&node_config, &format!("data-dir = 'd'\nauth-config = '{keys}'"));
    let mixed_up = validate(&[&node_config]);
    assert_error(&mixed_up, "invalid");
    assert!(
        stdout(&mixed_up).contains("admin.key: line 1") && !stdout(&mixed_up).contains(&key),
        "{mixed_up:?}"
    );

    let missing = server.path("missing.key");
    server.start(&["--admin-key-file", &missing]);
    assert_eq!(server.cluster.node(1).wait_for_exit().await.code(), Some(1));
    server
        .cluster
        .node(1)
        .wait_for_log(&format!("cannot read {missing}"))
        .await;

    drop(std::fs::remove_dir_all(server.cluster.node(1).data_dir()));
    server.cluster.node(1).set_start_mode(StartMode::Unjoined);
    let client = server.start(&["--admin-key-file", &keys]);
    let api_key = format!("bck_{}_{}", "0".repeat(16), "0".repeat(64));
    client
        .until_rejected(&key, Code::Unavailable, "belongs to no cluster")
        .await;
    let join = |key: &str| {
        server
            .cluster
            .cli(1, &["join", "not-an-address", "--tls=false", "--api-key", key])
    };
    assert_error(&join(&random_key()), "admin keys");
    assert_error(&join(&api_key), "until it has joined");
    assert_error(&join(&key), "is not HOST:PORT");
}
