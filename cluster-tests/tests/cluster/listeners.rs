//! Every port limits its connections and handshake time, and API connections close gracefully.

mod http2;

use std::process::Stdio;
use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::node::{StartMode, free_port, server_binary};
use bristlecone_cluster_tests::scrape::{get, metric};
use bristlecone_cluster_tests::wait::{sleep_for, until, until_costly, within, within_limit};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::PollActivityTaskQueueRequest;
use bristlecone_tier::tier;
use futures::future::join_all;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::http2::{ANY_STREAM, HEALTH_CHECK, Http2, PREFACE};
use crate::assert_success;

/// Less than the default times after which a silent connection is closed, so that only the cause under test closes one.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(45);
const POLL: &str = "/temporal.api.workflowservice.v1.WorkflowService/PollActivityTaskQueue";
/// The lowest open-file limit that a node accepts. It leaves 46 connections for the API, 32 for peers, 16 for metrics.
const OPEN_FILES: usize = 256;
/// Initial bytes for a connection, each of which leaves the handshake incomplete on every port.
const UNFINISHED: [&[u8]; 4] = [
    b"",
    b"PRI * HTTP/2.0\r\n",
    PREFACE,
    b"GET /metrics HTTP/1.1\r\nHost: a\r\n",
];

#[tier(long)]
async fn unread_resets_take_little_memory() {
    let mut cluster = Cluster::start("unread-resets", 1).await;
    let address = cluster.address(1);
    let before = cluster.node(1).peak_memory();
    let flood = |address: String| async move {
        let mut client = Http2::connect(&address).await;
        for stream in (1..400_000).step_by(2) {
            if tokio::time::timeout(Duration::from_secs(1), client.provoke_reset(stream))
                .await
                .is_err()
            {
                break;
            }
        }
    };
    // Several connections keep all of the node's threads busy, so that its tasks queue up.
    (0..4)
        .map(|_| flood(address.clone()))
        .collect::<JoinSet<()>>()
        .join_all()
        .await;
    let grown = cluster
        .node(1)
        .peak_memory()
        .zip(before)
        .map(|(after, before)| after - before);
    assert!(grown.is_some_and(|mib| mib < 100), "the node grew by {grown:?} MiB");
}

#[tier(long)]
async fn floods_lock_out_neither_clients_nor_peers_nor_probes() {
    let mut cluster = Cluster::unstarted("floods", 2);
    let port = free_port();
    let node = cluster.node(1);
    node.flags.push(format!("--metrics-port={port}"));
    node.open_files = Some(100);
    node.start().expect("spawn the server");
    assert_eq!(node.wait_for_exit().await.code(), Some(1));
    assert!(
        node.log()
            .contains("the limit on open files is 100, but a node needs at least 256"),
        "{}",
        node.log()
    );
    node.open_files = Some(OPEN_FILES);
    node.start().expect("spawn the server");
    let pid = node.pid().expect("the process is running");
    let started = Instant::now();
    let ports = [
        node.location.api.clone(),
        node.location.internal.clone(),
        format!("127.0.0.1:{port}"),
    ];
    until("readiness", || get(port, "/readyz")).await;
    let mut established = Http2::connect(&ports[0]).await;
    assert!(established.is_served(1).await);

    let mut flood = JoinSet::new();
    for (number, address) in ports.iter().cycle().take(3 * 150).enumerate() {
        // Hold each connection until the node closes it, then reconnect.
        let address = address.clone();
        let opening = UNFINISHED[number % UNFINISHED.len()];
        flood.spawn(async move {
            loop {
                hold(&address, opening, false).await;
                sleep_for(Duration::from_millis(500)).await;
            }
        });
    }
    for name in ["api", "internal", "metrics"] {
        wait_closed(port, name, "evicted").await;
    }
    cluster.node(2).start().expect("spawn the server");
    cluster.wait_healthy().await;
    for round in 0..5 {
        get(port, "/healthz").await.expect("probes are served");
        let id = format!("during-{round}");
        Api::new(&ports[..1])
            .start(&id, "W", "q", &(), &id)
            .await
            .expect("new clients are served");
        let open = std::fs::read_dir(format!("/proc/{pid}/fd"))
            .expect("the process is running")
            .count();
        assert!(open < OPEN_FILES * 3 / 4, "{open} open files leave too few for storage");
    }
    until_costly("cluster health", || async {
        let output = cluster.cli(1, &["health"]);
        output.status.success().then_some(()).ok_or(output)
    })
    .await;
    assert!(
        established.is_served(3).await,
        "the flood must not evict established connections"
    );
    flood.shutdown().await;

    let log = cluster.node(1).log();
    assert!(log.contains("the limit on open files is low"), "{log}");
    let warnings = log.matches("connection limit reached").count() as u64;
    assert!(
        (3..=3 * (started.elapsed().as_secs() / 10 + 1)).contains(&warnings),
        "{log}"
    );
    assert!(!log.contains("Too many open files"), "{log}");
    assert_eq!(metric(port, "process_max_fds").await, Some(256.0));
    assert_eq!(metric(port, "file_budget{share=\"api\"}").await, Some(46.0));
    for series in ["process_open_fds", "listener_connections{port=\"internal\"}"] {
        assert!(metric(port, series).await > Some(0.0), "{series}");
    }
}

