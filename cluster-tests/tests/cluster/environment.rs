//! Problems with log output, configuration files or environment variables cannot stop a node.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Command, Stdio};

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::node::{free_port, server_binary};
use bristlecone_cluster_tests::scrape::metric;
use bristlecone_cluster_tests::wait::{until, until_costly, within};
use bristlecone_cluster_tests::{Cluster, Node};
use bristlecone_tier::tier;
use futures::future::join_all;
use rustix::fs::{CWD, FileType, Mode, OFlags, fcntl_setfl, mknodat};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{assert_error, assert_success};

/// Creates an unstarted single-node cluster, and returns it with its metrics port.
fn single(name: &str) -> (Cluster, u16) {
    let mut cluster = Cluster::unstarted(name, 1);
    let port = free_port();
    fs::create_dir_all(&cluster.node(1).dir).expect("created");
    cluster.node(1).flags = vec![format!("--metrics-port={port}")];
    (cluster, port)
}

async fn assert_serves(node: &Node, id: &str) {
    Api::new(std::slice::from_ref(&node.location.api))
        .start(id, "W", "q", &(), id)
        .await
        .expect("the node serves");
}

async fn wait_metric(port: u16, name: &str, holds: fn(f64) -> bool) {
    until_costly(name, || async {
        let value = metric(port, name).await;
        if value.is_some_and(holds) { Ok(()) } else { Err(value) }
    })
    .await;
}

async fn wait_dropped(port: u16, reason: &str) {
    wait_metric(port, &format!("log_lines_dropped{{reason=\"{reason}\"}}"), |lines| {
        lines > 0.0
    })
    .await;
}

/// Returns a full pipe. The next write blocks, as it would on a stopped terminal.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    fcntl_setfl(&writer, OFlags::NONBLOCK).expect("the value is set");
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).expect("the value is set");
    (reader, writer)
}

fn full_device() -> Stdio {
    File::options().write(true).open("/dev/full").expect("opened").into()
}

fn broken_pipe() -> Stdio {
    std::io::pipe().expect("a pipe").1.into()
}

fn make_fifo(path: &Path) {
    mknodat(CWD, path, FileType::Fifo, Mode::RWXU, 0).expect("created");
}

