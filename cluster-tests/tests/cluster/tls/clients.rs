//! Our own commands as TLS clients, and `scripts/cluster up --secure`.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use bristlecone_cluster_tests::node::{Location, StartMode, free_port, server_binary};
use bristlecone_cluster_tests::secure::{Certs, TlsClient};
use bristlecone_cluster_tests::wait::until;
use bristlecone_cluster_tests::{Cluster, mode, scrape};
use bristlecone_tier::tier;

use super::{Server, bristlecone, run, wait_until_served};
use crate::{assert_error, assert_success, stderr, wait_cli_success};

const ADMIN: &str = "--tls-cert-path clients/admin.crt --tls-key-path clients/admin.key";

/// Retries a command until it succeeds.
async fn succeeds(mut command: Command) -> Output {
    until(&format!("{command:?}"), || {
        let output = command.output().expect("run the command");
        async {
            if output.status.success() {
                Ok(output)
            } else {
                Err(output)
            }
        }
    })
    .await
}

#[tier(ci)]
async fn commands_use_the_temporal_settings_and_explain_failures() {
    let mut cluster = Cluster::secured("tls-clients", 1);
    let certs = &cluster.certs().clone();
    let address = cluster.address(1);
    let metrics_port = free_port();
    cluster
        .node(1)
        .flags
        .extend(["--metrics-port".to_string(), metrics_port.to_string()]);
    cluster.start_all();
    cluster.wait_healthy().await;
    let members = |flags: &str| bristlecone(certs, &format!("cluster members --address {address} {flags}"));
    let with = |mut command: Command, variables: &[(&str, &str)]| {
        command.envs(variables.iter().copied());
        command
    };
    let admin_key = &*certs.read("admin-key");
    let client_key = &*certs.read("clients/admin.key");
    let data = [
        ("TEMPORAL_TLS_SERVER_CA_CERT_DATA", &*certs.read("ca.crt")),
        ("TEMPORAL_TLS_CLIENT_CERT_DATA", &certs.read("clients/admin.crt")),
        ("TEMPORAL_TLS_CLIENT_KEY_DATA", client_key),
    ];
    let key = ("TEMPORAL_API_KEY", admin_key);

    succeeds(members(&format!("--tls-ca-path ca.crt {ADMIN}"))).await;
    succeeds(with(members(""), &data)).await;
    // Flags override the variables of their alternatives.
    let wrong = [
        ("TEMPORAL_TLS_SERVER_CA_CERT_DATA", "wrong"),
        ("TEMPORAL_API_KEY", "wrong"),
        ("TEMPORAL_TLS", "false"),
    ];
    succeeds(with(members("--tls-ca-path ca.crt --api-key-file admin-key"), &wrong)).await;
    succeeds(with(members(""), &[key, ("SSL_CERT_FILE", "ca.crt")])).await;
    let unverified = [
        key,
        ("TEMPORAL_TLS_DISABLE_HOST_VERIFICATION", "true"),
        ("TEMPORAL_TLS_SERVER_NAME", "other"),
    ];
    succeeds(with(members(""), &unverified)).await;
    let profile = format!(
        "address = '{address}'\napi_key = '{}'\ntls.server_ca_cert_path = 'ca.crt'",
        admin_key.trim()
    );
    fs::create_dir(certs.path("temporalio")).expect("create the directory");
    fs::write(
        certs.path("temporalio/temporal.toml"),
        format!("[profile.prod]\n{profile}"),
    )
    .expect("write the file");
    succeeds(with(
        bristlecone(certs, "cluster members"),
        &[("TEMPORAL_PROFILE", "prod")],
    ))
    .await;
    succeeds(bristlecone(
        certs,
        "bench noop --count 5 --warmup 0 --pollers 2 --quiet --profile prod",
    ))
    .await;

    Certs::init(certs.dir.join("other"));
    let foreign = format!("--tls-ca-path ca.crt {}", ADMIN.replace("clients", "other/clients"));
    for (mut command, message) in [
        (members(""), "the server requires TLS"),
        (
            with(members(""), &[key, ("TEMPORAL_TLS", "false")]),
            "the server requires TLS",
        ),
        (members("--tls"), "from an unknown CA"),
        (members("--tls-ca-path other/ca.crt"), "from an unknown CA"),
        (
            members("--tls-ca-path ca.crt --tls-server-name other"),
            "the server's name does not match",
        ),
        (members(&foreign), "does not trust the CA of the client certificate"),
        (members("--tls-ca-path ca.crt"), "permission denied"),
        (members("--tls-cert-path clients/admin.crt"), "needs both"),
        (members("--profile staging"), "--profile staging is not in"),
        (
            with(
                with(members(""), &[("TEMPORAL_TLS_SERVER_CA_CERT_PATH", "ca.crt")]),
                &data,
            ),
            "cannot be used together",
        ),
        (
            with(members(""), &[("TEMPORAL_TLS_CLIENT_KEY_PATH", client_key)]),
            "holds PEM text",
        ),
        (
            bristlecone(certs, &format!("bench noop --address {address}")),
            "the server requires TLS",
        ),
    ] {
        let output = command.output().expect("run the command");
        assert_error(&output, message);
        assert!(!stderr(&output).contains("PRIVATE KEY") && !stderr(&output).contains(admin_key.trim()));
    }
    for line in ["cluster status --help", "bench --help"] {
        let help = assert_success(
            &with(with(bristlecone(certs, line), &data), &[key])
                .output()
                .expect("run"),
        );
        assert!(help.contains("TEMPORAL_API_KEY") && !help.contains(admin_key.trim()) && !help.contains("PRIVATE KEY"));
    }

    let status = async |client: TlsClient, path| client.get(metrics_port, path).await.expect("a response").0;
    assert_eq!(status(certs.anonymous(), "/healthz").await, 200);
    assert!(matches!(status(certs.anonymous(), "/metrics").await, 401 | 403));
    assert_eq!(status(certs.client("admin"), "/metrics").await, 200);
}

