//! Calls every RPC in the descriptors with every role.

use bristlecone_cluster_tests::node::{StartMode, free_port};
use bristlecone_cluster_tests::scrape;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::admin::{JoinNodeRequest, StandbyStatusRequest, TakeOverRequest};
use bristlecone_proto::{API_DESCRIPTORS, OWN_DESCRIPTORS};
use bristlecone_tier::tier;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, Value};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

/// The callers, by their permission. `None` sends no credentials.
const CALLERS: [Option<&str>; 9] = [
    None,
    Some("shop:worker"),
    Some("shop:read"),
    Some("shop:write"),
    Some("shop:admin"),
    Some("bank:admin"),
    Some("temporal-system:read"),
    Some("temporal-system:write"),
    Some("temporal-system:admin"),
];

// Which of the callers may make a call in `shop`, in the order of `CALLERS`.
const EVERYONE: &str = "YYYYYYYYY";
const AUTHENTICATED: &str = "-YYYYYYYY";
const READERS: &str = "--YYY-YYY";
const WRITERS: &str = "---YY--YY";
const ADMINS: &str = "----Y---Y";
const CLUSTER_READERS: &str = "------YYY";
const CLUSTER_ADMINS: &str = "--------Y";

/// Derives the allowed callers from an RPC's name, independently of the server's table.
fn expected(service: &str, method: &str) -> &'static str {
    const READING_VERBS: [&str; 8] = ["Count", "Describe", "Fetch", "Get", "List", "Query", "Scan", "Validate"];
    match (service, method) {
        ("Health", _) | (_, "GetSystemInfo") => EVERYONE,
        ("AdminService", "WhoAmI") => AUTHENTICATED,
        ("ServerReflection", _)
        | ("AdminService", "ArchiveStatus" | "BackupStatus" | "ClusterStatus" | "UpgradeStatus") => CLUSTER_READERS,
        ("AdminService", "PlanRebalance" | "ListMigrations" | "StandbyStatus") => CLUSTER_READERS,
        (_, "GetClusterInfo" | "GetSearchAttributes" | "ListNamespaces") => CLUSTER_READERS,
        (_, "RegisterNamespace" | "UpdateNamespace" | "DeprecateNamespace" | "DeleteNamespace") => ADMINS,
        (_, "AddSearchAttributes" | "RemoveSearchAttributes" | "SoftDeleteNamespace" | "RestoreNamespace") => ADMINS,
        (_, "ListSearchAttributes" | "DescribeNamespaceRestore" | "ListTaskQueues") => READERS,
        (_, "ParseFilter" | "PreviewBatch") => READERS,
        (_, "SetConcurrencyLimit" | "UnsetConcurrencyLimit") => ADMINS,
        (_, "PreviewRetention" | "ListInheritedDefaults") => READERS,
        (_, "ConfirmRetention") => ADMINS,
        (_, "DescribeConcurrencyLimit" | "ListConcurrencyLimits" | "DescribeUsage") => READERS,
        (_, "DescribeWorkflowProblems" | "ListBlockedWork" | "PreviewSchedule") => READERS,
        (_, "RetryWorkflowTask") => WRITERS,
        ("AdminService" | "OperatorService", _) => CLUSTER_ADMINS,
        _ if method.starts_with("Poll") && !method.ends_with("TaskQueue") => READERS,
        _ if READING_VERBS.iter().any(|verb| method.starts_with(verb)) => READERS,
        _ => WRITERS,
    }
}

struct Rpc {
    service: String,
    method: String,
    /// `None` if an empty message will do.
    input: Option<MessageDescriptor>,
}

impl Rpc {
    fn all() -> Vec<Self> {
        let mut pool = DescriptorPool::decode(API_DESCRIPTORS).expect("valid descriptors");
        pool.decode_file_descriptor_set(OWN_DESCRIPTORS)
            .expect("valid descriptors");
        // Only an in-memory development server has the test service.
        let services = pool.services().filter(|service| service.name() != "TestService");
        let methods = services.flat_map(|service| service.methods().collect::<Vec<_>>());
        let described = methods.map(|method| Self {
            service: method.parent_service().full_name().to_owned(),
            method: method.name().to_owned(),
            input: Some(method.input()),
        });
        let standard = [
            ("grpc.health.v1.Health", "Check"),
            ("grpc.health.v1.Health", "Watch"),
            ("grpc.reflection.v1.ServerReflection", "ServerReflectionInfo"),
            ("grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo"),
        ];
        let standard = standard.map(|(service, name)| Self {
            service: service.into(),
            method: name.into(),
            input: None,
        });
        let mut all: Vec<_> = described.chain(standard).collect();
        // The namespace must exist for all other calls.
        let last = [
            "SoftDeleteNamespace",
            "RestoreNamespace",
            "DeprecateNamespace",
            "DeleteNamespace",
        ];
        all.sort_by_key(|rpc| last.iter().position(|last| rpc.method == *last));
        all
    }