#[tier(long)]
async fn operators_are_served_while_every_connection_is_busy() {
    let mut cluster = Cluster::unstarted("busy", 1);
    cluster.node(1).open_files = Some(OPEN_FILES);
    cluster.start_all();
    cluster.wait_healthy().await;
    let address = cluster.address(1);
    let mut pollers = JoinSet::new();
    let rejected = until("a full port", || {
        let api = Api::once(&address).with_timeouts(Duration::from_secs(70), Duration::ZERO);
        pollers.spawn(async move {
            api.call(poll(), |mut client, request| async move {
                client.poll_activity_task_queue(request).await
            })
            .await
        });
        let ended = pollers.try_join_next().and_then(|ended| ended.expect("no panic").err());
        async {
            ended
                .filter(|status| status.message().contains("connection limit"))
                .ok_or("no connection was rejected yet")
        }
    })
    .await;
    assert_eq!(rejected.code(), tonic::Code::Unavailable);
    assert_success(&cluster.cli(1, &["health"]));
    assert!(Http2::connect(&address).await.is_served(1).await);
}

#[tier(long, idle)]
async fn unfinished_handshakes_are_closed_on_every_port() {
    // The second node has no cluster to join, and waits for an operator on its API port.
    let mut cluster = Cluster::unstarted("handshakes", 2);
    let port = free_port();
    cluster.node(1).flags.push(format!("--metrics-port={port}"));
    cluster.node(2).set_start_mode(StartMode::Unjoined);
    cluster.start_all();
    let api = cluster.address(1);
    let unjoined = cluster.address(2);
    until("readiness", || get(port, "/readyz")).await;
    until("the waiting node", || TcpStream::connect(&unjoined)).await;
    let mut quiet = Http2::connect(&api).await;
    let internal = cluster.node(1).location.internal.clone();
    let metrics = format!("127.0.0.1:{port}");

    let settings = [PREFACE, b"\0\x17\x70\x04\0\0\0\0\0"].concat();
    let mut cases = Vec::new();
    for address in [&api, &unjoined, &internal, &metrics] {
        cases.extend(UNFINISHED.map(|opening| hold(address, opening, false)));
    }
    // Send a 6,000-byte SETTINGS frame and an HTTP header byte by byte, so that neither completes in time. Also leave a
    // keep-alive connection idle.
    cases.push(hold(&api, &settings, true));
    cases.push(hold(&metrics, b"GET /readyz HTTP/1.1\r\nX: ", true));
    cases.push(hold(
        &metrics,
        b"GET /readyz HTTP/1.1\r\nHost: a\r\nConnection: keep-alive\r\n\r\n",
        false,
    ));
    within_limit("every unfinished handshake", CLOSE_TIMEOUT, join_all(cases)).await;
    wait_closed(port, "api", "handshake_timeout").await;
    wait_closed(port, "metrics", "handshake_timeout").await;
    assert!(
        quiet.is_served(1).await,
        "a client that completed its handshake may stay silent"
    );

    // Open more scrapers than the port allows. None reads its response.
    let mut hung = Vec::new();
    for _ in 0..100 {
        let mut stream = TcpStream::connect(&metrics).await.expect("connect to the port");
        drop(stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n").await);
        hung.push(stream);
    }
    within("a probe", get(port, "/healthz"))
        .await
        .expect("hung scrapers do not block probes");
}

#[tier(long, idle)]
async fn accept_errors_cause_no_busy_loop_or_exit() {
    let server = DevServer::start(&[]).await;
    let limit = getrlimit(Resource::Nofile).maximum;
    let set_limit = |current| {
        prlimit(
            Some(server.pid),
            Resource::Nofile,
            Rlimit {
                current,
                maximum: limit,
            },
        )
    };
    let started = Instant::now();
    set_limit(Some(3)).expect("the test owns the process");
    let (mut client, probe, ()) = within_limit("recovery", CLOSE_TIMEOUT, async {
        tokio::join!(
            Http2::connect(&server.address),
            get(server.metrics_port, "/healthz"),
            async {
                sleep_for(Duration::from_secs(1)).await;
                set_limit(limit).expect("the test owns the process");
            }
        )
    })
    .await;
    probe.expect("served once descriptors are available");
    assert!(client.is_served(1).await);
    // The metric may be absent, because on a slow machine the server may not have tried to accept a connection while
    // it was out of file descriptors.
    let errors = metric(server.metrics_port, "listener_accept_errors{port=\"api\"}")
        .await
        .unwrap_or_default();
    assert!(
        errors <= 10.0 * started.elapsed().as_secs_f64() + 1.0,
        "{errors} attempts"
    );
}

#[tier(long, idle)]
async fn old_connection_gets_goaway_and_its_calls_finish() {
    let mut cluster = Cluster::unstarted("age", 1);
    let port = free_port();
    let file = cluster.node(1).dir.with_file_name("dynamic.yaml");
    let set_age = |age: &str| {
        let grace = "frontend.keepAliveMaxConnectionAgeGrace: [{value: 5s}]";
        let next = file.with_extension("next");
        std::fs::write(
            &next,
            format!("frontend.keepAliveMaxConnectionAge: [{{value: {age}}}]\n{grace}\n"),
        )
        .and_then(|()| std::fs::rename(&next, &file))
        .expect("temporary files can be written");
    };
    set_age("0");
    cluster.node(1).flags.extend([
        format!("--dynamic-config={}", file.display()),
        format!("--metrics-port={port}"),
    ]);
    cluster.start_all();
    cluster.wait_healthy().await;
    let address = cluster.address(1);
    let mut earlier = Http2::connect(&address).await;
    set_age("1500ms");
    // The change applies to connections that are already open.
    within_limit("the first GOAWAY", CLOSE_TIMEOUT, earlier.await_goaway()).await;

    let long_poll = async {
        let mut client = Http2::connect(&address).await;
        client.begin(1, POLL).await;
        client.finish(1, &poll()).await;
        assert!(client.succeeds(1).await, "a poll returns before the grace ends");
        assert_eq!(client.goaways, [ANY_STREAM]);
    };
    let never_finished = async {
        let mut client = Http2::connect(&address).await;
        client.begin(1, HEALTH_CHECK).await;
        client.await_goaway().await;
        client.acknowledge_pings().await;
        client.await_close().await;
    };
    let late = async { finishes_calls_after_goaway(begin_late_call(&address).await).await };
    within_limit("every case", CLOSE_TIMEOUT, async {
        tokio::join!(long_poll, never_finished, late)
    })
    .await;
    wait_closed(port, "api", "grace_timeout").await;
    assert!(metric(port, "listener_goaways{reason=\"age\"}").await >= Some(4.0));
}

#[tier(long, idle)]
async fn idle_and_dead_connections_are_closed() {
    let idle = async {
        let server = DevServer::start(&["frontend.keepAliveMaxConnectionIdle=1"]).await;
        let mut client = Http2::connect(&server.address).await;
        client.await_goaway().await;
        client.acknowledge_pings().await;
        client.await_close().await;
    };
    let dead = async {
        let server = DevServer::start(&["frontend.keepAliveTime=1", "frontend.keepAliveTimeout=1"]).await;
        Http2::connect(&server.address).await.await_close().await;
    };
    within_limit("both connections", CLOSE_TIMEOUT, async { tokio::join!(idle, dead) }).await;
}

#[tier(long, idle)]
async fn a_stopping_node_finishes_calls_within_the_drain_time() {
    let finished = async {
        // The drain duration is longer than the test's timeout. The test therefore fails if the node waits for idle
        // connections before it stops.
        let mut server = DevServer::start(&["frontend.shutdownDrainDuration=600"]).await;
        let _silent = TcpStream::connect(&server.address).await.expect("connect to the port");
        let _deaf = Http2::connect(&server.address).await;
        let client = begin_late_call(&server.address).await;
        server.terminate();
        finishes_calls_after_goaway(client).await;
        assert!(server.process.wait().await.expect("wait for the process").success());
    };
    let unfinished = async {
        let mut server = DevServer::start(&["frontend.shutdownDrainDuration=2"]).await;
        let _client = begin_late_call(&server.address).await;
        let signalled = Instant::now();
        server.terminate();
        assert!(server.process.wait().await.expect("wait for the process").success());
        assert!(signalled.elapsed() >= Duration::from_secs(2));
    };
    within_limit("both stops", CLOSE_TIMEOUT, async {
        tokio::join!(finished, unfinished)
    })
    .await;
}

/// Returns a connection on which the server has received the headers of stream 1 and is waiting for its message.
async fn begin_late_call(address: &str) -> Http2 {
    let mut client = Http2::connect(address).await;
    client
        .begin(1, "/temporal.api.workflowservice.v1.WorkflowService/ListNamespaces")
        .await;
    assert!(client.is_served(3).await);
    client
}

/// Asserts that two calls succeed: one that races with the first GOAWAY, and one whose message is two seconds late.
async fn finishes_calls_after_goaway(mut client: Http2) {
    client.await_goaway().await;
    assert!(client.is_served(5).await, "a call that crossed the GOAWAY");
    client.acknowledge_pings().await;
    sleep_for(Duration::from_secs(2)).await;
    client.finish(1, &()).await;
    assert!(client.succeeds(1).await, "the late call");
    client.await_close().await;
    assert_eq!(client.goaways[..2], [ANY_STREAM, 5]);
}

/// Sends `opening` and waits until the server closes the connection. If `drips` is set, also sends a byte every 200 ms.
async fn hold(address: &str, opening: &[u8], drips: bool) {
    let mut stream = TcpStream::connect(address).await.expect("connect to the port");
    let (mut reader, mut writer) = stream.split();
    let send = async {
        // The server may have closed it already.
        drop(writer.write_all(opening).await);
        while drips && writer.write_all(b"a").await.is_ok() {
            sleep_for(Duration::from_millis(200)).await;
        }
        std::future::pending::<()>().await;
    };
    let mut received = Vec::new();
    tokio::select! {
        _ = reader.read_to_end(&mut received) => {}
        () = send => {}
    }
}

async fn wait_closed(metrics_port: u16, port: &str, reason: &str) {
    let series = format!("listener_connections_closed{{port=\"{port}\",reason=\"{reason}\"}}");
    until_costly(&series, || async {
        metric(metrics_port, &series).await.ok_or("not counted")
    })
    .await;
}

fn poll() -> PollActivityTaskQueueRequest {
    let task_queue = Some(TaskQueue {
        name: "empty".to_owned(),
        ..Default::default()
    });
    PollActivityTaskQueueRequest {
        namespace: NAMESPACE.to_owned(),
        task_queue,
        ..Default::default()
    }
}

/// An in-memory node, which starts quickly and opens no files.
struct DevServer {
    process: Child,
    pid: Pid,
    address: String,
    metrics_port: u16,
}

impl DevServer {
    async fn start(settings: &[&str]) -> Self {
        let port = free_port();
        let metrics_port = free_port();
        let mut command = Command::new(server_binary());
        command.args([
            "start-dev",
            "--headless",
            &format!("--port={port}"),
            &format!("--metrics-port={metrics_port}"),
        ]);
        command.args(
            settings
                .iter()
                .map(|setting| format!("--dynamic-config-value={setting}")),
        );
        let process = command
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .expect("spawn the server");
        let pid = process
            .id()
            .and_then(|id| Pid::from_raw(id.cast_signed()))
            .expect("the process is running");
        let address = format!("127.0.0.1:{port}");
        Api::new(std::slice::from_ref(&address))
            .namespace_id()
            .await
            .expect("the node serves requests");
        Self {
            process,
            pid,
            address,
            metrics_port,
        }
    }

    fn terminate(&self) {
        kill_process(self.pid, Signal::TERM).expect("the test owns the process");
    }
}
