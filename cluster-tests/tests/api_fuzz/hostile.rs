//! Attacks every client port, anonymously and as a tenant, while another tenant and the operator do their work.
//!
//! Each connection draws its port, its credentials, whether it reads responses, and the shape of its calls. The nodes
//! run in memory cgroups, so the kernel kills one that exceeds its limit.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::cluster::RECOVERY_TIMEOUT;
use bristlecone_cluster_tests::jwt::TokenIssuer;
use bristlecone_cluster_tests::limits::Limit;
use bristlecone_cluster_tests::mode::{is_full, setting};
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::wait::sleep_for;
use bristlecone_cluster_tests::{Cluster, until};
use bristlecone_proto::Message;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::command::v1::{Command, ScheduleNexusOperationCommandAttributes};
use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::CommandType;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_tier::tier;
use bytes::Bytes;
use prost_reflect::MethodDescriptor;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::MEMORY_LIMIT_MIB;
use super::client::Client;
use super::generate::Generator;
use super::value::Names;

const ATTACKER: &str = "attacker";
const VICTIM: &str = "victim";
const CONNECTIONS: u64 = 24;
/// How long a connection holds its calls.
const HOLD_TIME: Duration = Duration::from_secs(4);
/// The most that one connection sends.
const CONNECTION_BYTES_MAX: usize = 8 << 20;
const OTHER_RPCS: [&str; 6] = [
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/Watch",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/bristlecone.admin.v1.AdminService/WhoAmI",
    "/temporal.api.workflowservice.v1.WorkflowService/GetSystemInfo",
    "/unknown.Service/Method",
];
const ROUTES: [&str; 10] = [
    "/",
    "/app.js",
    "/metrics",
    "/readyz",
    "/openapi.json",
    "/api/v1/namespaces",
    "/api/v1/system-info",
    "/api/v1/namespaces/attacker/workflows/w",
    "/namespaces/attacker/task-queues/q/nexus-services/s/o",
    "/nexus/callback",
];

/// The addresses and credentials that the attackers have.
struct Targets {
    /// Each port, and whether it speaks gRPC.
    ports: Vec<(String, bool)>,
    token: String,
    methods: Vec<MethodDescriptor>,
}

#[tier(ci, alone, slow, needs(cgroups))]
async fn hostile_callers_harm_nobody_else() {
    let seed = setting("BRISTLECONE_FUZZ_SEED", 1);
    let time = Duration::from_secs(setting("BRISTLECONE_FUZZ_SECONDS", if is_full() { 600 } else { 15 }));
    let mut cluster = Cluster::unstarted("hostile", 3);
    let issuer = TokenIssuer::new(&cluster.node(1).dir);
    let (mut ports, mut limits) = (Vec::new(), Vec::new());
    for number in cluster.numbers() {
        let [console, metrics] = [free_port(), free_port()];
        ports.extend([
            (cluster.address(number), true),
            (cluster.address(number), true),
            (cluster.http_address(number), false),
        ]);
        ports.extend([console, metrics].map(|port| (format!("127.0.0.1:{port}"), false)));
        let flags = &mut cluster.node(number).flags;
        flags.extend([format!("--ui-port={console}"), format!("--metrics-port={metrics}")]);
        flags.extend(issuer.flags().into_iter().chain([format!("--memory-limit={MEMORY_LIMIT_MIB}MiB")]));
        flags.push("--set=history.enableSignalWithStartFromWorkflow=true".to_owned());
        limits.push(Limit::memory(MEMORY_LIMIT_MIB << 20).expect("create a cgroup"));
    }
    cluster.start_all();
    for (node, limit) in cluster.running_nodes().zip(&limits) {
        limit.apply_to(node.pid().expect("running")).expect("the limit applies");
    }
    let client =
        |permission: &str| Client::new(&cluster.addresses()).with_token(issuer.token(permission, &[permission]));
    let root = issuer.token("root", &["temporal-system:admin"]);
    let before = until("balanced leaders", RECOVERY_TIMEOUT, || async { terms(&cluster, &root) }).await;
    for namespace in [ATTACKER, VICTIM] {
        let workflow_execution_retention_period = Some(prost_types::Duration { seconds: 86_400, nanos: 0 });
        let register = RegisterNamespaceRequest {
            namespace: namespace.into(),
            workflow_execution_retention_period,
            ..Default::default()
        };
        client("temporal-system:admin").call::<_, ()>(0, &register).await.expect("registered");
    }

    let targets =
        Arc::new(Targets { ports, token: issuer.token(ATTACKER, &["attacker:write"]), methods: super::methods() });
    let (mut attackers, end) = (JoinSet::new(), Instant::now() + time);
    for number in 0..CONNECTIONS {
        let (targets, mut rng) = (Arc::clone(&targets), StdRng::seed_from_u64(seed * CONNECTIONS + number));
        attackers.spawn(async move {
            while Instant::now() < end {
                // The server may close the connection, or never read from it.
                drop(tokio::join!(timeout(2 * HOLD_TIME, attack(&targets, &mut rng)), sleep_for(HOLD_TIME)));
            }
        });
    }
    let (victim, attacker) = (client("victim:write"), client("attacker:write"));
    let mut rounds = 0;
    while Instant::now() < end {
        run_workflow(&victim, VICTIM, rounds, finish()).await.expect("another tenant's workflow succeeds");
        if rounds % 20 == 0 {
            terms(&cluster, &root).expect("the operator's command succeeds");
            drop(timeout(HOLD_TIME, run_workflow(&attacker, ATTACKER, rounds, nested_request(rounds % 40 == 0))).await);
        }
        rounds += 1;
    }
    attackers.join_all().await;

    cluster.assert_no_node_exited();
    assert_eq!(terms(&cluster, &root).expect("a status"), before, "leaders changed");
    let peak = cluster.running_nodes().filter_map(|node| node.peak_memory()).max();
    println!("seed {seed}: {rounds} workflows of another tenant; peak memory {peak:?} MiB");
    for node in cluster.running_nodes() {
        assert_eq!(node.log().lines().find(|line| line.contains("panicked")), None);
    }
}