#[tier(ci, idle)]
async fn a_waiting_node_serves_tls_and_may_leave_its_metrics_port_open() {
    let mut server = Server::unstarted("tls-unjoined");
    server.node().set_start_mode(StartMode::Unjoined);
    server.node().flags.push("--metrics-insecure".into());
    let seed = server.cluster.create(Location::local(), StartMode::Bootstrap);
    server.cluster.start_all();
    wait_cli_success(&server.cluster, seed, &["members"]).await;
    let plain = format!(
        "cluster members --address {} --api-key secret",
        server.cluster.address(seed)
    );
    assert_error(&run(&server.certs, &plain), "the server does not use TLS");

    let pem = server.certs.read("server.crt");
    wait_until_served(&server.certs.anonymous(), &server.address, &pem).await;
    let internal = server.cluster.node(seed).location.internal.clone();
    assert_success(&server.cluster.cli(1, &["join", &internal]));
    until("plaintext metrics", || scrape::get(server.metrics_port, "/metrics")).await;
}

/// Runs `scripts/cluster` with its own directory and ports, and removes its cluster on drop.
struct Script {
    dir: PathBuf,
    first_port: u16,
}

impl Script {
    /// Runs a shell command in which `$0` is the script and `$1` is our binary.
    fn shell(&self, line: &str) -> Output {
        let mut command = Command::new("bash");
        command
            .args(["-c", line])
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/cluster"));
        command.arg(server_binary()).env("BRISTLECONE_BIN", server_binary());
        command
            .env("BRISTLECONE_CLUSTER_DIR", &self.dir)
            .env("BRISTLECONE_FIRST_PORT", self.first_port.to_string());
        command.output().expect("run the script")
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        self.shell("$0 clean");
    }
}

#[tier(long)]
async fn the_cluster_script_runs_a_secured_cluster() {
    let mut cluster = Cluster::unstarted("tls-script", 1);
    // Below the harness's ports, so that no other test takes one of them.
    let is_free = |first: &u16| (0..4).all(|node| TcpListener::bind(("127.0.0.1", first + node * 100)).is_ok());
    let first_port = (15_000..19_000)
        .step_by(2)
        .skip(std::process::id() as usize % 1_000)
        .find(is_free);
    let script = Script {
        dir: cluster.node(1).dir.clone(),
        first_port: first_port.expect("free ports"),
    };

    for port in [script.first_port, script.first_port + 201] {
        let _taken = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
        assert_error(
            &script.shell("$0 up --detach"),
            &format!("port {port}, which is in use"),
        );
    }
    assert!(assert_success(&script.shell("$0 up --secure --detach")).contains("TEMPORAL_TLS_SERVER_CA_CERT_PATH"));
    assert_success(&script.shell("eval \"$($0 env)\" && $1 cluster members"));
    let plain = format!("$1 cluster members --address 127.0.0.1:{}", script.first_port);
    assert_error(&script.shell(&plain), "the server requires TLS");
    until("a healthy status", || async {
        let output = script.shell("$0 status");
        if output.status.success() { Ok(()) } else { Err(output) }
    })
    .await;
    if mode::is_full() {
        assert_success(&script.shell("$0 kill 2 && $0 start 2"));
        assert_success(&script.shell("$0 add && $0 down && $0 up --detach && $0 env | grep TEMPORAL_API_KEY"));
    }
    assert_success(&script.shell("for n in 1 2 3; do $0 kill $n; done; $0 clean"));
    assert!(!script.dir.exists());
}
