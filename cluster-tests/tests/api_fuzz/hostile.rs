//! Attacks every client port, anonymously and as a tenant, while another tenant and the operator do their work.
//!
//! The calls are those of the server's table, and the tenant's namespace is full (`full.rs`). First it sends
//! generated filters to every call that takes one (`searches.rs`). Next, each of its large reads is sent hundreds of
//! times without reading a response. Then each connection draws its call, its credentials, whether it reads responses,
//! and the shape of its requests. The nodes run in memory cgroups, so the kernel kills one that exceeds its limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::calls::Port;
use bristlecone_cluster_tests::jwt::TokenIssuer;
use bristlecone_cluster_tests::limits::Limit;
use bristlecone_cluster_tests::mode::{self, is_full, setting};
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::wait::{sleep_for, until_costly, within};
use bristlecone_proto::Message;
use bristlecone_proto::admin::{ListConcurrencyLimitsRequest, ListConcurrencyLimitsResponse};
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::command::v1::{Command, ScheduleNexusOperationCommandAttributes};
use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::CommandType;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_tier::tier;
use bytes::Bytes;
use futures::future::join_all;
use h2::client::ResponseFuture;
use prost_reflect::DynamicMessage;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::calls::{self, Call};
use super::client::Client;
use super::filters::{self, Filters};
use super::generate::Generator;
use super::value::Names;
use super::{MEMORY_LIMIT_MIB, full, searches};

const ATTACKER: &str = "attacker";
const VICTIM: &str = "victim";
const FEATURES: [&str; 3] = [
    "history.enableSignalWithStartFromWorkflow",
    "frontend.workflowRulesAPIsEnabled",
    "nexusoperation.enableStandalone",
];
const CONNECTIONS: u64 = 24;
/// How long a connection holds its calls.
const HOLD_TIME: Duration = Duration::from_secs(4);
/// The most that one connection sends.
const CONNECTION_BYTES_MAX: usize = 8 << 20;
/// A response of this size is worth a flood.
const LARGE_BYTES: usize = 16 << 10;
/// The calls of a flood. With responses of 1 MB, they exceed the memory limit.
const FLOOD_CALLS: usize = 800;
/// A read that waits for the metadata's read barrier, and the calls of its flood. With 100 kB for each waiting call,
/// they exceed the memory limit.
const BARRIER_FLOOD: (&str, usize) = ("DescribeConcurrencyLimit", 6_000);
/// A deprecated name for `ListWorkflowExecutions`, whose flood is among the slowest. Only the full form floods both.
const LIST_ALIAS: &str = "ScanWorkflowExecutions";

/// The addresses, calls and credentials that the attackers have.
struct Targets {
    addresses: Vec<(Port, String)>,
    calls: BTreeMap<Port, Vec<Call>>,
    admin_token: String,
    writer_token: String,
}

/// The calls of one connection.
struct Attack {
    address: String,
    head: http::Request<()>,
    body: Bytes,
    calls: usize,
    is_finished: bool,
    /// The bytes that each response may send.
    window: u32,
}