/// Returns each group's term, once each node leads a shard.
fn terms(cluster: &Cluster, token: &str) -> anyhow::Result<Vec<Value>> {
    let output = cluster.cli(1, &["status", "--tls=false", "--api-key", token, "-o", "json"]);
    let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let groups = status["groups"].as_array().cloned().unwrap_or_default();
    let leads = |node: u64| groups.iter().any(|group| group["kind"] == "shard" && group["leader"] == node);
    ensure!(output.status.success() && (1..=3).all(leads), "{output:?}");
    Ok(groups.iter().map(|group| group["term"].clone()).collect())
}

/// Opens one connection, sends calls, and holds them.
async fn attack(targets: &Targets, rng: &mut StdRng) -> anyhow::Result<()> {
    let (address, is_grpc) = targets.ports.choose(rng).expect("there are ports");
    let (token, window) =
        (rng.random_bool(0.5).then_some(&targets.token), if rng.random_bool(0.6) { 0 } else { 1 << 16 });
    let socket = TcpStream::connect(address).await?;
    let (mut sender, connection) = h2::client::Builder::new().initial_window_size(window).handshake(socket).await?;
    let (head, body) = draw_call(targets, rng, *is_grpc);
    // An unfinished body lacks its last byte.
    let (is_finished, calls) = (rng.random_bool(0.7), (CONNECTION_BYTES_MAX / (body.len() + 4_096)).clamp(1, 1_000));
    let body = body.slice(..body.len().saturating_sub(usize::from(!is_finished)));
    let mut head = head.uri(format!("http://{address}{}", draw_path(targets, rng, *is_grpc)));
    if let Some(token) = token {
        head = head.header("authorization", format!("Bearer {token}"));
    }
    let head = head.body(())?;
    let send = async {
        let mut held = Vec::new();
        for _ in 0..calls {
            sender = sender.ready().await?;
            let (response, mut stream) = sender.send_request(head.clone(), false)?;
            drop(stream.send_data(body.clone(), is_finished));
            held.push((response, stream));
        }
        sleep_for(HOLD_TIME).await;
        anyhow::Ok(())
    };
    tokio::select! {
        closed = connection => Ok(closed?),
        sent = send => sent,
    }
}

fn draw_path(targets: &Targets, rng: &mut StdRng, is_grpc: bool) -> String {
    match targets.methods.choose(rng) {
        Some(method) if is_grpc && rng.random_bool(0.5) => {
            format!("/{}/{}", method.parent_service().full_name(), method.name())
        }
        _ => (*if is_grpc { &OTHER_RPCS[..] } else { &ROUTES[..] }.choose(rng).expect("there are paths")).to_owned(),
    }
}