    /// Sends a request with only a namespace, and returns the reason if it is denied.
    async fn denial(&self, client: &Client, namespace: &str) -> Option<String> {
        let encode = |input| {
            let mut request = DynamicMessage::new(input);
            // Cluster-wide RPCs have no such field.
            drop(request.try_set_field_by_name("namespace", Value::String(namespace.to_owned())));
            prost::Message::encode_to_vec(&request)
        };
        let request = self.input.clone().map_or_default(encode);
        denial(
            &client
                .send_encoded(&format!("/{}/{}", self.service, self.method), request.into())
                .await,
        )
    }
}

#[tier(ci, current_thread)]
async fn every_rpc_admits_exactly_the_expected_roles() {
    let port = free_port();
    let mut secured = Secured::unstarted("role-matrix", 1, &["--metrics-port", &port.to_string()]);
    secured.start().await;
    let clients =
        CALLERS.map(|caller| caller.map_or_else(|| secured.anonymous(1), |role| secured.client(1, role, &[role])));
    let stranger = secured.client(1, "stranger", &["bank:admin"]);
    let rpcs = Rpc::all();
    let mut wrong = Vec::new();
    assert!(rpcs.len() > 150, "only {} RPCs were found", rpcs.len());
    for rpc in &rpcs {
        let in_shop = rpc
            .denial(&stranger, SHOP)
            .await
            .map(|reason| reason.replace(SHOP, VOID));
        assert_eq!(
            in_shop,
            rpc.denial(&stranger, VOID).await,
            "{} reveals whether a namespace exists",
            rpc.method
        );
        let mut allowed = String::new();
        for client in &clients {
            allowed.push(if rpc.denial(client, SHOP).await.is_some() {
                '-'
            } else {
                'Y'
            });
        }
        let expected = expected(rpc.service.rsplit('.').next().unwrap_or_default(), &rpc.method);
        if allowed != expected {
            wrong.push(format!("{}: {allowed} instead of {expected}", rpc.method));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    narrow_roles_allow_little(&secured, &rpcs, port).await;

    let mut statuses = Vec::new();
    for client in &clients {
        statuses.push(metrics_status(port, client).await);
    }
    assert_eq!(
        statuses,
        ["401", "403", "403", "403", "403", "403", "200", "200", "200"]
    );
    for probe in ["/healthz", "/readyz"] {
        until(probe, || scrape::get(port, probe)).await;
    }
    denials_say_what_is_missing(&secured).await;
    anonymous_requests_are_not_read(&secured.anonymous(1)).await;
}

async fn narrow_roles_allow_little(secured: &Secured, rpcs: &[Rpc], port: u16) {
    let [worker, scraper] = ["bank:tasks", "temporal-system:metrics"].map(|role| secured.client(1, role, &[role]));
    for rpc in rpcs {
        let name = rpc.method.as_str();
        let is_open =
            [EVERYONE, AUTHENTICATED].contains(&expected(rpc.service.rsplit('.').next().unwrap_or_default(), name));
        let is_for_tasks = (name.starts_with("Poll") && name.ends_with("TaskQueue"))
            || ((name.starts_with("Respond") || name.starts_with("Record")) && !name.ends_with("ById"))
            || [
                "DescribeNamespace",
                "GetWorkflowExecutionHistory",
                "ResetStickyTaskQueue",
                "ShutdownWorker",
            ]
            .contains(&name);
        assert_eq!(
            rpc.denial(&worker, BANK).await.is_none(),
            is_open || is_for_tasks,
            "{name}"
        );
        assert_eq!(rpc.denial(&worker, VOID).await.is_none(), is_open, "{name}");
        assert_eq!(rpc.denial(&scraper, BANK).await.is_none(), is_open, "{name}");
    }
    assert_eq!(
        [
            metrics_status(port, &worker).await,
            metrics_status(port, &scraper).await
        ],
        ["403", "200"]
    );
}

async fn metrics_status(port: u16, client: &Client) -> String {
    let header = client
        .token
        .as_ref()
        .map_or_default(|token| format!("Authorization: Bearer {token}\r\n"));
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.expect("the port is open");
    stream
        .write_all(format!("GET /metrics HTTP/1.0\r\n{header}\r\n").as_bytes())
        .await
        .expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("a response");
    response.split(' ').nth(1).unwrap_or_default().to_owned()
}

async fn denials_say_what_is_missing(secured: &Secured) {
    let reason = secured
        .client(1, "worker", &["bank:worker"])
        .denied(&start(BANK, "w"))
        .await;
    assert!(
        reason.contains("needs the write role in namespace \"bank\"") && reason.contains("worker role"),
        "{reason}"
    );
    assert!(
        secured
            .anonymous(1)
            .denied(&describe(BANK))
            .await
            .contains("no credentials")
    );
    let token = secured.issuer.token("admin", &["bank:admin"]);
    let status = secured.cluster.cli(1, &["status", "--tls=false", "--api-key", &token]);
    crate::assert_error(
        &status,
        "needs the read role for the whole cluster (temporal-system:read)",
    );

    let impostor = Client {
        token: Some("invalid".into()),
        ..secured.anonymous(1)
    };
    impostor.denied(&describe(BANK)).await;
    for open in [
        "/grpc.health.v1.Health/Check",
        "/temporal.api.workflowservice.v1.WorkflowService/GetSystemInfo",
    ] {
        impostor
            .send_encoded(open, Bytes::new())
            .await
            .expect("open RPCs ignore invalid credentials");
    }
    let unknown = impostor
        .send_encoded("/bristlecone.admin.v1.AdminService/Unknown", Bytes::new())
        .await;
    assert_eq!(unknown.expect_err("no such RPC").code(), Code::Unimplemented);
}

async fn anonymous_requests_are_not_read(anonymous: &Client) {
    for path in [path::<StartWorkflowExecutionRequest>(), path::<JoinNodeRequest>()] {
        until("a denial before the request is sent", || async {
            let endless = Request::new(futures::stream::pending());
            let path = path.parse().expect("a valid path");
            let outcome = anonymous.grpc().await?.client_streaming(endless, path, RawCodec).await;
            denial(&outcome).ok_or_else(|| anyhow::anyhow!("{outcome:?}"))
        })
        .await;
    }
    let large = start(SHOP, &"w".repeat(1_000)).encode_to_vec();
    let open = "/temporal.api.workflowservice.v1.WorkflowService/GetSystemInfo";
    let status = anonymous
        .send_encoded(open, large.into())
        .await
        .expect_err("the request is too large");
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
}

#[tier(ci, idle, current_thread)]
async fn only_a_cluster_admin_can_give_a_new_node_its_seed_or_promote_it() {
    let mut secured = Secured::unstarted("join-permission", 1, &["--log-level", "warn"]);
    secured.cluster.node(1).set_start_mode(StartMode::Unjoined);
    secured.cluster.start_all();
    let join = JoinNodeRequest {
        seed: format!("127.0.0.1:{}", free_port()),
    };
    secured.anonymous(1).denied(&join).await;
    secured
        .client(1, "mallory", &["temporal-system:write"])
        .denied(&join)
        .await;
    // A standby serves these calls through the same port as any other node that has not joined.
    let promote = message!(TakeOverRequest { from: "an-owner" });
    secured.anonymous(1).denied(&StandbyStatusRequest::default()).await;
    secured
        .client(1, "eve", &["temporal-system:write"])
        .denied(&promote)
        .await;
    let request = promote.encode_to_vec().into();
    let promoted = secured.root().send_once(&path::<TakeOverRequest>(), request).await;
    assert!(promoted.is_err() && denial(&promoted).is_none(), "{promoted:?}");
    secured.root().send(&join).await.expect("the seed is accepted");

    // Without `--audit-log`, the records are in the node's log, whatever its level.
    let node = &*secured.cluster.node(1);
    until("the audit records", || async {
        let log = node.log();
        let has = |parts: [&str; 3]| log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        ensure!(
            has(["audit", "call denied", "mallory"]) && has(["administrative call", "root", &join.seed]),
            "{log}"
        );
        ensure!(has(["TakeOver", "root", "an-owner"]), "{log}");
        Ok(())
    })
    .await;
}