#[tier(long, alone, slow, needs(cgroups))]
async fn hostile_callers_harm_nobody_else() {
    let seed = mode::seed();
    let time = Duration::from_secs(setting("BRISTLECONE_FUZZ_SECONDS", if is_full() { 600 } else { 15 }));
    let mut cluster = Cluster::unstarted("hostile", 3);
    let issuer = TokenIssuer::new(&cluster.node(1).dir);
    let mut addresses = Vec::new();
    let mut limits = Vec::new();
    for number in cluster.numbers() {
        let [console, metrics] = [free_port(), free_port()];
        addresses.extend([
            (Port::Grpc, cluster.address(number)),
            (Port::Http, cluster.http_address(number)),
        ]);
        addresses.push((Port::Console, format!("127.0.0.1:{console}")));
        addresses.push((Port::Metrics, format!("127.0.0.1:{metrics}")));
        let flags = &mut cluster.node(number).flags;
        flags.extend([format!("--ui-port={console}"), format!("--metrics-port={metrics}")]);
        flags.extend(
            issuer
                .flags()
                .into_iter()
                .chain([format!("--memory-limit={MEMORY_LIMIT_MIB}MiB")]),
        );
        flags.extend(FEATURES.map(|key| format!("--set={key}=true")));
        limits.push(Limit::memory(MEMORY_LIMIT_MIB << 20).expect("create a cgroup"));
    }
    cluster.start_all();
    for (node, limit) in cluster.running_nodes().zip(&limits) {
        limit.apply_to(node.pid().expect("running")).expect("the limit applies");
    }
    let client =
        |permission: &str| Client::new(&cluster.addresses()).with_token(issuer.token(permission, &[permission]));
    let root = issuer.token("root", &["temporal-system:admin"]);
    let before = until_costly("balanced leaders", || async { terms(&cluster, &root) }).await;
    for namespace in [ATTACKER, VICTIM] {
        let workflow_execution_retention_period = Some(prost_types::Duration {
            seconds: 86_400,
            nanos: 0,
        });
        let register = RegisterNamespaceRequest {
            namespace: namespace.into(),
            workflow_execution_retention_period,
            ..Default::default()
        };
        client("temporal-system:admin")
            .call::<_, ()>(0, &register)
            .await
            .expect("registered");
    }

    let victim = client("victim:write");
    let attacker = client("attacker:admin");
    full::fill(&attacker, ATTACKER).await;
    let [admin_token, writer_token] = ["attacker:admin", "attacker:write"].map(|role| issuer.token(ATTACKER, &[role]));
    let targets = Arc::new(Targets {
        addresses,
        calls: calls::all(ATTACKER),
        admin_token,
        writer_token,
    });
    let filter_time = time / 3;
    let unserved = searches::count_unserved(&attacker, ATTACKER).await;
    cluster.assert_no_node_exited();
    assert_eq!(unserved.expect("a count"), full::QUEUES as i64);
    let mut rng = StdRng::seed_from_u64(seed);
    let defects = searches::send(&attacker, ATTACKER, &targets.calls[&Port::Grpc], &mut rng, filter_time).await;
    cluster.assert_no_node_exited();
    assert_eq!(defects, Vec::<String>::new());

    let mut rounds = flood_large_reads(&targets, &attacker, &victim).await;
    assert_eq!(
        count_limits(&attacker).await,
        full::LIMITS,
        "the pages have every limit"
    );

    let mut attackers = JoinSet::new();
    let end = Instant::now() + (time - filter_time);
    for number in 0..CONNECTIONS {
        let targets = Arc::clone(&targets);
        let mut rng = StdRng::seed_from_u64(seed * CONNECTIONS + number);
        attackers.spawn(async move {
            while Instant::now() < end {
                // The server may close the connection, or never read from it.
                let attack = draw_attack(&targets, &mut rng).send(async |_| sleep_for(HOLD_TIME).await);
                drop(tokio::join!(timeout(2 * HOLD_TIME, attack), sleep_for(HOLD_TIME)));
            }
        });
    }
    while Instant::now() < end {
        run_workflow(&victim, VICTIM, rounds, finish())
            .await
            .expect("another tenant's workflow succeeds");
        if rounds % 20 == 0 {
            terms(&cluster, &root).expect("the operator's command succeeds");
            drop(
                timeout(
                    HOLD_TIME,
                    run_workflow(&attacker, ATTACKER, rounds, nested_request(rounds % 40 == 0)),
                )
                .await,
            );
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
    let leads = |node: u64| {
        groups
            .iter()
            .any(|group| group["kind"] == "shard" && group["leader"] == node)
    };
    ensure!(output.status.success() && (1..=3).all(leads), "{output:?}");
    Ok(groups.iter().map(|group| group["term"].clone()).collect())
}

/// Floods one node with each read that has a large response, by gRPC and through the console, while another tenant
/// runs a workflow. Returns the number of those workflows.
async fn flood_large_reads(targets: &Targets, attacker: &Client, victim: &Client) -> usize {
    let mut flooded = BTreeSet::new();
    let mut rounds = 0;
    for call in &targets.calls[&Port::Grpc] {
        let (Some(row), Some(input)) = (call.row.filter(|row| !row.may_wait), &call.input) else {
            continue;
        };
        if row.name == LIST_ALIAS && !is_full() {
            continue;
        }
        let request = full::largest_read(input, ATTACKER);
        let encoded = prost::Message::encode_to_vec(&request).into();
        if row.requirement != "NamespaceRead"
            || !attacker
                .fetch(0, &call.path, encoded)
                .await
                .is_ok_and(|response| response.len() >= LARGE_BYTES)
        {
            continue;
        }
        flooded.insert(row.name);
        let in_console = targets.calls[&Port::Console]
            .iter()
            .find(|other| other.input == call.input);
        for call in [call, in_console.expect("the console serves every RPC")] {
            let (_, address) = targets
                .addresses
                .iter()
                .find(|(port, _)| *port == call.port)
                .expect("it is served");
            let head = head(call, address, Some(&targets.writer_token))
                .body(())
                .expect("a valid request");
            let body = body(call, false, &encode(call, &request));
            let (connections, calls) = match call.port {
                Port::Grpc if row.name == BARRIER_FLOOD.0 => (2, BARRIER_FLOOD.1),
                Port::Grpc => (1, FLOOD_CALLS),
                // These ports take fewer calls on one connection.
                Port::Http | Port::Console | Port::Metrics => (4, FLOOD_CALLS),
            };
            let floods = (0..connections).map(|connection| {
                let address = address.clone();
                let head = head.clone();
                let body = body.clone();
                let attack = Attack {
                    address,
                    head,
                    body,
                    calls: calls / connections,
                    is_finished: true,
                    window: 0,
                };
                attack.send(async move |responses| {
                    let workflow = run_workflow(victim, VICTIM, rounds + connection, finish());
                    let (_unread, outcome) = tokio::join!(join_all(responses), workflow);
                    outcome.unwrap_or_else(|error| panic!("another tenant failed during {}: {error}", call.path));
                })
            });
            for outcome in within(&call.path, join_all(floods)).await {
                outcome.unwrap_or_else(|error| panic!("cannot send the flood of {}: {error}", call.path));
            }
            rounds += connections;
        }
    }
    let expected = [
        "DescribeSchedule",
        "ListConcurrencyLimits",
        "ListSchedules",
        "ListTaskQueues",
        "ListWorkflowExecutions",
    ];
    let expected = expected.into_iter().chain([BARRIER_FLOOD.0]).collect();
    assert!(flooded.is_superset(&expected), "only {flooded:?} have large responses");
    rounds
}

async fn count_limits(client: &Client) -> usize {
    let mut request = ListConcurrencyLimitsRequest {
        namespace: ATTACKER.into(),
        ..Default::default()
    };
    let mut count = 0;
    loop {
        let page: ListConcurrencyLimitsResponse = client.call(1, &request).await.expect("a page");
        count += page.queues.len();
        if page.next_page_token.is_empty() {
            return count;
        }
        request.next_page_token = page.next_page_token;
    }
}

impl Attack {
    /// Opens a connection, sends the calls, and holds them until `hold` completes. The server may close it earlier.
    async fn send(self, hold: impl AsyncFnOnce(Vec<ResponseFuture>)) -> anyhow::Result<()> {
        let socket = TcpStream::connect(&self.address).await?;
        let mut client = h2::client::Builder::new();
        let (mut sender, connection) = client.initial_window_size(self.window).handshake(socket).await?;
        // Dropping the set closes the connection.
        let mut task = JoinSet::new();
        task.spawn(connection);
        let mut responses = Vec::new();
        let mut streams = Vec::new();
        for _ in 0..self.calls {
            let Ok(ready) = sender.ready().await else { break };
            sender = ready;
            let Ok((response, mut stream)) = sender.send_request(self.head.clone(), false) else {
                break;
            };
            drop(stream.send_data(self.body.clone(), self.is_finished));
            responses.push(response);
            streams.push(stream);
        }
        hold(responses).await;
        Ok(())
    }
}

fn draw_attack(targets: &Targets, rng: &mut StdRng) -> Attack {
    let port = *[Port::Grpc, Port::Grpc, Port::Http, Port::Console, Port::Metrics]
        .choose(rng)
        .expect("not empty");
    let addresses: Vec<_> = targets.addresses.iter().filter(|(served, _)| *served == port).collect();
    let (_, address) = addresses.choose(rng).expect("each node has the port");
    // There are far more RPCs than other calls.
    let wants_rpc = port != Port::Metrics && rng.random_bool(0.6);
    let calls: Vec<&Call> = targets.calls[&port]
        .iter()
        .filter(|call| call.input.is_some() == wants_rpc)
        .collect();
    let call = *calls.choose(rng).expect("there are calls");
    // The namespace must survive its own admin.
    let may_end_namespace = call.row.is_some_and(|row| row.name.ends_with("Namespace"));
    let token = if may_end_namespace {
        &targets.writer_token
    } else {
        &targets.admin_token
    };
    // Errors quote invalid headers.
    let timeout = if rng.random_bool(0.3) {
        "9".repeat(4_000)
    } else {
        "9999H".to_owned()
    };
    let mut head = head(call, address, rng.random_bool(0.6).then_some(token)).header("grpc-timeout", timeout);
    let (is_compressed, message) = draw_message(call, rng);
    if is_compressed {
        head = head.header(
            if port == Port::Grpc {
                "grpc-encoding"
            } else {
                "content-encoding"
            },
            "gzip",
        );
    }
    let mut body = body(call, is_compressed, &message);
    if port == Port::Grpc && body.len() < 1 << 16 && rng.random_bool(0.2) {
        body = body.repeat(32).into();
    }
    let is_finished = rng.random_bool(0.7);
    Attack {
        address: address.clone(),
        head: head.body(()).expect("a valid request"),
        calls: (CONNECTION_BYTES_MAX / (body.len() + 4_096)).clamp(1, 1_000),
        // An unfinished body lacks its last byte.
        body: body.slice(..body.len().saturating_sub(usize::from(!is_finished))),
        is_finished,
        window: if rng.random_bool(0.6) { 0 } else { 1 << 16 },
    }
}

/// Returns a request, and whether it is compressed.
fn draw_message(call: &Call, rng: &mut StdRng) -> (bool, Vec<u8>) {
    let is_grpc = call.port == Port::Grpc;
    let paths = call.input.as_ref().map_or_default(filters::paths);
    if let Some(path) = paths.choose(rng)
        && rng.random_bool(0.7)
    {
        let request = filters::request(path, ATTACKER, &Filters::new(rng).any(), ATTACKER);
        return (false, encode(call, &request));
    }
    let message = match (rng.random_range(0..6), &call.input) {
        (0, _) => {
            return (
                true,
                empty_gzip_blocks(*[100, 6_400, 700_000].choose(rng).expect("there are sizes")),
            );
        }
        (1, _) if is_grpc => heavy_request().encode_to_vec(),
        (1, _) => format!(r#"{{"input":[{}0]}}"#, "[],".repeat(600_000)).into_bytes(),
        (2, _) if !is_grpc => "[".repeat(100_000).into_bytes(),
        (3, Some(input)) => encode(call, &full::largest_read(input, ATTACKER)),
        (3, None) if !is_grpc => format!(r#"{{"text":"{}"}}"#, "*a* ".repeat(2_000)).into_bytes(),
        (_, Some(input)) => {
            let names: Names = ["namespace", "task queue", "id", "new id"]
                .map(|name| (name, Bytes::from(ATTACKER)))
                .into();
            let encoded = Generator::new(rng).request(input, None, 0.7).encode(&names);
            DynamicMessage::decode(input.clone(), &*encoded).map_or(encoded.clone(), |request| encode(call, &request))
        }
        (_, None) => Vec::new(),
    };
    (false, message)
}

fn head(call: &Call, address: &str, token: Option<&String>) -> http::request::Builder {
    let head = http::Request::builder()
        .method(call.verb)
        .uri(format!("http://{address}{}", call.path))
        .header(
            "content-type",
            if call.port == Port::Grpc {
                "application/grpc"
            } else {
                "application/json"
            },
        )
        .header("x-bristlecone-console", "1");
    token.into_iter().fold(head, |head, token| {
        head.header("authorization", format!("Bearer {token}"))
    })
}

fn encode(call: &Call, request: &DynamicMessage) -> Vec<u8> {
    match call.port {
        Port::Grpc => prost::Message::encode_to_vec(request),
        Port::Http | Port::Console | Port::Metrics => serde_json::to_vec(request).unwrap_or_default(),
    }
}

fn body(call: &Call, is_compressed: bool, message: &[u8]) -> Bytes {
    let prefix = [&[u8::from(is_compressed)], &(message.len() as u32).to_be_bytes()[..]].concat();
    [if call.port == Port::Grpc { &prefix[..] } else { &[] }, message]
        .concat()
        .into()
}

/// Returns a gzip stream that has no content, but takes time to decompress.
fn empty_gzip_blocks(count: usize) -> Vec<u8> {
    // Each five bytes are four blocks with fixed codes.
    let blocks = [0x02, 0x08, 0x20, 0x80, 0x00].repeat(count);
    [
        &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff][..],
        &blocks,
        &[0x03, 0x00],
        &[0; 8],
    ]
    .concat()
}

/// Returns a request of under 2 MB that takes a gigabyte once it is decoded.
fn heavy_request() -> SignalWithStartWorkflowExecutionRequest {
    let payload = Payload {
        metadata: [(String::new(), Bytes::new())].into(),
        ..Default::default()
    };
    let signal_input = Some(Payloads {
        payloads: vec![payload; 480_000],
    });
    SignalWithStartWorkflowExecutionRequest {
        namespace: ATTACKER.into(),
        signal_input,
        ..Default::default()
    }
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
    command(
        CommandType::ScheduleNexusOperation,
        Attributes::ScheduleNexusOperationCommandAttributes(attributes),
    )
}

fn finish() -> Command {
    command(
        CommandType::CompleteWorkflowExecution,
        Attributes::CompleteWorkflowExecutionCommandAttributes(Default::default()),
    )
}

fn command(kind: CommandType, attributes: Attributes) -> Command {
    Command {
        command_type: kind.into(),
        attributes: Some(attributes),
        ..Default::default()
    }
}

/// Starts a workflow and responds to its first task with `command`, through different nodes. It retries as SDKs do.
async fn run_workflow(client: &Client, namespace: &str, number: usize, command: Command) -> Result<(), tonic::Status> {
    let task_queue = Some(TaskQueue {
        name: number.to_string(),
        ..Default::default()
    });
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
    let poll = PollWorkflowTaskQueueRequest {
        namespace: namespace.into(),
        task_queue,
        ..Default::default()
    };
    let PollWorkflowTaskQueueResponse { task_token, .. } = client.call((number + 1) % 3, &poll).await?;
    let complete = RespondWorkflowTaskCompletedRequest {
        task_token,
        commands: vec![command],
        ..Default::default()
    };
    client.call((number + 2) % 3, &complete).await
}