fn draw_call(targets: &Targets, rng: &mut StdRng, is_grpc: bool) -> (http::request::Builder, Bytes) {
    let mut head =
        http::Request::builder().header("content-type", if is_grpc { "application/grpc" } else { "application/json" });
    // Errors quote invalid headers.
    let (invalid, long) = ("9".repeat(4_000), "9999H".to_owned());
    head = head.header("grpc-timeout", if rng.random_bool(0.3) { invalid } else { long });
    let (is_compressed, message) = match rng.random_range(0..5) {
        0 => (false, Vec::new()),
        1 => (true, empty_gzip_blocks(*[100, 6_400, 700_000].choose(rng).expect("there are sizes"))),
        2 if is_grpc => (false, heavy_request().encode_to_vec()),
        2 => (false, format!(r#"{{"input":[{}0]}}"#, "[],".repeat(600_000)).into_bytes()),
        3 if !is_grpc => (false, "[".repeat(100_000).into_bytes()),
        _ => {
            let method = targets.methods.choose(rng).expect("there are methods");
            let names: Names =
                ["namespace", "task queue", "id", "new id"].map(|name| (name, Bytes::from(ATTACKER))).into();
            (false, Generator::new(rng).request(&method.input(), None, 0.7).encode(&names))
        }
    };
    if is_compressed {
        head = head.header(if is_grpc { "grpc-encoding" } else { "content-encoding" }, "gzip");
    }
    if !is_grpc {
        return (head.method(if message.is_empty() { "GET" } else { "POST" }), message.into());
    }
    let frame = [&[u8::from(is_compressed)], &(message.len() as u32).to_be_bytes()[..], &message].concat();
    (head.method("POST"), frame.repeat(if frame.len() < 1 << 16 && rng.random_bool(0.5) { 32 } else { 1 }).into())
}

/// Returns a gzip stream that has no content, but takes time to decompress.
fn empty_gzip_blocks(count: usize) -> Vec<u8> {
    // Each five bytes are four blocks with fixed codes.
    let blocks = [0x02, 0x08, 0x20, 0x80, 0x00].repeat(count);
    [&[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff][..], &blocks, &[0x03, 0x00], &[0; 8]].concat()
}

/// Returns a request of under 2 MB that takes a gigabyte once it is decoded.
fn heavy_request() -> SignalWithStartWorkflowExecutionRequest {
    let payload = Payload { metadata: [(String::new(), Bytes::new())].into(), ..Default::default() };
    let signal_input = Some(Payloads { payloads: vec![payload; 480_000] });
    SignalWithStartWorkflowExecutionRequest { namespace: ATTACKER.into(), signal_input, ..Default::default() }
}

/// Returns a command that has such a request inside opaque bytes.
fn nested_request(is_json: bool) -> Command {
    let (encoding, data) = match is_json {
        true => (
            "json/protobuf",
            format!(r#"{{"signalInput":{{"payloads":[{}{{}}]}}}}"#, "{},".repeat(600_000)).into_bytes(),
        ),
        false => ("binary/protobuf", heavy_request().encode_to_vec()),
    };
    let attributes = ScheduleNexusOperationCommandAttributes {
        endpoint: "__temporal_system".into(),
        service: "temporal.api.workflowservice.v1.WorkflowService".into(),
        operation: "SignalWithStartWorkflowExecution".into(),
        input: Some(Payload {
            metadata: [("encoding".into(), encoding.into())].into(),
            data: data.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    command(CommandType::ScheduleNexusOperation, Attributes::ScheduleNexusOperationCommandAttributes(attributes))
}

fn finish() -> Command {
    command(
        CommandType::CompleteWorkflowExecution,
        Attributes::CompleteWorkflowExecutionCommandAttributes(Default::default()),
    )
}

fn command(kind: CommandType, attributes: Attributes) -> Command {
    Command { command_type: kind.into(), attributes: Some(attributes), ..Default::default() }
}

/// Starts a workflow and responds to its first task with `command`, through different nodes. It retries as SDKs do.
async fn run_workflow(client: &Client, namespace: &str, number: usize, command: Command) -> Result<(), tonic::Status> {
    let task_queue = Some(TaskQueue { name: number.to_string(), ..Default::default() });
    let start = StartWorkflowExecutionRequest {
        namespace: namespace.into(),
        workflow_id: number.to_string(),
        request_id: number.to_string(),
        workflow_type: Some(WorkflowType { name: "W".into() }),
        workflow_task_timeout: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
        task_queue: task_queue.clone(),
        ..Default::default()
    };
    client.call::<_, ()>(number % 3, &start).await?;
    let poll = PollWorkflowTaskQueueRequest { namespace: namespace.into(), task_queue, ..Default::default() };
    let PollWorkflowTaskQueueResponse { task_token, .. } = client.call((number + 1) % 3, &poll).await?;
    let complete = RespondWorkflowTaskCompletedRequest { task_token, commands: vec![command], ..Default::default() };
    client.call((number + 2) % 3, &complete).await
}