#[tier(long, idle)]
async fn output_that_fails_or_blocks_stops_neither_a_node_nor_its_exit() {
    let (_reader, writer) = full_pipe();
    let blocked = || Stdio::from(writer.try_clone().expect("cloned"));
    type Output<'a> = &'a dyn Fn() -> Stdio;
    let outputs: [(Output<'_>, bool); 3] = [(&full_device, true), (&broken_pipe, true), (&blocked, false)];
    join_all(outputs.map(|(output, fails)| async move {
        let redirect = |command: &mut Command| {
            command.stdout(output()).stderr(output());
        };
        let (mut cluster, port) = single("output");
        let node = cluster.node(1);
        // Each of these flags causes some output.
        node.flags
            .extend(["--log-level=info", "--log-config", "--ui-asset-path=ui", "--unknown"].map(String::from));
        node.start_command(node.dev_command(), redirect)
            .expect("spawn the server");
        assert_serves(node, "w").await;
        if fails {
            wait_dropped(port, "write_failed").await;
        }
        assert!(node.stop().await.success());

        node.flags = vec!["--config=missing.toml".to_string()];
        node.start_command(node.command(), redirect).expect("spawn the server");
        assert_eq!(node.wait_for_exit().await.code(), Some(1));
    }))
    .await;
}

#[tier(long, idle)]
async fn a_stalled_log_drops_lines_and_reports_them_when_it_recovers() {
    let (mut cluster, port) = single("stalled-log");
    let node = cluster.node(1);
    // Each unknown key logs a warning, and together they overflow the log buffer.
    let keys: String = (0..10_000).map(|number| format!("k{number}: []\n")).collect();
    let file = node.dir.join("dynamic.yaml");
    fs::write(&file, keys).expect("written");
    node.flags.extend([
        format!("--dynamic-config={}", file.display()),
        "--log-format=json".to_string(),
    ]);
    let (reader, writer) = full_pipe();
    node.start_command(node.command(), |command| _ = command.stderr(writer))
        .expect("spawn the server");
    assert_serves(node, "w").await;
    wait_dropped(port, "buffer_full").await;

    let report = tokio::task::spawn_blocking(move || {
        let lines = BufReader::new(reader)
            .lines()
            .map_while(Result::ok)
            .filter(|line| !line.is_empty());
        let mut lines = lines.map(|line| serde_json::from_str::<serde_json::Value>(&line).expect("whole lines"));
        lines.find(|line| line["message"] == "log lines were dropped")
    });
    let report = within("the report", report).await.expect("read").expect("logged");
    assert!(report["buffer_full"].as_u64() > Some(1_000), "{report}");
    assert_serves(node, "after the reader has gone").await;
    assert!(node.stop().await.success());
}

#[tier(long, idle)]
async fn bad_connections_cannot_flood_the_log() {
    let (mut cluster, port) = single("log-flood");
    let node = cluster.node(1);
    node.start().expect("spawn the server");
    assert_serves(node, "w").await;
    let before = node.log().lines().count();
    for address in [
        node.location.internal.clone(),
        node.location.api.clone(),
        format!("127.0.0.1:{port}"),
    ] {
        for _ in 0..300 {
            let mut stream = TcpStream::connect(&address).await.expect("connected");
            // The node may close the connection at any point.
            drop(
                stream
                    .write_all(b"GET /nothing HTTP/1.0\r\nPadding: longer than any preface\r\n\r\n")
                    .await,
            );
            drop(within("the connection", stream.read_to_end(&mut Vec::new())).await);
        }
    }
    assert!(node.stop().await.success());
    let log = node.log();
    assert!(log.lines().count() - before < 200 && log.contains("stopped"), "{log}");
}

#[tier(long, idle)]
async fn dynamic_configuration_reloads_on_content_change_and_survives_bad_files() {
    let limit = |bytes: u32| format!("limit.maxIDLength: [{{value: {bytes}}}]\n");
    type Replace = fn(&Path);
    let replacements: [(Replace, &str); 4] = [
        (make_fifo, "not a regular file"),
        (|path| fs::create_dir(path).expect("created"), "Is a directory"),
        (
            |path| {
                File::create(path)
                    .and_then(|file| file.set_len(1 << 30))
                    .expect("created");
            },
            "is larger than",
        ),
        (|_| {}, "No such file"),
    ];
    join_all(replacements.map(|(replace, cause)| async move {
        let (mut cluster, port) = single("reload");
        let node = cluster.node(1);
        let path = node.dir.join("dynamic.yaml");
        // Keep the file's length and modification time constant, so that only its content shows the change. This
        // happens when files come from an immutable store that gives them all the same timestamp.
        let write = |bytes| {
            let fresh = path.with_extension("new");
            fs::write(&fresh, limit(bytes)).expect("written");
            File::open(&fresh)
                .and_then(|file| file.set_modified(std::time::UNIX_EPOCH))
                .expect("the value is set");
            fs::rename(fresh, &path).expect("renamed");
        };
        write(90);
        node.flags.push(format!("--dynamic-config={}", path.display()));
        node.start().expect("spawn the server");
        let api = Api::new(std::slice::from_ref(&node.location.api));
        let id = "x".repeat(50);
        assert_serves(node, &id).await;
        write(40);
        node.wait_for_log("the dynamic configuration has changed").await;

        fs::remove_file(&path).expect("removed");
        replace(&path);
        wait_metric(port, "dynamic_config_rejected", |value| value == 1.0).await;
        node.wait_for_log(cause).await;
        let error = api
            .start(&id, "W", "q", &(), "again")
            .await
            .expect_err("the last good limit holds");
        assert_eq!(error.code(), tonic::Code::InvalidArgument, "{error}");
        assert!(node.stop().await.success());
    }))
    .await;
}

#[tier(long, idle)]
async fn blocking_or_endless_configuration_file_does_not_hang_the_node() {
    let (mut cluster, _) = single("hung-file");
    let node = cluster.node(1);
    let path = node.dir.join("dynamic.yaml");
    make_fifo(&path);
    node.flags = vec![format!("--dynamic-config={}", path.display())];
    node.start().expect("spawn the server");
    // Opening succeeds once the node has opened the FIFO. Holding it open keeps the node's read blocked.
    let open = || async {
        rustix::fs::open(
            &path,
            OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
            Mode::empty(),
        )
    };
    let _writer = until("a reader", open).await;
    assert!(node.stop().await.success());

    for flag in ["--config", "--dynamic-config"] {
        node.flags = vec![format!("{flag}=/dev/zero")];
        assert_error(
            &node.command().output().expect("run the command"),
            "/dev/zero: it is larger than",
        );
    }
}

#[tier(ci, idle)]
async fn service_links_and_empty_variables_count_as_unset() {
    let mut variables = Vec::new();
    for service in [
        "BRISTLECONE",
        "BRISTLECONE_METRICS",
        "BRISTLECONE_INTERNAL",
        "TEMPORAL",
        "TEMPORAL_FRONTEND",
    ] {
        let link = "tcp://10.0.0.1:9090";
        let suffixes = [
            ("PORT", link),
            ("PORT_9090_TCP", link),
            ("SERVICE_HOST", "10.0.0.1"),
            ("SERVICE_PORT", "9090"),
        ];
        variables.extend(suffixes.map(|(suffix, value)| (format!("{service}_{suffix}"), value)));
    }
    for name in [
        "CONFIG",
        "JOIN",
        "TEST_SHARDS",
        "SET",
        "INSECURE",
        "LOG_FORMAT",
        "ADVERTISE",
        "DYNAMIC_CONFIG",
    ] {
        variables.push((format!("BRISTLECONE_{name}"), ""));
    }
    for name in [
        "TEMPORAL_CONFIG_FILE",
        "TEMPORAL_API_KEY",
        "TEMPORAL_NAMESPACE",
        "TOKIO_WORKER_THREADS",
    ] {
        variables.push((name.to_string(), ""));
    }
    let set = |command: &mut Command| {
        command
            .envs(variables.clone())
            .env("BRISTLECONE_UNRELATED", OsStr::from_bytes(b"\xff"));
    };
    let (mut cluster, port) = single("environment");
    let node = cluster.node(1);
    let file = node.dir.join("node.toml");
    fs::write(&file, format!("metrics-port = {port}\n")).expect("written");
    node.flags = vec![format!("--config={}", file.display())];
    node.start_command(node.command(), set).expect("spawn the server");
    node.wait_for_log("BRISTLECONE_METRICS_PORT").await;
    wait_metric(port, "memory_budget_limit_bytes", |bytes| bytes > 0.0).await;
    cluster.wait_healthy().await;
    let address = cluster.address(1);
    let status = ["cluster", "status", "--address", &address];
    for words in [
        &status[..],
        &["config", "validate", "--config", &file.to_string_lossy()],
    ] {
        let mut command = Command::new(server_binary());
        set(command.args(words));
        assert_success(&command.output().expect("run the command"));
    }
}

#[tier(ci, idle)]
fn error_names_the_invalid_variable() {
    let cases: [(&str, &str, &[u8]); 12] = [
        ("start", "BRISTLECONE_METRICS_PORT", b"ninety"),
        ("start", "BRISTLECONE_NODE_NAME", b"\xff"),
        ("start", "BRISTLECONE_LISTEN", b"here"),
        ("start", "BRISTLECONE_TEST_SHARDS", b"0"),
        ("start", "BRISTLECONE_LOG_LEVEL", b"loud"),
        ("start", "BRISTLECONE_MEMORY_LIMIT", b"1"),
        ("start", "BRISTLECONE_SET", b"limit.maxIDLength=x"),
        ("start", "BRISTLECONE_CONFIG", b"missing.toml"),
        ("start", "TOKIO_WORKER_THREADS", b"0"),
        ("cluster status", "TEMPORAL_ADDRESS", b"not an address"),
        ("cluster status", "TEMPORAL_PROFILE", b"\xff"),
        ("cluster status", "TEMPORAL_API_KEY", b"two\nlines"),
    ];
    for (words, name, value) in cases {
        let mut command = Command::new(server_binary());
        command
            .args(words.split(' '))
            .env_clear()
            .env(name, OsStr::from_bytes(value));
        // If the node ignores the variable, this directory makes it fail instead of running forever.
        command
            .env("BRISTLECONE_DATA_DIR", "/dev/null/data")
            .env("BRISTLECONE_BOOTSTRAP", "true");
        assert_error(&command.output().expect("run the command"), name);
    }
}
